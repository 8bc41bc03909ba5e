//! The servers behind a gate's port, and which of them gets a request.
//!
//! There is one server, and more during a reload. Each has a session of its own, so its own lease
//! decides whether it may serve a key. A wrong choice here costs only another attempt.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use http::request::Parts;
use mandoline::SliceKey;
use mandoline::http::rejection::Rejection;
use mandoline::slicelet::CallerCheck;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::reload::siblings;
use mandoline_core::model::task::{Address, SessionId};
use mandoline_plumbing::lock::lock;
use mandoline_upstream::waits::WaitCause;
use tokio::time::{Instant, sleep};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::Span;

use crate::gate::admission::{ADMIT_TIMEOUT, Admission, AdmissionRules, Caller};
use crate::gate::error::GateError;
use crate::gate::forward::ServerClient;

/// The pauses of a request whose key passes between two servers. Most passes take two commits.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// One server behind the port.
pub(super) struct Backend {
    /// The number of the reload that has started it.
    pub(super) reload: u64,
    pub(super) rules: AdmissionRules,
    pub(super) client: ServerClient,
    /// The requests that a caller may have sent to this session, and that have no response yet.
    pub(super) unanswered: Mutex<TaskTracker>,
}

impl Backend {
    /// Waits until the requests so far have a response, whichever server gives it. A caller takes
    /// its request for lost if the session that it has chosen ends before that.
    pub(super) async fn until_answered(&self) {
        let so_far = std::mem::take(&mut *self.unanswered());
        so_far.close();
        so_far.wait().await;
    }

    fn unanswered(&self) -> MutexGuard<'_, TaskTracker> {
        lock(&self.unanswered)
    }
}

/// A request that may reach a server.
pub(super) struct Dispatch {
    pub(super) backend: Arc<Backend>,
    pub(super) admission: Admission,
    /// To be kept until the response begins.
    pub(super) unanswered: Vec<TaskTrackerToken>,
}

/// The servers behind a port, the oldest first. There is one at least while the port serves.
pub(super) struct Backends {
    /// The gate's address for callers.
    address: Address,
    list: Mutex<Arc<[Arc<Backend>]>>,
}

impl Backends {
    pub(super) fn new(address: Address) -> Self {
        Self { address, list: Mutex::default() }
    }

    pub(super) fn add(&self, backend: Arc<Backend>) {
        let mut list = self.lock();
        *list = list.iter().cloned().chain([backend]).collect();
    }

    /// Removes a server. Returns false if it is the last one, which stays to refuse requests.
    pub(super) fn remove(&self, reload: u64) -> bool {
        let mut list = self.lock();
        let others: Arc<[_]> = list.iter().filter(|it| it.reload != reload).cloned().collect();
        let has_others = !others.is_empty();
        if has_others {
            *list = others;
        }
        has_others
    }

    pub(super) fn list(&self) -> Arc<[Arc<Backend>]> {
        Arc::clone(&self.lock())
    }

    /// Returns the checks of callers that the servers' sessions have, the oldest first.
    pub(super) fn caller_checks(&self) -> Vec<CallerCheck> {
        let check = |it: &Arc<Backend>| Some(it.rules.state.task.slicelet()?.caller_check());
        self.list().iter().filter_map(check).collect()
    }

    /// Admits a request to the server that owns its key. While the key passes between two servers
    /// the request waits here, so that a caller without Mandoline does not fail.
    pub(super) async fn admit(
        &self,
        head: &Parts,
        caller: Caller<'_>,
        span: &Span,
    ) -> Result<Dispatch, GateError> {
        let mut list = self.list();
        let key = list[0].rules.read_key(head, span)?;
        let deadline = Instant::now() + ADMIT_TIMEOUT;
        let mut pause = PAUSE_MIN;
        let mut unanswered = Vec::new();
        loop {
            // The tokens last through all attempts, so the session that the caller chose does too.
            if list.len() > 1 && unanswered.is_empty() {
                unanswered.extend(list.iter().map(|it| it.unanswered().token()));
            }
            let backend = match &*list {
                [only] => only,
                all => self.owner(all, key.hash),
            };
            let refusal = match backend.rules.admit(head, &key, caller, deadline).await {
                Ok(admission) => {
                    return Ok(Dispatch { backend: Arc::clone(backend), admission, unanswered });
                }
                Err(GateError::Rejected(why)) if !matches!(why, Rejection::NoKey(_)) => why,
                Err(error) => return Err(error),
            };
            if !self.is_passing(key.hash) || deadline <= Instant::now() {
                return Err(refusal.into());
            }
            caller.waits.time(WaitCause::Move, sleep(pause)).await;
            pause = (pause + pause / 2).min(PAUSE_MAX);
            list = self.list();
        }
    }

    /// Returns the server of a key by the newest assignment, or else the server that knows that
    /// assignment.
    fn owner<'a>(&self, list: &'a [Arc<Backend>], key: SliceKey) -> &'a Arc<Backend> {
        let Some((informed, assignment)) = newest_assignment(list) else { return &list[0] };
        let mut owners = assignment.get(key).1.replicas.as_slice().iter();
        let reload = owners.find_map(|owner| self.reload_of(&assignment, owner.session));
        list.iter().find(|it| Some(it.reload) == reload).unwrap_or(informed)
    }

    /// Returns true if a key is or will be at a server of this gate, which has several.
    fn is_passing(&self, key: SliceKey) -> bool {
        let Some((_, assignment)) = newest_assignment(&self.list()) else { return false };
        let (_, assigned) = assignment.get(key);
        let settled = assigned.settled();
        settled.as_ref().unwrap_or(&assigned.replicas).as_slice().iter().any(|owner| {
            self.reload_of(&assignment, owner.session).is_some()
                && siblings(&assignment, owner.session).next().is_some()
        })
    }

    /// Returns the number of a session's reload, if the session is of this gate.
    fn reload_of(&self, assignment: &Assignment, session: SessionId) -> Option<u64> {
        let task = &assignment.tasks.get(&session)?.info;
        (task.address == self.address).then_some(task.abilities.reload)
    }

    fn lock(&self) -> MutexGuard<'_, Arc<[Arc<Backend>]>> {
        lock(&self.list)
    }
}

/// Each session has a stream of its own, so one may know of a pass before the other.
fn newest_assignment(list: &[Arc<Backend>]) -> Option<(&Arc<Backend>, Arc<Assignment>)> {
    let known =
        list.iter().filter_map(|it| Some((it, it.rules.state.task.slicelet()?.assignment())));
    known.max_by_key(|(_, assignment)| assignment.generation)
}
