//! The proxy's pauses and limits for retries.
//!
//! [`RetryPolicy`] decides whether a request may be sent again, and what it waits for. This module
//! adds how long and how often the proxy waits, and the cases of pools and spill. Each retry needs
//! the whole body.

use std::time::Duration;

use mandoline_core::caller::retry::{AttemptFailure, RetryPolicy, RetryWait};
use mandoline_core::model::backoff::Backoff;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::task::SessionId;
use mandoline_upstream::dial::ConnectError;

use crate::own_responses::proxy_error::ProxyError;

/// The reasons why an attempt has no response for the client.
pub(crate) enum AttemptError {
    /// The task was not reached, or was not sent the request.
    Unreached(ConnectError),
    /// A server of a pool has refused to begin the request, because it is at capacity.
    Refused,
    /// The task says that the key is not its own, and by which assignment.
    Misdirected(Generation),
    /// The task says that it has no lease, and which assignment it knows.
    NoLease(Generation),
    /// The task is giving the key's slice away, by this assignment or an older one.
    InTransit(Generation),
    /// The task broke off before it answered.
    Broken,
    /// There is no use in trying again.
    Final(ProxyError),
}

impl AttemptError {
    /// Returns the kind of failure, or `None` if a retry is useless.
    pub(crate) const fn failure(&self) -> Option<Failure> {
        Some(match self {
            Self::Unreached(ConnectError::Tls(..) | ConnectError::NoHttp2(_)) => Failure::Unfit,
            Self::Unreached(_) => Failure::Unreached,
            Self::Refused => Failure::Refused,
            Self::Misdirected(task_generation) | Self::NoLease(task_generation) => {
                Failure::Misdirected(*task_generation)
            }
            Self::InTransit(task_generation) => Failure::InTransit(*task_generation),
            Self::Broken => Failure::Broken,
            Self::Final(_) => return None,
        })
    }

    /// Returns the error for the client, if no retry follows.
    pub(crate) fn refusal(self, is_idempotent: bool) -> ProxyError {
        match self {
            Self::Unreached(_) | Self::Refused => ProxyError::TaskUnreachable,
            Self::Misdirected(_) | Self::InTransit(_) => ProxyError::Moving,
            Self::NoLease(_) => ProxyError::NoAssigner,
            Self::Broken if is_idempotent => ProxyError::TaskDisconnectedRetryable,
            Self::Broken => ProxyError::TaskDisconnected,
            Self::Final(refusal) => refusal,
        }
    }
}

/// Why an attempt brought no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The task does not own the key, by this assignment.
    Misdirected(Generation),
    /// The task is giving the key's slice away, by this assignment or an older one.
    InTransit(Generation),
    /// The task was not reached, or was not sent the request.
    Unreached,
    /// A server of a pool has refused to begin the request, because it is at capacity.
    Refused,
    /// The task accepts connections, but its certificate is wrong or it lacks HTTP/2. Waiting does
    /// not help.
    Unfit,
    /// The task broke off before it answered.
    Broken,
}

/// The facts about a failed attempt that decide the next step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedAttempt {
    pub(crate) failure: Failure,
    pub(crate) task: SessionId,
    /// The assignment by which the task was chosen.
    pub(crate) chosen_by: Generation,
    /// Whether the task was none of the key's owners, which are overloaded or unreachable.
    pub(crate) is_spilled: bool,
    /// Whether the body can be sent from its beginning.
    pub(crate) has_body: bool,
    /// Whether the request has broken a connection, in this attempt or before.
    pub(crate) has_broken: bool,
    /// Whether the request is idempotent.
    pub(crate) is_idempotent: bool,
    /// Whether each key has an owner. Servers of a pool own none.
    pub(crate) has_owner: bool,
    /// Whether the lease of the task has ended, or may have: it says so, or no assigner with a
    /// leader answers the proxy.
    pub(crate) is_cut_off: bool,
}

/// What to do after an attempt that brought no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Send the error to the client.
    GiveUp,
    /// Ask the key's owner, after this pause.
    Retry { after: Duration },
    /// Wait until the slice has settled by an assignment newer than this one, and ask its owner
    /// then.
    AwaitMove(Generation),
    /// Wait a moment for a newer assignment, or for this one if the task has named one.
    AwaitAssignment(Option<Generation>),
    /// After this pause, ask another task that serves the key; while there is none, wait for one,
    /// or for the same task to come back.
    AwaitOwner { after: Duration },
    /// Like `AwaitOwner`, for a task that answers but refuses the key by the newest assignment.
    /// That task is asked again every second.
    AwaitConsent { after: Duration },
}

/// The attempts of one request so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retries {
    policy: RetryPolicy,
    attempts: usize,
    // The generations of the proxy and of a lagging task at the first pause for that task, and the
    // number of pauses since then.
    lag_proxy_generation: Generation,
    lag_task_generation: Generation,
    lag_pauses: usize,
    // The generation that the request last waited for, and whether it has waited for an assignment
    // since the last hand-off.
    awaited: Option<Generation>,
    has_awaited_assignment: bool,
    // The waits for another task, which set the backoff.
    unreached: u32,
    // The refusals by servers of a pool that were at capacity.
    refusals: usize,
    // The waits for a task that refuses the key, although the newest assignment names it.
    contradictions: usize,
}

/// The pauses between attempts at a task that does not know yet that it owns the key. Assignments
/// reach tasks and proxies at the same moment, so the first pause is nearly always enough. The sum
/// outlasts an election, in case the leader died after it sent its last change only to proxies.
const LAG_PAUSES_MS: [u64; 9] = [5, 10, 20, 40, 80, 160, 320, 640, 1280];

/// The pauses before a request goes to a server of a pool again that was at capacity. There may be
/// no other server.
const REFUSED_PAUSES_MS: [u64; 7] = [5, 10, 20, 40, 80, 160, 320];

/// The limit on all attempts. A move costs two or three, and up to ten if the new owner lags. So a
/// request reaches the limit only if its slice moves again and again.
const ATTEMPTS_MAX: usize = 60;

/// How often a request waits for the consent of a task that refuses its key by the newest
/// assignment. At one second each, the longest wait for an owner ends before. Only replicas that
/// all refuse get there, since the next one is asked at once.
const CONTRADICTIONS_MAX: usize = 12;

/// How often a request waits for consent if the task and the proxy know the same assignment, and
/// assigners answer. That is enough for a task that has just got its session back. Otherwise the
/// two take the key from different places, and the client should soon get an error.
const DISAGREEMENTS_MAX: usize = 2;

/// The pause after a second task in a row was not reached, doubled for each one more: of several
/// replicas most may be gone.
const UNREACHED_PAUSE: Duration = Duration::from_millis(5);
const UNREACHED_PAUSE_MAX: Duration = Duration::from_millis(320);

impl Retries {
    /// Decides what follows an attempt that brought no response.
    ///
    /// An owner, fresh or not, that answers by an older assignment than the proxy's is asked again
    /// after a pause: in a move the old owner, the proxy and the new owner hear of it in any order.
    /// If tasks go on to refuse the key by the newest assignment, the request is held: their lease
    /// or session has ended, and the next assignment is late.
    pub(crate) fn next(&mut self, attempt: &FailedAttempt) -> Next {
        self.attempts += 1;
        let failure = match attempt.failure {
            Failure::Misdirected(task_generation) => AttemptFailure::NotOwner(task_generation),
            Failure::InTransit(task_generation) => AttemptFailure::InTransit(task_generation),
            Failure::Unreached | Failure::Refused | Failure::Unfit => AttemptFailure::Unreached,
            Failure::Broken => {
                AttemptFailure::Broken { task: attempt.task, is_idempotent: attempt.is_idempotent }
            }
        };
        let Some(wait) = self.policy.next(failure, attempt.chosen_by) else { return Next::GiveUp };
        if attempt.has_broken {
            self.policy.note_break(attempt.task);
        }
        if !attempt.has_body || self.attempts == ATTEMPTS_MAX {
            return Next::GiveUp;
        }
        if attempt.is_spilled {
            // A task that cannot take what was spilled to it says nothing about the owner.
            return Next::Retry { after: Duration::ZERO };
        }
        match wait {
            RetryWait::Assignment(task_generation) | RetryWait::Agreement(task_generation) => {
                self.await_assignment(Some(task_generation), attempt)
            }
            RetryWait::LaggingTask(task_generation) => {
                self.after_lag(attempt.chosen_by, task_generation)
            }
            RetryWait::HandOff(task_generation) => {
                self.has_awaited_assignment = false;
                Next::AwaitMove(task_generation)
            }
            RetryWait::LiveOwner => self.after_no_response(attempt),
        }
    }

    /// See [`RetryPolicy::may_use_second_choice`].
    pub(crate) const fn may_use_second_choice(&mut self, owners: usize) -> bool {
        self.policy.may_use_second_choice(owners)
    }

    /// Returns the state for an attempt at the next owner, while a lost task still has the request.
    /// Returns `None` if the request must stay with the lost task.
    pub(crate) fn after_loss(mut self, lost: SessionId, is_idempotent: bool) -> Option<Self> {
        self.policy.may_leave_lost(lost, is_idempotent).then_some(self)
    }

    /// The pauses begin anew if both the proxy and the task name another assignment. The proxy's
    /// alone is not enough: in a drain it changes every few milliseconds, and short pauses would
    /// use up the attempts before the task has its slice.
    fn after_lag(&mut self, chosen_by: Generation, task_generation: Generation) -> Next {
        if chosen_by > self.lag_proxy_generation && task_generation != self.lag_task_generation {
            self.lag_proxy_generation = chosen_by;
            self.lag_task_generation = task_generation;
            self.lag_pauses = 0;
        }
        let Some(pause) = LAG_PAUSES_MS.get(self.lag_pauses) else {
            return self.await_consent(CONTRADICTIONS_MAX);
        };
        self.lag_pauses += 1;
        Next::Retry { after: Duration::from_millis(*pause) }
    }

    fn after_refusal(&mut self) -> Next {
        let Some(pause) = REFUSED_PAUSES_MS.get(self.refusals) else { return Next::GiveUp };
        self.refusals += 1;
        Next::Retry { after: Duration::from_millis(*pause) }
    }

    fn after_no_response(&mut self, attempt: &FailedAttempt) -> Next {
        if attempt.failure == Failure::Refused {
            return self.after_refusal();
        }
        if attempt.failure == Failure::Unfit || !attempt.has_owner {
            return self.await_assignment(None, attempt);
        }
        Next::AwaitOwner { after: self.pause_before_next() }
    }

    fn await_consent(&mut self, limit: usize) -> Next {
        self.contradictions += 1;
        if self.contradictions > limit {
            return Next::GiveUp;
        }
        Next::AwaitConsent { after: self.pause_before_next() }
    }

    /// Returns the pause before another task is asked: none for the first, and longer ones for the
    /// next.
    fn pause_before_next(&mut self) -> Duration {
        self.unreached += 1;
        let backoff = Backoff::new(UNREACHED_PAUSE, UNREACHED_PAUSE_MAX);
        self.unreached.checked_sub(2).map_or(Duration::ZERO, |pauses| backoff.after(pauses))
    }

    fn await_assignment(
        &mut self,
        task_generation: Option<Generation>,
        attempt: &FailedAttempt,
    ) -> Next {
        let in_vain = self.awaited.is_some_and(|awaited| attempt.chosen_by < awaited);
        let task_is_ahead =
            task_generation.is_some_and(|task_generation| task_generation > attempt.chosen_by);
        if in_vain || (self.has_awaited_assignment && !task_is_ahead) {
            let Some(task_generation) = task_generation else { return Next::GiveUp };
            let disagrees = task_generation == attempt.chosen_by && !attempt.is_cut_off;
            let limit = if disagrees { DISAGREEMENTS_MAX } else { CONTRADICTIONS_MAX };
            return self.await_consent(limit);
        }
        self.has_awaited_assignment = true;
        self.awaited = task_generation;
        Next::AwaitAssignment(task_generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generation(number: u64) -> Generation {
        Generation { incarnation: 1, number }
    }

    fn attempt(failure: Failure, chosen_by: u64) -> FailedAttempt {
        FailedAttempt {
            failure,
            task: SessionId(1),
            chosen_by: generation(chosen_by),
            is_spilled: false,
            has_body: true,
            has_broken: false,
            is_idempotent: true,
            has_owner: true,
            is_cut_off: false,
        }
    }

    fn misdirected(task_generation: u64) -> Failure {
        Failure::Misdirected(generation(task_generation))
    }

    /// Walks through tries, each a failure, by what its task was chosen, and what follows.
    #[track_caller]
    fn check(steps: &[(Failure, u64, Next)]) {
        let mut retries = Retries::default();
        for (step, (failure, chosen_by, next)) in steps.iter().enumerate() {
            assert_eq!(retries.next(&attempt(*failure, *chosen_by)), *next, "step {step}");
        }
    }

    const fn ask(after: u64) -> Next {
        Next::Retry { after: Duration::from_millis(after) }
    }

    const fn await_owner(after: u64) -> Next {
        Next::AwaitOwner { after: Duration::from_millis(after) }
    }

    const fn await_consent(after: u64) -> Next {
        Next::AwaitConsent { after: Duration::from_millis(after) }
    }

    #[test]
    fn a_break_counts_although_a_new_connection_brought_a_refusal() {
        let mut retries = Retries::default();
        let refused = FailedAttempt { has_broken: true, ..attempt(misdirected(2), 1) };
        assert_eq!(retries.next(&refused), Next::AwaitAssignment(Some(generation(2))));
        assert_eq!(retries.next(&attempt(Failure::Broken, 2)), Next::GiveUp);
    }

    #[test]
    fn a_request_whose_task_is_not_reached_waits_for_the_next_owner() {
        check(&[
            (Failure::Unreached, 1, await_owner(0)),
            (Failure::Unreached, 1, await_owner(5)),
            (Failure::Unreached, 2, await_owner(10)),
            // The next owner has not heard yet that it is one.
            (misdirected(2), 3, ask(5)),
        ]);
    }

    #[test]
    fn no_third_task_gets_a_request_that_two_have_broken_off() {
        check(&[
            (Failure::Broken, 1, await_owner(0)),
            (Failure::Unreached, 1, await_owner(5)),
            (Failure::Broken, 2, Next::GiveUp),
        ]);
    }

    #[test]
    fn a_request_that_tasks_refuse_by_the_newest_assignment_waits_for_their_consent() {
        let await_assignment =
            |task_generation| Next::AwaitAssignment(Some(generation(task_generation)));
        check(&[(misdirected(2), 1, await_assignment(2)), (misdirected(2), 2, await_consent(0))]);
        check(&[
            (misdirected(2), 1, await_assignment(2)),
            (misdirected(3), 2, await_assignment(3)),
        ]);
        // The assignment that the first one named has not come.
        check(&[(misdirected(3), 1, await_assignment(3)), (misdirected(3), 2, await_consent(0))]);
    }

    #[test]
    fn replicas_that_all_refuse_end_in_no_loop() {
        for (is_cut_off, limit) in [(true, CONTRADICTIONS_MAX), (false, DISAGREEMENTS_MAX)] {
            let mut retries = Retries::default();
            let refused = FailedAttempt { is_cut_off, ..attempt(misdirected(1), 1) };
            let attempts = (0..ATTEMPTS_MAX).map(|_| retries.next(&refused));
            assert_eq!(attempts.take_while(|next| *next != Next::GiveUp).count(), 1 + limit);
        }
    }

    #[test]
    fn a_task_that_lags_is_asked_again_until_it_has_had_its_time() {
        let mut steps: Vec<_> =
            LAG_PAUSES_MS.iter().map(|pause| (misdirected(1), 5, ask(*pause))).collect();
        steps.push((misdirected(1), 5, await_consent(0)));
        check(&steps);
        // The owner of the next move is given its time anew.
        check(&[(misdirected(4), 5, ask(5)), (misdirected(5), 6, ask(5))]);
    }

    #[test]
    fn a_burst_of_assignments_does_not_use_up_the_tries_of_a_task_that_lags() {
        // A new owner waits up to a second for the last changes of its slice. Other hand-offs end
        // meanwhile.
        for assignment_every_ms in [1, 20, 100] {
            let mut retries = Retries::default();
            let mut waited = Duration::ZERO;
            while waited < Duration::from_secs(2) {
                let newest = 5 + u64::try_from(waited.as_millis()).unwrap() / assignment_every_ms;
                match retries.next(&attempt(misdirected(1), newest)) {
                    Next::Retry { after } => waited += after,
                    next => panic!("{next:?} after {waited:?}"),
                }
            }
        }
    }

    #[test]
    fn a_slice_in_transit_is_waited_for_as_often_as_it_moves() {
        let transit = |task_generation| Failure::InTransit(generation(task_generation));
        check(&[
            (transit(2), 1, Next::AwaitMove(generation(2))),
            (transit(3), 3, Next::AwaitMove(generation(3))),
            (misdirected(4), 4, Next::AwaitAssignment(Some(generation(4)))),
        ]);
    }

    #[test]
    fn what_may_have_had_an_effect_or_lacks_its_body_is_not_repeated() {
        let next = |attempt: FailedAttempt| Retries::default().next(&attempt);
        let broken = attempt(Failure::Broken, 1);
        assert_eq!(next(FailedAttempt { is_idempotent: false, ..broken }), Next::GiveUp);
        let unreached = attempt(Failure::Unreached, 1);
        assert_eq!(next(FailedAttempt { is_idempotent: false, ..unreached }), await_owner(0));
        assert_eq!(next(FailedAttempt { has_body: false, ..unreached }), Next::GiveUp);
    }

    #[test]
    fn a_pool_has_another_server_at_once_or_none() {
        let unreached = FailedAttempt { has_owner: false, ..attempt(Failure::Unreached, 1) };
        let mut retries = Retries::default();
        assert_eq!(retries.next(&unreached), Next::AwaitAssignment(None));
        assert_eq!(retries.next(&unreached), Next::GiveUp);
    }

    #[test]
    fn a_server_that_has_enough_requests_is_asked_again_after_a_pause() {
        let refused = FailedAttempt { has_owner: false, ..attempt(Failure::Refused, 1) };
        let mut retries = Retries::default();
        for pause in REFUSED_PAUSES_MS {
            assert_eq!(retries.next(&refused), ask(pause));
        }
        assert_eq!(retries.next(&refused), Next::GiveUp);
    }

    #[test]
    fn a_task_that_cannot_be_spoken_to_is_not_waited_for() {
        check(&[
            (Failure::Unfit, 1, Next::AwaitAssignment(None)),
            (Failure::Unfit, 1, Next::GiveUp),
        ]);
    }

    #[test]
    fn a_break_after_a_spill_counts_too() {
        let broken = attempt(Failure::Broken, 1);
        let mut retries = Retries::default();
        assert_eq!(retries.next(&FailedAttempt { is_spilled: true, ..broken }), ask(0));
        assert_eq!(retries.next(&broken), Next::GiveUp);
    }

    #[test]
    fn after_a_spill_the_owner_is_asked() {
        let spilled = FailedAttempt { is_spilled: true, ..attempt(misdirected(1), 1) };
        assert_eq!(Retries::default().next(&spilled), ask(0));
    }
}
