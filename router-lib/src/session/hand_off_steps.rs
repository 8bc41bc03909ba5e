//! The application's part in hand-offs. Each callback runs on a thread of its own, and the session
//! gets an event when the callback returns.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::SessionId;
use mandoline_core::owner::lease::{DepartingSlice, IncomingSlice};
use mandoline_core::session::SessionEvent;
use mandoline_distributor::spans::move_span;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, debug};

use crate::owned_slices::OwnedSlices;
use crate::runtime_thread::track_callback;
use crate::session::finish_driver::FinishCallback;
use crate::session::transfer_driver::TransferDriver;
use crate::transfer::pull::Origin;

/// The application's callback for one slice.
pub(crate) type SliceCallback = Arc<dyn Fn(Slice) + Send + Sync>;

/// The application's callbacks for hand-offs.
#[derive(Clone, Default)]
pub(crate) struct HandOffCallbacks {
    pub(crate) prepare: Option<SliceCallback>,
    pub(crate) finish: Option<FinishCallback>,
    pub(crate) release: Option<SliceCallback>,
    pub(crate) resume: Option<SliceCallback>,
}

/// The runner of the application's part in hand-offs.
pub(crate) struct HandOffSteps {
    calls: HandOffCallbacks,
    /// Moves the application's state, if it has any to move.
    transfers: Option<TransferDriver>,
    /// Slices to release once their last guard is gone.
    draining: BTreeMap<HandOffId, DepartingSlice>,
    /// Releases in progress. Each token is cancelled when the callback has returned.
    releases: BTreeMap<HandOffId, CancellationToken>,
    // Unbounded, but each hand-off sends each message at most once.
    done: mpsc::UnboundedSender<SessionEvent>,
    finished: mpsc::UnboundedReceiver<SessionEvent>,
}

impl HandOffSteps {
    pub(crate) fn new(calls: HandOffCallbacks, transfers: Option<TransferDriver>) -> Self {
        let (done, finished) = mpsc::unbounded_channel();
        Self {
            calls,
            transfers,
            draining: BTreeMap::new(),
            releases: BTreeMap::new(),
            done,
            finished,
        }
    }

    /// Updates the outgoing slices from the view in force and the newest assignment. In an affinity
    /// job, the installation of the assignment does it.
    pub(crate) fn update_outgoing(&self, owned: &OwnedSlices, newest: &Assignment) {
        let view = owned.view();
        let is_affinity = view.session.is_some() && view.holdings().is_none();
        if let Some(transfers) = &self.transfers
            && !is_affinity
        {
            transfers.update_outgoing(&view, newest);
        }
    }

    /// Calls the transfers, if the application has state to move.
    pub(crate) fn transfer(&self, act: impl FnOnce(&TransferDriver)) {
        if let Some(transfers) = &self.transfers {
            act(transfers);
        }
    }

    /// Waits for the next finished callback. Cancel safe.
    pub(crate) async fn next(&mut self) -> SessionEvent {
        let done = self.finished.recv().await.expect("the sender lives here");
        if let SessionEvent::Released(id) = done {
            self.releases.remove(&id);
        }
        done
    }

    /// Prepares the application for a slice: first by its callback, then by its state.
    pub(crate) fn prepare(&self, me: SessionId, incoming: IncomingSlice, known: &Assignment) {
        let IncomingSlice { id, slice, from } = incoming;
        let _span = move_span(&known.job, id).entered();
        debug!(%slice, "Task prepares for a slice");
        // The application has prepared the whole slice, and its pieces may arrive at any moment.
        let transit = known.get(id.first).1.transit.as_deref();
        let is_piece = transit.is_some_and(|it| it.step == HandOffPhase::Finishing);
        let callback = if is_piece { None } else { self.calls.prepare.clone() };
        let call = run_callback(callback, slice);

        let is_exclusive = known.is_exclusive();
        let old = from.and_then(|from| known.tasks.get(&from));
        match &self.transfers {
            Some(transfers) if from.is_some() => {
                let origin = old.and_then(|task| Origin::of(task));
                let prepared = transfers.prepare(me, &incoming, origin, is_exclusive, call);
                self.run(SessionEvent::Prepared(id), prepared);
            }
            _ => self.run(SessionEvent::Prepared(id), call),
        }
    }

    /// Releases a slice as soon as it has no guards: see [`Self::release_drained`].
    pub(crate) fn release_when_drained(&mut self, departing: DepartingSlice) {
        self.draining.insert(departing.id, departing);
    }

    /// Starts the release of the slices that have lost their last guard.
    pub(crate) fn release_drained(&mut self, owned: &Arc<OwnedSlices>) {
        if self.draining.is_empty() {
            return;
        }
        let view = owned.view();
        let is_drained = |id: &HandOffId, departing: &mut DepartingSlice| {
            view.holdings().is_none_or(|holdings| holdings.is_drained(*id))
                // The guard count from before a division also counts the guards of the other
                // pieces.
                || (view.holds_whole(departing.slice) && owned.has_finished(departing.slice))
        };
        let drained: Vec<DepartingSlice> =
            self.draining.extract_if(.., is_drained).map(|(_, departing)| departing).collect();
        drop(view);
        for departing in drained {
            self.release(owned, departing);
        }
    }

    /// Forgets the slices that still have guards, after the end of the session.
    pub(crate) fn forget_releases(&mut self) {
        self.draining.clear();
    }

    /// Runs the release callback for a slice without guards, and sends the last pass of its state.
    fn release(&mut self, owned: &Arc<OwnedSlices>, departing: DepartingSlice) {
        let _span = move_span(&owned.view().assignment().job, departing.id).entered();
        debug!(slice = %departing.slice, "Task releases a slice");
        let transfers = self.transfers.clone();
        let owned = Arc::clone(owned);
        let call = run_callback(self.calls.release.clone(), departing.slice);
        let running = track_callback();
        let returned = CancellationToken::new();
        self.releases.insert(departing.id, returned.clone());
        self.run(SessionEvent::Released(departing.id), async move {
            call.await;
            drop(running);
            returned.cancel();
            if let Some(transfers) = transfers {
                transfers.send_last_pass(&owned, departing.id).await;
            }
        });
    }

    /// Tells the application that a released slice stays, after its release callback has returned.
    pub(crate) fn resume(&mut self, id: HandOffId, slice: Slice) {
        self.draining.remove(&id);
        let returned = self.releases.remove(&id);
        let Some(call) = self.calls.resume.clone() else { return };
        drop(tokio::spawn(async move {
            if let Some(returned) = returned {
                returned.cancelled().await;
            }
            run_callback(Some(call), slice).await;
        }));
    }

    fn run(&self, done: SessionEvent, work: impl Future<Output = ()> + Send + 'static) {
        let sender = self.done.clone();
        let step = async move {
            work.await;
            debug!("Task has finished its step");
            // After the session's end there is no receiver.
            let _sent = sender.send(done);
        };
        // Ends with the hand-off; the session's runtime drops the rest.
        drop(tokio::spawn(step.in_current_span()));
    }
}

/// Runs a callback, if there is one, on a thread of its own.
async fn run_callback(call: Option<SliceCallback>, slice: Slice) {
    if let Some(call) = call {
        // A panic is caught in the call.
        let _called = tokio::task::spawn_blocking(move || call_or_log(&call, slice)).await;
    }
}

/// Calls the application. Its panic must not end the session or stop the hand-off.
fn call_or_log(call: &SliceCallback, slice: Slice) {
    if catch_unwind(AssertUnwindSafe(|| call(slice))).is_err() {
        tracing::error!(%slice, "A hand-off callback panicked; ignoring it");
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::{Mutex, OnceLock, mpsc as std_mpsc};
    use std::time::Duration;

    use mandoline_core::model::assignment::{Replica, Replicas, SliceAssignment};
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::hand_off::Transit;
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::task::{Task, TaskInfo};
    use mandoline_core::model::time::Time;
    use mandoline_distributor::connect::Connector;
    use mandoline_proto::task_secret::TaskSecret;
    use tokio::net::TcpListener;
    use tokio::time::timeout;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;
    use crate::session::installer::{InstallTask, Installer};
    use crate::transfer::{HandOff, Pass, Sink, Source, State};

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);
    const SOON: Duration = Duration::from_millis(50);

    #[tokio::test]
    async fn a_slice_that_stays_is_told_of_once_the_application_has_returned_from_releasing_it() {
        let (go, may_return) = std_mpsc::channel::<()>();
        let (note, mut noted) = mpsc::unbounded_channel();
        let released = note.clone();
        let resumed = note;
        let may_return = Mutex::new(may_return);
        let calls = HandOffCallbacks {
            release: Some(Arc::new(move |_| {
                let _sent = released.send("releases");
                let _gone = may_return.lock().unwrap().recv();
                let _sent = released.send("has released");
            })),
            resume: Some(Arc::new(move |_| {
                let _sent = resumed.send("resumes");
            })),
            ..HandOffCallbacks::default()
        };
        let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let owned = Arc::new(OwnedSlices::new(start, Box::new(|_| ()), Box::new(|_| ())));
        let id =
            HandOffId { began: Generation { incarnation: 1, number: 7 }, first: SliceKey::MIN };
        let departing =
            DepartingSlice { id, slice: Slice::FULL, to: SessionId(2), until: Time::ZERO };

        let mut steps = HandOffSteps::new(calls, None);
        steps.release(&owned, departing);
        assert_eq!(timeout(TEST_TIMEOUT, noted.recv()).await.unwrap(), Some("releases"));
        steps.resume(id, Slice::FULL);
        assert!(timeout(SOON, noted.recv()).await.is_err(), "it has not returned");
        go.send(()).unwrap();
        for expected in ["has released", "resumes"] {
            assert_eq!(timeout(TEST_TIMEOUT, noted.recv()).await.unwrap(), Some(expected));
        }
        let done = timeout(TEST_TIMEOUT, steps.next()).await.unwrap();
        assert!(matches!(done, SessionEvent::Released(own) if own == id), "{done:?}");
    }

    const OLD: SessionId = SessionId(1);
    const NEW: SessionId = SessionId(2);
    /// Far more slices than a task sends last passes at once.
    const SLICES: u64 = 128;

    /// An application that counts the slices whose state it has taken over.
    #[derive(Default)]
    struct Counter(AtomicU64);

    impl State for Counter {
        fn export(&self, _: &HandOff, _: Pass, _: &mut Sink) -> io::Result<()> {
            Ok(())
        }

        fn import(&self, _: &HandOff, _: Pass, _: &mut Source) -> io::Result<()> {
            Ok(())
        }

        fn keep(&self, _: &HandOff) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        fn discard(&self, _: &HandOff) {}
    }

    fn generation(number: u64) -> Generation {
        Generation { incarnation: 1, number }
    }

    /// Returns the n-th slice, on its way from `OLD` to `NEW`.
    fn incoming(n: u64) -> IncomingSlice {
        let width = u64::MAX / SLICES + 1;
        let slice = Slice::new(SliceKey(n * width), SliceKey(n * width + (width - 1))).unwrap();
        let id = HandOffId { began: generation(7), first: slice.first() };
        IncomingSlice { id, slice, from: Some(OLD) }
    }

    /// Returns the assignment before or after all slices have moved.
    fn assignment(address: &str, is_moved: bool) -> Arc<Assignment> {
        let number = if is_moved { 8 } else { 7 };
        let mut fixture = Assignment::new("kv".parse().unwrap(), generation(number));
        for session in [OLD, NEW] {
            let name = format!("t{}", session.0).parse().unwrap();
            let mut info = TaskInfo::new(name, 1, address.parse().unwrap());
            info.watch = Some(address.parse().unwrap());
            fixture.tasks.insert(session, Arc::new(Task::new(session, info)));
        }
        for IncomingSlice { id, slice, from } in (0..SLICES).map(incoming) {
            let transit = Transit { id, from, to: NEW, step: HandOffPhase::Preparing };
            let (session, since) = if is_moved { (NEW, id.began) } else { (OLD, generation(2)) };
            let assigned = SliceAssignment {
                replicas: Replicas::One(Replica { session, since }),
                transit: (!is_moved).then(|| Arc::new(transit)),
                ..SliceAssignment::default()
            };
            fixture.slices.set(slice, assigned);
        }
        Arc::new(fixture)
    }

    /// One of the two tasks.
    struct TestTask {
        session: SessionId,
        owned: Arc<OwnedSlices>,
        steps: HandOffSteps,
        install: Installer,
    }

    impl TestTask {
        fn new(session: SessionId, driver: TransferDriver) -> Self {
            Self::with(session, driver, |_| ())
        }

        fn with(
            session: SessionId,
            driver: TransferDriver,
            added: impl Fn(&[Slice]) + Send + Sync + 'static,
        ) -> Self {
            let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
            let owned = Arc::new(OwnedSlices::new(start, Box::new(added), Box::new(|_| ())));
            let install = Installer::new(Some(driver.clone()));
            let steps = HandOffSteps::new(HandOffCallbacks::default(), Some(driver));
            Self { session, owned, steps, install }
        }

        fn install(&mut self, assignment: &Arc<Assignment>) {
            let task = InstallTask::Install(Some(self.session), Arc::clone(assignment));
            self.install.begin(&self.owned, task);
        }
    }

    /// Serves the transfers of a task, and returns the address.
    async fn serve(source: &TransferDriver) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = Server::builder().add_service(source.exports().service());
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        drop(tokio::spawn(server.serve_with_incoming(incoming)));
        address
    }

    /// Moves all slices but the last one from one task to the other, and the last one back.
    async fn move_all(old: &mut TestTask, new: &mut TestTask, address: &str) {
        let back = incoming(SLICES - 1).slice;
        let with_last = |assignment: Arc<Assignment>, session, since| {
            let mut fixture = Assignment::clone(&assignment);
            let replicas = Replicas::One(Replica { session, since: generation(since) });
            fixture.slices.set(back, SliceAssignment { replicas, ..SliceAssignment::default() });
            Arc::new(fixture)
        };
        let leaving = with_last(assignment(address, false), NEW, 2);
        old.install(&leaving);
        old.install.done().await;
        (0..SLICES - 1).for_each(|n| new.steps.prepare(NEW, incoming(n), &leaving));
        for _ in 0..SLICES - 1 {
            let done = timeout(TEST_TIMEOUT, new.steps.next()).await.unwrap();
            assert!(matches!(done, SessionEvent::Prepared(_)), "{done:?}");
        }
        let moved = with_last(assignment(address, true), OLD, 8);
        for IncomingSlice { id, .. } in (0..SLICES - 1).map(incoming) {
            new.steps.transfer(|state| state.arrived(id));
            new.owned.arrived(id, &moved);
        }
        old.install(&moved);
        new.install(&moved);
        old.install.done().await;
        new.install.done().await;
    }

    fn driver(state: &Arc<dyn State>) -> TransferDriver {
        let key = TaskSecret::random().pull_key_pair();
        TransferDriver::new(
            &"kv".parse().unwrap(),
            1,
            state,
            Connector::default(),
            key,
            TEST_TIMEOUT,
        )
    }

    #[tokio::test]
    async fn all_slices_that_leave_an_affinity_task_at_once_take_their_state_along() {
        let app = Arc::<Counter>::default();
        let state: Arc<dyn State> = Arc::<Counter>::clone(&app);
        let driver = || driver(&state);
        let source = driver();
        let target = driver();
        let address = serve(&source).await;
        let mut old = TestTask::new(OLD, source);
        let mut new = TestTask::new(NEW, target);
        move_all(&mut old, &mut new, &address).await;
        assert_eq!(app.0.load(Ordering::Relaxed), SLICES - 1);
    }

    /// An application that notes whether its task still accepts requests for a slice whose last
    /// changes leave.
    struct Witness {
        owned: OnceLock<Arc<OwnedSlices>>,
        last_passes: Mutex<std_mpsc::Sender<bool>>,
    }

    impl State for Witness {
        fn export(&self, hand_off: &HandOff, pass: Pass, _: &mut Sink) -> io::Result<()> {
            if pass == Pass::Last {
                let serves = self.owned.get().unwrap().view().owns(hand_off.slice.first());
                let _ended = self.last_passes.lock().unwrap().send(serves);
            }
            Ok(())
        }

        fn import(&self, _: &HandOff, _: Pass, _: &mut Source) -> io::Result<()> {
            Ok(())
        }

        fn keep(&self, _: &HandOff) {}

        fn discard(&self, _: &HandOff) {}
    }

    #[tokio::test]
    async fn a_task_accepts_no_request_for_a_slice_whose_last_changes_leave() {
        let (last_passes, sent) = std_mpsc::channel();
        let app = Arc::new(Witness { owned: OnceLock::new(), last_passes: last_passes.into() });
        let state: Arc<dyn State> = Arc::<Witness>::clone(&app);
        let driver = || driver(&state);
        let source = driver();
        let target = driver();
        let address = serve(&source).await;
        // The application takes its time with the slice that it gets, until others have left.
        let sent = Mutex::new(sent);
        let back = incoming(SLICES - 1).slice;
        let serves = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&serves);
        let mut old = TestTask::with(OLD, source, move |added| {
            if added.contains(&back) {
                let sent = sent.lock().unwrap();
                let first = sent.recv_timeout(TEST_TIMEOUT).unwrap();
                seen.lock().unwrap().extend(std::iter::once(first).chain(sent.try_iter()));
            }
        });
        app.owned.set(Arc::clone(&old.owned)).ok().unwrap();
        let mut new = TestTask::new(NEW, target);
        move_all(&mut old, &mut new, &address).await;
        let serves = serves.lock().unwrap();
        assert!(!serves.is_empty() && !serves.contains(&true), "{serves:?}");
    }
}
