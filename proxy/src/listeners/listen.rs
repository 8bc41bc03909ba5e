//! Listening sockets and client connections. Each worker has its own socket on the same port, and
//! the kernel distributes the clients.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::task::Poll;
use std::time::Duration;

use mandoline_distributor::accept::AcceptBackoff;
use mandoline_upstream::descriptors;
use mandoline_upstream::dial;
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, TcpKeepalive, Type};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use crate::config::listener::ListenAddress;
use crate::free_memory;
use crate::hold::worker_queues::ReleaseSignal;
use crate::listeners::connection::{OpenConnection, SharedListener, connection};
use crate::messages::client_stream::{AcceptedClient, ClientListener};
use crate::messages::permit::Permit;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::workers::Worker;

/// The connections queued by the kernel for a worker. Beyond that, clients have to retry.
const BACKLOG: i32 = 1024;

/// The interval between checks for idle connections to tasks. A connection's idle time counts from
/// the last check, so this is the precision of `timeouts.idle`, and has to be well below it.
const SWEEP_EVERY: Duration = Duration::from_millis(250);
/// The allocator keeps free memory for a second in any case.
const RELEASE_EVERY: Duration = Duration::from_secs(1);

/// Opens the sockets of all workers on one address. Linux distributes the clients of a port among
/// its sockets, so each worker gets its own. On a Unix socket or another system they share one.
pub(crate) fn bind(address: &ListenAddress, workers: usize) -> io::Result<Vec<Socket>> {
    let address = match address {
        ListenAddress::Tcp(address) => *address,
        ListenAddress::Unix { path, mode } => return Ok(vec![open_unix(path, *mode)?]),
    };
    if !cfg!(target_os = "linux") {
        return Ok(vec![open(address, PortSharing::Alone)?]);
    }
    if address.port() != 0 {
        // Test for another process first: with port sharing, another proxy of the same user would
        // silently get part of the clients.
        drop(open(address, PortSharing::Alone)?);
    }
    let first = open(address, PortSharing::WithWorkers)?;
    let local = first.local_addr()?.as_socket().unwrap_or(address);
    let mut all = vec![first];
    for _ in 1..workers {
        all.push(open(local, PortSharing::WithWorkers)?);
    }
    Ok(all)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortSharing {
    Alone,
    WithWorkers,
}

pub(crate) fn open(address: SocketAddr, share: PortSharing) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if share == PortSharing::WithWorkers {
        socket.set_reuse_port(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

/// Opens a Unix socket. It replaces a stale socket, but no other file.
///
/// If another process listens there, the proxy does not start. The file stays when the proxy ends.
fn open_unix(path: &Path, mode: u32) -> io::Result<Socket> {
    match std::fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => match UnixStream::connect(path) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                std::fs::remove_file(path)?;
            }
            _ => return Err(io::ErrorKind::AddrInUse.into()),
        },
        Ok(_) => return Err(io::ErrorKind::AlreadyExists.into()),
        Err(_) => {}
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    // The socket does not listen yet, so nobody can connect with the wrong permissions.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

/// A worker's listening socket, with the settings of its listener.
pub(crate) type WorkerListener = (Arc<SharedListener>, ClientListener);

/// Serves clients until the proxy stops, and then finishes the open connections within the grace
/// period.
pub(crate) async fn run(
    worker: Rc<Worker>,
    listeners: Vec<WorkerListener>,
    open_connections: Arc<AtomicUsize>,
    ShutdownTokens { stop, handed_over, patient }: ShutdownTokens,
) {
    let connections = TaskTracker::new();
    let descriptor_limit = descriptors::for_clients();
    let admit = |shared_listener: &Arc<SharedListener>, (socket, peer): AcceptedClient| {
        worker.counters.count(CounterId::ConnectionsOpened);
        let max_connections = worker.setup().config.limits.connections.min(descriptor_limit);
        let Some(permit) = Permit::take(&open_connections, max_connections) else {
            return turn_away(&worker, shared_listener, &socket);
        };
        let open = OpenConnection { worker: Rc::clone(&worker), _permit: permit };
        if let Err(error) = set_up(&socket, worker.setup().config.timeouts.stall) {
            debug!(%error, "Client disconnected before it was served");
            return;
        }
        let shared_listener = Arc::clone(shared_listener);
        let stop = stop.clone();
        let address = peer.map(|peer| peer.ip());
        drop(connections.spawn_local(connection(open, socket, address, shared_listener, stop)));
    };

    let mut sweep = interval(SWEEP_EVERY);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut release = interval(RELEASE_EVERY);
    release.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The listener to check first: the one after the last that accepted a client.
    let mut turn = 0;
    let mut backoff = AcceptBackoff::default();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            _ = sweep.tick() => worker.pool.sweep(Instant::now()),
            _ = release.tick() => free_memory::release(),
            (index, accepted) = accept(&listeners, turn) => {
                turn = index + 1;
                match accepted {
                    Ok(client) => {
                        backoff.reset();
                        admit(&listeners[index].0, client);
                    }
                    Err(error) => sleep(backoff.pause_after(&error)).await,
                }
            },
        }
    }

    worker.stopping.set(true);
    // Accept the clients already connected by the kernel. Closing the port would reset their
    // connections.
    for (shared_listener, listening) in listeners {
        for client in listening.drain() {
            admit(&shared_listener, client);
        }
    }
    connections.close();
    wait_for_connections(&worker, &connections, &handed_over, &patient).await;
    worker.pool.close();
}

/// Waits until the open connections have ended, or the time for the shutdown is over.
async fn wait_for_connections(
    worker: &Worker,
    connections: &TaskTracker,
    handed_over: &CancellationToken,
    patient: &CancellationToken,
) {
    let limit = async {
        let until = Instant::now() + LAST_RESPONSES_TIMEOUT;
        grace(worker, handed_over).await;
        // The last bytes of a response may still be on their way to its client.
        let mut had_responses = patient.is_cancelled();
        while had_responses && Instant::now() < until {
            had_responses = worker.pool.has_open_responses();
            sleep(RESPONSES_POLL_INTERVAL).await;
        }
    };
    let is_over = tokio::select! {
        () = connections.wait() => true,
        () = limit => false,
    };
    if !is_over {
        warn!(
            connections = connections.len(),
            "Closed connections that were still open after the grace period"
        );
    }
}

/// The signals to stop a worker.
#[derive(Clone, Debug)]
pub(crate) struct ShutdownTokens {
    /// Cancelled to stop accepting connections.
    pub(crate) stop: CancellationToken,
    /// Cancelled before `stop` if another process serves on the same sockets.
    pub(crate) handed_over: CancellationToken,
    /// Cancelled with `stop` if responses may outlast the grace period.
    pub(crate) patient: CancellationToken,
}

/// How long a patient stop waits for responses: a little longer than a gate does.
const LAST_RESPONSES_TIMEOUT: Duration = Duration::from_secs(310);
/// The interval at which it counts them.
const RESPONSES_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for the end of the grace period.
///
/// After half of it, requests held by a pause are rejected, so their clients can try another proxy.
/// After a handover they stay until the pause ends, because the new process would hold them as
/// well. The grace period begins only then.
async fn grace(worker: &Worker, handed_over: &CancellationToken) {
    let grace = worker.setup().config.timeouts.grace;
    let mut until = Instant::now() + grace;
    if !handed_over.is_cancelled() {
        let half = Instant::now() + grace / 2;
        worker.pauses.stop_at(half);
        sleep_until(half).await;
        // Requests that wait for some seconds go on to their tasks.
        let release =
            || worker.timed_holds.release(Instant::now(), ReleaseSignal::Go, |_, ()| true);
        while let Some(due) = release().filter(|due| *due < until) {
            sleep_until(due).await;
        }
        return sleep_until(until).await;
    }
    loop {
        let is_holding = worker.holds_requests();
        if !is_holding && until <= Instant::now() {
            return;
        }
        sleep(HELD_POLL_INTERVAL).await;
        // The last request may have been released just now.
        if is_holding {
            until = Instant::now() + grace;
        }
    }
}

/// The interval at which a proxy checks for held requests after a handover. It is short compared to
/// any grace period.
const HELD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Accepts the next client from any listener, and returns the listener's position. The check starts
/// at `first`, so a busy listener cannot block the others.
async fn accept(listeners: &[WorkerListener], first: usize) -> (usize, io::Result<AcceptedClient>) {
    poll_fn(|context| {
        for index in (first..first + listeners.len()).map(|index| index % listeners.len()) {
            if let Poll::Ready(accepted) = listeners[index].1.poll_accept(context) {
                return Poll::Ready((index, accepted));
            }
        }
        Poll::Pending
    })
    .await
}

fn set_up(socket: &dial::Socket, stall: Duration) -> io::Result<()> {
    let Either::Left(stream) = socket else { return Ok(()) };
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    // The kernel gives up on a client that reads nothing or has vanished.
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(stall))?;
    #[cfg(not(target_os = "linux"))]
    let _ = stall; // other systems have only keep-alive
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))
}

/// The idle time after which the kernel probes a client's connection.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// Rejects a client over the connection limit, without reading its request.
fn turn_away(worker: &Worker, shared_listener: &SharedListener, socket: &dial::Socket) {
    worker.counters.count(CounterId::ConnectionsTurnedAway);
    // Before the TLS handshake the proxy cannot send a response.
    if shared_listener.tls.is_some() {
        return;
    }
    let refusal = ProxyError::TooManyConnections;
    let text = format!("mandoline: {refusal}\n");
    let response = format!(
        "HTTP/1.1 {}\r\nproxy-status: {}\r\nretry-after: 1\r\ncontent-type: text/plain\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{text}",
        refusal.status(),
        refusal.proxy_status(),
        text.len(),
    );
    // The buffer of a new socket is large enough. If the write fails, the client still sees the
    // connection close.
    let written = match socket {
        Either::Left(stream) => stream.try_write(response.as_bytes()),
        Either::Right(stream) => stream.try_write(response.as_bytes()),
    };
    if let Err(error) = written {
        debug!(%error, "Cannot tell a client that the connection limit is reached");
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_crowd_at_one_door_keeps_nobody_waiting_at_the_next() {
        let address: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let sockets = [(); 2].map(|()| open(address, PortSharing::Alone).unwrap());
        let addresses = sockets.each_ref().map(|socket| socket.local_addr().unwrap());
        let clients = addresses.map(|address| {
            let address = address.as_socket().unwrap();
            [(); 3].map(|()| TcpStream::connect(address).unwrap())
        });
        let shared_listener = Arc::new(SharedListener::new(address.into(), None));
        let listeners = sockets
            .map(|socket| (Arc::clone(&shared_listener), ClientListener::new(socket).unwrap()));
        let mut turn = 0;
        let mut came = Vec::new();
        for _ in clients.iter().flatten() {
            let (index, accepted) = accept(&listeners, turn).await;
            accepted.unwrap();
            came.push(index);
            turn = index + 1;
        }
        assert_eq!(came, [0, 1, 0, 1, 0, 1]);
    }
}
