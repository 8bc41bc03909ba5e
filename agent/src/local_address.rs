//! The addresses of this machine's own sockets.

use std::net::SocketAddr;

use mandoline_core::model::task::Address;

/// Converts the address of a bound socket.
pub(crate) fn address_of(mut socket: SocketAddr) -> Address {
    if let SocketAddr::V6(v6) = &mut socket {
        v6.set_scope_id(0);
    }
    socket.to_string().parse().expect("a bound socket has a port")
}
