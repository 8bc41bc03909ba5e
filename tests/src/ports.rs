//! Free ports on loopback.

use std::net::SocketAddr;

pub use mandoline_dev::free_ports::{free_port, free_ports_in_a_row};

/// Returns free ports that no other test gets.
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| free_address().port()).collect()
}

pub fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Returns addresses on loopback that no other test gets.
pub fn free_addresses<const N: usize>() -> [SocketAddr; N] {
    std::array::from_fn(|_| free_address())
}

/// Returns one such address.
pub fn free_address() -> SocketAddr {
    free_port().expect("there are free ports")
}
