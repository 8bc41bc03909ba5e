//! Notices a server with several workers. The system spreads connections over them, so each has a
//! state of its own for the same key. Also notices a server that replaces its one worker, and so
//! loses all state.
//!
//! Holding the listening socket proves nothing: a forked pool inherits it, and Node's workers lack
//! it. So the watch opens a connection, and checks which process has accepted it. The workers are
//! that process and its siblings of the same kind.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use mandoline::key_engine::KeyEngine;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::transport::Endpoint;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::child::port::port_of;
use crate::child::tree::{ProcessTree, ServerProcess, ServerSocket, TcpSocket};
use crate::gate::state::GateState;

/// The pauses between two scans. They grow while nothing changes, since a scan reads all of /proc.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The time for a server to accept the connection. One that serves a request at a time waits as
/// long.
const ACCEPT_WITHIN: Duration = Duration::from_millis(50);
/// This many scans in a row have to find several workers. A server that replaces its one worker has
/// two for a moment.
const CONFIRMING_SCANS: usize = 3;
/// The time between two checks that the worker still exists. Each is one system call.
const CHECK_WORKER_EVERY: Duration = Duration::from_millis(250);

/// Fails if a server that has just started has several workers. If the system does not show them,
/// only the marks of the server's responses guard against them.
pub(super) async fn refuse_several_workers(
    tree: ProcessTree,
    server: &Endpoint,
) -> Result<(), UserError> {
    let mut streak = 0;
    // A scan finds nothing if the server is slow to accept its connection.
    for _ in 0..2 * CONFIRMING_SCANS {
        match scan(tree, server).await {
            Some(workers @ 2..) if streak + 1 == CONFIRMING_SCANS => {
                return Err(UserError::new(format!("the server has several workers ({workers})"))
                    .because("each would have its own copy of a key's state, and the hook reaches only one of them")
                    .try_this("start the server with one worker, and run one gate for each worker that you need"));
            }
            Some(2..) => streak += 1,
            Some(_) => break,
            None => {}
        }
    }
    Ok(())
}

/// Counts the workers, for as long as the server runs.
pub(super) async fn watch_workers(tree: ProcessTree, server: &Endpoint, state: &GateState) {
    state.task.until_registered().await;
    let mut pause = PAUSE_MIN;
    let mut streak = 0;
    loop {
        match scan(tree, server).await {
            Some(workers @ 2..) => {
                streak += 1;
                if streak == CONFIRMING_SCANS {
                    warn!(
                        workers,
                        "Server has several workers, so each can have its own copy of a key's state; start it with one worker, and run one gate for each worker that you need"
                    );
                }
                if streak >= CONFIRMING_SCANS {
                    state.change_faults(|faults| faults.workers = workers);
                }
            }
            Some(_) => {
                streak = 0;
                state.change_faults(|faults| faults.workers = 0);
            }
            None => {}
        }
        pause = if (1..CONFIRMING_SCANS).contains(&streak) {
            PAUSE_MIN
        } else {
            (pause * 2).min(PAUSE_MAX)
        };
        sleep(pause).await;
    }
}

/// Tells the engine of each worker that the server replaces, for as long as the server runs.
pub(super) async fn watch_replacements(
    tree: ProcessTree,
    server: &Endpoint,
    state: &GateState,
    engine: &KeyEngine,
) {
    state.task.until_registered().await;
    let processes = spawn_blocking(move || tree.processes()).await.ok().flatten();
    if processes.is_none_or(|all| all.len() == 1) {
        // The command's own process serves, and its end is the end of the server.
        return;
    }

    loop {
        let worker = until_worker_is_found(tree, server).await;
        while test_kill_process(worker) != Err(Errno::SRCH) {
            sleep(CHECK_WORKER_EVERY).await;
        }
        // A wrapper such as npm ends just after its child, and then the cause is the server's end.
        sleep(CHECK_WORKER_EVERY).await;
        if engine.has_store() {
            info!("Server has replaced its worker process, so its keys are loaded again");
        } else {
            warn!(
                "Server has lost its worker process, which had the state of its keys; read the server's log"
            );
        }
        engine.keys().note_worker_replaced();
    }
}

async fn scan(tree: ProcessTree, server: &Endpoint) -> Option<u32> {
    let server = server.clone();
    spawn_blocking(move || count_workers(tree, &server)).await.ok().flatten()
}

async fn until_worker_is_found(tree: ProcessTree, server: &Endpoint) -> Pid {
    let mut pause = CHECK_WORKER_EVERY;
    loop {
        let server = server.clone();
        let scan = spawn_blocking(move || find_workers(&tree.processes()?, &server));
        if let Ok(Some(workers)) = scan.await {
            info!(
                pid = workers.accepting.as_raw_pid(),
                "Watching the worker process of the server"
            );
            return workers.accepting;
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// The workers of a server.
struct Workers {
    /// The one that has accepted the watch's connection.
    accepting: Pid,
    count: u32,
}

/// A connection that shows which process serves.
struct Probe {
    _connection: OwnedFd,
    /// The server's listeners, and its end of the connection. The system does not show the peer of
    /// a Unix socket, so there it has all accepted ones, each of which belongs to a worker.
    sockets: Vec<ServerSocket>,
}

impl Probe {
    fn open(server: &Endpoint) -> Option<Self> {
        let address = match server {
            Endpoint::Tcp(address) => address,
            Endpoint::Unix(path) => {
                let stream = UnixStream::connect(path).ok()?;
                std::thread::sleep(ACCEPT_WITHIN);
                let sockets = ServerSocket::at_path(path);
                return Some(Self { _connection: stream.into(), sockets });
            }
        };
        let stream = TcpStream::connect(address.as_str()).ok()?;
        let own_port = stream.local_addr().ok()?.port();
        std::thread::sleep(ACCEPT_WITHIN);
        let is_wanted = |it: &TcpSocket| {
            it.local.port() == port_of(address)
                && it.peer.is_none_or(|peer| peer.port() == own_port)
        };
        let sockets = TcpSocket::all().into_iter().filter(is_wanted);
        let sockets =
            sockets.map(|it| ServerSocket { inode: it.inode, listens: it.peer.is_none() });
        Some(Self { _connection: stream.into(), sockets: sockets.collect() })
    }
}

/// Counts the server's workers. Returns `None` if the system does not show them at the moment.
fn count_workers(tree: ProcessTree, server: &Endpoint) -> Option<u32> {
    let processes = tree.processes()?;
    let parents: BTreeSet<_> = processes.iter().map(|it| it.parent.as_raw_pid()).collect();
    if parents.len() == processes.len() {
        // No process has a sibling.
        return Some(1);
    }
    Some(find_workers(&processes, server)?.count)
}

fn find_workers(processes: &[ServerProcess], server: &Endpoint) -> Option<Workers> {
    let probe = Probe::open(server)?;
    let process_sockets: Vec<_> =
        processes.iter().map(|process| (process, process.sockets())).collect();

    let has_any = |inodes: &BTreeSet<u64>, listens: bool| {
        probe.sockets.iter().any(|it| it.listens == listens && inodes.contains(&it.inode))
    };
    let (worker, worker_inodes) =
        process_sockets.iter().find(|(_, inodes)| has_any(inodes, false))?;
    let listens = |inodes: &BTreeSet<u64>| has_any(inodes, true);
    let is_alike = |(other, inodes): &&(&ServerProcess, BTreeSet<u64>)| {
        other.parent == worker.parent
            && if listens(worker_inodes) {
                listens(inodes)
            } else {
                other.command_line() == worker.command_line()
            }
    };
    let count = u32::try_from(process_sockets.iter().filter(is_alike).count()).ok()?;
    Some(Workers { accepting: worker.pid, count })
}
