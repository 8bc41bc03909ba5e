//! What a task knows about one key's row in the store, and which statement comes next.
//!
//! The application's memory has a *working copy* of the row. Three things keep the two in step:
//!
//! * A *claim* raises the row's stamp and returns its state. From then on the store refuses all
//!   earlier statements, so no former owner can change what the task has loaded.
//! * A *round* exports the working copy and saves it. It covers the changes that were noted before
//!   it began, so all changes that come during one round share the next.
//! * A *check* reads only the row's version, which is the stamp of its last save. That shows
//!   whether the database has lost a save, as it may in a failover.
//!
//! ```text
//!  first request    Claim --> Import
//!  change           Export --> Save      unless the bytes are the same
//!  leaving          Check                after a round, if the application hides its changes
//!  surprise         Claim                after a refused save, or a check that finds another version
//! ```
//!
//! Each line is a *chain* of steps, and a key has one chain at a time. The state's bytes stay with
//! the driver, which passes them from one step to the next.

use std::time::Duration;

use crate::model::generation::Generation;
use crate::model::time::Time;
use crate::owner::key_table::versions::{StateVersion, Versions};
use crate::owner::stamp::Stamp;

/// The time from a key's last output to the first round that looks for a change by a timer. Most
/// timers are short. The pause then doubles, so a key that stays quiet costs few exports.
const FIRST_QUIET_PAUSE: Duration = Duration::from_secs(1);

/// A digest of a key's serialised state. It must resist collisions, because callers choose the
/// state, and an equal digest skips a save.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateDigest(pub [u8; 32]);

/// The changes of a key that some output may show. The output waits until they are saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(u64);

/// One call of the store or of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreStep {
    /// Claim the row.
    Claim(Stamp),
    /// Give the application the state that the claim has returned.
    Import,
    /// Ask the application for the state. If that still has this digest, it needs no save, so the
    /// application may leave the bytes out.
    Export(Option<StateDigest>),
    /// Save the state that the export has returned.
    Save(Stamp),
    /// Read the row's version.
    Check,
}

/// How a step has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// The row is claimed. It has this version and this state.
    Claimed(Stamp, StateDigest),
    /// The application has taken the state.
    Imported,
    /// The application has this state.
    Exported(StateDigest),
    /// The store has committed the state.
    Saved,
    /// The row has this version. A missing row has [`Stamp::ZERO`].
    Checked(Stamp),
    /// The answer is no, and the same call would get the same answer.
    Refused,
    /// There is no answer. A statement may have taken effect, or may still do so later.
    Failed,
}

/// The working copy of a task that cannot reach its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnflushedCopy {
    /// The application has no valid state, so the next owner gets the key from the store.
    Missing,
    /// It has all changes up to this version, and perhaps some that no caller has seen. `None` if
    /// it has come from a task without a store, and was never saved.
    Since(Option<Stamp>),
}

/// What follows from the result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChainOutcome {
    Continues(StoreStep),
    Done,
    /// The database has lost a save. The working copy has that state, and will be saved again.
    RowWentBack,
    /// The chain has to be repeated after a pause.
    Failed,
    /// The working copy is wrong or can never be saved, so the key has to be loaded again.
    CopyIsVoid,
}

/// Where the working copy comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyOrigin {
    Missing,
    /// A move has brought it, and it has not been compared with the row yet.
    Carried,
    /// It was right at the claim with this token, and requests may have used it since.
    Claimed(Generation),
}

/// When to look for a change that has had no output.
#[derive(Clone, Copy)]
enum QuietRounds {
    /// The application reports each change, or has started no timers because no request has used
    /// the copy.
    Needless,
    /// The key has had output since the last sweep.
    Used,
    /// The next round is due `at` this time, after this `pause`.
    Waiting { at: Time, pause: Duration },
}

pub(super) struct StoredKey {
    /// The newest fencing token with which the task has got the key.
    token: Generation,
    origin: CopyOrigin,
    needs_claim: bool,
    /// The row's version and state, as far as the task knows. For a carried copy they are what the
    /// former owner knew.
    version: Stamp,
    digest: Option<StateDigest>,
    /// The newest version whose changes the working copy has. It is above the row's if the database
    /// has lost a save.
    confirmed: Stamp,
    /// The state of a save that is in flight, or whose result is unknown.
    unconfirmed: Option<StateDigest>,
    /// Whether the state comes from a task without a store, and has not been saved since.
    is_adopted: bool,
    changes: Demand,
    checks: Demand,
    pub(super) versions: Versions,
    quiet_rounds: QuietRounds,
    /// Whether a flush was asked for, and no request came since.
    has_flush: bool,
    step: Option<StoreStep>,
    has_failed: bool,
    pub(super) queue: Option<StepQueue>,
    /// Whether a request or a move may be waiting for the key's work.
    pub(super) is_awaited: bool,
}

/// A kind of work for the store. The driver gives each kind limits of its own, so that none of
/// them can stop another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreLane {
    /// A request or a move waits for the key. It may need only an export, and so can go on while
    /// the chains of other keys hang.
    FirstAttempts,
    /// The same, but the key's last chain has failed.
    Retries,
    /// Nobody waits for the key, as for an eviction, or for a change whose request has timed out.
    Background,
}

/// Where a key waits for its next chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepQueue {
    In(StoreLane),
    /// The key cannot go before the next sweep.
    Postponed,
}

/// Counts the demands for some work. One run of the work meets all that came before it began.
#[derive(Clone, Copy, Default)]
struct Demand {
    asked: u64,
    begun: u64,
    met: u64,
    /// The last demand that names no version, and so needs an export that begins after it.
    unversioned: u64,
}

impl StoreLane {
    /// All lanes, from the most urgent one.
    pub const ALL: [Self; 3] = [Self::FirstAttempts, Self::Retries, Self::Background];
}

impl StoredKey {
    /// Describes a key of which the application has nothing yet.
    pub(super) fn new(token: Generation) -> Self {
        Self {
            token,
            origin: CopyOrigin::Missing,
            needs_claim: false,
            version: Stamp::ZERO,
            digest: None,
            confirmed: Stamp::ZERO,
            unconfirmed: None,
            is_adopted: false,
            changes: Demand::default(),
            checks: Demand::default(),
            versions: Versions::default(),
            quiet_rounds: QuietRounds::Needless,
            has_flush: false,
            step: None,
            has_failed: false,
            queue: None,
            is_awaited: false,
        }
    }

    /// Describes a key that a move has brought. Its state has a version if the former owner has
    /// saved it. Then the claim can wait for the first request, so a drain writes nothing.
    pub(super) fn carried(token: Generation, version: Option<Stamp>, digest: StateDigest) -> Self {
        Self {
            origin: CopyOrigin::Carried,
            needs_claim: version.is_none(),
            version: version.unwrap_or_default(),
            digest: Some(digest),
            confirmed: version.unwrap_or_default(),
            is_adopted: version.is_none(),
            ..Self::new(token)
        }
    }

    // --- Demands.

    /// Asks for the working copy, for a request with this token. Returns true if it is there.
    pub(super) fn load(&mut self, token: Generation) -> bool {
        self.token = self.token.max(token);
        self.has_flush = false;
        let is_loaded = self.is_claimed() && self.step != Some(StoreStep::Import);
        self.needs_claim |= !is_loaded;

        // While saves fail, a new request would only add a change that nobody can confirm. And
        // a request can get its key voided, which an only copy would not survive.
        is_loaded && !(self.has_failed && self.changes.is_open()) && !self.is_adopted
    }

    pub(super) const fn note_change(&mut self, has_hidden_changes: bool) {
        self.changes.ask();
        self.has_flush = false;
        if has_hidden_changes {
            self.quiet_rounds = QuietRounds::Used;
        }
    }

    /// Records a response with this version. Returns its ticket, unless that version is saved.
    pub(super) fn note_version(&mut self, version: StateVersion) -> Option<Ticket> {
        // Even a read may have started a timer.
        self.has_flush = false;
        self.quiet_rounds = QuietRounds::Used;
        if self.versions.note_response(version) {
            return None;
        }
        self.changes.ask_versioned();
        self.ticket()
    }

    /// Returns the version of an offer that may take the place of the running round's export.
    pub(super) fn version_for_round(&self) -> Option<StateVersion> {
        self.versions.for_offer().filter(|_| !self.changes.needs_export())
    }

    /// Returns when [`Self::advance_quiet_rounds`] is due.
    pub(super) const fn next_quiet_round(&self) -> Option<Time> {
        match self.quiet_rounds {
            QuietRounds::Needless => None,
            QuietRounds::Used => Some(Time::ZERO),
            QuietRounds::Waiting { at, .. } => Some(at),
        }
    }

    /// Begins the next pause. Returns true if it asks for a round, because the last pause is over.
    pub(super) fn advance_quiet_rounds(&mut self, now: Time) -> bool {
        let (is_due, pause) = match self.quiet_rounds {
            // A flush has a round of its own, and a move relies on the version that it finds.
            QuietRounds::Waiting { pause, .. } => (!self.has_flush, pause * 2),
            QuietRounds::Needless | QuietRounds::Used => (false, FIRST_QUIET_PAUSE),
        };
        self.quiet_rounds = QuietRounds::Waiting { at: now + pause, pause };
        if is_due {
            self.changes.ask();
        }
        is_due
    }

    /// Asks for a check, unless the task has nothing that the database could have lost.
    pub(super) fn ask_check(&mut self) {
        if self.origin != CopyOrigin::Missing {
            self.checks.ask();
        }
    }

    /// Asks for proof that the row has the working copy's state, because the copy is about to go.
    pub(super) fn flush(&mut self, has_hidden_changes: bool) {
        if std::mem::replace(&mut self.has_flush, true) {
            return;
        }
        self.ask_check();
        // An application starts no timers for a copy that no request has used.
        if has_hidden_changes && matches!(self.origin, CopyOrigin::Claimed(_)) {
            self.changes.ask();
        }
    }

    /// Records that the copy may stay, so the next flush has to begin afresh.
    pub(super) const fn end_flush(&mut self) {
        self.has_flush = false;
    }

    // --- Progress.

    pub(super) fn is_claimed(&self) -> bool {
        self.origin == CopyOrigin::Claimed(self.token)
    }

    /// Returns a ticket for all changes so far, unless they are saved.
    pub(super) fn ticket(&self) -> Option<Ticket> {
        self.changes.is_open().then_some(Ticket(self.changes.asked))
    }

    pub(super) const fn has_saved(&self, ticket: Ticket) -> bool {
        self.changes.met >= ticket.0
    }

    pub(super) const fn has_flush(&self) -> bool {
        self.has_flush
    }

    pub(super) const fn is_flushed(&self) -> bool {
        self.has_flush && !self.has_work()
    }

    /// Returns the version of the working copy's last save, if there is a copy.
    pub(super) fn version(&self) -> Option<Stamp> {
        (self.origin != CopyOrigin::Missing).then_some(self.version)
    }

    /// Returns what a move can say about the working copy without asking the store.
    pub(super) fn unflushed(&self) -> UnflushedCopy {
        match self.origin {
            CopyOrigin::Missing => UnflushedCopy::Missing,
            _ if self.step == Some(StoreStep::Import) => UnflushedCopy::Missing,
            _ => UnflushedCopy::Since((!self.is_adopted).then_some(self.confirmed)),
        }
    }

    pub(super) const fn has_work(&self) -> bool {
        self.is_running() || self.needs_claim || self.changes.is_open() || self.checks.is_open()
    }

    /// Returns true if the working copy may have a change that a row of this version lacks.
    pub(super) fn is_ahead_of(&self, version: Stamp) -> bool {
        self.has_work() || self.confirmed > version
    }

    pub(super) const fn is_running(&self) -> bool {
        self.step.is_some()
    }

    /// Returns true if the last chain has failed.
    pub(super) const fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub(super) const fn is_adopted(&self) -> bool {
        self.is_adopted
    }

    // --- Steps. `count` is higher in each call, for the stamp of a statement.

    /// Begins the next chain. The key must have work, and no chain.
    pub(super) fn begin_chain(&mut self, count: u64) -> StoreStep {
        self.changes.begin();
        self.checks.begin();
        let step = if self.needs_claim {
            StoreStep::Claim(Stamp { token: self.token, count })
        } else if self.changes.is_open() {
            StoreStep::Export(self.saved_digest())
        } else {
            StoreStep::Check
        };
        *self.step.insert(step)
    }

    /// Takes the result of the running step.
    pub(super) fn end_step(&mut self, result: StepResult, count: u64) -> ChainOutcome {
        let step = self.step.take().expect("the driver ends only steps that it has begun");
        let outcome = match (step, result) {
            (StoreStep::Claim(stamp), StepResult::Claimed(version, digest)) => {
                self.end_claim(stamp.token, version, digest)
            }
            (StoreStep::Import, StepResult::Imported) => {
                self.needs_claim = false;
                ChainOutcome::Done
            }
            (StoreStep::Export(_), StepResult::Exported(digest)) => self.end_export(digest, count),
            (StoreStep::Save(stamp), StepResult::Saved) => self.end_save(stamp),
            (StoreStep::Check, StepResult::Checked(version)) if version == self.version => {
                self.checks.meet();
                ChainOutcome::Done
            }
            // Either the key has a newer owner, or the database has lost the row or a save. Only a
            // claim can tell which.
            (StoreStep::Save(_), StepResult::Refused)
            | (StoreStep::Check, StepResult::Checked(_)) => {
                self.needs_claim = true;
                ChainOutcome::Done
            }
            (_, StepResult::Refused) | (StoreStep::Import, StepResult::Failed) => {
                ChainOutcome::CopyIsVoid
            }
            (_, StepResult::Failed) => {
                // A load is repeated only for as long as a request asks for it.
                self.needs_claim &= self.origin != CopyOrigin::Missing;
                ChainOutcome::Failed
            }
            _ => unreachable!("{result:?} is no result of {step:?}"),
        };

        match outcome {
            ChainOutcome::Continues(next) => self.step = Some(next),
            _ => self.has_failed = outcome == ChainOutcome::Failed,
        }
        outcome
    }

    /// Decides between the working copy and the row.
    fn end_claim(
        &mut self,
        token: Generation,
        version: Stamp,
        digest: StateDigest,
    ) -> ChainOutcome {
        let differs = self.digest != Some(digest);
        let went_back = differs && version < self.version;
        let takes_row = match self.origin {
            CopyOrigin::Missing => true,
            // The row of an adopted key is from before the task without a store had the key.
            CopyOrigin::Carried => differs && !went_back && !self.is_adopted,
            // Requests may be using the copy, so it cannot be replaced in place.
            CopyOrigin::Claimed(before) if version.token > before => {
                return ChainOutcome::CopyIsVoid;
            }
            CopyOrigin::Claimed(_) => false,
        };

        // The claim has also fenced off this task's own saves, so the row is known for certain.
        self.origin = CopyOrigin::Claimed(token);
        self.version = version;
        self.digest = Some(digest);
        self.confirmed = if takes_row { version } else { self.confirmed.max(version) };
        self.unconfirmed = None;
        self.checks.meet();
        if takes_row {
            return ChainOutcome::Continues(StoreStep::Import);
        }

        self.needs_claim = false;
        if differs {
            self.versions.forget_saved();
            self.changes.ask();
        } else {
            self.is_adopted = false;
        }
        if went_back { ChainOutcome::RowWentBack } else { ChainOutcome::Done }
    }

    /// Returns the state that needs no save. If the state has changed and changed back, an
    /// unconfirmed save in between may still land. A new save has a higher stamp, and so replaces
    /// it or has it refused.
    fn saved_digest(&self) -> Option<StateDigest> {
        self.digest.filter(|_| self.unconfirmed.is_none())
    }

    fn end_export(&mut self, digest: StateDigest, count: u64) -> ChainOutcome {
        if self.saved_digest() == Some(digest) {
            self.end_round();
            return ChainOutcome::Done;
        }

        // A new token may have come during the export, but the row is not claimed with that yet.
        let CopyOrigin::Claimed(token) = self.origin else {
            unreachable!("changes follow a claim")
        };
        self.unconfirmed = Some(digest);
        ChainOutcome::Continues(StoreStep::Save(Stamp { token, count }))
    }

    fn end_save(&mut self, stamp: Stamp) -> ChainOutcome {
        self.version = stamp;
        self.confirmed = stamp;
        self.digest = self.unconfirmed.take();
        self.checks.meet();
        self.end_round();
        ChainOutcome::Done
    }

    fn end_round(&mut self) {
        self.changes.meet();
        // Responses that came during the round may show nothing newer than its state.
        if self.versions.end_round() && !self.changes.needs_export() {
            self.changes.meet_all();
        }
        self.is_adopted = false;
    }
}

impl Demand {
    const fn ask(&mut self) {
        self.asked += 1;
        self.unversioned = self.asked;
    }

    const fn ask_versioned(&mut self) {
        self.asked += 1;
    }

    const fn begin(&mut self) {
        self.begun = self.asked;
    }

    const fn meet(&mut self) {
        self.met = self.begun;
    }

    const fn meet_all(&mut self) {
        self.met = self.asked;
    }

    const fn needs_export(&self) -> bool {
        self.met < self.unversioned
    }

    const fn is_open(&self) -> bool {
        self.met < self.asked
    }
}
