//! The checks that callers cannot go around the gate.

use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;

use crate::child::port::port_of;
use crate::child::tree::TcpSocket;
use crate::gate::tls::TlsMode;

/// Checks that a gate admits only known callers, if other hosts can reach it.
pub(super) fn check_callers_authenticate(
    listen: SocketAddr,
    tls: Option<TlsMode>,
) -> Result<(), UserError> {
    if listen.ip().is_loopback() || tls == Some(TlsMode::Mutual) {
        return Ok(());
    }
    Err(UserError::new(format!("other hosts can reach the gate at {listen}, and it would admit anyone"))
        .because("they could go around the proxy's authentication, and forge its headers")
        .try_this("give `--gate-tls mutual` with --tls-cert, --tls-key and --tls-ca, as docs/gate.md#tls shows. While you roll that out, or in a network that nobody else can reach, give --insecure"))
}

/// Checks an address of a server that is about to start. It must be on loopback, and free.
pub(super) fn check_address(option: &str, server: &Address) -> Result<(), UserError> {
    let sockets: Vec<SocketAddr> =
        server.as_str().to_socket_addrs().into_iter().flatten().collect();
    if sockets.is_empty() || !sockets.iter().all(|socket| socket.ip().is_loopback()) {
        return Err(UserError::new(format!("{option} {server} is not on loopback"))
            .because("callers could go around the gate")
            .try_this(format!("let the server listen at 127.0.0.1:{}", port_of(server))));
    }
    if sockets.iter().any(accepts) {
        return Err(UserError::new(format!("a server already listens at {server}"))
            .because(
                "it may have another agent, or still hold the state of keys that it no longer owns",
            )
            .try_this("stop that server, or give this one another port"));
    }
    Ok(())
}

/// Checks that a running server does not listen on all addresses, as far as the system shows that.
pub(super) fn check_is_private(server: &Address) -> Result<(), UserError> {
    let port = port_of(server);
    let is_open = |socket: &TcpSocket| {
        socket.peer.is_none() && socket.local.port() == port && socket.local.ip().is_unspecified()
    };
    if TcpSocket::all().iter().any(is_open) {
        return Err(UserError::new(format!("the server listens on all addresses, at port {port}"))
            .because("callers could go around the gate, and forge its headers")
            .try_this(format!(
                "let it listen only at {server}: in Node, write `listen(process.env.PORT, process.env.HOST)`, and give other servers an option such as `--host 127.0.0.1`. If you cannot change it, close the port by a firewall, and set MANDOLINE_INSECURE=true"
            )));
    }
    Ok(())
}

fn accepts(socket: &SocketAddr) -> bool {
    TcpStream::connect_timeout(socket, CONNECT_TIMEOUT).is_ok()
}

/// Loopback answers at once, unless a firewall drops the packets.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
