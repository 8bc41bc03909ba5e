//! The addresses of this machine's own sockets.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;

/// Returns a free address on loopback, for a server without `--for`.
pub(crate) fn free_address() -> Result<Address, UserError> {
    let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|it| it.local_addr());
    let cannot = |error| UserError::new("cannot find a port for the server").because(error);
    Ok(address_of(bound.map_err(cannot)?))
}

/// Converts the address of a bound socket.
pub(crate) fn address_of(mut socket: SocketAddr) -> Address {
    if let SocketAddr::V6(v6) = &mut socket {
        v6.set_scope_id(0);
    }
    socket.to_string().parse().expect("a bound socket has a port")
}
