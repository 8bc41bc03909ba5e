//! Hands out free ports of loopback, so that `dev`, benches and tests can run at the same time.

use std::collections::VecDeque;
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use anyhow::Context;
use mandoline_plumbing::lock::lock;
use tokio::net::TcpSocket;

/// Finds a free port of loopback.
pub fn free_port() -> anyhow::Result<SocketAddr> {
    free_ports_in_a_row(1).map(loopback)
}

/// Returns the first of `count` free ports in a row. Other benches and test runs leave them alone,
/// even while nothing listens there.
pub fn free_ports_in_a_row(count: u16) -> anyhow::Result<u16> {
    static BLOCKS: Mutex<VecDeque<PortBlock>> = Mutex::new(VecDeque::new());
    let mut blocks = lock(&BLOCKS);
    // Each process begins elsewhere, so it seldom gets the ports of one that has just ended.
    let firsts = PORTS.step_by(BLOCK_PORTS.into());
    let total = firsts.len();
    let mut firsts = firsts.cycle().skip(std::process::id() as usize % total).take(total);
    loop {
        if let Some(first) = blocks.back_mut().and_then(|block| block.take(count)) {
            return Ok(first);
        }
        let block = firsts.find_map(PortBlock::claim);
        blocks.push_back(block.with_context(|| format!("the ports {PORTS:?} are all taken"))?);
        if blocks.len() > BLOCKS_MAX {
            blocks.pop_front();
        }
    }
}

/// TCP ports that only this process hands out.
struct PortBlock {
    unused: Range<u16>,
    /// The UDP port with the block's first number is a lock that ends with the process.
    _lock: UdpSocket,
}

impl PortBlock {
    fn claim(first: u16) -> Option<Self> {
        let lock = UdpSocket::bind(loopback(first)).ok()?;
        Some(Self { unused: first..first + BLOCK_PORTS, _lock: lock })
    }

    fn take(&mut self, count: u16) -> Option<u16> {
        let mut firsts = self.unused.start..=self.unused.end - count;
        let first = firsts.find(|first| (*first..first + count).all(is_free))?;
        self.unused.start = first + count;
        Some(first)
    }
}

/// Binds without listening. A child that another thread is starting shares the socket for a moment,
/// and would keep a listener alive.
fn is_free(port: u16) -> bool {
    TcpSocket::new_v4().is_ok_and(|socket| {
        socket.set_reuseaddr(true).is_ok() && socket.bind(loopback(port)).is_ok()
    })
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Linux uses the ports from 32,768 for outgoing connections. Such a connection could take a port
/// while its process restarts.
const PORTS: Range<u16> = 18_432..32_768;
/// More than the longest row, which `mandoline dev` needs.
const BLOCK_PORTS: u16 = 64;
/// A long bench gives its oldest blocks back, so that three of them fit on one machine.
const BLOCKS_MAX: usize = 64;
