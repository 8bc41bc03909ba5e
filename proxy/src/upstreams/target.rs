//! Finds the task that owns a key, and waits for a newer assignment if the current one was wrong.

use std::cell::RefCell;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mandoline::clerk::State;
use mandoline::gateways::{Gateways, Region, RegionRoute};
use mandoline::snapshot::Snapshot;
use mandoline::{Call, Clerk, Generation, SendReceipt, SessionId, SliceKey, Utilisation};
use mandoline_core::model::task::Task;
use mandoline_llm::server_choice::ServerChoice;
use mandoline_upstream::transport::UpstreamTransport;
use tokio::time::{Instant, timeout_at};

use crate::upstreams::pool::ConnectionPool;
use crate::upstreams::pool::upstream::Upstream;

/// The time that a request waits for a newer assignment before a retry. Tasks and callers learn of
/// a move at the same moment, so a caller is behind by one round trip. 200 ms covers many of those,
/// and is still short.
const FRESH_WAIT: Duration = Duration::from_millis(200);

/// The time to wait if a task has named a newer assignment. It exists, and arrives as soon as the
/// clerk's source has it. A clerk leaves a source that is behind after half a second, and the next
/// one after another second.
const NAMED_WAIT: Duration = Duration::from_secs(2);

/// The cost of a request, unless its response names a higher one.
const DEFAULT_COST: f64 = 1.0;

/// Finds the owners of a job's keys for one worker, in the latest snapshot.
pub(crate) struct OwnerLookup {
    pub(crate) clerk: Clerk,
    router: RefCell<mandoline::Router>,
    /// The gateways of other regions, if they are configured.
    pub(crate) gateways: Option<Gateways>,
    /// The transport to the tasks.
    pub(crate) transport: Rc<UpstreamTransport>,
}

/// The task for a request, and the next hop on the way there.
pub(crate) struct RequestTarget {
    session: SessionId,
    pub(crate) to: NextHop,
    /// The generation of the assignment that named the task.
    pub(crate) generation: Generation,
    /// Identifies the response in the statistics of jobs with spill.
    sent: Option<SendReceipt>,
    /// The request in the task's load, until its result is known.
    pub(crate) call: RefCell<Option<Call>>,
    /// True if the task does not own the key, because the owners are overloaded or unreachable.
    pub(crate) is_spilled: bool,
    /// True if the task is releasing the key's slice, so asking it is useless. For another region
    /// its gateway checks this.
    pub(crate) is_releasing: bool,
    /// True if the job was exclusive by that assignment.
    pub(crate) is_exclusive: bool,
}

/// The next hop of a request.
pub(crate) enum NextHop {
    /// The task itself.
    Task(Rc<Upstream>),
    /// A gateway of the task's region.
    Region(Region),
}

impl RequestTarget {
    pub(crate) const fn session(&self) -> SessionId {
        self.session
    }
}

impl OwnerLookup {
    pub(crate) fn new(
        clerk: &Clerk,
        gateways: Option<Gateways>,
        transport: UpstreamTransport,
    ) -> Self {
        let router = RefCell::new(clerk.router());
        let transport = Rc::new(transport);
        Self { clerk: clerk.clone(), router, gateways, transport }
    }

    /// Counts a request for a key, regardless of its outcome.
    pub(crate) fn count_offered(&self, key: SliceKey) {
        self.clerk.offer_at(key, DEFAULT_COST).expect("1 is a valid cost");
    }

    /// Counts the rest of a request's cost. Its first unit was counted when it came, because it
    /// might have got no response.
    pub(crate) fn count_cost(&self, key: SliceKey, cost: f64) {
        if cost > DEFAULT_COST {
            self.clerk
                .offer_at(key, cost - DEFAULT_COST)
                .expect("the header's reader checks the cost");
        }
    }

    /// Counts the failure of a request.
    pub(crate) fn count_failed(&self, key: SliceKey) {
        self.clerk.failed_at(key, DEFAULT_COST).expect("1 is a valid cost");
    }

    /// Finds the owner of a key, or another task if the owner is loaded above the cap. Returns
    /// `None` if no task serves the key.
    pub(crate) fn route(&self, key: SliceKey, pool: &ConnectionPool) -> Option<RequestTarget> {
        self.router.borrow_mut().route_at(key).ok().map(|found| self.target(&found, pool, None))
    }

    /// Finds the owner of a key, regardless of its load. Avoids a task that did not answer if there
    /// is another one.
    pub(crate) fn route_except(
        &self,
        key: SliceKey,
        pool: &ConnectionPool,
        failed: Option<SessionId>,
    ) -> Option<RequestTarget> {
        let mut router = self.router.borrow_mut();
        router.route_to_holder(key).ok().map(|found| self.target(&found, pool, failed))
    }

    /// Returns the chosen model server in place of the key's owner.
    pub(crate) fn redirect(
        &self,
        owner: RequestTarget,
        ServerChoice { task, is_spilled, .. }: &ServerChoice,
        pool: &ConnectionPool,
    ) -> RequestTarget {
        if task.session == owner.session {
            return owner;
        }
        let to = NextHop::Task(pool.upstream(task, &self.transport));
        let session = task.session;
        let call = RefCell::default();
        RequestTarget { session, to, call, is_spilled: *is_spilled, ..owner }
    }

    /// Records the load that a task reported in its response.
    pub(crate) fn record_load(&self, target: &RequestTarget, load: Utilisation) {
        if let Some(call) = &*target.call.borrow() {
            call.record_served(load.requests);
        }
        if let Some(sent) = target.sent {
            self.router.borrow_mut().record_utilisation(sent, load);
        }
    }

    /// Finds the owner for a retry. The task `previous` could not be reached, or rejected the key
    /// by an assignment of generation `task_generation`. Waits for a newer assignment for at most
    /// `FRESH_WAIT`, or `NAMED_WAIT` if the task has named one.
    pub(crate) async fn wait_for_newer(
        &self,
        key: SliceKey,
        pool: &ConnectionPool,
        previous: &RequestTarget,
        task_generation: Option<Generation>,
    ) -> Option<RequestTarget> {
        let task_is_ahead =
            task_generation.is_some_and(|task_generation| task_generation > previous.generation);
        let deadline = Instant::now() + if task_is_ahead { NAMED_WAIT } else { FRESH_WAIT };
        if let Some(task_generation) = task_generation {
            self.clerk.refresh(task_generation);
        }
        let min_generation = task_generation.unwrap_or(previous.generation);
        let failed = task_generation.is_none().then(|| previous.session());
        let mut changes = self.clerk.changes();
        loop {
            let known = changes.borrow_and_update().as_ref().map(|known| known.generation);
            if known.is_some_and(|generation| generation >= min_generation) {
                match self.route_except(key, pool, failed) {
                    Some(target)
                        if target.session() == previous.session() && !target.is_releasing => {}
                    other => return other,
                }
            }
            // Without a source of changes there is nothing to wait for.
            if !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return self.route_except(key, pool, failed);
            }
        }
    }

    /// Returns true if no source of assignments answers, or none hears a leader, so the current one
    /// may be old.
    pub(crate) fn is_cut_off(&self) -> bool {
        matches!(self.clerk.state(), State::Stale { .. }) || !self.clerk.leaderless_for().is_zero()
    }

    /// Returns the way to a task that a look-up has found.
    pub(crate) fn target(
        &self,
        found: &mandoline::Target<impl Deref<Target = Snapshot>>,
        pool: &ConnectionPool,
        failed: Option<SessionId>,
    ) -> RequestTarget {
        let way = match &self.gateways {
            None => RegionRoute::Straight(replica_except(found, failed)),
            Some(gateways) => gateways.way_of(found, failed),
        };
        let generation = found.generation();
        let is_exclusive = found.is_exclusive();
        match way {
            RegionRoute::Straight(task) => {
                // With several replicas, one in this region may replace the found task.
                let is_found_task = task.session == found.session();
                RequestTarget {
                    session: task.session,
                    to: NextHop::Task(pool.upstream(task, &self.transport)),
                    generation,
                    sent: found.sent().filter(|_| is_found_task),
                    call: RefCell::new(is_found_task.then(|| found.begin())),
                    is_spilled: is_found_task && found.is_spilled(),
                    is_releasing: found.is_releasing(),
                    is_exclusive,
                }
            }
            RegionRoute::Gateway(region) => RequestTarget {
                session: found.session(),
                to: NextHop::Region(region.clone()),
                generation,
                sent: None,
                call: RefCell::default(),
                is_spilled: false,
                is_releasing: false,
                is_exclusive,
            },
        }
    }
}

/// Returns the found task, or another replica of the slice if that task has just failed.
fn replica_except(
    found: &mandoline::Target<impl Deref<Target = Snapshot>>,
    failed: Option<SessionId>,
) -> &Arc<Task> {
    if failed == Some(found.session())
        && let Some(other) = found.replicas().find(|task| Some(task.session) != failed)
    {
        return other;
    }
    found.task()
}
