//! The proxy's pauses and limits for retries.
//!
//! [`RetryPolicy`] decides whether a request may be sent again, and what it waits for. This module
//! adds how long and how often the proxy waits, and the cases of pools and spill. Each retry needs
//! the whole body.

use std::time::Duration;

use mandoline_core::backoff::Backoff;
use mandoline_core::generation::Generation;
use mandoline_core::retry::{AttemptFailure, RetryPolicy, RetryWait};
use mandoline_core::task::SessionId;
use mandoline_upstream::dial::ConnectError;

use crate::own_responses::proxy_error::ProxyError;

/// What one try came to, if not an answer to pass on.
pub(crate) enum AttemptError {
    /// The task was not reached, or was not sent the request.
    Unreached(ConnectError),
    /// A server of a pool has refused to begin the request, because it has enough others.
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
    /// Says why there is no answer, unless there is no use in trying again.
    pub(crate) const fn failure(&self) -> Option<Failure> {
        Some(match self {
            Self::Unreached(ConnectError::Tls(..) | ConnectError::NoHttp2(_)) => Failure::Unfit,
            Self::Unreached(_) => Failure::Unreached,
            Self::Refused => Failure::Refused,
            Self::Misdirected(told) | Self::NoLease(told) => Failure::Misdirected(*told),
            Self::InTransit(told) => Failure::InTransit(*told),
            Self::Broken => Failure::Broken,
            Self::Final(_) => return None,
        })
    }

    /// Returns what the client is told, if there is no other try.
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

/// Why a try brought no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The task does not own the key, by this assignment.
    Misdirected(Generation),
    /// The task is giving the key's slice away, by this assignment or an older one.
    InTransit(Generation),
    /// The task was not reached, or was not sent the request.
    Unreached,
    /// A server of a pool has refused to begin the request, because it has enough others.
    Refused,
    /// The task accepts connections, and cannot be spoken to: its certificate does not fit, or it
    /// lacks HTTP/2. That does not pass.
    Unfit,
    /// The task broke off before it answered.
    Broken,
}

/// One try, as far as the next one depends on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tried {
    pub(crate) failure: Failure,
    pub(crate) task: SessionId,
    /// The assignment by which the task was chosen.
    pub(crate) chosen_by: Generation,
    /// Whether the task was none of the key's owners, which are overloaded or unreachable.
    pub(crate) is_spilled: bool,
    /// Whether the body can be sent from its beginning.
    pub(crate) has_body: bool,
    /// Whether the request has broken a connection, in this try or before.
    pub(crate) has_broken: bool,
    /// Whether twice is as good as once.
    pub(crate) is_idempotent: bool,
    /// Whether each key has an owner. Servers of a pool own none.
    pub(crate) has_owner: bool,
    /// Whether the lease of the task has ended, or may have: it says so, or no assigner with a
    /// leader answers the proxy.
    pub(crate) is_cut_off: bool,
}

/// What to do after a try that brought no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Tell the client.
    GiveUp,
    /// Ask the key's owner, after this pause.
    Ask { after: Duration },
    /// Wait until the slice has settled by an assignment newer than this one, and ask its owner
    /// then.
    AwaitMove(Generation),
    /// Wait a moment for a newer assignment, or for this one if the task has named one.
    AwaitNews(Option<Generation>),
    /// After this pause, ask another task that serves the key; while there is none, wait for one,
    /// or for the same task to come back.
    AwaitOwner { after: Duration },
    /// The same for a task that answers, and refuses the key by the newest assignment. It is asked
    /// again every second.
    AwaitConsent { after: Duration },
}

/// The tries of one request so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retries {
    policy: RetryPolicy,
    tries: usize,
    // The assignments of the proxy and of a task that lags, at the first pause for it. And the
    // pauses since then.
    proxy_knew: Generation,
    task_knew: Generation,
    lags: usize,
    // Whether the last refusal was answered by waiting for news, and for which assignment.
    awaited: Option<Generation>,
    is_fresh: bool,
    unreached: u32,
    refusals: usize,
    contradictions: usize,
}

/// How long a task that lags behind the proxy is given to hear that it owns the key, before it is
/// asked again, and again. News reach tasks and proxies at the same moment, so the first pause does
/// nearly always. The sum is longer than the election after a leader that died when it had told its
/// last change to proxies alone.
const LAG_PAUSES_MS: [u64; 9] = [5, 10, 20, 40, 80, 160, 320, 640, 1280];

/// The pauses before a request goes to a server of a pool again that had enough others. There may
/// be no other server.
const REFUSED_PAUSES_MS: [u64; 7] = [5, 10, 20, 40, 80, 160, 320];

/// How often a request is sent in all. A move costs two or three tries, and up to ten if the new
/// owner lags behind. So this is a slice that moves again and again as the request looks for it.
const TRIES_MAX: usize = 60;

/// How often a request waits for the consent of a task that refuses its key by the newest
/// assignment. At one second each, the longest wait for an owner ends before. Only replicas that
/// all refuse get there, since the next one is asked at once.
const CONTRADICTIONS_MAX: usize = 12;

/// The same if the task and the proxy know the same assignment, and assigners answer. That is
/// enough for a task that has just got its session back. Otherwise the two take the key from
/// different places, and the client should soon hear of it.
const DISAGREEMENTS_MAX: usize = 2;

/// The pause after a second task in a row was not reached, doubled for each one more: of several
/// replicas most may be gone.
const UNREACHED_PAUSE: Duration = Duration::from_millis(5);
const UNREACHED_PAUSE_MAX: Duration = Duration::from_millis(320);

impl Retries {
    /// Decides what follows a try that brought no answer.
    ///
    /// An owner, fresh or not, that answers by an older assignment than the proxy's is asked again
    /// after a pause: in a move the old owner, the proxy and the new owner hear of it in any order.
    /// If tasks go on to refuse the key by the newest assignment, the request is held: their lease
    /// or session has ended, and the next assignment is late.
    pub(crate) fn next(&mut self, tried: &Tried) -> Next {
        self.tries += 1;
        let failure = match tried.failure {
            Failure::Misdirected(told) => AttemptFailure::NotOwner(told),
            Failure::InTransit(told) => AttemptFailure::InTransit(told),
            Failure::Unreached | Failure::Refused | Failure::Unfit => AttemptFailure::Unreached,
            Failure::Broken => {
                AttemptFailure::Broken { task: tried.task, is_idempotent: tried.is_idempotent }
            }
        };
        let Some(wait) = self.policy.next(failure, tried.chosen_by) else { return Next::GiveUp };
        if tried.has_broken {
            self.policy.note_break(tried.task);
        }
        if !tried.has_body || self.tries == TRIES_MAX {
            return Next::GiveUp;
        }
        if tried.is_spilled {
            // A task that cannot take what was spilled to it says nothing about the owner.
            return Next::Ask { after: Duration::ZERO };
        }
        match wait {
            RetryWait::Assignment(told) | RetryWait::Agreement(told) => {
                self.await_news(Some(told), tried)
            }
            RetryWait::LaggingTask(told) => self.after_lag(tried.chosen_by, told),
            RetryWait::HandOff(told) => {
                self.is_fresh = false;
                Next::AwaitMove(told)
            }
            RetryWait::LiveOwner => self.without_answer(tried),
        }
    }

    /// See [`RetryPolicy::may_use_second_choice`].
    pub(crate) const fn may_use_second_choice(&mut self, owners: usize) -> bool {
        self.policy.may_use_second_choice(owners)
    }

    /// Returns the state for a try at the next owner, while a lost task still has the request.
    /// Returns `None` if the request must stay with the lost task.
    pub(crate) fn after_loss(mut self, lost: SessionId, is_idempotent: bool) -> Option<Self> {
        self.policy.may_leave_lost(lost, is_idempotent).then_some(self)
    }

    /// The pauses begin anew if both the proxy and the task name another assignment. The proxy's
    /// alone is not enough: in a drain it changes every few milliseconds, and short pauses would
    /// use up the tries before the task has its slice.
    fn after_lag(&mut self, chosen_by: Generation, told: Generation) -> Next {
        if chosen_by > self.proxy_knew && told != self.task_knew {
            self.proxy_knew = chosen_by;
            self.task_knew = told;
            self.lags = 0;
        }
        let Some(pause) = LAG_PAUSES_MS.get(self.lags) else {
            return self.await_consent(CONTRADICTIONS_MAX);
        };
        self.lags += 1;
        Next::Ask { after: Duration::from_millis(*pause) }
    }

    fn after_refusal(&mut self) -> Next {
        let Some(pause) = REFUSED_PAUSES_MS.get(self.refusals) else { return Next::GiveUp };
        self.refusals += 1;
        Next::Ask { after: Duration::from_millis(*pause) }
    }

    fn without_answer(&mut self, tried: &Tried) -> Next {
        if tried.failure == Failure::Refused {
            return self.after_refusal();
        }
        if tried.failure == Failure::Unfit || !tried.has_owner {
            return self.await_news(None, tried);
        }
        Next::AwaitOwner { after: self.pause_before_next() }
    }

    fn await_consent(&mut self, at_most: usize) -> Next {
        self.contradictions += 1;
        if self.contradictions > at_most {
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

    fn await_news(&mut self, told: Option<Generation>, tried: &Tried) -> Next {
        let in_vain = self.awaited.is_some_and(|awaited| tried.chosen_by < awaited);
        let has_news = told.is_some_and(|told| told > tried.chosen_by);
        if in_vain || (self.is_fresh && !has_news) {
            let Some(told) = told else { return Next::GiveUp };
            let disagrees = told == tried.chosen_by && !tried.is_cut_off;
            let at_most = if disagrees { DISAGREEMENTS_MAX } else { CONTRADICTIONS_MAX };
            return self.await_consent(at_most);
        }
        self.is_fresh = true;
        self.awaited = told;
        Next::AwaitNews(told)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generation(number: u64) -> Generation {
        Generation { incarnation: 1, number }
    }

    fn tried(failure: Failure, chosen_by: u64) -> Tried {
        Tried {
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

    fn misdirected(told: u64) -> Failure {
        Failure::Misdirected(generation(told))
    }

    /// Walks through tries, each a failure, by what its task was chosen, and what follows.
    #[track_caller]
    fn check(steps: &[(Failure, u64, Next)]) {
        let mut retries = Retries::default();
        for (step, (failure, chosen_by, next)) in steps.iter().enumerate() {
            assert_eq!(retries.next(&tried(*failure, *chosen_by)), *next, "step {step}");
        }
    }

    const fn ask(after: u64) -> Next {
        Next::Ask { after: Duration::from_millis(after) }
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
        let refused = Tried { has_broken: true, ..tried(misdirected(2), 1) };
        assert_eq!(retries.next(&refused), Next::AwaitNews(Some(generation(2))));
        assert_eq!(retries.next(&tried(Failure::Broken, 2)), Next::GiveUp);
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
        let news = |told| Next::AwaitNews(Some(generation(told)));
        check(&[(misdirected(2), 1, news(2)), (misdirected(2), 2, await_consent(0))]);
        check(&[(misdirected(2), 1, news(2)), (misdirected(3), 2, news(3))]);
        // The assignment that the first one named has not come.
        check(&[(misdirected(3), 1, news(3)), (misdirected(3), 2, await_consent(0))]);
    }

    #[test]
    fn replicas_that_all_refuse_end_in_no_loop() {
        for (is_cut_off, most) in [(true, CONTRADICTIONS_MAX), (false, DISAGREEMENTS_MAX)] {
            let mut retries = Retries::default();
            let refused = Tried { is_cut_off, ..tried(misdirected(1), 1) };
            let tries = (0..TRIES_MAX).map(|_| retries.next(&refused));
            assert_eq!(tries.take_while(|next| *next != Next::GiveUp).count(), 1 + most);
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
                match retries.next(&tried(misdirected(1), newest)) {
                    Next::Ask { after } => waited += after,
                    next => panic!("{next:?} after {waited:?}"),
                }
            }
        }
    }

    #[test]
    fn a_slice_in_transit_is_waited_for_as_often_as_it_moves() {
        let transit = |told| Failure::InTransit(generation(told));
        check(&[
            (transit(2), 1, Next::AwaitMove(generation(2))),
            (transit(3), 3, Next::AwaitMove(generation(3))),
            (misdirected(4), 4, Next::AwaitNews(Some(generation(4)))),
        ]);
    }

    #[test]
    fn what_may_have_had_an_effect_or_lacks_its_body_is_not_repeated() {
        let next = |tried: Tried| Retries::default().next(&tried);
        let broken = tried(Failure::Broken, 1);
        assert_eq!(next(Tried { is_idempotent: false, ..broken }), Next::GiveUp);
        let unreached = tried(Failure::Unreached, 1);
        assert_eq!(next(Tried { is_idempotent: false, ..unreached }), await_owner(0));
        assert_eq!(next(Tried { has_body: false, ..unreached }), Next::GiveUp);
    }

    #[test]
    fn a_pool_has_another_server_at_once_or_none() {
        let unreached = Tried { has_owner: false, ..tried(Failure::Unreached, 1) };
        let mut retries = Retries::default();
        assert_eq!(retries.next(&unreached), Next::AwaitNews(None));
        assert_eq!(retries.next(&unreached), Next::GiveUp);
    }

    #[test]
    fn a_server_that_has_enough_requests_is_asked_again_after_a_pause() {
        let refused = Tried { has_owner: false, ..tried(Failure::Refused, 1) };
        let mut retries = Retries::default();
        for pause in REFUSED_PAUSES_MS {
            assert_eq!(retries.next(&refused), ask(pause));
        }
        assert_eq!(retries.next(&refused), Next::GiveUp);
    }

    #[test]
    fn a_task_that_cannot_be_spoken_to_is_not_waited_for() {
        check(&[(Failure::Unfit, 1, Next::AwaitNews(None)), (Failure::Unfit, 1, Next::GiveUp)]);
    }

    #[test]
    fn a_break_after_a_spill_counts_too() {
        let broken = tried(Failure::Broken, 1);
        let mut retries = Retries::default();
        assert_eq!(retries.next(&Tried { is_spilled: true, ..broken }), ask(0));
        assert_eq!(retries.next(&broken), Next::GiveUp);
    }

    #[test]
    fn after_a_spill_the_owner_is_asked() {
        let spilled = Tried { is_spilled: true, ..tried(misdirected(1), 1) };
        assert_eq!(Retries::default().next(&spilled), ask(0));
    }
}
