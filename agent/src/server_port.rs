//! Chooses the port of a server without `--for`.
//!
//! The server binds that port only seconds later, or minutes if it has to be built. The gate cannot
//! hold the port meanwhile, and the kernel gives a port of its own choice to the next socket that
//! asks. So the gate takes one that the kernel never chooses, and keeps other gates off it.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::dial::random_seed;
use mandoline_plumbing::lock::lock;
use tokio::net::TcpSocket;

use crate::local_address::address_of;

/// By default, Linux chooses ports up to 60,999. Few programs have a fixed one above that.
const PORTS: Range<u16> = 61_000..63_000;
/// The UDP port this far above a server's is a lock that ends with the gate's process. The server
/// may want the UDP port of its own number, or the next ports.
const LOCK_OFFSET: u16 = 2_000;
/// Each reload takes a port. An older one is free again, or has a server that listens there.
const LOCKS_MAX: usize = 16;

/// Returns an address on loopback that stays free for a server.
pub(crate) fn reserve_address() -> Result<Address, UserError> {
    static LOCKS: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());
    let ports = PORTS.cycle().skip(random_seed() as usize % PORTS.len());
    let (port, port_lock) = ports.take(PORTS.len()).find_map(reserve).ok_or_else(|| {
        UserError::new("cannot find a port for the server")
            .because(format!("none from {} to {} is free", PORTS.start, PORTS.end - 1))
            .try_this("check that this host has the address 127.0.0.1, or name a port by --for")
    })?;

    let mut locks = lock(&LOCKS);
    if locks.len() == LOCKS_MAX {
        locks.pop_front();
    }
    locks.push_back(port_lock);
    Ok(address_of(loopback(port)))
}

/// Binds without `SO_REUSEADDR`, as some servers do, and without listening.
fn reserve(port: u16) -> Option<(u16, UdpSocket)> {
    let port_lock = UdpSocket::bind(loopback(port + LOCK_OFFSET)).ok()?;
    TcpSocket::new_v4().ok()?.bind(loopback(port)).ok()?;
    Some((port, port_lock))
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::child::port::port_of;

    #[test]
    fn no_other_gate_gets_a_port_whose_server_has_yet_to_listen() {
        let port = port_of(&reserve_address().unwrap());
        assert!(PORTS.contains(&port) && reserve(port).is_none(), "{port}");
    }
}
