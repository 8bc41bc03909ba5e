//! The network between nodes. There is one relay for each direction between two nodes, with a delay
//! and switches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tonic::transport::Endpoint;

use super::kit::TestHost;
use crate::raft::config::PeerTransport;

/// All relays between some nodes.
pub(crate) struct Network {
    /// By the index of the caller and the peer address of the target.
    ways: BTreeMap<(usize, String), Way>,
    /// A runtime of its own, so that busy nodes do not add to the delay.
    runtime: Option<Runtime>,
}

#[derive(Clone)]
struct Way {
    relay: String,
    /// Whether data passes to the target, and back to the caller.
    calls: watch::Sender<bool>,
    replies: watch::Sender<bool>,
}

impl Network {
    /// Creates a relay from each host to each other one. Data arrives after `delay`, in both
    /// directions.
    pub(crate) fn new(hosts: &[TestHost], delay: Duration) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("relay")
            .enable_all()
            .build()
            .unwrap();
        let mut ways = BTreeMap::new();
        for from in 0..hosts.len() {
            for to in hosts.iter().map(|host| host.member.peer.clone()) {
                let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
                listener.set_nonblocking(true).unwrap();
                let relay = listener.local_addr().unwrap().to_string();
                let open = || watch::Sender::new(true);
                let way = Way { relay, calls: open(), replies: open() };
                runtime.spawn(relay_all(listener, to.clone(), delay, way.clone()));
                ways.insert((from, to), way);
            }
        }
        Self { ways, runtime: Some(runtime) }
    }

    /// Returns the transport of the node on a host, through its relays.
    pub(crate) fn transport(&self, from: usize) -> PeerTransport {
        let own = self.ways.iter().filter(|((caller, _), _)| *caller == from);
        let relays: BTreeMap<String, String> =
            own.map(|((_, to), way)| (to.clone(), way.relay.clone())).collect();
        let endpoint = move |address: &str| {
            let relay = relays.get(address).map_or(address, String::as_str);
            Endpoint::from_shared(format!("http://{relay}"))
        };
        PeerTransport { endpoint: Arc::new(endpoint), ..PeerTransport::plain() }
    }

    /// Stops all data between two hosts. It waits, as if it was lost and sent again.
    pub(crate) fn cut(&self, hosts: &[TestHost], one: usize, other: usize) {
        self.set_open(hosts, one, other, false);
        self.set_open(hosts, other, one, false);
    }

    /// Stops or resumes the data from one host to another. The opposite direction stays as it is.
    pub(crate) fn set_open(&self, hosts: &[TestHost], from: usize, to: usize, is_open: bool) {
        let way = |caller, target: usize| &self.ways[&(caller, hosts[target].member.peer.clone())];
        way(from, to).calls.send_replace(is_open);
        way(to, from).replies.send_replace(is_open);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn relay_all(listener: std::net::TcpListener, to: String, delay: Duration, way: Way) {
    let listener = TcpListener::from_std(listener).unwrap();
    while let Ok((near, _)) = listener.accept().await {
        let to = to.clone();
        let way = way.clone();
        tokio::spawn(async move {
            let Ok(far) = TcpStream::connect(to).await else { return };
            near.set_nodelay(true).unwrap();
            far.set_nodelay(true).unwrap();
            let (near_in, near_out) = near.into_split();
            let (far_in, far_out) = far.into_split();
            let there = carry(near_in, far_out, delay, way.calls.subscribe());
            let back = carry(far_in, near_out, delay, way.replies.subscribe());
            tokio::join!(there, back);
        });
    }
}

/// Carries data from one end to the other, each piece after the delay.
async fn carry(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    mut open: watch::Receiver<bool>,
) {
    let (pieces, mut arriving) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
    let read = async move {
        loop {
            let mut piece = vec![0; 64 << 10];
            let Ok(length @ 1..) = from.read(&mut piece).await else { return };
            piece.truncate(length);
            if pieces.send((Instant::now() + delay, piece)).is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, piece)) = arriving.recv().await {
            sleep_until(due).await;
            if open.wait_for(|open| *open).await.is_err() || to.write_all(&piece).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}
