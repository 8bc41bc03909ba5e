//! The properties that must always hold. Each has a file and a check; `observe` takes an
//! observation and returns a violation, if any.
//!
//! A check knows only these observations, not the state of the simulator.

pub(crate) mod single_owner;
pub(crate) mod generations;
pub(crate) mod coverage;
pub(crate) mod slices_served;
pub(crate) mod fencing;
pub(crate) mod convergence;
pub(crate) mod imported_state;
pub(crate) mod retained_state;
pub(crate) mod consent;
pub(crate) mod service;
pub(crate) mod leader_emerges;
pub(crate) mod kept_tasks;

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::time::Time;

/// An observation for the checks. Processes are named by the numbers of their machines.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Observation<'a> {
    /// This process has started, with only the state on its disk.
    Started(usize),
    /// A process has installed an assignment.
    Holds { process: usize, assignment: &'a Arc<Assignment> },
    /// A task may own more than before. The slices are those that it, and each other task, believes
    /// to own.
    Claims { process: usize, slices: &'a [Slice], others: &'a [(usize, Vec<Slice>)] },
    /// A new owner has read from storage, with its token.
    Read { slice: Slice, token: Generation },
    /// Storage has accepted a write with this token.
    Wrote { key: SliceKey, token: Generation },
    /// A task begins the release of a slice whose hand-off needed its consent.
    ReleasesByConsent { process: usize, slice: Slice, is_busy: bool },
    /// A task has released a slice, with a final state of this checksum.
    Released { id: HandOffId, checksum: u64 },
    /// A task serves a slice again after this hand-off was aborted.
    Resumed(HandOffId),
    /// A task has opened a slice that it has since this generation. `import` is the hand-off that
    /// brought its state, with the checksum; nothing if it begins without state.
    Opened { process: usize, slice: Slice, since: Generation, import: Option<(HandOffId, u64)> },
    /// A task has a slice back after its lease had ended, and uses the state that it retained.
    UsesRetainedState { process: usize, slice: Slice },
    /// The last fault is over. A restored cluster assigns nothing for this much longer.
    Calm(Duration),
    /// The state of all processes in the calm period.
    Inspected(&'a Inspection),
    /// A link has changed, or another fault has begun, ended or goes on.
    Disturbed,
    /// What the cluster can do over the present links, and what it does.
    Service(&'a ServiceView),
}

/// What a cluster can do over the present links, and what it does.
#[derive(Clone, Debug)]
pub(crate) struct ServiceView {
    /// The node that leads and reaches a majority, with its term.
    pub(crate) leader: Option<(usize, u64)>,
    /// Whether a node has links to a majority whose logs are no newer than its own.
    pub(crate) may_elect: bool,
    /// The clerks that must be served.
    pub(crate) clerks: Vec<ClerkService>,
    /// Whether all tasks live, and reach no node.
    pub(crate) are_tasks_isolated: bool,
    /// The leader's assignment, in an affinity job.
    pub(crate) affinity_assignment: Option<Arc<Assignment>>,
}

/// A clerk that must be served.
#[derive(Clone, Debug)]
pub(crate) struct ClerkService {
    /// Its machine.
    pub(crate) process: usize,
    /// The slices whose requests it sends to a task that accepts them, and those that are exempt.
    pub(crate) served: Vec<Slice>,
}

/// The state of all processes in the calm period.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inspection {
    /// The assignment of each running process.
    pub(crate) holds: Vec<(usize, Option<Arc<Assignment>>)>,
    /// The slices with a task that serves them, sorted; they may overlap.
    pub(crate) served: Vec<Slice>,
}

/// A violation of a property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PropertyViolation {
    /// The name of the check.
    pub check: &'static str,
    /// The true time.
    pub at: Time,
    /// The violation in words.
    pub message: String,
    /// The slice in question, if any.
    pub slice: Option<Slice>,
}

/// The result of one check: the violation in words, and the slice in question.
pub(crate) type CheckResult = Result<(), (String, Option<Slice>)>;

/// All checks.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    generations: generations::Generations,
    served: slices_served::SlicesServed,
    fencing: fencing::Fencing,
    convergence: convergence::Convergence,
    imported: imported_state::ImportedState,
    memory: retained_state::RetainedState,
    service: service::Service,
    leader: leader_emerges::LeaderEmerges,
    kept_tasks: kept_tasks::KeptTasks,
    /// Two owners are counted, not reported: clocks drift further than the protocol allows.
    allows_two_owners: bool,
    /// How often two tasks owned a key at once.
    pub(crate) double_owners: u64,
}

impl Checks {
    /// Makes all checks. `allows_two_owners` is for runs with more clock drift than the protocol
    /// allows.
    pub(crate) fn new(allows_two_owners: bool) -> Self {
        Self { allows_two_owners, ..Self::default() }
    }

    /// Shows an observation to all checks, and returns the first violation.
    pub(crate) fn observe(
        &mut self,
        at: Time,
        observation: &Observation<'_>,
    ) -> Option<PropertyViolation> {
        let mut owners = single_owner::observe(observation);
        if self.allows_two_owners && owners.is_err() {
            self.double_owners += 1;
            owners = Ok(());
        }
        let verdicts = [
            (single_owner::NAME, owners),
            (generations::NAME, self.generations.observe(observation)),
            (coverage::NAME, coverage::observe(observation)),
            (slices_served::NAME, self.served.observe(at, observation)),
            (fencing::NAME, self.fencing.observe(observation)),
            (convergence::NAME, self.convergence.observe(at, observation)),
            (imported_state::NAME, self.imported.observe(observation)),
            (retained_state::NAME, self.memory.observe(observation)),
            (consent::NAME, consent::observe(observation)),
            (service::NAME, self.service.observe(at, observation)),
            (leader_emerges::NAME, self.leader.observe(at, observation)),
            (kept_tasks::NAME, self.kept_tasks.observe(at, observation)),
        ];
        verdicts.into_iter().find_map(|(check, verdict)| {
            let (message, slice) = verdict.err()?;
            Some(PropertyViolation { check, at, message, slice })
        })
    }
}
