//! The port for a load balancer's checks, and the notice that it gets before a stop.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::FutureExt as _;
use mandoline_cli_support::ports;
use mandoline_core::model::user_error::UserError;
use tokio::net::{TcpListener, TcpSocket};
use tokio::signal::unix::Signal;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::info;

/// Opens the port. The next process of a handover can open it, too.
pub(super) fn bind_ready_port(address: SocketAddr) -> Result<TcpListener, UserError> {
    let bind = || -> io::Result<TcpListener> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    bind().map_err(|error| ports::explain_taken(address, "/readyz", "--ready-listen", &error))
}

/// Returns a token that follows `leaving`: after a notice for SIGINT, and at once for SIGTERM,
/// because the clients of a restart wait for the next process.
pub(super) fn after_notice(leaving: CancellationToken, mut interrupt: Signal) -> CancellationToken {
    let stop = CancellationToken::new();
    let stops = stop.clone().drop_guard();
    // It ends with the process.
    drop(tokio::spawn(async move {
        leaving.cancelled().await;
        if interrupt.recv().now_or_never().is_some() {
            info!(notice = ?NOTICE, "Taking requests until load balancers have seen /readyz fail");
            sleep(NOTICE).await;
        }
        drop(stops);
    }));
    stop
}

/// HAProxy needs 6 s by default. With the 310 s for answers, this is within the unit's 330 s.
const NOTICE: Duration = Duration::from_secs(15);
/// Only a few load balancers connect.
const BACKLOG: u32 = 128;
