//! Whether a request is sent again after a failed attempt, and what it waits for first.
//!
//! If no task has acted on a request, it may always be sent again. If a task got the request and
//! gave no response, it is sent again only if it is idempotent ([`Idempotence`]), and only once.
//! The request may be what crashes its task, so it must not go from one task to the next.
//!
//! The proxy and the library both follow this policy, each with its own pauses and timeouts.
//! `bindings/suite` holds the libraries in other languages to the same rules.

use std::cmp::Ordering;
use std::time::Duration;

use crate::model::generation::Generation;
use crate::model::task::SessionId;

/// The pause before a request with an id is repeated, once, after a response that leaves its
/// outcome open. The usual cause is a server's crash, which its gate has noticed by then. So the
/// gate refuses the second attempt, and the request waits for the next owner.
pub const INCONCLUSIVE_PAUSE: Duration = Duration::from_millis(100);

/// In which jobs a request may take effect twice.
///
/// HTTP calls PUT and DELETE idempotent (RFC 9110, 9.2.2), but that holds only if nobody else
/// writes between the two attempts. In an exclusive job the first attempt's change can outlive its
/// task, and another client may have seen it and written after it. A second attempt would then undo
/// an acknowledged write. So there only reads are idempotent, unless the user declares more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Idempotence {
    /// The request only reads, or the user has declared it idempotent.
    Always,
    /// The request may run twice in an affinity job or a pool, which promise no order of writes.
    UnlessExclusive,
    /// The request must not run twice.
    Never,
}

impl Idempotence {
    /// Classifies a request by its HTTP method.
    pub fn of_method(method: &str) -> Self {
        match method {
            "GET" | "HEAD" | "OPTIONS" => Self::Always,
            "PUT" | "DELETE" | "TRACE" | "QUERY" => Self::UnlessExclusive,
            _ => Self::Never,
        }
    }

    /// Returns true if the request is idempotent in a job of this kind.
    pub const fn holds(self, is_exclusive: bool) -> bool {
        match self {
            Self::Always => true,
            Self::UnlessExclusive => !is_exclusive,
            Self::Never => false,
        }
    }
}

/// The retry policy, with the state of one request.
#[derive(Clone, Copy, Debug, Default)]
pub struct RetryPolicy {
    // The first task that got the request and gave no response.
    broken_at: Option<SessionId>,
    unreached_owners: usize,
    has_used_second_choice: bool,
}

/// Why an attempt brought no response for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptFailure {
    /// The task does not own the key, by this generation.
    NotOwner(Generation),
    /// The task is releasing the key's slice, by this generation or an older one.
    InTransit(Generation),
    /// The task did not get the request.
    Unreached,
    /// The task may have got the request. Then its connection broke.
    Broken {
        /// The task.
        task: SessionId,
        /// True if the request may take effect twice.
        is_idempotent: bool,
    },
}

/// What a request waits for before its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryWait {
    /// The caller lags, and needs this generation.
    Assignment(Generation),
    /// The task lags at this generation, and will soon learn that it owns the key.
    LaggingTask(Generation),
    /// The key's slice has to settle, by a generation after this one.
    HandOff(Generation),
    /// The task refuses the key by the very generation that gives it the key. Its session has to
    /// return, or the key has to move.
    Agreement(Generation),
    /// The task has to come back, or another task has to serve the key.
    LiveOwner,
}

impl RetryPolicy {
    /// Records a failed attempt at a task that generation `chosen_by` named. Returns `None` if the
    /// request must not be sent again.
    #[must_use]
    pub fn next(&mut self, failure: AttemptFailure, chosen_by: Generation) -> Option<RetryWait> {
        Some(match failure {
            AttemptFailure::NotOwner(known) => match known.cmp(&chosen_by) {
                Ordering::Less => RetryWait::LaggingTask(known),
                Ordering::Equal => RetryWait::Agreement(known),
                Ordering::Greater => RetryWait::Assignment(known),
            },
            AttemptFailure::InTransit(known) if known < chosen_by => RetryWait::LaggingTask(known),
            AttemptFailure::InTransit(known) => RetryWait::HandOff(known),
            AttemptFailure::Unreached => RetryWait::LiveOwner,
            AttemptFailure::Broken { task, is_idempotent } => {
                if self.broken_at.replace(task).is_some() || !is_idempotent {
                    return None;
                }
                RetryWait::LiveOwner
            }
        })
    }

    /// Records a break after which the caller has opened a new connection to the same task. If
    /// that one breaks too, both count as one break, because a dying task may still accept it.
    pub fn note_break(&mut self, task: SessionId) {
        self.broken_at.get_or_insert(task);
    }

    /// Records that one of a key's `owners` was not reached. Returns true if the request goes to
    /// the key's [second choice](crate::caller::spill::second_choice): once, after an attempt for
    /// each owner.
    ///
    /// A request that has broken a connection waits for an owner instead. It may crash the next
    /// task too, and the quarantine finds a key only by the crashes of its owners.
    #[must_use]
    pub const fn may_use_second_choice(&mut self, owners: usize) -> bool {
        self.unreached_owners += 1;
        let is_due = self.unreached_owners >= owners && self.broken_at.is_none();
        is_due && !std::mem::replace(&mut self.has_used_second_choice, true)
    }

    /// Records that a task was declared lost during an attempt. Returns true if the request may go
    /// to the next owner. The loss counts as a break, unless this task has broken off already: one
    /// crash often shows in both ways.
    #[must_use]
    pub fn may_leave_lost(&mut self, task: SessionId, is_idempotent: bool) -> bool {
        *self.broken_at.get_or_insert(task) == task && is_idempotent
    }
}

#[cfg(test)]
mod tests {
    use super::AttemptFailure::{Broken, InTransit, NotOwner, Unreached};
    use super::RetryWait::{Agreement, Assignment, HandOff, LaggingTask, LiveOwner};
    use super::*;

    const OLDER: Generation = Generation { incarnation: 1, number: 1 };
    const OURS: Generation = Generation { incarnation: 1, number: 2 };
    const NEWER: Generation = Generation { incarnation: 1, number: 3 };
    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);

    #[track_caller]
    fn check(attempts: &[(AttemptFailure, Option<RetryWait>)]) {
        let mut policy = RetryPolicy::default();
        for (failure, wait) in attempts {
            assert_eq!(policy.next(*failure, OURS), *wait, "{failure:?}");
        }
    }

    #[test]
    fn the_generation_of_a_refusal_decides_what_the_request_waits_for() {
        check(&[
            (NotOwner(OLDER), Some(LaggingTask(OLDER))),
            (NotOwner(OURS), Some(Agreement(OURS))),
            (NotOwner(NEWER), Some(Assignment(NEWER))),
            (InTransit(OLDER), Some(LaggingTask(OLDER))),
            (InTransit(OURS), Some(HandOff(OURS))),
            (InTransit(NEWER), Some(HandOff(NEWER))),
        ]);
    }

    #[test]
    fn a_request_that_may_have_had_an_effect_is_not_repeated() {
        check(&[(Unreached, Some(LiveOwner)), (Broken { task: A, is_idempotent: false }, None)]);
    }

    #[test]
    fn in_an_exclusive_job_only_reads_are_idempotent() {
        let idempotent = |is_exclusive| {
            let methods = "GET HEAD OPTIONS PUT DELETE TRACE QUERY POST PATCH CONNECT MOVE get";
            let holds = |method: &&str| Idempotence::of_method(method).holds(is_exclusive);
            methods.split(' ').filter(holds).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(idempotent(true), "GET HEAD OPTIONS");
        assert_eq!(idempotent(false), "GET HEAD OPTIONS PUT DELETE TRACE QUERY");
    }

    #[test]
    fn a_loss_counts_as_a_break_unless_the_same_task_broke_off() {
        let broken = |task| Broken { task, is_idempotent: true };
        let mut policy = RetryPolicy::default();
        assert_eq!(policy.next(broken(A), OURS), Some(LiveOwner));
        assert!(policy.may_leave_lost(A, true));
        assert!(!policy.may_leave_lost(B, true));
        let mut policy = RetryPolicy::default();
        assert!(policy.may_leave_lost(A, true));
        assert_eq!(policy.next(broken(B), OURS), None);
        assert!(!RetryPolicy::default().may_leave_lost(A, false));
    }

    #[test]
    fn the_second_break_is_the_last_even_with_other_failures_in_between() {
        check(&[
            (Broken { task: A, is_idempotent: true }, Some(LiveOwner)),
            (Unreached, Some(LiveOwner)),
            (NotOwner(NEWER), Some(Assignment(NEWER))),
            (Broken { task: A, is_idempotent: true }, None),
        ]);
    }

    #[test]
    fn the_second_choice_comes_once_after_all_owners_and_never_after_a_break() {
        let mut policy = RetryPolicy::default();
        assert_eq!([2; 3].map(|owners| policy.may_use_second_choice(owners)), [false, true, false]);
        let mut policy = RetryPolicy::default();
        assert_eq!(policy.next(Broken { task: A, is_idempotent: true }, OURS), Some(LiveOwner));
        assert!(!policy.may_use_second_choice(1));
    }
}
