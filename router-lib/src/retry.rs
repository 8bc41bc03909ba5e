//! The attempts of a request until a task accepts it, within the caller's timeout.
//!
//! A task that refuses a request has done nothing, and its response has the generation of its
//! assignment. This decides the next step:
//!
//! * The task has a newer assignment: wait until the clerk has it too.
//! * The task is releasing the slice: wait for an assignment without this hand-off.
//! * The task has an older assignment: pause shortly, since it will soon catch up.
//!
//! So there is no busy loop, and the request finds the new owner as soon as the clerk can know it.
//!
//! In a job with spill, a request whose owners are unreachable goes to the key's second choice.
//!
//! A request that broke off is sent again only if it is idempotent, and only once, because it may
//! be what crashes its task. The proxy follows the same [`RetryPolicy`].

use std::time::Duration;

use mandoline_core::caller::retry::{AttemptFailure, RetryPolicy, RetryWait};
use mandoline_core::model::backoff::Backoff;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::SessionId;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::clerk::{Clerk, SnapshotGuard, WaitMovedError};
use crate::snapshot::{NoTask, Target};

/// The first and the longest pause for a task behind the clerk. Tasks and callers get an assignment
/// at the same moment, so the first pause is nearly always enough.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(320));

/// The pause before a task that broke off is asked again. A dying process accepts connections for
/// a moment, and would use up the only retry.
const BREAK_PAUSE: Duration = Duration::from_millis(80);

/// The longest timeout, 136 years. A caller may pass `Duration::MAX`, which would overflow a clock.
const TIMEOUT_MAX: Duration = Duration::from_secs(u32::MAX as u64);

/// The attempts of one request.
///
/// In HTTP a task refuses with 421, or with 503 and `mandoline-transit`. Its `mandoline-generation`
/// is the generation of its assignment. Any other protocol needs the same two responses.
///
/// ```no_run
/// # use std::time::Duration;
/// # use mandoline::retry::Attempts;
/// # use mandoline::{Clerk, Generation, SliceKey};
/// # enum Answer { Ok(String), NotMine(Generation), LettingGo(Generation) }
/// # async fn send(to: &str) -> std::io::Result<Answer> { unimplemented!() }
/// # async fn f(clerk: &Clerk) -> Result<String, Box<dyn std::error::Error>> {
/// let mut attempts = Attempts::new(clerk, SliceKey::of(b"user-42"), Duration::from_secs(5));
/// loop {
///     let target = attempts.next().await?;
///     match send(target.address().as_str()).await? {
///         Answer::Ok(answer) => return Ok(answer),
///         Answer::NotMine(generation) => attempts.not_owner(generation),
///         Answer::LettingGo(generation) => attempts.in_transit(generation),
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Attempts<'a> {
    clerk: &'a Clerk,
    key: SliceKey,
    began: Instant,
    deadline: Instant,
    // The generation by which the last task was chosen.
    routed_by: Generation,
    // The last task, and whether its key has other replicas.
    last_task: Option<SessionId>,
    has_replicas: bool,
    // Whether the last task was no owner of the key.
    is_spilled: bool,
    refusal: Option<Refusal>,
    policy: RetryPolicy,
    backoff: Backoff,
}

/// The result of a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The task does not own the key, by this generation.
    NotOwner(Generation),
    /// The task is releasing the key's slice, by this generation.
    InTransit(Generation),
    /// The task was unreachable, or broke off.
    Unreached,
}

/// The reason why there are no more attempts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttemptsError {
    /// The caller's timeout has expired.
    #[error("no task accepted key {key} within {waited:?}; the last result was {last:?}")]
    TimedOut {
        /// The key.
        key: SliceKey,
        /// The time since the first attempt.
        waited: Duration,
        /// The result of the last attempt.
        last: Refusal,
    },
    /// No task serves the key.
    #[error(transparent)]
    NoTask(#[from] NoTask),
}

impl<'a> Attempts<'a> {
    /// Starts the attempts of a request, with the caller's timeout. `Duration::MAX` means no limit.
    pub fn new(clerk: &'a Clerk, key: SliceKey, timeout: Duration) -> Self {
        let began = Instant::now();
        let deadline = began + timeout.min(TIMEOUT_MAX);
        let routed_by = Generation::ZERO;
        Self {
            clerk,
            key,
            began,
            deadline,
            routed_by,
            last_task: None,
            has_replicas: false,
            is_spilled: false,
            refusal: None,
            policy: RetryPolicy::default(),
            backoff: BACKOFF,
        }
    }

    /// Returns the next task to ask. The first time it returns at once. After a refusal it waits
    /// until a retry can succeed. Without a refusal in between, it returns the current owner. Needs
    /// a tokio runtime with time.
    pub async fn next(&mut self) -> Result<Target<SnapshotGuard>, AttemptsError> {
        let target = match self.refusal.take() {
            Some(refusal) => self.after(refusal).await?,
            None => self.clerk.route_at(self.key)?,
        };
        self.is_spilled = target.is_spilled();
        self.last_task = Some(target.session());
        self.has_replicas = target.replicas().len() > 1;
        if target.generation() > self.routed_by {
            self.backoff.reset();
        }
        self.routed_by = target.generation();
        Ok(target)
    }

    /// Records that the task does not own the key, by generation `known`.
    pub const fn not_owner(&mut self, known: Generation) {
        self.refusal = Some(Refusal::NotOwner(known));
    }

    /// Records that the task is releasing the key's slice, by generation `known`.
    pub const fn in_transit(&mut self, known: Generation) {
        self.refusal = Some(Refusal::InTransit(known));
    }

    /// Records any refusal by the task.
    pub const fn refused(&mut self, refusal: Refusal) {
        self.refusal = Some(refusal);
    }

    /// Records that the task was unreachable. It may come back, or another task may get the key.
    /// If the task may have got the request, call [`Self::broke_off`] instead.
    pub const fn unreached(&mut self) {
        self.refusal = Some(Refusal::Unreached);
    }

    /// Records that the connection broke after the task may have got the request. Returns false if
    /// the request must not be sent again: it is not idempotent, or has broken off before.
    ///
    /// In an [exclusive job](Target::is_exclusive), a write that sets or deletes a value is not
    /// idempotent, because another client may write between the two attempts.
    #[must_use]
    pub fn broke_off(&mut self, is_idempotent: bool) -> bool {
        let Some(task) = self.last_task else { return is_idempotent };
        self.unreached();
        if !self.has_replicas {
            self.backoff.continue_at(BREAK_PAUSE);
        }
        self.policy.next(AttemptFailure::Broken { task, is_idempotent }, self.routed_by).is_some()
    }

    /// Records that the task was declared lost, and returns false if no retry is allowed. The task
    /// had accepted the request, so the timeout starts anew.
    pub(crate) fn lost(&mut self, is_idempotent: bool) -> bool {
        let Some(task) = self.last_task else { return is_idempotent };
        let timeout = self.deadline - self.began;
        *self = Self { policy: self.policy, ..Self::new(self.clerk, self.key, timeout) };
        self.policy.may_leave_lost(task, is_idempotent)
    }

    /// Gives the search for a task its whole time again.
    #[cfg(feature = "keyed-without-drivers")]
    pub(crate) fn restart_timeout(&mut self) {
        let now = Instant::now();
        (self.began, self.deadline) = (now, now + (self.deadline - self.began));
    }

    /// Records the task of this attempt. With regions, it may be another replica than the target.
    pub(crate) const fn send_to(&mut self, task: SessionId) {
        self.last_task = Some(task);
    }

    /// Waits until a task serves the key. Returns false after the caller's timeout. Use it to wait
    /// instead of failing with [`AttemptsError::NoTask`].
    pub async fn wait_for_task(&self) -> bool {
        let mut changes = self.clerk.changes();
        let task_appears = async {
            while self.clerk.route_at(self.key).is_err() {
                if changes.changed().await.is_err() {
                    return false;
                }
            }
            true
        };
        timeout_at(self.deadline, task_appears).await.unwrap_or(false)
    }

    /// Finds the task for a retry, and waits until the retry can succeed.
    async fn after(&mut self, refusal: Refusal) -> Result<Target<SnapshotGuard>, AttemptsError> {
        let failed_task = if refusal == Refusal::Unreached { self.last_task } else { None };
        let has_time = Instant::now() < self.deadline;
        if has_time
            && let Some(second) =
                failed_task.and_then(|task| self.clerk.second_choice(self.key, task))
            && self.policy.may_use_second_choice(second.replicas().len())
        {
            return Ok(second);
        }
        // A task that does not take a spilled request says nothing about the owner.
        let may_retry = if self.is_spilled { has_time } else { self.wait(refusal).await? };
        if !may_retry {
            let waited = self.began.elapsed();
            return Err(AttemptsError::TimedOut { key: self.key, waited, last: refusal });
        }
        let owner = self.clerk.route_to_holder(self.key)?;
        Ok(if failed_task == Some(owner.session()) { owner.or_other_replica() } else { owner })
    }

    /// Waits until a retry can succeed. Returns false after the caller's timeout.
    async fn wait(&mut self, refusal: Refusal) -> Result<bool, NoTask> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let failure = match refusal {
            Refusal::NotOwner(known) => AttemptFailure::NotOwner(known),
            Refusal::InTransit(known) => AttemptFailure::InTransit(known),
            Refusal::Unreached => AttemptFailure::Unreached,
        };
        let Some(wait) = self.policy.next(failure, self.routed_by) else { return Ok(false) };
        match wait {
            RetryWait::LiveOwner => {
                let pause = self.backoff.pause().min(left);
                // The first of two: a newer assignment, or the next attempt at the same task.
                let _newer = self.clerk.wait_for(self.routed_by.next(), pause).await;
                Ok(left > pause)
            }
            RetryWait::LaggingTask(_) => {
                let until = (Instant::now() + self.backoff.pause()).min(self.deadline);
                sleep_until(until).await;
                Ok(until < self.deadline)
            }
            RetryWait::Assignment(known) => Ok(self.clerk.wait_for(known, left).await.is_ok()),
            // By this assignment no task accepts the request, so wait for the next one.
            RetryWait::HandOff(known) | RetryWait::Agreement(known) => {
                match self.clerk.wait_moved(self.key, known, left).await {
                    Ok(_) => Ok(true),
                    Err(WaitMovedError::TimedOut { .. }) => Ok(false),
                    Err(WaitMovedError::NoTask(nobody)) => Err(nobody),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
    use mandoline_core::model::slice_map::SliceMap;
    use mandoline_core::model::spec::Ratio;
    use mandoline_core::model::task::{Task, TaskInfo};
    use mandoline_distributor::hub::Hub;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    fn generation(number: u64) -> Generation {
        Generation { incarnation: 1, number }
    }

    /// Publishes an assignment of this generation: task `owner` serves everything.
    fn give(hub: &Hub, number: u64, owner: u64) {
        hub.publish(assignment(number, &[owner]), None);
    }

    fn assignment(number: u64, owners: &[u64]) -> Arc<Assignment> {
        let mut fixture = Assignment::new("kv".parse().unwrap(), generation(number));
        let since = fixture.generation;
        let replicas = owners.iter().map(|&owner| {
            let session = SessionId(owner);
            let address = format!("127.0.0.1:{owner}").parse().unwrap();
            let info = TaskInfo::new(format!("t{owner}").parse().unwrap(), owner, address);
            fixture.tasks.insert(session, Arc::new(Task::new(session, info)));
            Replica { session, since }
        });
        let replicas: Replicas = replicas.collect();
        fixture.slices =
            SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
        Arc::new(fixture)
    }

    async fn clerk(hub: &Hub) -> Clerk {
        let clerk = Clerk::follow_hub(hub, "kv".parse().unwrap()).unwrap();
        clerk.wait_for(generation(1), TEST_TIMEOUT).await.unwrap();
        clerk
    }

    async fn next_target(attempts: &mut Attempts<'_>) -> (u64, u64) {
        let target = attempts.next().await.unwrap();
        (target.session().0, target.generation().number)
    }

    #[tokio::test]
    async fn each_refusal_is_waited_out_in_its_own_way() {
        let hub = Hub::new();
        give(&hub, 1, 1);
        let clerk = clerk(&hub).await;
        let mut attempts = Attempts::new(&clerk, SliceKey(7), TEST_TIMEOUT);
        assert_eq!(next_target(&mut attempts).await, (1, 1));
        // The task is releasing the slice by 1.2, so wait for a later generation.
        attempts.in_transit(generation(2));
        give(&hub, 2, 1);
        let (next, ()) = tokio::join!(next_target(&mut attempts), async { give(&hub, 3, 2) });
        assert_eq!(next, (2, 3));
        // The new owner does not know yet: it is asked again and again.
        for _ in 0..3 {
            attempts.not_owner(generation(2));
            assert_eq!(next_target(&mut attempts).await, (2, 3));
        }
        // The task has a newer assignment than the clerk.
        attempts.not_owner(generation(4));
        let (next, ()) = tokio::join!(next_target(&mut attempts), async { give(&hub, 4, 3) });
        assert_eq!(next, (3, 4));
        // If it refuses by the same assignment, the next one decides.
        attempts.not_owner(generation(4));
        let (next, ()) = tokio::join!(next_target(&mut attempts), async { give(&hub, 5, 1) });
        assert_eq!(next, (1, 5));
    }

    #[tokio::test]
    async fn a_request_that_broke_off_has_one_more_attempt_if_it_is_idempotent() {
        let hub = Hub::new();
        give(&hub, 1, 1);
        let clerk = clerk(&hub).await;
        assert!(!Attempts::new(&clerk, SliceKey(7), TEST_TIMEOUT).broke_off(false));
        let mut attempts = Attempts::new(&clerk, SliceKey(7), TEST_TIMEOUT);
        assert_eq!(next_target(&mut attempts).await, (1, 1));
        assert!(attempts.broke_off(true));
        assert!(attempts.lost(true));
        assert_eq!(next_target(&mut attempts).await, (1, 1));
        assert!(!attempts.broke_off(true));
    }

    #[tokio::test]
    async fn the_only_retry_goes_to_another_replica() {
        let clerk = Clerk::frozen(assignment(1, &[1, 2]));
        // The choice among replicas is random.
        for _ in 0..20 {
            let mut attempts = Attempts::new(&clerk, SliceKey(7), TEST_TIMEOUT);
            let first = next_target(&mut attempts).await;
            assert!(attempts.broke_off(true));
            assert_ne!(next_target(&mut attempts).await, first);
        }
    }

    #[tokio::test]
    async fn the_callers_time_is_the_bound() {
        let hub = Hub::new();
        give(&hub, 1, 1);
        let clerk = clerk(&hub).await;
        for (refusal, known) in [
            (Refusal::InTransit(generation(1)), "in transit"),
            (Refusal::NotOwner(generation(9)), "news that do not come"),
            (Refusal::NotOwner(generation(1)), "the same"),
            (Refusal::NotOwner(generation(0)), "a task that never hears"),
            (Refusal::Unreached, "a task that is gone"),
        ] {
            let timeout = Duration::from_millis(30);
            let mut attempts = Attempts::new(&clerk, SliceKey(7), timeout);
            let error = loop {
                match attempts.next().await {
                    Ok(target) => assert_eq!(target.session(), SessionId(1), "{known}"),
                    Err(error) => break error,
                }
                attempts.refused(refusal);
            };
            let AttemptsError::TimedOut { waited, last, .. } = error else { panic!("{error}") };
            assert_eq!(last, refusal, "{known}");
            assert!(waited >= timeout, "{known}: {waited:?}");
        }
    }

    #[tokio::test]
    async fn the_longest_duration_is_a_valid_timeout() {
        let hub = Hub::new();
        give(&hub, 1, 1);
        let clerk = clerk(&hub).await;
        let mut attempts = Attempts::new(&clerk, SliceKey(7), Duration::MAX);
        assert_eq!(next_target(&mut attempts).await, (1, 1));
        attempts.in_transit(generation(1));
        let (next, ()) = tokio::join!(next_target(&mut attempts), async { give(&hub, 2, 2) });
        assert_eq!(next, (2, 2));
        assert!(attempts.lost(true));
        assert!(attempts.wait_for_task().await);
    }

    #[tokio::test]
    async fn where_nobody_serves_a_key_that_is_said() {
        let hub = Hub::new();
        give(&hub, 1, 1);
        let clerk = clerk(&hub).await;
        let mut attempts = Attempts::new(&clerk, SliceKey(7), TEST_TIMEOUT);
        attempts.next().await.unwrap();
        attempts.in_transit(generation(1));
        hub.publish(Arc::new(Assignment::new("kv".parse().unwrap(), generation(2))), None);
        assert!(matches!(attempts.next().await, Err(AttemptsError::NoTask(_))));
        // A new task wakes the waiting caller.
        let (task_appears, ()) = tokio::join!(attempts.wait_for_task(), async { give(&hub, 3, 2) });
        assert!(task_appears);
        assert_eq!(next_target(&mut attempts).await, (2, 3));
        let hub = Hub::new();
        give(&hub, 1, 1);
        let clerk = self::clerk(&hub).await;
        hub.publish(Arc::new(Assignment::new("kv".parse().unwrap(), generation(2))), None);
        clerk.wait_for(generation(2), TEST_TIMEOUT).await.unwrap();
        let attempts = Attempts::new(&clerk, SliceKey(7), Duration::from_millis(20));
        assert!(!attempts.wait_for_task().await, "nobody comes in the caller's time");
    }

    #[tokio::test(start_paused = true)]
    async fn with_spill_the_second_choice_follows_the_unreachable_owners_once() {
        let mut fixture = Arc::unwrap_or_clone(assignment(1, &[1, 2]));
        fixture.tasks.extend(assignment(1, &[3]).tasks.clone());
        fixture.spill = Some(Ratio::percent(1_000));
        let clerk = Clerk::frozen(Arc::new(fixture));
        let mut attempts = Attempts::new(&clerk, SliceKey(7), TEST_TIMEOUT);
        let ask_both_owners = async |attempts: &mut Attempts<'_>| {
            let (first, _) = next_target(attempts).await;
            attempts.unreached();
            assert!(matches!((first, next_target(attempts).await.0), (1, 2) | (2, 1)));
            attempts.unreached();
        };
        ask_both_owners(&mut attempts).await;
        let second = attempts.next().await.unwrap();
        assert_eq!((second.session(), second.is_spilled()), (SessionId(3), true));
        attempts.not_owner(generation(1));
        ask_both_owners(&mut attempts).await;
        ask_both_owners(&mut attempts).await;
    }
}
