//! The reaper: a second process of this program, between the agent and its server.
//!
//! It adopts the server's orphans, so all of the server's processes stay its descendants, whatever
//! they do to their group, session or user. It ends when none is left. If the agent of a gate ends
//! first, the reaper kills them all, because they must not outlive the lease. If another agent ends
//! first, the reaper ends too, because a server may watch its parent to learn of that.
//!
//! Only Linux lets a process adopt orphans. On other systems the reaper stays until the command's
//! process group is empty.
//!
//! Its standard input is a socket. The agent sends the server's standard input through it. The
//! reaper answers with two lines: the server's process id, and later its wait status.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::Args;
use mandoline_core::model::user_error::UserError;
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::{
    Pid, Resource, Rlimit, Signal, WaitOptions, WaitStatus, getpid, getrlimit, setrlimit, setsid,
    wait,
};
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::child::tree::ProcessTree;

/// The name of the hidden subcommand for [`ReaperArgs`].
pub const REAPER_COMMAND: &str = "reaper";
/// The longest pause between two kills of a tree.
pub(super) const KILL_EVERY: Duration = Duration::from_millis(100);
/// The pause between two checks of a process group. It delays the end of a stop by at most this.
const CHECK_GROUP_EVERY: Duration = Duration::from_millis(50);

/// Runs the server of an agent
#[derive(Debug, Args)]
pub struct ReaperArgs {
    /// Kill the server when the agent ends
    #[arg(long)]
    tied: bool,
    /// Do not reap, but become the server, and die with this process
    #[arg(long, value_name = "PID")]
    child_of: Option<u32>,
    /// The server's limit of open files
    #[arg(long, value_name = "FILES")]
    open_files: Option<u64>,
    /// The command
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl ReaperArgs {
    /// Runs until the server has no process left. Call this on the main thread, without a runtime.
    pub fn run(self) -> Result<ExitCode, UserError> {
        if let Some(parent) = self.child_of {
            return Err(self.become_server(parent));
        }
        let watch_error =
            |error| UserError::new("cannot watch the server's processes").because(error);
        let (mut agent, input) = connect().map_err(watch_error)?;
        if let current @ Some(_) = self.open_files {
            // If an operator has lowered the hard limit since, the server gets the agent's.
            setrlimit(Resource::Nofile, Rlimit { current, ..getrlimit(Resource::Nofile) }).ok();
        }
        let mut server = if self.tied { self.tied_server()? } else { self.server() };
        let spawn_result = server.stdin(input).process_group(0).spawn();
        drop(server);
        let main = Pid::from_child(&spawn_result.map_err(|error| self.cannot_start(&error))?);
        // If the agent has ended, the loop notices that.
        writeln!(agent, "{main}").ok();
        let tree = ProcessTree { reaper: getpid(), main };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let watch = async {
            ignore_signals()?;
            reap(agent, tree, self.tied, || wait(WaitOptions::NOHANG)).await
        };
        runtime.and_then(|it| it.block_on(watch)).map_err(watch_error)?;
        Ok(ExitCode::SUCCESS)
    }

    fn server(&self) -> Command {
        let mut server = Command::new(&self.command[0]);
        server.args(&self.command[1..]);
        server
    }

    /// The reaper may be killed together with the agent. Linux can then still kill the server's
    /// first process, but only if that process has asked for it.
    fn tied_server(&self) -> Result<Command, UserError> {
        let mut server = reaper_command()?;
        server.args(["--child-of", &std::process::id().to_string(), "--"]).args(&self.command);
        Ok(server)
    }

    /// Returns only if it fails.
    fn become_server(&self, parent: u32) -> UserError {
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
            return UserError::new("cannot tie the server to its agent").because(error);
        }
        if std::os::unix::process::parent_id() != parent {
            return UserError::new("the agent has ended before its server began");
        }
        self.cannot_start(&self.server().exec())
    }

    fn cannot_start(&self, error: &io::Error) -> UserError {
        let has_spaces = self.command[0].as_encoded_bytes().contains(&b' ');
        let advice = if has_spaces {
            "write the command after `--` without quotes around it"
        } else {
            "check the command after `--`"
        };
        UserError::new(format!("cannot start {}", self.command[0].display()))
            .because(error)
            .try_this(advice)
    }
}

/// Returns the start of the command line of a reaper.
pub(super) fn reaper_command() -> Result<Command, UserError> {
    let own = std::env::current_exe()
        .map_err(|error| UserError::new("cannot find the path of this binary").because(error))?;
    // A reload may come after an update of the package has replaced the file.
    let mut command = Command::new(if own.exists() { &own } else { Path::new("/proc/self/exe") });
    command.arg0(own).arg(REAPER_COMMAND);
    Ok(command)
}

/// Sends a reaper the standard input of its server.
pub(super) fn send_input(reaper: &UnixStream, input: BorrowedFd<'_>) -> io::Result<()> {
    let mut space = [const { MaybeUninit::uninit() }; rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let inputs = [input];
    assert!(control.push(SendAncillaryMessage::ScmRights(&inputs)), "there is room for one");
    sendmsg(reaper, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

/// Takes up the reaper's role. Returns the agent's socket, and the server's standard input.
fn connect() -> io::Result<(UnixStream, OwnedFd)> {
    // Without a controlling terminal, Ctrl-C reaches only the agent, and no read freezes a server.
    setsid()?;
    #[cfg(target_os = "linux")]
    {
        rustix::process::set_child_subreaper(Some(getpid()))?;
        // `pkill -9 mandoline` has to leave this process.
        rustix::thread::set_name(c"server-reaper")?;
    }
    let agent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut space = [const { MaybeUninit::uninit() }; rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(&agent, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty())?;
    let input = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut inputs) => inputs.next(),
        _ => None,
    });
    let input = input.ok_or(io::ErrorKind::UnexpectedEof)?;
    fcntl_setfd(&input, FdFlags::CLOEXEC)?;
    Ok((agent, input))
}

/// A supervisor may signal all processes of the service, and the agent decides what follows. The
/// handlers stay. They come after the server's start, which inherits what `nohup` ignores.
fn ignore_signals() -> io::Result<()> {
    for kind in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2] {
        drop(signal(SignalKind::from_raw(kind.as_raw()))?);
    }
    Ok(())
}

/// Runs until the server has no process left. `reap_child` is a `wait` that does not block.
pub(super) async fn reap(
    mut reports: UnixStream,
    tree: ProcessTree,
    is_tied: bool,
    reap_child: impl Fn() -> Result<Option<(Pid, WaitStatus)>, Errno>,
) -> io::Result<()> {
    let mut child_exits = signal(SignalKind::child())?;
    reports.set_nonblocking(true)?;
    let mut agent = tokio::net::UnixStream::from_std(reports.try_clone()?)?;
    let mut must_kill = false;
    loop {
        let has_children = match reap_child() {
            Ok(Some((pid, status))) => {
                if pid == tree.main {
                    writeln!(reports, "{}", status.as_raw()).ok();
                }
                continue;
            }
            Ok(None) => true,
            Err(Errno::CHILD) if tree.is_group_empty() => return Ok(()),
            Err(Errno::CHILD) => false,
            Err(error) => return Err(error.into()),
        };
        if must_kill {
            tree.kill();
            timeout(KILL_EVERY, child_exits.recv()).await.ok();
            continue;
        }
        tokio::select! {
            _ = child_exits.recv() => {}
            // No signal announces the end of an orphan that another process has adopted.
            () = sleep(CHECK_GROUP_EVERY), if !has_children => {}
            // The agent sends nothing more, so this is the end of its socket.
            _ = agent.read_u8() => {
                if !is_tied {
                    return Ok(());
                }
                must_kill = true;
            }
        }
    }
}
