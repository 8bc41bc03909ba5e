//! Finds the gate that `mandoline reload` names, and checks that the peer is that gate.
//!
//! Any local user can take the name of a gate's socket first, and report a reload that never took
//! place. So the peer must belong to the user that listens at the gate's TCP port.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use mandoline_core::model::user_error::UserError;
use rustix::process::geteuid;

use crate::reload::socket::Connection;

/// A TCP socket that listens.
struct Listener {
    address: SocketAddr,
    owner: u32,
}

/// Connects to the gate at an address. It may listen on all addresses.
pub(super) async fn connect(gate: SocketAddr) -> Result<Connection, UserError> {
    // A reload of the wrong machine would pass for success.
    UdpSocket::bind((gate.ip(), 0)).map_err(|_| no_gate(gate))?;
    let listeners = listeners();
    if listeners.is_empty() {
        return connect_as_same_user(gate).await;
    }
    let listener = find_listener(gate, &listeners).ok_or_else(|| no_gate(gate))?;
    let connection = Connection::open(listener.address).await.map_err(|_| no_gate(gate))?;
    listener.check_peer(connection.peer_user().ok())?;
    Ok(connection)
}

/// If the system does not show who listens, only the command's own user can be trusted.
async fn connect_as_same_user(gate: SocketAddr) -> Result<Connection, UserError> {
    for address in bind_addresses(gate) {
        let Ok(connection) = Connection::open(address).await else { continue };
        if connection.peer_user().is_ok_and(|peer| peer == geteuid().as_raw()) {
            return Ok(connection);
        }
        return Err(UserError::new(format!("another user takes the reloads at {gate}"))
            .because("the system does not show that this user listens at that port")
            .try_this("run the command as the gate's user"));
    }
    Err(no_gate(gate))
}

/// Returns the listener that gets the connections for an address. The others at its port do not
/// count, because any user may open one, such as for the other version of IP.
fn find_listener(gate: SocketAddr, listeners: &[Listener]) -> Option<&Listener> {
    let bound_to = |address| listeners.iter().find(|listener| listener.address == address);
    bind_addresses(gate).into_iter().find_map(bound_to)
}

/// Returns the addresses that a gate may be bound to, the most specific one first.
fn bind_addresses(gate: SocketAddr) -> [SocketAddr; 3] {
    let v4 = IpAddr::from(Ipv4Addr::UNSPECIFIED);
    let v6 = IpAddr::from(Ipv6Addr::UNSPECIFIED);
    let all = if gate.is_ipv4() { [gate.ip(), v4, v6] } else { [gate.ip(), v6, v4] };
    all.map(|ip| SocketAddr::new(ip, gate.port()))
}

impl Listener {
    fn check_peer(&self, peer: Option<u32>) -> Result<(), UserError> {
        let Self { address, owner } = *self;
        if peer == Some(owner) {
            return Ok(());
        }
        Err(UserError::new(format!("the process that takes reloads at {address} is not the gate"))
            .because(format!("it does not belong to the user that listens there (id {owner})"))
            .try_this("find it by `ss -xlp | grep mandoline-gate`, stop it, and restart the gate"))
    }
}

fn no_gate(gate: SocketAddr) -> UserError {
    let user = if cfg!(target_os = "linux") { "" } else { " as its user," };
    UserError::new(format!("no gate of this machine takes reloads at {gate}")).try_this(format!(
        "run this where the gate runs,{user} with the address of its --gate; `mandoline status` lists the tasks. A program that links the library has no gate: deploy it by a rolling restart, with SIGTERM for one task at a time",
    ))
}

/// Lists the listeners of this network namespace.
#[cfg(target_os = "linux")]
fn listeners() -> Vec<Listener> {
    // systemd's `ProcSubset=pid` hides /proc/net, but not /proc/self/net.
    let Ok(own) = procfs::process::Process::myself() else { return Vec::new() };
    let sockets = [own.tcp(), own.tcp6()].into_iter().flatten().flatten();
    sockets
        .filter(|socket| socket.state == procfs::net::TcpState::Listen)
        .map(|socket| Listener { address: socket.local_address, owner: socket.uid })
        .collect()
}

#[cfg(not(target_os = "linux"))]
const fn listeners() -> Vec<Listener> {
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_user_that_gets_the_connections_of_an_address_is_trusted() {
        let listeners = [("[::]:1", 0), ("127.0.0.1:1", 1), ("0.0.0.0:2", 2), ("[::]:2", 3)]
            .map(|(address, owner)| Listener { address: address.parse().unwrap(), owner });
        for (gate, trusted) in [
            ("127.0.0.1:1", Some(1)),
            ("127.0.0.2:1", Some(0)),
            ("127.0.0.1:2", Some(2)),
            ("[::1]:2", Some(3)),
            ("127.0.0.1:3", None),
        ] {
            let listener = find_listener(gate.parse().unwrap(), &listeners);
            let trusts = |peer| listener.is_some_and(|it| it.check_peer(peer).is_ok());
            for peer in [0, 1, 2, 3].map(Some) {
                assert_eq!(trusts(peer), peer == trusted, "{gate}, {peer:?}");
            }
            assert!(!trusts(None));
        }
    }

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn a_socket_is_ignored_unless_a_listener_has_its_address() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let gate = listener.local_addr().unwrap();
        let beside = SocketAddr::from(([127, 0, 0, 2], gate.port()));
        let _sockets = [gate, beside].map(|it| crate::reload::socket::listen(it).unwrap());
        assert_eq!([connect(gate).await.is_ok(), connect(beside).await.is_ok()], [true, false]);
    }
}
