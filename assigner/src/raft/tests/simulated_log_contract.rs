//! The contract of the simulated log (`sim/src/cluster/replicated_log.rs`), claim by claim, against
//! the real one. Three nodes run over TCP, and the lines between them are cut and mended at random.
//!
//! This test checks claims 1, 2, 3, 4, 7, 8 and 9. Claims 5 and 6 only allow an outcome. That
//! outcome occurs here, and puts claims 3, 7 and 8 to the test.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use super::kit::{
    NodeOptions, RunningNode, TEST_TIMEOUT, TestHost, apply, job, start, until, until_found,
    version,
};
use crate::raft::config::{Bootstrap, PeerTransport};
use crate::raft::{ProposeError, RaftRole};

const NODES: usize = 3;

/// The line from one node to another. While it is cut, data waits, as in a network partition.
struct Line {
    address: SocketAddr,
    cut: watch::Sender<bool>,
    _carries: JoinSet<()>,
}

impl Line {
    async fn new(to: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (cut, is_cut) = watch::channel(false);
        let mut carries = JoinSet::new();
        carries.spawn(async move {
            let mut under_way = JoinSet::new();
            while let Ok((near, _)) = listener.accept().await {
                let to = to.clone();
                let is_cut = is_cut.clone();
                under_way.spawn(async move {
                    let Ok(far) = TcpStream::connect(to).await else { return };
                    let near = near.into_split();
                    let far = far.into_split();
                    let on = carry(near.0, far.1, is_cut.clone());
                    let back = carry(far.0, near.1, is_cut);
                    tokio::join!(on, back);
                });
            }
        });
        Self { address, cut, _carries: carries }
    }
}

async fn carry(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    mut is_cut: watch::Receiver<bool>,
) {
    let mut bytes = vec![0; 16 << 10];
    while let Ok(count @ 1..) = from.read(&mut bytes).await {
        if is_cut.wait_for(|cut| !cut).await.is_err()
            || to.write_all(&bytes[..count]).await.is_err()
        {
            return;
        }
    }
    drop(to.shutdown().await);
}

/// Three nodes, and the lines between them.
struct Net {
    _dir: tempfile::TempDir,
    hosts: Vec<TestHost>,
    nodes: Vec<Option<RunningNode>>,
    lines: BTreeMap<(usize, usize), Line>,
    /// The nodes that were leaders, by term.
    led: Arc<Mutex<BTreeMap<u64, BTreeSet<usize>>>>,
    watching: JoinSet<()>,
}

impl Net {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let hosts: Vec<TestHost> =
            (1..=NODES).map(|n| TestHost::new(dir.path(), &format!("n{n}"))).collect();
        let mut lines = BTreeMap::new();
        for from in 0..NODES {
            for to in (0..NODES).filter(|to| *to != from) {
                lines.insert((from, to), Line::new(hosts[to].member.peer.clone()).await);
            }
        }
        let led = Arc::default();
        let watching = JoinSet::new();
        let nodes = (0..NODES).map(|_| None).collect();
        let mut net = Self { _dir: dir, hosts, nodes, lines, led, watching };
        for at in 0..NODES {
            net.up(at).await;
        }
        net
    }

    async fn up(&mut self, at: usize) {
        let list = self.hosts.iter().map(|host| host.member.clone()).collect();
        let peers = self.hosts.iter().enumerate().filter(|(to, _)| *to != at);
        let by_peer: BTreeMap<String, String> = peers
            .map(|(to, host)| (host.member.peer.clone(), self.lines[&(at, to)].address.to_string()))
            .collect();
        let endpoint = move |peer: &str| {
            let line = by_peer.get(peer).map_or(peer, String::as_str);
            Endpoint::from_shared(format!("http://{line}"))
        };
        let transport = PeerTransport { endpoint: Arc::new(endpoint), ..PeerTransport::plain() };
        let options = NodeOptions { transport, ..NodeOptions::new(Bootstrap::Together(list)) };
        let node = start(&mut self.hosts[at], options).await.unwrap();
        let mut role = node.consensus.role();
        let led = Arc::clone(&self.led);
        self.watching.spawn(async move {
            loop {
                if let RaftRole::Leader { term } = *role.borrow_and_update() {
                    led.lock().unwrap().entry(term).or_default().insert(at);
                }
                if role.changed().await.is_err() {
                    return;
                }
            }
        });
        self.nodes[at] = Some(node);
    }

    fn node(&self, at: usize) -> &RunningNode {
        self.nodes[at].as_ref().expect("it is up")
    }

    /// Cuts the lines from a node to the others, and if `deaf` also the lines to it.
    fn cut_off(&self, node: usize, deaf: bool) {
        for ((from, to), line) in &self.lines {
            line.cut.send_replace(*from == node || (deaf && *to == node));
        }
    }

    fn heal(&self) {
        for line in self.lines.values() {
            line.cut.send_replace(false);
        }
    }

    /// Waits for a leader among these nodes, and returns its index.
    async fn leader(&self, among: impl Fn(usize) -> bool) -> usize {
        let leads = || (0..NODES).find(|at| among(*at) && self.node(*at).leads());
        until_found("a leader", leads).await
    }

    /// Proposes at a leader among these nodes until a command is applied. Returns the new version,
    /// and the index of the leader.
    async fn write(&self, among: impl Fn(usize) -> bool + Copy) -> (u64, usize) {
        let write = async {
            loop {
                let at = self.leader(among).await;
                if let Ok(applied) = self.node(at).propose(apply("a")).await {
                    return (version(&applied), at);
                }
            }
        };
        timeout(TEST_TIMEOUT, write).await.expect("a command is accepted in time")
    }

    /// Returns the newest term that had a leader.
    fn newest_term(&self) -> u64 {
        self.led.lock().unwrap().keys().next_back().copied().unwrap_or(0)
    }

    /// Returns true if a node was a leader in a later term.
    fn has_led_after(&self, term: u64, node: usize) -> bool {
        let led = self.led.lock().unwrap();
        led.range(term + 1..).any(|(_, nodes)| nodes.contains(&node))
    }

    fn version_at(&self, at: usize) -> u64 {
        self.node(at).consensus.state().jobs.get(&job("a")).map_or(0, |job| job.version)
    }
}

/// The versions that the log has answered.
#[derive(Default)]
struct Answers(BTreeSet<u64>);

impl Answers {
    /// Notes an answer. Each version is answered once: claims 3 and 4.
    fn note(&mut self, version: u64) {
        assert!(self.0.insert(version), "version {version} was answered before");
    }

    fn newest(&self) -> u64 {
        *self.0.last().expect("there was an answer")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_real_log_keeps_the_contract_of_the_simulated_one() {
    check(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: fifty elections"]
async fn the_real_log_keeps_the_contract_through_many_elections() {
    check(50).await;
}

async fn check(runs: u64) {
    let seed = 11;
    println!("seed {seed}, {runs} runs");
    let mut prng = SplitMix64::seed_from_u64(seed);
    let mut net = Net::start().await;
    let mut answers = Answers::default();
    answers.note(net.write(|_| true).await.0);
    for run in 0..runs {
        println!("run {run}");
        cut_off_the_leader(&net, &mut prng, &mut answers).await;
        if run % 4 == 0 {
            // A restarted node has its old log, and does not lead before it is elected: claim 9.
            let at = prng.random_range(0..NODES as u64) as usize;
            net.nodes[at].take().expect("it is up").kill();
            net.up(at).await;
        }
        for at in 0..NODES {
            let has_all = || net.version_at(at) >= answers.newest();
            until("every node to have what was answered", has_all).await;
        }
    }
    check_that_nodes_are_alike(&net, &answers).await;
    check_that_terms_had_one_leader(&net, runs);
}

/// Cuts the leader off until the others have elected another one.
async fn cut_off_the_leader(net: &Net, prng: &mut SplitMix64, answers: &mut Answers) {
    let (newest, led) = net.write(|_| true).await;
    answers.note(newest);
    let deaf = prng.random_range(0..3_u64) > 0;
    net.cut_off(led, deaf);
    // The old leader may believe in itself for a while: claim 6. Its commands may be lost or not:
    // claims 4 and 5.
    let old = net.node(led).consensus.clone();
    let unsure = tokio::spawn(async move { old.propose(apply("a")).await });

    let (version, leads) = net.write(|at| at != led).await;
    answers.note(version);
    assert!(version > newest, "{newest} is lost to {version}");
    // Another leader was elected before this question: claim 7. So the answer can only be no, or
    // missing.
    let old = net.node(led).consensus.clone();
    let term = net.newest_term();
    let confirmed = tokio::spawn(async move { old.confirm_leadership().await });
    // A confirmed leader has all answered commands: claim 8.
    if net.node(leads).consensus.confirm_leadership().await.is_ok() {
        let has = net.version_at(leads);
        assert!(has >= version, "it surely leads with {has}, not {version}");
    }

    tokio::time::sleep(Duration::from_millis(prng.random_range(0..100))).await;
    net.heal();
    if confirmed.await.unwrap().is_ok() {
        assert!(net.has_led_after(term, led), "a deposed node was told that it leads");
    }
    match unsure.await.unwrap() {
        Ok(applied) => answers.note(self::version(&applied)),
        Err(ProposeError::Refused(why)) => panic!("{why}"),
        Err(_) => {}
    }
}

/// No command was applied twice, and all nodes are equal: claim 2.
async fn check_that_nodes_are_alike(net: &Net, answers: &Answers) {
    let (last, _) = net.write(|_| true).await;
    let same =
        || (1..NODES).all(|at| *net.node(at).consensus.state() == *net.node(0).consensus.state());
    until("all nodes to be alike", same).await;
    assert!(last as usize >= answers.0.len(), "{last} versions, {} answered", answers.0.len());
}

/// No term had two leaders: claim 1.
fn check_that_terms_had_one_leader(net: &Net, runs: u64) {
    let led = net.led.lock().unwrap();
    assert!(led.len() as u64 > runs, "leaders changed: {led:?}");
    let twice = led.iter().find(|(_, nodes)| nodes.len() > 1);
    assert_eq!(twice, None, "two nodes led in one term");
}
