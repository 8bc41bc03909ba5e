//! The newest assignment that the cluster has committed, and a short history of earlier ones.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::SessionId;
use mandoline_distributor::hub::Hub;
use mandoline_plumbing::lock::lock;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// The newest assignment of a job, and earlier ones. Dropping it ends the tasks that feed it.
#[derive(Debug)]
pub(crate) struct NewestAssignment {
    assignment: watch::Receiver<Option<Arc<Assignment>>>,
    pub(super) history: Arc<Mutex<AssignmentHistory>>,
    _feeders: JoinSet<()>,
}

/// The latest assignments, each with the time when it became the newest.
#[derive(Debug, Default)]
pub(super) struct AssignmentHistory {
    // Oldest first; the last is the newest.
    assignments: VecDeque<(Instant, Arc<Assignment>)>,
}

/// At one assignment a second, this covers longer than any request takes.
const HISTORY_MAX: usize = 64;

impl AssignmentHistory {
    fn add(&mut self, assignment: Arc<Assignment>) {
        if self.assignments.len() == HISTORY_MAX {
            self.assignments.pop_front();
        }
        self.assignments.push_back((Instant::now(), assignment));
    }

    /// Returns true if the task was a replica for `key` in an assignment that was the newest at any
    /// time since `began`.
    pub(super) fn was_replica(&self, key: SliceKey, session: SessionId, began: Instant) -> bool {
        let is_replica =
            |assignment: &Assignment| assignment.get(key).1.replicas.of(session).is_some();
        for (since, assignment) in self.assignments.iter().rev() {
            if is_replica(assignment) {
                return true;
            }
            // Earlier assignments were superseded before the request arrived.
            if *since <= began {
                return false;
            }
        }
        false
    }
}

impl NewestAssignment {
    /// Follows the hubs of all nodes, and takes the newest assignment of any of them.
    pub(crate) fn follow<'a>(job: &JobName, hubs: impl IntoIterator<Item = &'a Hub>) -> Self {
        let (sender, assignment) = watch::channel(None);
        let sender = Arc::new(sender);
        let history = Arc::new(Mutex::new(AssignmentHistory::default()));
        let mut feeders = JoinSet::new();
        for hub in hubs {
            feeders.spawn(follow_hub(
                hub.watch_changes(job),
                Arc::clone(&sender),
                Arc::clone(&history),
            ));
        }
        Self { assignment, history, _feeders: feeders }
    }

    /// Returns the newest assignment, or `None` before the first.
    pub(crate) fn get(&self) -> Option<Arc<Assignment>> {
        self.assignment.borrow().clone()
    }

    /// Waits for the first assignment.
    pub(crate) async fn exists(&self) {
        self.wait_for(Option::is_some).await;
    }

    /// Waits until every slice is served and `tasks` tasks are registered.
    pub(crate) async fn served_by(&self, tasks: usize) {
        let is_served = |assignment: &Option<Arc<Assignment>>| {
            assignment.as_ref().is_some_and(|assignment| {
                let mut slices = assignment.slices.iter();
                assignment.tasks.len() >= tasks
                    && slices.all(|(_, assigned)| !assigned.replicas.as_slice().is_empty())
            })
        };
        self.wait_for(is_served).await;
    }

    /// Waits until each task has about its share of the keys, and no slice is moving.
    pub(crate) async fn evenly_spread(&self) {
        self.wait_for(|known| known.as_deref().is_some_and(is_evenly_spread)).await;
    }

    /// Waits until no slice has moved for this long.
    pub(crate) async fn at_rest_for(&self, time: Duration) {
        let mut assignment = self.assignment.clone();
        loop {
            drop(assignment.wait_for(|known| !known.as_deref().is_some_and(is_moving)).await);
            if timeout(time, assignment.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Waits until every task has left.
    pub(crate) async fn without_tasks(&self) {
        self.wait_for(|known| known.as_ref().is_none_or(|known| known.tasks.is_empty())).await;
    }

    /// Waits until a session has no slice.
    pub(crate) async fn without_slices_of(&self, session: SessionId) {
        self.wait_for(|known| known.as_ref().is_none_or(|it| it.has_nothing_for(session))).await;
    }

    async fn wait_for(&self, holds: impl FnMut(&Option<Arc<Assignment>>) -> bool) {
        // `self` holds the feeders, so the channel stays open.
        drop(self.assignment.clone().wait_for(holds).await);
    }
}

fn is_evenly_spread(assignment: &Assignment) -> bool {
    let shares = assignment.key_shares();
    let mean = shares.iter().sum::<f64>() / shares.len() as f64;
    !is_moving(assignment) && shares.iter().all(|share| *share >= EVEN_FROM * mean)
}

fn is_moving(assignment: &Assignment) -> bool {
    assignment.slices.iter().any(|(_, assigned)| assigned.transit.is_some())
}

/// Keys count as evenly spread if each task has at least this fraction of the mean share. In a job
/// without load, the planner stops within about 5 % of the mean.
const EVEN_FROM: f64 = 0.9;

/// Publishes and records each assignment of one hub, unless another hub has delivered it or a newer
/// one.
async fn follow_hub(
    mut changes: watch::Receiver<Option<Arc<Assignment>>>,
    sender: Arc<watch::Sender<Option<Arc<Assignment>>>>,
    history: Arc<Mutex<AssignmentHistory>>,
) {
    loop {
        let received = changes.borrow_and_update().clone();
        sender.send_if_modified(|newest| {
            let Some(received) = received else { return false };
            let is_newer = newest.as_ref().is_none_or(|old| received.generation > old.generation);
            if is_newer {
                lock(&history).add(Arc::clone(&received));
                *newest = Some(received);
            }
            is_newer
        });
        if changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mandoline_core::model::assignment::Replica;
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::slice::Slice;
    use mandoline_core::model::task::{Task, TaskInfo};

    use super::*;

    fn assignment(number: u64, session: u64) -> Arc<Assignment> {
        let generation = Generation { incarnation: 1, number };
        let mut assignment = Assignment::new("kv".parse().unwrap(), generation);
        let replica = Replica { session: SessionId(session), since: generation };
        let mut assigned = assignment.get(SliceKey(0)).1.clone();
        assigned.replicas = [replica].into_iter().collect();
        assignment.slices.set(Slice::FULL, assigned);
        Arc::new(assignment)
    }

    #[test]
    fn keys_are_evenly_spread_only_if_each_task_has_about_its_share() {
        // The second task's keys begin at this hash.
        let cases = [(u64::MAX, false), (3 << 62, false), (0x84 << 56, true), (1 << 63, true)];
        for (boundary, expected) in cases {
            let mut spread = Arc::unwrap_or_clone(assignment(1, 1));
            let second = assignment(1, 2).get(SliceKey(0)).1.clone();
            spread.slices.set(Slice::new(SliceKey(boundary), SliceKey(u64::MAX)).unwrap(), second);
            for id in [1, 2] {
                let address = format!("127.0.0.1:{id}").parse().unwrap();
                let info = TaskInfo::new(format!("t{id}").parse().unwrap(), id, address);
                spread.tasks.insert(SessionId(id), Arc::new(Task::new(SessionId(id), info)));
            }
            assert_eq!(is_evenly_spread(&spread), expected, "{boundary:x}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_judged_by_what_was_newest_while_it_was_under_way() {
        let second = Duration::from_secs(1);
        let mut history = AssignmentHistory::default();
        history.add(assignment(1, 1));
        tokio::time::advance(second).await;
        history.add(assignment(2, 2));
        tokio::time::advance(second).await;
        let had = |session, ago| {
            history.was_replica(SliceKey(7), SessionId(session), Instant::now() - ago)
        };
        assert!(had(2, Duration::ZERO), "it is the owner");
        assert!(!had(1, Duration::ZERO), "it was the owner before");
        assert!(had(1, second + second / 2), "it was the owner when the request came in");
        assert!(!had(3, 2 * second), "it never was");
    }
}
