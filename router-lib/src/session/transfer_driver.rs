//! Moves a slice's state during a hand-off. The session drives both sides of the transfer from here
//! (docs/state-transfer.md).
//!
//! Each incoming hand-off has a task. It pulls the bulk pass, waits until the old owner accepts no
//! more work, and pulls the last pass. Then it keeps the staged state until the slice arrives or
//! the hand-off is aborted. On the other side, the exports answer by the assignment and by the set
//! of idle slices.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::SessionId;
use mandoline_core::owner::lease::IncomingSlice;
use mandoline_distributor::connect::Connector;
use mandoline_plumbing::lock::lock;
use mandoline_proto::task_secret::PullKeyPair;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use crate::owned_slices::pending_holdings::StagedAction;
use crate::owned_slices::view::{OwnershipView, before};
use crate::owned_slices::{OwnedSlices, TransferStep};
use crate::transfer::pull::{Import, Origin, Puller};
use crate::transfer::serve::{Exports, PendingExport, PendingExports};
use crate::transfer::{HandOff, Party, Pass, State};

/// The timeout of a pass, with its time in the queue. It ends an export that writes for ever, and
/// equals the longest `prepare_within`.
const PASS_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long an arrived slice waits for the rest of its state before it starts empty.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the new owner of a slice in an affinity job waits for the last changes, and the old one
/// for the new one to fetch them. Callers retry for over two seconds meanwhile.
pub(crate) const SWITCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The next goal of a pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PullGoal {
    /// Pull the bulk pass, then wait.
    Bulk,
    /// Pull the last pass: the old owner accepts no more work.
    Last,
    /// Hand over the state: the slice has arrived.
    Done,
}

/// The pull of an incoming slice. It ends when this is dropped.
struct RunningPull {
    goal: watch::Sender<PullGoal>,
    task: AbortOnDropHandle<PullOutcome>,
    is_exclusive: bool,
}

/// The result of a pull.
enum PullOutcome {
    /// The bulk pass has failed. The old owner knows that, and may have had no state at all.
    NoBulk,
    /// The last pass has failed, or the slice has arrived without one.
    NoLast,
    Complete(Box<Import>),
}

/// The driver of a slicelet's transfers. Clones share them.
#[derive(Clone)]
pub(crate) struct TransferDriver(Arc<DriverInner>);

struct DriverInner {
    incarnation: u64,
    switch_timeout: Duration,
    puller: Puller,
    exports: Exports,
    /// The progress of the exports when it was last reported.
    reported_progress: AtomicU64,
    outgoing: watch::Sender<PendingExports>,
    idle: Mutex<BTreeSet<HandOffId>>,
    pulls: Mutex<BTreeMap<HandOffId, RunningPull>>,
    /// The runtime of the pulls, unless they share that of the session.
    runtime: OnceLock<Handle>,
}

impl TransferDriver {
    pub(crate) fn new(
        job: &JobName,
        incarnation: u64,
        state: &Arc<dyn State>,
        connector: Connector,
        key: PullKeyPair,
        switch_timeout: Duration,
    ) -> Self {
        let (outgoing, watched) = watch::channel(PendingExports::default());
        let exports = Exports::new(job.clone(), Some(Arc::clone(state)), watched);
        let puller = Puller::new(job.clone(), Arc::clone(state), connector).with_key(key);
        Self(Arc::new(DriverInner {
            incarnation,
            switch_timeout,
            puller,
            exports,
            reported_progress: AtomicU64::new(0),
            outgoing,
            idle: Mutex::default(),
            pulls: Mutex::default(),
            runtime: OnceLock::new(),
        }))
    }

    /// Runs all pulls on this runtime.
    pub(crate) fn pull_on(&self, runtime: &Handle) {
        self.0.runtime.get_or_init(|| runtime.clone());
    }

    /// Returns how long the two owners of a switched slice wait for each other.
    pub(crate) fn switch_timeout(&self) -> Duration {
        self.0.switch_timeout
    }

    /// Returns the exports, to be served to other tasks.
    pub(crate) fn exports(&self) -> &Exports {
        &self.0.exports
    }

    /// Returns true if the exports have advanced since the last call.
    pub(crate) fn take_progress(&self) -> bool {
        let progress = self.0.exports.acknowledgements();
        self.0.reported_progress.swap(progress, Ordering::Relaxed) != progress
    }

    /// Returns true if the next owner should have the bulk pass of an outgoing slice, but does not.
    /// If this task has no port or that one pulls no state, a retry would never succeed.
    pub(crate) fn lacks_bulk(&self, id: HandOffId, known: &Assignment) -> bool {
        let Some(transit) = known.get(id.first).1.transit.as_deref() else { return false };
        let info = |session| known.tasks.get(&session).map(|task| &task.info);
        let has_port = transit.from.and_then(info).is_some_and(|me| me.watch.is_some());
        let is_pulled = info(transit.to).is_some_and(|next| next.pull_key.is_some());
        has_port && is_pulled && !self.0.exports.has_sent_bulk(id)
    }

    /// Updates the outgoing slices from the view in force and the newest known assignment.
    ///
    /// A slice that has arrived but is not in use yet is left out, and a pull of it waits. If
    /// `newest` shows a hand-off as over, it is left out too, because the application may be
    /// releasing its state.
    pub(crate) fn update_outgoing(&self, view: &OwnershipView, newest: &Assignment) {
        let Some(session) = view.session else {
            self.0.outgoing.send_replace(PendingExports::default());
            return;
        };
        let mut idle = lock(&self.0.idle);
        let mut outgoing =
            PendingExports::of(view.assignment(), self.party(session), |id| idle.contains(&id));
        outgoing.hand_offs.retain(|id, _| {
            let (_, assigned) = newest.get(id.first);
            assigned.transit.as_deref().is_some_and(|transit| transit.id == *id)
        });
        idle.retain(|id| outgoing.hand_offs.contains_key(id));
        drop(idle);
        let PendingExports { known, hand_offs, .. } = &mut outgoing;
        hand_offs.retain(|id, export| {
            let is_ready = view.holds(export.slice.first());
            if !is_ready {
                // This hand-off is not over, but has yet to start.
                *known = before(id.began).min(*known);
            }
            is_ready
        });
        if view.holdings().is_none() {
            outgoing.hand_offs.extend(self.switched(view));
        }
        self.0.outgoing.send_replace(outgoing);
    }

    /// Returns the slices of an affinity job that have switched to a task with their bulk pass. It
    /// needs the last one.
    fn switched(&self, view: &OwnershipView) -> BTreeMap<HandOffId, PendingExport> {
        let mut switched = self.0.outgoing.borrow().hand_offs.clone();
        switched.retain(|id, export| {
            let (_, assigned) = view.assignment().get(id.first);
            let new = assigned.replicas.of(export.to.session);
            let new_owner = view.assignment().tasks.get(&export.to.session);
            export.due = Pass::Last;
            new.is_some_and(|new| new.since == id.began)
                && view.session.is_none_or(|me| assigned.replicas.of(me).is_none())
                && new_owner.is_some()
                && self.0.exports.has_sent_bulk(*id)
        });
        switched
    }

    /// Takes a step in an installation.
    pub(crate) fn step(&self, owned: &OwnedSlices, step: TransferStep<'_>) {
        match step {
            TransferStep::Settle(StagedAction::Keep(id)) => self.commit(owned, id),
            TransferStep::Settle(StagedAction::Discard(id)) => self.discard(id),
            TransferStep::Export(view) => self.update_outgoing(view, view.assignment()),
        }
    }

    /// Waits until the new owners have the last changes of the slices that have switched. Returns
    /// false if `hurry` was cancelled before. Blocks, so it needs a thread of its own.
    pub(crate) fn finish_switched(&self, hurry: &CancellationToken) -> bool {
        let mut switched = self.0.outgoing.borrow().hand_offs.clone();
        switched.retain(|_, export| export.due == Pass::Last);
        if switched.is_empty() {
            return true;
        }
        let sent = async {
            for id in switched.keys() {
                // The new owner logs a failure.
                let _sent = self.0.exports.sent(*id).await;
            }
        };
        let sent = async { timeout(self.0.switch_timeout, sent).await };
        if Handle::current().block_on(hurry.run_until_cancelled(sent)).is_none() {
            return false;
        }
        self.0.outgoing.send_modify(|outgoing| {
            outgoing.hand_offs.retain(|id, _| !switched.contains_key(id));
        });
        true
    }

    fn party(&self, session: SessionId) -> Party {
        Party { session, incarnation: self.0.incarnation }
    }

    /// Pulls the state of an incoming slice, once the application is `ready`. The returned future
    /// ends with the bulk pass, or with its failure.
    ///
    /// The hand-off is registered at once, since it may end before the application is ready.
    ///
    /// The old owner of an exclusive slice releases it before the last pass. In an affinity job,
    /// the last pass begins when the slice has switched.
    pub(crate) fn prepare<R: Future<Output = ()> + Send + 'static>(
        &self,
        me: SessionId,
        incoming: &IncomingSlice,
        from: Option<Origin>,
        is_exclusive: bool,
        ready: R,
    ) -> impl Future<Output = ()> + Send + use<R> {
        let id = incoming.id;
        let slice = incoming.slice;
        let mut import = self.0.puller.begin(self.party(me), from, HandOff { id, slice });
        if is_exclusive {
            import = import.under_lease();
        }
        let (goal, mut goal_receiver) = watch::channel(PullGoal::Bulk);
        let (bulk_done, prepared) = tokio::sync::oneshot::channel();
        let switch_timeout = self.0.switch_timeout;
        let pull = async move {
            let bulk = async {
                ready.await;
                import.bulk(Instant::now() + PASS_TIMEOUT).await
            };
            let bulk = tokio::select! {
                moved = bulk => moved,
                _ = goal_receiver.wait_for(|goal| *goal != PullGoal::Bulk) => {
                    tracing::warn!(%id, %slice, "The slice moved before its bulk pass was complete, so it starts empty");
                    return PullOutcome::NoBulk;
                }
            };
            let _gone = bulk_done.send(());
            // The import logs why a pass has failed.
            if bulk.is_err() {
                return PullOutcome::NoBulk;
            }

            let goal = goal_receiver.wait_for(|goal| *goal != PullGoal::Bulk).await.map(|it| *it);
            let pass_timeout = match (goal, is_exclusive) {
                (Err(_), _) | (Ok(PullGoal::Done), true) => return PullOutcome::NoLast,
                (_, true) => PASS_TIMEOUT,
                (_, false) => switch_timeout,
            };
            match import.last(Instant::now() + pass_timeout).await {
                Ok(_) => PullOutcome::Complete(Box::new(import)),
                Err(_) => PullOutcome::NoLast,
            }
        };
        let task = self.0.runtime.get_or_init(Handle::current).spawn(pull.in_current_span());
        let task = AbortOnDropHandle::new(task);
        lock(&self.0.pulls).insert(id, RunningPull { goal, task, is_exclusive });
        async move {
            // An error means that the pull ended early.
            let _ended = prepared.await;
        }
    }

    /// Pulls the last pass.
    pub(crate) fn start_last_pass(&self, id: HandOffId) {
        if let Some(pull) = lock(&self.0.pulls).get(&id) {
            pull.goal.send_replace(PullGoal::Last);
        }
    }

    /// Notes that this hand-off has brought the slice: its state has to be complete now, or soon.
    pub(crate) fn arrived(&self, id: HandOffId) {
        if let Some(pull) = lock(&self.0.pulls).get(&id) {
            let goal = *pull.goal.borrow();
            if goal == PullGoal::Bulk {
                pull.goal.send_replace(PullGoal::Done);
            }
        }
    }

    /// Discards the staged state.
    pub(crate) fn discard(&self, id: HandOffId) {
        drop(lock(&self.0.pulls).remove(&id));
    }

    /// Commits the staged state, now that this hand-off has brought the slice. Blocks, so it needs
    /// a thread of its own.
    fn commit(&self, owned: &OwnedSlices, id: HandOffId) {
        let Some(pull) = lock(&self.0.pulls).remove(&id) else { return };
        let RunningPull { task, is_exclusive, goal: _goal } = pull;
        let result = Handle::current().block_on(async {
            match timeout(ARRIVAL_TIMEOUT, task).await {
                Ok(Ok(PullOutcome::Complete(import))) => {
                    import.keep().await.map_err(|error| error.to_string())
                }
                Ok(Ok(PullOutcome::NoBulk)) => Ok(()),
                Ok(Ok(PullOutcome::NoLast) | Err(_)) => Err("its last pass is missing".to_owned()),
                Err(_) => Err("its last pass timed out".to_owned()),
            }
        });

        let Err(problem) = result else { return };
        tracing::warn!(%id, problem, "The slice's state could not be used, so the slice starts empty");
        // The old owner may believe that the state has arrived.
        if is_exclusive {
            lock(&owned.ledger).add_lost_slices(1, &problem);
        }
    }

    /// Sends the last pass of an idle slice. Returns when the other side has it or cannot get it.
    /// This needs no timeout, because the leader ends the hand-off after one lease.
    pub(crate) async fn send_last_pass(&self, owned: &OwnedSlices, id: HandOffId) {
        lock(&self.0.idle).insert(id);
        let view = owned.view();
        self.update_outgoing(&view, view.assignment());
        drop(view);
        match self.0.exports.sent(id).await {
            Ok(moved) => {
                lock(&owned.ledger).slices.note_sent(id);
                tracing::debug!(%id, bytes = moved.bytes, "The slice's state was sent");
            }
            Err(why) => tracing::info!(%id, %why, "The slice's state was not sent"),
        }
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::task::Task;
    use std::future::pending;
    use std::io;

    use mandoline_core::model::assignment::{Replica, Replicas, SliceAssignment};
    use mandoline_core::model::hand_off::{HandOffPhase, Transit};
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::slice::Slice;
    use mandoline_core::model::task::TaskInfo;
    use mandoline_proto::task_secret::TaskSecret;

    use super::*;
    use crate::transfer::{Sink, Source};

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);
    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);

    /// An application without state.
    struct Empty;

    impl State for Empty {
        fn export(&self, _: &HandOff, _: Pass, _: &mut Sink) -> io::Result<()> {
            Ok(())
        }

        fn import(&self, _: &HandOff, _: Pass, _: &mut Source) -> io::Result<()> {
            Ok(())
        }

        fn keep(&self, _: &HandOff) {}

        fn discard(&self, _: &HandOff) {}
    }

    fn moving() -> TransferDriver {
        let state: Arc<dyn State> = Arc::new(Empty);
        let key = TaskSecret::random().pull_key_pair();
        TransferDriver::new(
            &"kv".parse().unwrap(),
            1,
            &state,
            Connector::default(),
            key,
            SWITCH_TIMEOUT,
        )
    }

    fn number(number: u64) -> Generation {
        Generation { incarnation: 1, number }
    }

    fn id() -> HandOffId {
        HandOffId { began: number(7), first: SliceKey::MIN }
    }

    /// Returns an assignment of all keys to A, with or without a hand-off to B.
    fn assignment(generation: u64, is_leaving: bool) -> Arc<Assignment> {
        let mut assignment = Assignment::new("kv".parse().unwrap(), number(generation));
        for session in [A, B] {
            let name = format!("t{}", session.0);
            let address = format!("h:{}", session.0);
            let info = TaskInfo::new(name.parse().unwrap(), 1, address.parse().unwrap());
            assignment.tasks.insert(session, Arc::new(Task::new(session, info)));
        }
        let transit = Transit { id: id(), from: Some(A), to: B, step: HandOffPhase::Preparing };
        let assigned = SliceAssignment {
            replicas: Replicas::One(Replica { session: A, since: number(2) }),
            transit: is_leaving.then(|| Arc::new(transit)),
            ..SliceAssignment::default()
        };
        assignment.slices.set(Slice::FULL, assigned);
        Arc::new(assignment)
    }

    #[tokio::test]
    async fn a_hand_off_may_be_over_or_go_on_before_the_application_is_ready_for_it() {
        let coming = IncomingSlice { id: id(), slice: Slice::FULL, from: Some(A) };
        for what in [TransferDriver::discard, TransferDriver::start_last_pass] {
            let moving = moving();
            let prepared = moving.prepare(B, &coming, None, true, pending());
            what(&moving, id());
            timeout(TEST_TIMEOUT, prepared).await.expect("nothing is pulled any more");
        }
    }

    #[tokio::test]
    async fn nothing_is_exported_that_the_application_may_be_letting_go_of() {
        let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let owned = OwnedSlices::new(start, Box::new(|_| ()), Box::new(|_| ()));
        let leaving = assignment(7, true);
        owned.install(Some(A), Arc::clone(&leaving), |_| ());
        let moving = moving();
        let export_count = || moving.0.outgoing.borrow().hand_offs.len();
        moving.update_outgoing(&owned.view(), &leaving);
        assert_eq!(export_count(), 1);
        // It is over in the newest assignment, which is not in force yet.
        moving.update_outgoing(&owned.view(), &assignment(8, false));
        assert_eq!(export_count(), 0);
        moving.update_outgoing(&owned.view(), &leaving);
        assert_eq!(export_count(), 1);
        // The session has ended.
        owned.install(None, leaving, |_| ());
        moving.update_outgoing(&owned.view(), owned.view().assignment());
        assert_eq!(*moving.0.outgoing.borrow(), PendingExports::default());
    }
}
