//! The task's half of the library: tells a task which keys it owns, and reports its load.
//!
//! ```no_run
//! use mandoline::slicelet::{Claim, Slicelet};
//!
//! # async fn serve() -> Result<(), Box<dyn std::error::Error>> {
//! let slicelet = Slicelet::builder("kv", "kv-0", "127.0.0.1:9000")
//!     .assigners(["127.0.0.1:7400"])
//!     .on_added(|slices| println!("mine now: {slices:?}"))
//!     .start()?;
//! slicelet.ready().await?;
//! // For each request:
//! match slicelet.claim(b"user-42") {
//!     Claim::Mine => println!("serve it"),
//!     Claim::Elsewhere(owner) => println!("421 Misdirected Request, try {:?}", owner.address),
//! }
//! // On SIGTERM:
//! slicelet.shutdown().await;
//! # Ok(())
//! # }
//! ```

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mandoline_core::model::answers::{Answer, AnswerKind};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::{Address, SessionId};
use mandoline_distributor::connect::Connector;
use mandoline_plumbing::lock::lock;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::counters::{ONE_UNIT, ServedTotals, thousandths};
use crate::key_texts;
use crate::owned_slices::OwnedSlices;
use crate::owned_slices::view::{OwnershipView, before};
use crate::port_guard::PortGuard;
use crate::session::{TaskControl, is_refusal};
use crate::slicelet::request_tls::RequestPort;
use crate::sockets::OpenSocket;
use crate::spill::Utilisation;

mod error;
pub(crate) mod request_tls;
mod task_port;
mod background;
mod builder;
mod health;
mod work;
mod agent_hooks;
mod shutdown;

pub use mandoline_core::model::work_report::{StayReason, StayingKey};

pub use crate::counters::{COST_MAX_UNITS, CostError};
pub use crate::guard::{Guard, NotOwner};
pub use crate::session::{SessionProblem, State};
pub use crate::slicelet::builder::Builder;
pub use crate::slicelet::error::{NotReady, NotReadyWithin, StartError};
#[doc(hidden)]
pub use crate::slicelet::health::Health;
pub use crate::slicelet::shutdown::Shutdown;
pub use crate::slicelet::work::LeaseTime;
#[doc(hidden)] // For the gate.
pub use crate::{
    port_guard::CallerTrust, slicelet::agent_hooks::CallerCheck,
    slicelet::request_tls::ForwardingTls,
};

/// The wait of a registered task for its first slices before it counts as ready without any. The
/// leader plans for an empty task at once.
const READY_WITHOUT_SLICES_AFTER: Duration = Duration::from_secs(2);

/// A task's own view of its slices.
///
/// Lookups and counts never wait. They allocate only for the first request after a pause. The
/// session with the leader runs on a thread of its own. Dropping the slicelet ends the session at
/// once; [`Slicelet::shutdown`] first moves the slices to other tasks.
pub struct Slicelet {
    owned: Arc<OwnedSlices>,
    totals: ServedTotals,
    state: watch::Receiver<State>,
    control: Arc<TaskControl>,
    port_guard: PortGuard,
    grace: Duration,
    watch_address: Option<Address>,
    pub(crate) request_port: Option<Box<dyn RequestPort>>,
    pub(crate) forwarding_tls: Option<ForwardingTls>,
}

/// Whether a request is for this task.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "refuse requests for other tasks' keys"]
pub enum Claim {
    /// This task owns the key: serve the request.
    Mine,
    /// Refuse the request with `421 Misdirected Request`, or forward it.
    Elsewhere(Owner),
}

/// The owner of a key, as far as this task knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The address of another task that serves the key, if there is one.
    pub address: Option<Address>,
    /// The generation of this task's assignment.
    pub generation: Generation,
}

impl Slicelet {
    /// Starts the configuration of a task: its job, its stable name, and its address for requests.
    pub fn builder(job: &str, task: &str, address: &str) -> Builder {
        Builder::new(job, task, address)
    }

    /// Makes a slicelet that owns the slices of `session` for good and reports nothing. For tests
    /// and benchmarks.
    pub fn frozen(session: SessionId, assignment: Arc<Assignment>) -> Self {
        let start = Assignment::new(assignment.job.clone(), Generation::ZERO);
        let owned = OwnedSlices::new(start, Box::new(|_| ()), Box::new(|_| ()));
        owned.own_for_good(session, assignment);
        Self {
            owned: Arc::new(owned),
            totals: ServedTotals::new(),
            state: watch::channel(State::Stopped).1,
            control: Arc::default(),
            port_guard: PortGuard::new(Connector::default().admit(), CancellationToken::new()),
            grace: Duration::ZERO,
            watch_address: None,
            request_port: None,
            forwarding_tls: None,
        }
    }

    /// Replaces the fixed assignment of [`Slicelet::frozen`].
    #[cfg(test)]
    pub(crate) fn take(&self, session: SessionId, assignment: Arc<Assignment>) {
        self.owned.own_for_good(session, assignment);
    }

    /// Starts a drain, and returns at once.
    #[cfg(feature = "testing")]
    pub(crate) fn ask_to_drain(&self) {
        self.control.drain.notify_one();
    }

    /// Drops all slices, as if the process were killed.
    #[cfg(feature = "testing")]
    pub(crate) fn die(&self) {
        let known = self.assignment();
        if known.is_exclusive() {
            self.owned.end_lease(known, mandoline_core::session::AfterSession::Release);
        } else {
            self.owned.install(None, known, |_| ());
        }
    }

    /// Returns the slices and their counts.
    #[cfg(test)]
    pub(crate) fn owned_for_tests(&self) -> &OwnedSlices {
        &self.owned
    }

    /// Returns true if this task owns a key. Counts nothing: see [`Slicelet::claim`].
    pub fn owns(&self, key: &[u8]) -> bool {
        self.owns_at(SliceKey::of(key))
    }

    /// Returns true if this task owns a slice key, such as a grouped one.
    pub fn owns_at(&self, key: SliceKey) -> bool {
        self.owned.view().owns(key) && self.owned.demand(key).is_none()
    }

    /// Returns true if this task is releasing a slice key and still owns it. It accepts no new work
    /// for the key then, but may store the key's state.
    #[doc(hidden)]
    pub fn is_releasing_at(&self, key: SliceKey) -> bool {
        self.owned.view().holding(key).is_some_and(|(lease_end, holding)| {
            (holding.release.is_some() || self.owned.demand(key).is_some())
                && lease_end.may_serve(holding.limit())
        })
    }

    /// Returns [`Claim::Mine`] if this task owns the key of a request, and counts one unit of load
    /// for its slice. Misrouted requests count too, since they also cost something.
    pub fn claim(&self, key: &[u8]) -> Claim {
        let key_hash = SliceKey::of(key);
        self.name_at(key_hash, key);
        self.claim_thousandths(key_hash, ONE_UNIT)
    }

    /// Like [`Slicelet::claim`], for a slice key and another cost than one unit.
    pub fn claim_at(&self, key: SliceKey, cost: f64) -> Result<Claim, CostError> {
        Ok(self.claim_thousandths(key, thousandths(cost)?))
    }

    /// Takes a guard of a key: the proof that this task owns it. Counts one unit of load.
    ///
    /// In an exclusive job no other task gives out a guard of the key at the same time. Check
    /// [`Guard::still_owned`] before you answer, and pass [`Guard::fencing_token`] to storage.
    ///
    /// ```no_run
    /// # async fn save(_: mandoline::Generation) {}
    /// # async fn serve(slicelet: &mandoline::Slicelet) -> Result<(), Box<dyn std::error::Error>> {
    /// let guard = slicelet.acquire(b"user-42")?;
    /// save(guard.fencing_token()).await;
    /// if !guard.still_owned() {
    ///     return Err("the key has left, so the write may be lost".into());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if another task owns the key, if the key is moving, or if this task has no lease. The
    /// request has had no effect then, so its caller can safely retry.
    pub fn acquire(&self, key: &[u8]) -> Result<Guard, NotOwner> {
        let key_hash = SliceKey::of(key);
        self.name_at(key_hash, key);
        Guard::take(&self.owned, key_hash, ONE_UNIT).inspect(|guard| guard.name(key))
    }

    /// Takes a guard for a slice key and another cost than one unit.
    pub fn acquire_at(&self, key: SliceKey, cost: f64) -> Result<Guard, NotOwner> {
        Guard::take(&self.owned, key, thousandths(cost)?)
    }

    /// Returns [`Claim::Mine`] if this task may serve a spilled request (`mandoline-spill`,
    /// [`crate::Target::is_spilled`]). It may do so for any key while the job allows spill. Counts
    /// as [`Slicelet::claim`] does.
    pub fn claim_spilled(&self, key: &[u8]) -> Claim {
        self.claim_spilled_thousandths(SliceKey::of(key), ONE_UNIT)
    }

    /// Like [`Slicelet::claim_spilled`], for a slice key and another cost than one unit.
    pub fn claim_spilled_at(&self, key: SliceKey, cost: f64) -> Result<Claim, CostError> {
        Ok(self.claim_spilled_thousandths(key, thousandths(cost)?))
    }

    fn claim_spilled_thousandths(&self, key: SliceKey, thousandths: u64) -> Claim {
        let view = self.owned.view();
        if view.takes_spilled() {
            // It counts for the key's slice: the planner balances the requested load.
            view.count(view.index_of(key), key, thousandths);
            self.add_to_totals(&view, thousandths);
            return Claim::Mine;
        }
        drop(view);
        self.claim_thousandths(key, thousandths)
    }

    /// Adds a request to the totals. That costs two atomic writes, so only jobs with spill do it.
    fn add_to_totals(&self, view: &OwnershipView, thousandths: u64) {
        if view.lets_spill() {
            self.totals.add(thousandths);
        }
    }

    /// Returns the load that this task has served since it began, for its responses
    /// (`mandoline-load`). With it, callers of a job with spill find the tasks above the load cap.
    /// Other jobs do not need it, and it stays unchanged there.
    pub fn utilisation(&self) -> Utilisation {
        let (requests, thousandths) = self.totals.sum();
        Utilisation { requests, thousandths }
    }

    /// Returns true if the task accepts spilled requests.
    pub(crate) fn takes_spilled(&self) -> bool {
        self.owned.view().takes_spilled()
    }

    /// Returns the load for the responses of this task, if its job allows spill.
    pub(crate) fn reported_load(&self) -> Option<Utilisation> {
        self.owned.view().lets_spill().then(|| self.utilisation())
    }

    fn claim_thousandths(&self, key: SliceKey, thousandths: u64) -> Claim {
        let view = self.owned.view();
        if view.claim(key, thousandths) {
            if self.owned.demand(key).is_some() {
                let generation = before(view.assignment().generation);
                return Claim::Elsewhere(Owner { address: None, generation });
            }
            self.add_to_totals(&view, thousandths);
            return Claim::Mine;
        }
        let address = view.other_owner(key);
        Claim::Elsewhere(Owner { address, generation: view.refusing_generation(key) })
    }

    /// Counts the cost of a request after it was served. Use it with [`Slicelet::owns`].
    pub fn count(&self, key: &[u8], cost: f64) -> Result<(), CostError> {
        let key_hash = SliceKey::of(key);
        self.name_at(key_hash, key);
        self.count_at(key_hash, cost)
    }

    /// Counts the cost of a request for a slice key, such as a grouped one.
    pub fn count_at(&self, key: SliceKey, cost: f64) -> Result<(), CostError> {
        let cost = thousandths(cost)?;
        let view = self.owned.view();
        view.claim(key, cost);
        self.add_to_totals(&view, cost);
        Ok(())
    }

    /// Records a response, so that this task gets fewer keys if it is slow or fails. For the gate
    /// and the HTTP layers.
    #[doc(hidden)]
    pub fn note_answer(&self, key: SliceKey, took: Duration, kind: AnswerKind) {
        if let Some(task) = self.owned.view().session {
            self.owned.answers.note(Answer { key, task, took, kind });
        }
    }

    /// Records a socket for a slice key, such as a WebSocket. It counts as load, and a drain closes
    /// many sockets at a pace. Close it when [`Guard::leaving`] returns.
    pub fn open_socket(&self, key: SliceKey) -> OpenSocket {
        let owned = Arc::clone(&self.owned);
        self.owned.sockets.open(key, None, true, move |rest| {
            owned.view().claim(key, rest);
        })
    }

    /// Records that a caller has sent a key of another task. If the caller keeps doing so,
    /// `mandoline check` names it. Returns true once, when that begins.
    ///
    /// Nothing counts while the task is not attached, because then the caller may know better.
    #[doc(hidden)]
    pub fn note_misrouted(&self, caller: IpAddr) -> bool {
        let is_attached = matches!(*self.state.borrow(), State::Attached { .. });
        is_attached && lock(&self.owned.misrouting).note(Instant::now(), caller, self.generation())
    }

    /// Records the text of a slice key, for requests counted by slice key. If the key is hot,
    /// `mandoline hot` shows its first 64 bytes. Calls with a key's bytes do this themselves.
    pub fn name_at(&self, key: SliceKey, text: &[u8]) {
        if key_texts::is_due() {
            self.owned.view().name(key, text);
        }
    }

    /// Records the text of a slice key. Calls `text` only for the requests that are sampled.
    pub(crate) fn name_by(&self, key: SliceKey, text: impl FnOnce() -> Option<Vec<u8>>) {
        if key_texts::is_due()
            && let Some(text) = text()
        {
            self.owned.view().name(key, &text);
        }
    }

    /// Returns another owner of a key, for the response to a misrouted request.
    pub fn owner_of(&self, key: &[u8]) -> Owner {
        let view = self.owned.view();
        let key_hash = SliceKey::of(key);
        Owner {
            address: view.other_owner(key_hash),
            generation: view.refusing_generation(key_hash),
        }
    }

    /// Returns the generation of the current assignment.
    pub fn generation(&self) -> Generation {
        self.owned.view().assignment().generation
    }

    /// Returns the current assignment.
    pub fn assignment(&self) -> Arc<Assignment> {
        Arc::clone(self.owned.view().assignment())
    }

    /// Counts the slices that this task owns at the moment.
    pub fn owned(&self) -> usize {
        self.owned.view().owned()
    }

    /// Returns the state of the connection to the leader.
    pub fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// Returns the address for watchers, if there is one. For port 0 it has the real port.
    pub fn watch_address(&self) -> Option<&Address> {
        self.watch_address.as_ref()
    }

    /// Waits until the task owns its first slices. If the leader gives it none, such as in a frozen
    /// job, it is ready after two seconds.
    ///
    /// It keeps waiting while no assigner answers or the job does not exist. A warning says so
    /// after two seconds, and [`Slicelet::ready_within`] has a timeout. If the leader refuses the
    /// task, this returns an error, and the slicelet itself keeps trying.
    pub async fn ready(&self) -> Result<(), NotReady> {
        self.registered().await?;
        let no_slices_timeout = tokio::time::sleep(READY_WITHOUT_SLICES_AFTER);
        tokio::pin!(no_slices_timeout);
        let mut state = self.state.clone();
        loop {
            if *state.borrow_and_update() == State::Stopped {
                return Err(NotReady::Stopped);
            }
            let is_assigned_slices = {
                let view = self.owned.view();
                let has_slices = |session| !view.assignment().has_nothing_for(session);
                match view.owned() {
                    0 => view.session.is_some_and(has_slices),
                    _ => return Ok(()),
                }
            };
            tokio::select! {
                changed = state.changed() => changed.map_err(|_| NotReady::Stopped)?,
                () = &mut no_slices_timeout, if !is_assigned_slices => return Ok(()),
            }
        }
    }

    /// Waits until the task is ready, with a timeout. The error names the problem, and the slicelet
    /// keeps trying.
    pub async fn ready_within(&self, limit: Duration) -> Result<(), NotReadyWithin> {
        match tokio::time::timeout(limit, self.ready()).await {
            Ok(ready) => Ok(ready?),
            Err(_) => Err(NotReadyWithin::TimedOut { limit, state: self.state() }),
        }
    }

    /// Waits until the task is registered and knows its slices.
    async fn registered(&self) -> Result<(), NotReady> {
        let mut state = self.state.clone();
        loop {
            match &*state.borrow_and_update() {
                State::Attached { session, .. } => {
                    let view = self.owned.view();
                    let knows = view.assignment().tasks.contains_key(session);
                    if view.session == Some(*session) && knows {
                        return Ok(());
                    }
                }
                State::Alone { why, .. } if is_refusal(why) => {
                    return Err(NotReady::Refused(why.clone()));
                }
                // The task serves the slices of its predecessor.
                State::Alone { .. }
                    if self.control.serves_for_predecessor.load(Ordering::Relaxed) =>
                {
                    return Ok(());
                }
                State::Alone { .. } => (),
                State::Stopped => return Err(NotReady::Stopped),
            }
            if state.changed().await.is_err() {
                return Err(NotReady::Stopped);
            }
        }
    }
}

impl Drop for Slicelet {
    /// Ends the session at once, in the background. The leader gives the slices to other tasks.
    /// [`Slicelet::shutdown`] moves them first. If the library has opened the port for requests,
    /// this blocks until the program's last responses have left it.
    fn drop(&mut self) {
        self.control.stop.cancel();
        if let Some(port) = &self.request_port {
            port.flush_blocking();
        }
    }
}

impl fmt::Debug for Slicelet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slicelet")
            .field("state", &self.state())
            .field("generation", &self.generation())
            .field("owned", &self.owned())
            .finish_non_exhaustive()
    }
}
