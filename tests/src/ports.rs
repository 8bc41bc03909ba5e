//! Free ports on loopback.

use std::net::SocketAddr;

use mandoline_lab::bench::processes::free_port;

/// Returns free ports that no other test gets.
pub fn free_ports(count: usize) -> Vec<u16> {
    let port = || free_port().expect("there are free ports").port();
    std::iter::repeat_with(port).take(count).collect()
}

pub fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}
