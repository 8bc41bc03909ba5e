//! Measures the transfer of a slice's state: `cargo bench -p mandoline --bench transfer`.
//!
//! Two tasks talk over loopback, each on its own thread, as slicelets do. There is a bulk pass over
//! a new connection, then a last pass over the same one, and the application's calls at the end.
//! The results are the wall time at the median and the 99th percentile, and the CPU time of
//! both sides together.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use mandoline::transfer::pull::{Origin, Puller};
use mandoline::transfer::serve::{Exports, PendingExport, PendingExports};
use mandoline::transfer::{HandOff, Party, Pass, Sink, Source, State};
use mandoline::{Address, Connector, Generation, HandOffId, SessionId, Slice, SliceKey};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::server::TcpIncoming;

const MIB: usize = 1 << 20;
const OLD: Party = Party { session: SessionId(1), incarnation: 1 };
const NEW: Party = Party { session: SessionId(2), incarnation: 2 };

/// A state that consists only of bytes.
struct Bytes {
    bulk: Vec<u8>,
    last: Vec<u8>,
}

impl State for Bytes {
    fn export(&self, _: &HandOff, pass: Pass, out: &mut Sink) -> io::Result<()> {
        out.write_all(if pass == Pass::Bulk { &self.bulk } else { &self.last })
    }

    fn import(&self, _: &HandOff, pass: Pass, bytes: &mut Source) -> io::Result<()> {
        let length = if pass == Pass::Bulk { self.bulk.len() } else { self.last.len() };
        let mut into = Vec::with_capacity(length);
        bytes.read_to_end(&mut into)?;
        assert_eq!(into.len(), length);
        Ok(())
    }

    fn keep(&self, _: &HandOff) {}
    fn discard(&self, _: &HandOff) {}
}

/// Serves exports on its own thread until the process ends.
fn serve(state: Arc<dyn State>, outgoing: watch::Receiver<PendingExports>) -> (Address, Exports) {
    let exports = Exports::new("bench".parse().expect("a name"), Some(state), outgoing);
    let service = exports.service();
    let clearing = exports.clone();
    let (sender, address) = mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async move {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("an address").to_string();
            sender.send(address.parse().expect("an address")).expect("someone waits");
            let server = tonic::transport::Server::builder().add_service(service);
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            let (served, ()) = tokio::join!(server.serve_with_incoming(incoming), clearing.clear());
            served.expect("it serves");
        });
    });
    (address.recv().expect("it serves"), exports)
}

/// Wall and CPU time of each round.
#[derive(Default)]
struct Times(Vec<(Duration, Duration)>);

impl Times {
    async fn time<T>(&mut self, what: impl Future<Output = T>) -> T {
        let wall = Instant::now();
        let spent = cpu_time();
        let done = what.await;
        self.0.push((wall.elapsed(), cpu_time() - spent));
        done
    }

    fn print(mut self, what: &str) {
        self.0.sort_unstable();
        let wall = |share: usize| self.0[self.0.len() * share / 100].0;
        let p50 = wall(50);
        let p99 = wall(99);
        let spent = self.0.iter().map(|(_, spent)| *spent).sum::<Duration>() / self.0.len() as u32;
        println!("{what:<32} p50 {p50:>10.1?}  p99 {p99:>10.1?}  CPU {spent:>10.1?}");
    }
}

fn cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

async fn rounds(bulk: usize, last: usize, rounds: u64) {
    let state: Arc<dyn State> = Arc::new(Bytes { bulk: vec![7; bulk], last: vec![8; last] });
    let (sender, outgoing) =
        watch::channel(PendingExports { me: Some(OLD), ..PendingExports::default() });
    let (address, exports) = serve(Arc::clone(&state), outgoing);
    let puller = Puller::new("bench".parse().expect("a name"), state, Connector::default());
    let mut bulks = Times::default();
    let mut lasts = Times::default();
    let slice = Slice::FULL;
    let to = NEW;
    for number in 1..=rounds {
        let id = HandOffId { began: Generation { incarnation: 1, number }, first: SliceKey::MIN };
        let due = |due| {
            sender.send_modify(|outgoing| {
                outgoing.hand_offs =
                    BTreeMap::from([(id, PendingExport { slice, to, key: None, due })]);
            });
        };
        due(Pass::Bulk);
        let origin = Origin { address: address.clone(), party: OLD };
        let mut import = puller.begin(NEW, Some(origin), HandOff { id, slice });
        let until = Instant::now() + Duration::from_secs(60);
        bulks.time(import.bulk(until)).await.expect("the bulk pass succeeds");
        due(Pass::Last);
        let both = async { tokio::join!(import.last(until), exports.sent(id)) };
        let (pulled, sent) = lasts.time(both).await;
        assert_eq!(pulled.expect("the last pass succeeds").bytes, last as u64);
        assert_eq!(sent.expect("the last pass is sent").bytes, last as u64);
        import.keep().await.expect("it can be kept");
    }
    bulks.print(&format!("bulk, {bulk} bytes"));
    lasts.print(&format!("last, {last} bytes"));
}

fn main() {
    // As a test, one round is enough to show that it runs.
    let times = if std::env::args().any(|arg| arg == "--test") { 1 } else { 500 };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        rounds(MIB, 0, times).await;
        rounds(64 << 10, 64 << 10, times).await;
        rounds(64 * MIB, MIB, times.div_ceil(20)).await;
    });
}
