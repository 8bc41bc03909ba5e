//! The state of one leadership, with the proposals, plans and confirmations that run beside the
//! loop.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::balance::plan::{Edit, Move, Plan};
use mandoline_core::balance::planner::{self, Round};
use mandoline_core::leader::machine::{Leader, LeaderAction, LeaderEvent};
use mandoline_core::log::command::Command;
use mandoline_core::model::load::Load;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::time::Time;
use mandoline_distributor::spans::move_span;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::leader_loop::job_stats::JobStats;
use crate::raft::Consensus;

/// The most proposals in flight. More would only wait in the log.
const PROPOSALS_MAX: usize = 64;
/// The most proposals in the queue. Beyond it, proposals fail at once, and the leader decides
/// again.
const PROPOSAL_QUEUE_MAX: usize = 20_000;
/// The timeout for one proposal. After it, the leader decides again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of one leadership: it starts and ends with the term.
pub(super) struct LeadershipTerm {
    pub(super) term: u64,
    pub(super) leader: Leader,
    /// An empty buffer for the actions of the leader.
    pub(super) actions: Vec<LeaderAction>,
    /// The time of the next `tick`, if it is known. It may be too early, but never too late.
    deadline: Option<Time>,
    /// Commands that wait until fewer proposals are in flight.
    queue: VecDeque<Command>,
    /// A proposal that fails returns its command.
    proposals: JoinSet<Option<Command>>,
    plans: JoinSet<LeaderEvent>,
    /// Each returns whether a quorum has confirmed the leadership.
    confirmations: JoinSet<bool>,
}

impl LeadershipTerm {
    pub(super) fn new(term: u64, leader: Leader) -> Self {
        let actions = Vec::new();
        let queue = VecDeque::new();
        let proposals = JoinSet::new();
        let plans = JoinSet::new();
        let confirmations = JoinSet::new();
        Self { term, leader, actions, deadline: None, queue, proposals, plans, confirmations }
    }

    /// Returns when to call `tick` next. The leader looks at every session for that, so the result
    /// is cached.
    pub(super) fn deadline(&mut self) -> Option<Time> {
        self.deadline = self.deadline.or_else(|| self.leader.deadline());
        self.deadline.into_iter().chain(self.leader.next_review()).min()
    }

    /// Makes `deadline` ask the leader again.
    pub(super) const fn forget_deadline(&mut self) {
        self.deadline = None;
    }

    pub(super) fn propose(&mut self, consensus: &Consensus, command: Command) {
        tracing::debug!(%command, "Leader decided");
        if let Command::HandOff { job, steps } = &command {
            for (id, step) in steps {
                move_span(job, *id).in_scope(|| tracing::debug!(%step, "Step proposed"));
            }
        }
        if self.queue.len() < PROPOSAL_QUEUE_MAX {
            self.queue.push_back(command);
            self.start_proposals(consensus);
        } else {
            tracing::warn!(%command, "Proposal failed: the queue is full");
            self.proposals.spawn(async move { Some(command) });
        }
    }

    /// Starts queued proposals until `PROPOSALS_MAX` are in flight.
    pub(super) fn start_proposals(&mut self, consensus: &Consensus) {
        while self.proposals.len() < PROPOSALS_MAX
            && let Some(command) = self.queue.pop_front()
        {
            let consensus = consensus.clone();
            self.proposals.spawn(propose(consensus, self.term, command));
        }
    }

    /// Asks a quorum whether this node still leads. Owners wait for the answer while their leases
    /// run out, so this runs beside all else.
    pub(super) fn confirm(&mut self, consensus: &Consensus) {
        let consensus = consensus.clone();
        self.confirmations.spawn(async move { consensus.confirm_leadership().await.is_ok() });
    }

    /// Starts a plan. `prepared_in` is the time that the loop has spent on the round.
    pub(super) fn plan(&mut self, round: Box<Round>, prepared_in: Duration, stats: &Arc<JobStats>) {
        stats.begin_round(&round.assignment.job);
        let stats = Arc::clone(stats);
        self.plans.spawn_blocking(move || {
            let began = Instant::now();
            let event = plan(&round);
            stats.end_round(&round.assignment.job, prepared_in + began.elapsed());
            event
        });
    }

    /// Waits for the end of a proposal, plan or confirmation. Without any, waits forever. Safe to
    /// cancel.
    pub(super) async fn next_completion(leading: &mut Option<Self>) -> Option<LeaderEvent> {
        let Some(leading) = leading else { return std::future::pending().await };
        let completion = tokio::select! {
            Some(failed) = leading.proposals.join_next() => failed.map(|it| it.map(LeaderEvent::ProposalFailed)),
            Some(event) = leading.plans.join_next() => event.map(Some),
            Some(confirmed) = leading.confirmations.join_next() => {
                Ok(Some(LeaderEvent::LeadershipConfirmed(confirmed.unwrap_or(false))))
            }
            else => std::future::pending().await,
        };
        completion.unwrap_or_else(|error| {
            tracing::error!(%error, "A proposal or a planning round failed");
            None
        })
    }
}

/// Puts a command into the log. Returns the command if that failed.
async fn propose(consensus: Consensus, term: u64, command: Command) -> Option<Command> {
    match timeout(PROPOSAL_TIMEOUT, consensus.propose_in(term, command.clone())).await {
        Ok(Ok(_)) => None,
        Ok(Err(error)) => {
            tracing::debug!(%command, %error, "Proposal rejected");
            Some(command)
        }
        Err(_) => {
            tracing::warn!(%command, "Proposal timed out: it may still be committed");
            Some(command)
        }
    }
}

fn plan(round: &Round) -> LeaderEvent {
    let job = round.assignment.job.clone();
    let base = round.assignment.generation;
    // A bug in the planner must not stop the job for good. No slices move this time, and the next
    // round tries again.
    let plan = catch_unwind(AssertUnwindSafe(|| planner::plan(round))).unwrap_or_else(|_| {
        tracing::error!(%job, generation = %base, "The planner panicked; no slices move this round");
        let none = Ratio::from_millionths(0);
        Plan { base, edits: Vec::new(), imbalance: (none, none), total: Load::ZERO, patience: 0 }
    });
    log_plan(round, &plan);
    LeaderEvent::Planned { job, plan }
}

/// Logs what a round moves and why, or what has kept it from evening out the load.
fn log_plan(round: &Round, plan: &Plan) {
    let job = &round.assignment.job;
    tracing::debug!(
        %job,
        generation = %plan.base,
        edits = plan.edits.len(),
        imbalance = %plan.imbalance.0,
        imbalance_after = %plan.imbalance.1,
        is_frozen = round.policy.frozen,
        is_idle = round.idle,
        has_too_few_requests = round.too_few_requests,
        patience = plan.patience,
        "Round planned"
    );
    for edit in &plan.edits {
        if let Edit::Move(Move { slice, from, to, reason, load, .. }) = edit {
            tracing::debug!(%job, %slice, from = from.map(display), to = to.map(display), %reason, %load, "Move planned");
        }
    }
}
