//! The caller's half of the library: finds the owner of a key.
//!
//! A clerk holds the newest assignment as a `Snapshot`. One thread keeps all clerks of a process up
//! to date, so callers need no runtime, and a busy caller does not delay updates. Lookups never
//! wait for the thread: they read the current snapshot. If all sources are down, the clerk
//! continues with its last assignment, reports so in its state, and retries with random pauses.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use mandoline_core::caller::replica_choice::Locality;
use mandoline_core::caller::watch::WatchState;
use mandoline_core::model::answers::Answer;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::{SessionId, Task};
use mandoline_core::model::time::Time;
use mandoline_distributor::clock::TokioClock;
use mandoline_distributor::follow::FollowerEvent;
use mandoline_distributor::hub::Hub;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::clerk::offer_report::OfferCounters;
use crate::clerk::publisher::ClerkPublisher;
use crate::clerk::router::next_turn;
use crate::clerk::state::{LastContact, initial_state};
use crate::counters::{CostError, thousandths};
use crate::key_texts;
use crate::last_requests::RequestCounter;
use crate::replica_choice::TaskHealthTable;
use crate::runtime_thread::spawn_shared;
use crate::snapshot::{NoTask, SendReceipt, Snapshot, Target};
use crate::sockets::{OpenSocket, SocketTable};
use crate::spill::{SharedSpill, SpillRoute, Utilisation};

mod state;
mod error;
mod offer_report;
mod publisher;
mod router;
mod builder;
mod wait;
#[cfg(test)]
mod tests;

pub use crate::clerk::builder::Builder;
pub use crate::clerk::error::{
    NotReady, RouteWithinError, StaleAssignment, StartError, WaitMovedError, WaitTimeout,
};
pub use crate::clerk::router::Router;
pub use crate::clerk::state::State;
pub use crate::clerk::wait::is_settled;

/// The caller's view of a job: finds the owner of every key. Clones share one clerk, and its
/// updates end with the last clone. All clerks of a process share one thread.
///
/// ```no_run
/// # async fn f() -> Result<(), Box<dyn std::error::Error>> {
/// let clerk = mandoline::Clerk::builder("shop")
///     .sources(["10.0.0.1:7400", "10.0.0.2:7400"])
///     .cache("/var/lib/shop/assignment")
///     .start()?;
/// clerk.ready().await;
/// let target = clerk.route(b"cart/4711")?;
/// println!("{} serves it at {}", target.name(), target.address());
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Clerk {
    inner: Arc<ClerkInner>,
}

struct ClerkInner {
    job: JobName,
    /// The newest assignment, in the form that lookups read without a lock.
    snapshot: Arc<ArcSwap<Snapshot>>,
    /// The same assignment, for callers that wait for a change.
    current: watch::Receiver<Option<Arc<Assignment>>>,
    state: watch::Receiver<WatchState>,
    /// The newest generation that a caller has seen elsewhere: see [`Clerk::refresh`].
    seen: watch::Sender<Option<Generation>>,
    clock: TokioClock,
    /// The last time at which a source was sending updates.
    last_contact: Arc<LastContact>,
    /// Since when no source with a leader is connected.
    leaderless: watch::Receiver<Option<tokio::time::Instant>>,
    /// The spill state of callers without a router, from the first request of a job with spill on.
    shared_spill: OnceLock<SharedSpill>,
    /// The load that callers of this clerk offer, if it is counted.
    offered: Option<Arc<OfferCounters>>,
    sockets: SocketTable,
    /// The counts of requests to each task. They are held here so that they outlive the snapshots.
    _task_health: Arc<TaskHealthTable>,
    stop: CancellationToken,
    /// The task that updates the rest; none for a frozen clerk. It ends by itself soon after
    /// `stop`.
    updates: Option<JoinHandle<()>>,
}

impl Clerk {
    /// Starts the configuration of a clerk for a job.
    pub fn builder(job: impl AsRef<str>) -> Builder {
        Builder::new(job.as_ref().to_owned())
    }

    /// Makes a clerk with a fixed assignment, for tests and tools.
    pub fn frozen(assignment: Arc<Assignment>) -> Self {
        let live = WatchState::Live { since: Time::ZERO, source: 0 };
        let (inner, _publisher, _seen) =
            ClerkInner::new(assignment.job.clone(), Some(assignment), live, Locality::default());
        Self { inner: Arc::new(inner) }
    }

    /// Makes a clerk that follows a hub of the same process.
    pub fn follow_hub(hub: &Hub, job: JobName) -> Result<Self, StartError> {
        let mut changes = hub.watch_changes(&job);
        let known = changes.borrow().clone();
        let (mut inner, mut publisher, _seen) =
            ClerkInner::new(job, known, initial_state(false), Locality::default());

        let stop = inner.stop.clone();
        let follow = async move {
            loop {
                let newest = changes.borrow_and_update().clone();
                if let Some(assignment) = &newest {
                    publisher.publish(FollowerEvent::Installed { assignment, delta: None });
                    let live = WatchState::Live { since: publisher.clock.now(), source: 0 };
                    publisher.publish(FollowerEvent::StateChanged(&live));
                }
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };

        inner.updates = Some(spawn_shared(async move {
            stop.run_until_cancelled(follow).await;
        })?);
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Finds the task for a key.
    ///
    /// Never waits, and allocates only at a thread's first call. The result keeps its snapshot
    /// alive, so drop it soon. For many lookups on one thread, [`Clerk::router`] is faster.
    ///
    /// ```no_run
    /// # fn url(clerk: &mandoline::Clerk) -> Result<String, mandoline::NoTask> {
    /// let url = format!("http://{}/carts/ann", clerk.route(b"ann")?.address());
    /// # Ok(url)
    /// # }
    /// ```
    ///
    /// The key may move before your request arrives, and the task then rejects the request.
    /// [`Attempts`](crate::retry::Attempts) retries it at the next owner.
    ///
    /// # Errors
    ///
    /// Fails until the first assignment has arrived, so await [`Clerk::ready`] first. Also fails
    /// while no task serves the key, such as in a job whose tasks have all stopped.
    #[inline]
    pub fn route(&self, key: &[u8]) -> Result<Target<SnapshotGuard>, NoTask> {
        self.route_at(SliceKey::of(key))
    }

    /// Finds the task for a slice key, such as a grouped one.
    #[inline]
    pub fn route_at(&self, key: SliceKey) -> Result<Target<SnapshotGuard>, NoTask> {
        let snapshot = SnapshotGuard(self.inner.snapshot.load());
        let Some(cap) = snapshot.spill else {
            let found = snapshot.find(key, next_turn)?;
            return Ok(Target::new(snapshot, key, found));
        };

        let routed = self.spill(cap, &snapshot, key)?;
        Ok(Target::new(snapshot, key, routed.found).with_spill(routed.sent, routed.is_spilled))
    }

    /// Finds the task that serves a key while its owner `unreached` cannot be reached. All callers
    /// find the same one. There is none in a job without spill, or for a pinned or quarantined key.
    /// [`crate::retry::Attempts`] uses it by itself.
    pub fn second_choice(
        &self,
        key: SliceKey,
        unreached: SessionId,
    ) -> Option<Target<SnapshotGuard>> {
        Target::second_choice(SnapshotGuard(self.inner.snapshot.load()), key, unreached)
    }

    /// Finds an owner of a key, whatever its load.
    pub(crate) fn route_to_holder(&self, key: SliceKey) -> Result<Target<SnapshotGuard>, NoTask> {
        let snapshot = SnapshotGuard(self.inner.snapshot.load());
        let found = snapshot.find(key, next_turn)?;
        Ok(Target::new(snapshot, key, found))
    }

    /// Finds the task for a key, unless the assignment may be older than `max_age`: see
    /// [`Clerk::check_age`].
    pub fn route_within(
        &self,
        key: &[u8],
        max_age: Duration,
    ) -> Result<Target<SnapshotGuard>, RouteWithinError> {
        let target = self.route(key)?;
        self.check_age(max_age)?;
        Ok(target)
    }

    /// Returns an error if the assignment may be older than `max_age`. That is so if no source has
    /// sent updates for this long, or none since the clerk started. While a source is connected the
    /// assignment is current, however long ago its last change was.
    pub fn check_age(&self, max_age: Duration) -> Result<(), StaleAssignment> {
        let now = self.inner.clock.now();
        let age = self.inner.last_contact.age(now);
        if age.is_some_and(|ago| ago <= max_age) {
            return Ok(());
        }

        let generation = self.inner.snapshot.load().assignment().generation;
        let lasting = now.since(Time::ZERO);
        let state = self.state();
        Err(StaleAssignment { most: max_age, heard: age, lasting, generation, state })
    }

    /// Returns how long no source of this clerk has heard a leader. Zero while one does. The state
    /// is live as long as any source answers, but without a leader the assignment may be outdated.
    pub fn leaderless_for(&self) -> Duration {
        self.inner.leaderless.borrow().map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the tasks that this clerk avoids because requests to them fail: see
    /// [`Target::begin`].
    pub fn avoided(&self) -> Vec<Arc<Task>> {
        self.inner.snapshot.load().avoided().map(Arc::clone).collect()
    }

    /// Routes a key in a job with spill. This is kept out of line, so that jobs without spill pay
    /// for only one comparison.
    #[cold]
    #[inline(never)]
    fn spill(&self, cap: Ratio, snapshot: &Snapshot, key: SliceKey) -> Result<SpillRoute, NoTask> {
        self.inner.shared_spill.get_or_init(SharedSpill::new).route(cap, snapshot, key)
    }

    /// Records the load of a task from its response (`mandoline-load`), for jobs with spill. The
    /// more you record, the better callers know the tasks above the cap.
    pub fn record_utilisation(&self, sent: SendReceipt, utilisation: Utilisation) {
        if let Some(lanes) = self.inner.shared_spill.get() {
            lanes.record(sent, utilisation);
        }
    }

    /// Counts a request as it is sent, with its cost: 1, unless your tasks count in another unit.
    /// Does nothing without [`Builder::report_offered`]. Never waits. Allocates only for the first
    /// request after a pause.
    pub fn offer(&self, key: &[u8], cost: f64) -> Result<(), CostError> {
        self.offer_at(SliceKey::of(key), cost)
    }

    /// Counts a request for a slice key, such as a grouped one.
    pub fn offer_at(&self, key: SliceKey, cost: f64) -> Result<(), CostError> {
        let cost = thousandths(cost)?;
        if let Some(offered) = &self.inner.offered {
            offered.offer(key, cost);
        }
        Ok(())
    }

    /// Records a socket to a task, such as a WebSocket. With [`Builder::report_offered`] it counts
    /// as load of its key. With `closes_on_move`, close it when [`OpenSocket::moved`] returns.
    pub fn open_socket(&self, key: SliceKey, task: Arc<Task>, closes_on_move: bool) -> OpenSocket {
        let offered = self.inner.offered.clone();
        self.inner.sockets.open(key, Some(task), closes_on_move, move |rest| {
            if let Some(offered) = &offered {
                offered.offer(key, rest);
            }
        })
    }

    /// Returns a counter for requests to a task, so that its agent waits for them before it stops
    /// the server. `None` without [`Builder::report_offered`].
    pub fn request_counter(&self, task: SessionId) -> Option<RequestCounter> {
        Some(self.inner.offered.as_ref()?.requests.add(task))
    }

    /// Records the text of an offered key. If the key is hot, `mandoline hot` shows its first 64
    /// bytes, so leave out secret keys. Calls `text` only for a sample of the requests.
    pub fn name_offered(&self, key: SliceKey, text: impl FnOnce() -> Option<Vec<u8>>) {
        if let Some(offered) = &self.inner.offered
            && key_texts::is_due()
            && let Some(text) = text()
        {
            offered.name(key, &text);
        }
    }

    /// Counts the failure of an offered request: refused, timed out, or never answered.
    pub fn failed(&self, key: &[u8], cost: f64) -> Result<(), CostError> {
        self.failed_at(SliceKey::of(key), cost)
    }

    /// Counts the failure of a request for a slice key.
    pub fn failed_at(&self, key: SliceKey, cost: f64) -> Result<(), CostError> {
        let cost = thousandths(cost)?;
        if let Some(offered) = &self.inner.offered {
            offered.fail(key, cost);
        }
        Ok(())
    }

    /// Records the response of a task, so that a slow or failing task gets fewer keys. For the
    /// proxy.
    #[doc(hidden)]
    pub fn note_answer(&self, answer: Answer) {
        if let Some(offered) = &self.inner.offered {
            offered.answers.note(answer);
        }
    }

    /// Makes a handle for one thread or one connection. A lookup takes 11 ns instead of the 14 ns
    /// of `route` (10,000 slices, 16-byte keys).
    pub fn router(&self) -> Router {
        Router::new(self)
    }

    /// Returns the name of the job.
    pub fn job(&self) -> &JobName {
        &self.inner.job
    }

    /// Returns true if both handles share one clerk.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// Returns the newest known assignment.
    pub fn assignment(&self) -> Option<Arc<Assignment>> {
        self.inner.current.borrow().clone()
    }

    /// Watches the assignment. The receiver holds the newest one, and wakes at each change.
    pub fn changes(&self) -> watch::Receiver<Option<Arc<Assignment>>> {
        self.inner.current.clone()
    }

    /// Tells the clerk about a generation seen elsewhere, such as in a task's refusal. If its
    /// source does not send that generation soon, the clerk asks another source.
    pub fn refresh(&self, seen: Generation) {
        let known = self.inner.snapshot.load().assignment().generation;

        // Every refused request may call this, so we wake the clerk's thread only for a generation
        // that we lack.
        self.inner.seen.send_if_modified(|newest_seen| {
            *newest_seen = (*newest_seen).max(Some(seen));
            seen > known
        });
    }

    /// Returns how up to date the clerk is.
    pub fn state(&self) -> State {
        State::of(&self.inner.state.borrow(), self.inner.clock.now())
    }
}

impl fmt::Debug for Clerk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let generation = self.inner.snapshot.load().assignment().generation;
        write!(f, "clerk of {} at {generation}, {:?}", self.inner.job, self.state())
    }
}

impl ClerkInner {
    fn new(
        job: JobName,
        known: Option<Arc<Assignment>>,
        state: WatchState,
        locality: Locality,
    ) -> (Self, ClerkPublisher, watch::Receiver<Option<Generation>>) {
        // Until the first assignment arrives, lookups read an empty one, so they need no special
        // case.
        let nothing = || Arc::new(Assignment::new(job.clone(), Generation::ZERO));
        let task_health = TaskHealthTable::new(locality);
        let first = Snapshot::counted(known.clone().unwrap_or_else(nothing), &task_health);
        let snapshot = Arc::new(ArcSwap::from_pointee(first));
        let last_contact = Arc::new(LastContact::new(&state));

        let (assignments, current) = watch::channel(known);
        let (states, state) = watch::channel(state);
        let (seen, seen_receiver) = watch::channel(None);
        let (contacts, leaderless) = watch::channel(None);
        let clock = TokioClock::start();
        let sockets = SocketTable::default();

        let publisher = ClerkPublisher {
            sockets: sockets.clone(),
            snapshot: Arc::clone(&snapshot),
            offered: None,
            task_health: Arc::clone(&task_health),
            last_contact: Arc::clone(&last_contact),
            current: assignments,
            state: states,
            leaderless: contacts,
            clock,
        };

        let inner = Self {
            job,
            snapshot,
            current,
            state,
            seen,
            clock,
            last_contact,
            leaderless,
            shared_spill: OnceLock::new(),
            offered: None,
            sockets,
            _task_health: task_health,
            stop: CancellationToken::new(),
            updates: None,
        };
        (inner, publisher, seen_receiver)
    }
}

impl Drop for ClerkInner {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// A reference to a snapshot, which stays unchanged while this lives.
pub struct SnapshotGuard(Guard<Arc<Snapshot>>);

impl Deref for SnapshotGuard {
    type Target = Snapshot;

    fn deref(&self) -> &Snapshot {
        &self.0
    }
}
