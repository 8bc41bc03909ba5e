//! An application with state, and the two tasks between which it moves.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::{Address, SessionId};
use mandoline_distributor::connect::{Connector, TokenVerifier};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use crate::transfer::pull::{Import, Origin, PullError, Puller};
use crate::transfer::serve::{Exports, PendingExport, PendingExports};
use crate::transfer::{HandOff, Limits, Party, Pass, RefusalCode, Sink, Source, State};

pub(super) const MIB: u64 = 1 << 20;
/// A test that takes longer is hung.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const BLOCK: usize = 64 * 1024;

pub(super) async fn soon<T>(what: &str, wait: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TEST_TIMEOUT, wait).await {
        Ok(it) => it,
        Err(_) => panic!("waited {TEST_TIMEOUT:?} in vain for {what}"),
    }
}

pub(super) fn later() -> Instant {
    Instant::now() + TEST_TIMEOUT
}

/// The behaviour of an application's call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Well,
    Fails,
    Panics,
    /// Blocks until the test ends it.
    Hangs,
    /// Returns successfully, but too early.
    Stops,
}

/// The application of both sides. It records its calls, and measures how far one side is ahead of
/// the other.
pub(super) struct App {
    // The bytes of the bulk pass and of the last pass.
    pub(super) sizes: [u64; 2],
    pub(super) export: Way,
    pub(super) import: Way,
    pub(super) written: AtomicU64,
    pub(super) read: AtomicU64,
    pub(super) ahead: AtomicU64,
    pub(super) calls: watch::Sender<Vec<String>>,
    // A hanging call waits until the sender is dropped.
    pub(super) hold: Mutex<Option<mpsc::Sender<()>>>,
    pub(super) held: Mutex<mpsc::Receiver<()>>,
}

impl App {
    pub(super) fn new(bulk: u64, last: u64) -> Self {
        let (hold, held) = mpsc::channel();
        Self {
            sizes: [bulk, last],
            export: Way::Well,
            import: Way::Well,
            written: AtomicU64::new(0),
            read: AtomicU64::new(0),
            ahead: AtomicU64::new(0),
            calls: watch::Sender::default(),
            hold: Mutex::new(Some(hold)),
            held: Mutex::new(held),
        }
    }

    pub(super) fn exporting(mut self, way: Way) -> Self {
        self.export = way;
        self
    }

    pub(super) fn importing(mut self, way: Way) -> Self {
        self.import = way;
        self
    }

    pub(super) fn note(&self, call: impl Into<String>) {
        self.calls.send_modify(|calls| calls.push(call.into()));
    }

    pub(super) fn calls(&self) -> Vec<String> {
        self.calls.borrow().clone()
    }

    pub(super) async fn called(&self, call: &str) {
        let mut calls = self.calls.subscribe();
        let called = calls.wait_for(|calls| calls.iter().any(|recorded| recorded == call));
        drop(soon(call, called).await.unwrap());
    }

    pub(super) fn go_on(&self) {
        self.hold.lock().unwrap().take();
    }

    pub(super) fn act(&self, way: Way) -> io::Result<()> {
        match way {
            Way::Well | Way::Stops => Ok(()),
            Way::Fails => Err(io::Error::other("no more ink")),
            Way::Panics => panic!("told to"),
            Way::Hangs => {
                self.held.lock().unwrap().recv().unwrap_err();
                Ok(())
            }
        }
    }

    pub(super) fn size(&self, pass: Pass) -> u64 {
        self.sizes[usize::from(pass == Pass::Last)]
    }
}

/// Returns a block that contains its own offset.
pub(super) fn block(at: u64, left: u64) -> Vec<u8> {
    let mut block = vec![at as u8; left.min(BLOCK as u64) as usize];
    for (byte, stamp) in block.iter_mut().zip(at.to_le_bytes()) {
        *byte = stamp;
    }
    block
}

impl State for App {
    fn export(&self, _: &HandOff, pass: Pass, out: &mut Sink) -> io::Result<()> {
        self.note(format!("export {pass}"));
        let size = self.size(pass);
        for at in (0..size).step_by(BLOCK) {
            if at >= size / 2 && self.export != Way::Well {
                self.act(self.export)?;
            }
            let block = block(at, size - at);
            out.write_all(&block).inspect_err(|_| self.note("nobody wants it"))?;
            let written =
                self.written.fetch_add(block.len() as u64, Ordering::SeqCst) + block.len() as u64;
            // The other side may have read a block whose write then failed.
            let ahead = written.saturating_sub(self.read.load(Ordering::SeqCst));
            self.ahead.fetch_max(ahead, Ordering::SeqCst);
        }
        self.act(self.export)
    }

    fn exported(&self, _: &HandOff) {
        self.note("exported");
    }

    fn import(&self, _: &HandOff, pass: Pass, bytes: &mut Source) -> io::Result<()> {
        self.note(format!("import {pass}"));
        let size = self.size(pass);
        let mut found = vec![0; BLOCK];
        for at in (0..size).step_by(BLOCK) {
            if at >= size / 2 && self.import != Way::Well {
                self.act(self.import)?;
                if self.import == Way::Stops {
                    return Ok(());
                }
            }
            let wanted = block(at, size - at);
            let found = &mut found[..wanted.len()];
            bytes.read_exact(found).inspect_err(|_| self.note(format!("broken {pass}")))?;
            assert!(*found == *wanted, "at byte {at} stands something else");
            self.read.fetch_add(found.len() as u64, Ordering::SeqCst);
        }
        self.note(format!("imported {pass}"));
        Ok(())
    }

    fn keep(&self, _: &HandOff) {
        self.note("keep");
    }

    fn discard(&self, _: &HandOff) {
        self.note("discard");
    }
}

pub(super) fn hand_off(number: u64) -> HandOff {
    let id = HandOffId { began: Generation { incarnation: 1, number }, first: SliceKey(0) };
    HandOff { id, slice: Slice::new(SliceKey(0), SliceKey(999)).unwrap() }
}

pub(super) const OLD: Party = Party { session: SessionId(1), incarnation: 0xA };
pub(super) const NEW: Party = Party { session: SessionId(2), incarnation: 0xB };

/// The old task of the slice in hand-off 7.
pub(super) struct Old {
    pub(super) app: Arc<App>,
    pub(super) address: Address,
    pub(super) exports: Exports,
    pub(super) outgoing: watch::Sender<PendingExports>,
    // The server, and `clear`.
    pub(super) tasks: [JoinHandle<()>; 2],
}

impl Old {
    pub(super) async fn serve(app: App) -> Self {
        Self::serve_with(app, Limits::default()).await
    }

    pub(super) async fn serve_with(app: App, limits: Limits) -> Self {
        Self::serve_to(app, limits, TokenVerifier::default()).await
    }

    /// Serves tasks that show this token, or have a key.
    pub(super) async fn serve_to(app: App, limits: Limits, token: TokenVerifier) -> Self {
        let app = Arc::new(app);
        let leaving =
            PendingExport { slice: hand_off(7).slice, to: NEW, key: None, due: Pass::Bulk };
        let hand_offs = BTreeMap::from([(hand_off(7).id, leaving)]);
        let known = Generation { incarnation: 1, number: 7 };
        let (outgoing, watched) =
            watch::channel(PendingExports { me: Some(OLD), known, hand_offs });
        let state: Arc<dyn State> = Arc::<App>::clone(&app);
        let exports = Exports::with_limits("kv".parse().unwrap(), Some(state), watched, limits);
        let exports = exports.with_token(token);
        let (address, serve) = serve(Routes::new(exports.service())).await;
        let clearing = exports.clone();
        let clear = tokio::spawn(async move { clearing.clear().await });
        Self { app, address, exports, outgoing, tasks: [serve, clear] }
    }

    pub(super) fn is_due(&self, due: Pass) {
        self.outgoing.send_modify(|outgoing| {
            outgoing.hand_offs.get_mut(&hand_off(7).id).unwrap().due = due;
        });
    }

    pub(super) fn end_hand_off(&self) {
        self.outgoing.send_modify(|outgoing| outgoing.hand_offs.clear());
    }

    pub(super) fn origin(&self) -> Origin {
        Origin { address: self.address.clone(), party: OLD }
    }

    /// Returns the other side, with the same application.
    pub(super) fn puller(&self) -> Puller {
        puller(&self.app)
    }

    pub(super) fn import(&self) -> Import {
        self.puller().begin(NEW, Some(self.origin()), hand_off(7))
    }
}

impl Drop for Old {
    fn drop(&mut self) {
        self.app.go_on();
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

pub(super) fn puller(app: &Arc<App>) -> Puller {
    let state: Arc<dyn State> = Arc::<App>::clone(app);
    Puller::new("kv".parse().unwrap(), state, Connector::default())
}

pub(super) async fn serve(routes: Routes) -> (Address, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string().parse().unwrap();
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let server = Server::builder().add_routes(routes).serve_with_incoming(incoming);
    (address, tokio::spawn(async move { server.await.unwrap() }))
}

/// Pulls a bulk pass that must fail, and returns the error.
pub(super) async fn bulk_fails(import: &mut Import) -> PullError {
    soon("a pass that fails", import.bulk(later())).await.unwrap_err()
}

pub(super) fn code(error: &PullError) -> RefusalCode {
    match error {
        PullError::Refused(refusal) => refusal.code,
        other => panic!("no refusal: {other:?}"),
    }
}
