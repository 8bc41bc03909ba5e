//! The processes of a server and their sockets, as far as Linux shows them. Elsewhere there is only
//! the server's process group.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};

/// All processes that a command has started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProcessTree {
    /// The parent of the command, and of each orphan. It is no part of the tree.
    pub(crate) reaper: Pid,
    /// The command's own process. It leads a process group.
    pub(crate) main: Pid,
}

/// One process of a server.
#[derive(Clone, Debug)]
pub(crate) struct ServerProcess {
    pub(crate) pid: Pid,
    pub(crate) parent: Pid,
    pub(crate) name: String,
    /// Includes the CPU time of children that have ended.
    pub(crate) cpu_time: Duration,
}

/// A TCP socket of this network namespace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TcpSocket {
    pub(crate) inode: u64,
    pub(crate) local: SocketAddr,
    /// `None` if it listens.
    pub(crate) peer: Option<SocketAddr>,
}

/// A socket at which a server listens, or which it has accepted there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerSocket {
    pub(crate) inode: u64,
    pub(crate) listens: bool,
}

impl ProcessTree {
    /// Lists the processes, parents first. Returns `None` if the system does not show them.
    pub(crate) fn processes(self) -> Option<Vec<ServerProcess>> {
        let mut children: BTreeMap<i32, Vec<ServerProcess>> = BTreeMap::new();
        for process in system::processes()? {
            children.entry(process.parent.as_raw_pid()).or_default().push(process);
        }
        let mut tree = children.remove(&self.reaper.as_raw_pid()).unwrap_or_default();
        let mut next = 0;
        while let Some(process) = tree.get(next) {
            tree.extend(children.remove(&process.pid.as_raw_pid()).unwrap_or_default());
            next += 1;
        }
        Some(tree)
    }

    /// Returns true if the command's process group has no process left, of any user.
    pub(crate) fn is_group_empty(self) -> bool {
        test_kill_process_group(self.main) == Err(Errno::SRCH)
    }

    /// Kills all processes. A process that forks at this moment may leave a child, so callers
    /// repeat it.
    pub(crate) fn kill(self) {
        let processes = self.processes().unwrap_or_default();
        // An error means that they have ended, or belong to a user out of our reach.
        kill_process_group(self.main, Signal::KILL).ok();
        for process in processes {
            kill_process(process.pid, Signal::KILL).ok();
        }
    }
}

impl ServerProcess {
    /// Returns the inodes of its sockets. Those of another user's process may be hidden.
    pub(crate) fn sockets(&self) -> BTreeSet<u64> {
        system::sockets(self.pid).unwrap_or_default()
    }

    pub(crate) fn command_line(&self) -> Option<Vec<String>> {
        system::command_line(self.pid)
    }
}

impl TcpSocket {
    pub(crate) fn all() -> Vec<Self> {
        system::tcp_sockets()
    }
}

impl ServerSocket {
    /// Lists the sockets of the server at a Unix socket.
    pub(crate) fn at_path(path: &Path) -> Vec<Self> {
        system::unix_sockets(path)
    }
}

#[cfg(target_os = "linux")]
mod system {
    use procfs::net::{TcpNetEntry, TcpState, UnixNetEntry, UnixState};
    use procfs::process::{FDTarget, Process, Stat, all_processes};

    use super::{BTreeSet, Duration, Path, Pid, ServerProcess, ServerSocket, TcpSocket};

    pub(super) fn processes() -> Option<Vec<ServerProcess>> {
        // The /proc of another PID namespace would name other processes by our numbers.
        Process::myself().ok().filter(|own| own.pid == rustix::process::getpid().as_raw_pid())?;
        let tick = Duration::from_secs(1) / u32::try_from(procfs::ticks_per_second()).ok()?;
        let read = |stat: Stat| {
            let ticks = (stat.utime + stat.stime).saturating_add_signed(stat.cutime + stat.cstime);
            let cpu_time = tick * u32::try_from(ticks).unwrap_or(u32::MAX);
            let (pid, parent) = Pid::from_raw(stat.pid).zip(Pid::from_raw(stat.ppid))?;
            Some(ServerProcess { pid, parent, name: stat.comm, cpu_time })
        };
        Some(all_processes().ok()?.filter_map(|it| read(it.ok()?.stat().ok()?)).collect())
    }

    pub(super) fn sockets(pid: Pid) -> Option<BTreeSet<u64>> {
        let files = Process::new(pid.as_raw_pid()).ok()?.fd().ok()?.flatten();
        let inode = |target| if let FDTarget::Socket(inode) = target { Some(inode) } else { None };
        Some(files.filter_map(|file| inode(file.target)).collect())
    }

    pub(super) fn command_line(pid: Pid) -> Option<Vec<String>> {
        Process::new(pid.as_raw_pid()).ok()?.cmdline().ok()
    }

    pub(super) fn tcp_sockets() -> Vec<TcpSocket> {
        let read = |entry: TcpNetEntry| TcpSocket {
            inode: entry.inode,
            local: entry.local_address,
            peer: (entry.state != TcpState::Listen).then_some(entry.remote_address),
        };
        let Ok(own) = Process::myself() else { return Vec::new() };
        [own.tcp(), own.tcp6()].into_iter().flatten().flatten().map(read).collect()
    }

    /// An accepted socket has the path of its listener.
    pub(super) fn unix_sockets(path: &Path) -> Vec<ServerSocket> {
        let read = |entry: UnixNetEntry| {
            let listens = entry.state == UnixState::UNCONNECTED;
            (entry.path? == path).then_some(ServerSocket { inode: entry.inode, listens })
        };
        let all = Process::myself().and_then(|own| own.unix()).unwrap_or_default();
        all.into_iter().filter_map(read).collect()
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use super::{BTreeSet, Path, Pid, ServerProcess, ServerSocket, TcpSocket};

    pub(super) const fn processes() -> Option<Vec<ServerProcess>> {
        None
    }

    pub(super) const fn sockets(_: Pid) -> Option<BTreeSet<u64>> {
        None
    }

    pub(super) const fn command_line(_: Pid) -> Option<Vec<String>> {
        None
    }

    pub(super) const fn tcp_sockets() -> Vec<TcpSocket> {
        Vec::new()
    }

    pub(super) const fn unix_sockets(_: &Path) -> Vec<ServerSocket> {
        Vec::new()
    }
}
