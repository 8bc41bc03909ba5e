//! The complete state of the model: the log, two leaders, two processes, and the messages between
//! them.
//!
//! Times are stored as the rest of a wait, in units of the clock that counts it. So two moments
//! that differ only in time are one state, and the model needs no limit on time.

use std::hash::{Hash, Hasher};

use crate::agreed_state::{AgreedState, Command, Generation, Session};

/// The number of commands that fit the log, beside those at the start.
pub(crate) const LOG_MAX: usize = 10;
/// The most renewals of a process on their way. Another one replaces the oldest, which is lost.
pub(crate) const MAIL_MAX: usize = 1;

/// The complete state of the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ModelState {
    pub(crate) clocks: Clocks,
    /// The committed state by generation. States out of reach for every process are blank.
    pub(crate) agreed: [AgreedState; LOG_MAX],
    pub(crate) newest: Generation,
    /// The command that is written but not committed.
    pub(crate) written: Option<PendingCommand>,
    /// The newest session.
    pub(crate) minted: Session,
    /// The true leader.
    pub(crate) leading: u8,
    pub(crate) leaders: [ModelLeader; 2],
    pub(crate) processes: [Process; 2],
    /// The session that acknowledged each release. Such a message may arrive at any time and any
    /// number of times.
    pub(crate) acknowledged: [Session; LOG_MAX],
    /// The remaining faults.
    pub(crate) left: FaultBudget,
    /// The greatest token so far, and true if a later owner got no greater one.
    pub(crate) token: Generation,
    pub(crate) token_fell: bool,
}

/// The speed of the clocks, in units a tick. A correct clock has 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Clocks {
    pub(crate) processes: u8,
    pub(crate) leaders: u8,
}

/// How often each fault may still happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FaultBudget {
    pub(crate) elections: u8,
    pub(crate) crashes: u8,
    pub(crate) restores: u8,
    /// How many sessions may still begin.
    pub(crate) sessions: u8,
}

/// A command that a leader has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingCommand {
    pub(crate) command: Command,
    /// True if the leader before this one wrote it.
    pub(crate) inherited: bool,
}

/// The knowledge of a leader besides the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ModelLeader {
    /// True if it believes that it leads.
    pub(crate) believes: bool,
    /// The generation that it has applied.
    pub(crate) applied: Generation,
    /// The time until the session of each process counts as lapsed.
    pub(crate) wait: [u8; 2],
    /// The sessions that it has decided to end.
    pub(crate) ending: [Session; 2],
    /// The time until a release or a hold-off is over.
    pub(crate) due: u8,
}

/// A process in one of its lives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Process {
    pub(crate) life: u8,
    pub(crate) session: Session,
    /// An earlier session that has stopped.
    pub(crate) stopped: Session,
    pub(crate) installed: Generation,
    /// The rest of its lease, and of its right to the slice.
    pub(crate) lease: u8,
    pub(crate) right: u8,
    /// True if a guard is out while the slice is released.
    pub(crate) guard: bool,
    /// True if it took a grant for permission to serve a slice that it is releasing, against the
    /// rules.
    pub(crate) reopened: bool,
    pub(crate) mail: [Renewal; MAIL_MAX],
    /// The generation since which it had the slice of its retained state; zero without such state.
    pub(crate) memory: Generation,
    /// True if the other process has served the slice since, so the retained state is outdated.
    pub(crate) stale: bool,
}

/// A renewal on its way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Renewal {
    /// The rest of the lease that its grant would give.
    pub(crate) worth: u8,
    pub(crate) stage: RenewalStage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum RenewalStage {
    #[default]
    None,
    Sent,
    /// A leader has received it.
    Waits {
        leader: u8,
    },
    /// The grant is on its way back, with the generation that its leader had applied.
    Granted {
        applied: Generation,
    },
}

/// Blank entries are the same in all states with this length of log. Hashing is most of the work,
/// so it leaves them out.
impl Hash for ModelState {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self { clocks, agreed, newest, written, minted, leading, leaders, processes, .. } =
            self;
        let blank = agreed.iter().position(|agreed| *agreed != AgreedState::default());
        agreed[blank.unwrap_or_default()..=usize::from(*newest)].hash(state);
        (clocks, newest, written, minted, leading, leaders, processes).hash(state);
        (self.acknowledged, self.left, self.token, self.token_fell).hash(state);
    }
}

impl ModelState {
    /// Returns the committed state at a generation.
    pub(crate) fn as_of(&self, generation: Generation) -> &AgreedState {
        &self.agreed[usize::from(generation)]
    }

    /// Returns the newest committed state.
    pub(crate) fn now(&self) -> &AgreedState {
        self.as_of(self.newest)
    }

    /// Returns true if a process believes that it may serve the slice.
    pub(crate) fn believes(&self, process: usize) -> bool {
        let it = &self.processes[process];
        let agreed = self.as_of(it.installed);
        let owns = it.session != 0 && agreed.owner == it.session;
        let open = agreed.releases(it.session).is_none() || it.reopened;
        owns && it.right > 0 && (open || it.guard)
    }
}
