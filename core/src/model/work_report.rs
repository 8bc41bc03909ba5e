//! What a task tells the leader about its work: what its moves wait for, and what it has lost.
//!
//! The leader moves keys only by the status of the store. It shows the rest to operators, raises
//! alarms, and refuses a restart that would lose keys.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::key_hash::{KeyText, SliceKey};
use crate::model::name::TaskName;
use crate::model::store_report::{HeavyKeys, StoreReport, StoreStatus};
use crate::model::task::SessionId;
use crate::model::text::counted;

/// The most waiting keys that a report names. They fit a line.
pub const NAMED_KEYS_MAX: usize = 3;
/// The most keys with losses that a report names, 2 KB on the wire.
pub const HARMED_KEYS_MAX: usize = 256;
/// The most characters of a problem's text. The library's own texts are shorter.
pub const PROBLEM_MAX_CHARS: usize = 300;

named_enum! {
    /// Why a task has lost the state of keys.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum LossCause {
        /// The process of a gate's server has ended.
        ServerEnded = "server_ended",
        /// That server has started a new worker process.
        WorkerReplaced = "worker_replaced",
        /// That server did not answer while the keys had to leave.
        ServerSilent = "server_silent",
        /// The keys had to make room for new ones.
        NoRoom = "no_room",
        /// The task has stopped before the keys could leave.
        Stop = "stop",
        /// The task's ownership has ended without a move.
        OwnershipEnded = "ownership_ended",
        /// A closure has panicked while it changed a value.
        Panic = "panic",
        /// The keys were sticky and in use, but had to leave.
        SessionsReset = "sessions_reset",
        /// The keys were in use at a server that cannot hand their state over, but had to leave.
        NoHook = "no_hook",
    }
}

impl LossCause {
    /// Completes a sentence about a task and its keys, after "because".
    const fn clause(self) -> &'static str {
        match self {
            Self::ServerEnded => "its server ended",
            Self::WorkerReplaced => "its server replaced its worker process",
            Self::ServerSilent => "its server did not answer",
            Self::NoRoom => "new keys needed the room",
            Self::Stop => "it stopped before the state was stored or carried",
            Self::OwnershipEnded => "its ownership ended before the state was stored or carried",
            Self::Panic => "an update panicked",
            Self::SessionsReset => "live sessions had to leave",
            Self::NoHook => "live keys had to leave a server without a hook",
        }
    }
}

/// Why a key cannot move yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StayReason {
    /// Its state could not be saved.
    Unstored,
    /// The application says that its work on the key goes on.
    Busy,
    /// A request is under way.
    Answering,
}

/// A key that cannot move yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StayingKey {
    /// The key.
    pub key: SliceKey,
    /// Its text, for operators.
    pub text: Option<KeyText>,
    /// Why it stays.
    pub reason: StayReason,
}

impl StayingKey {
    /// Creates a key with its text.
    pub fn new(key: &[u8], reason: StayReason) -> Self {
        Self { key: SliceKey::of(key), text: KeyText::unless_drawn(key), reason }
    }
}

/// The work that a task's moves wait for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingWork {
    /// The requests under way.
    pub answers: u64,
    /// The keys that the application calls busy.
    pub busy_keys: u64,
    /// The keys whose state could not be saved.
    pub unstored_keys: u64,
    /// The slices that stay because the transfer of their state has failed.
    pub unsent_slices: u64,
    /// The sticky keys that are in use. Users know them as live sessions.
    pub sticky_keys: u64,
    /// Some of the keys.
    pub named: Vec<StayingKey>,
    /// Why the latest key could not be carried.
    pub problem: Option<String>,
}

/// The work that a task has lost since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// The keys whose state was not saved.
    pub keys: u64,
    /// The slices whose state was lost. The number of their keys is unknown.
    pub slices: u64,
    /// The answers that were cut.
    pub answers: u64,
    /// The time since the latest loss.
    pub age: Duration,
    /// The keys of the latest losses, the oldest first.
    pub harmed: Vec<SliceKey>,
    /// How many of the keys each cause has cost, as far as the task knows.
    pub causes: BTreeMap<LossCause, u64>,
    /// Why the latest key could not be carried, if a stop has lost keys after that.
    pub problem: Option<String>,
}

/// What the leader last knew of a process when it ended a session. It is written to the log,
/// because the process cannot repeat it to the next leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastReport {
    /// The task.
    pub task: TaskName,
    /// The session.
    pub session: SessionId,
    /// The id of the process.
    pub process: u64,
    /// Whether the task is a gate.
    pub is_gate: bool,
    /// The losses that the process has counted itself.
    pub losses: Losses,
    /// The state that it had besides, and could not report as lost if it fell silent.
    pub at_risk: Option<StateAtRisk>,
}

/// The state in a task's memory. If both counts are 0, its amount is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateAtRisk {
    /// The keys.
    pub keys: u64,
    /// The slices, if the task transfers state by slices.
    pub slices: u64,
}

/// What a gate has found wrong with its server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerFaults {
    /// The processes that take the server's requests, if there are several. Otherwise 0.
    pub workers: u32,
    /// Whether callers can reach the server around its gate.
    pub is_exposed: bool,
}

/// How far a gate's reload has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReloadStage {
    /// The new server is not healthy yet.
    Starting,
    /// The new server is on trial with a few keys.
    Canary,
    /// The new server takes over the keys.
    Passing,
    /// The new server has taken over, without a loss.
    Done,
    /// The new server was rejected, or the reload has lost work.
    Failed,
    /// No key has passed for a long time, so both servers run on.
    Stuck,
}

/// The latest news of a gate's reload. All its sessions repeat them, so they outlast either server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReloadStatus {
    /// How far the reload has come.
    pub stage: ReloadStage,
    /// What happens, or how the reload has ended.
    pub what: String,
    /// What the operator can do about a failure.
    pub advice: Option<String>,
    /// The time since these news.
    pub age: Duration,
}

/// What a task reports if its state moves key by key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CarryReport {
    /// The most keys that it may have.
    pub max_keys: u64,
    /// How long its keys would need to leave, by an estimate.
    pub stop_time: Duration,
    /// How long a stop lets them leave.
    pub grace: Duration,
    /// The keys that have left since the process started.
    pub moved: MovedKeys,
}

/// The alarms of a task's keys that have not rung in time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AlarmReport {
    /// Those whose last ring has failed.
    pub failing: u64,
    /// Those that have waited long for their first ring. The store may have more.
    pub overdue: u64,
    /// Some of the keys whose alarms fail. The cause may quote users' data, so only the log has it.
    pub failing_keys: Vec<SliceKey>,
}

/// Counts the keys that have left in moves that carry state.
///
/// A server that files its state under another text than the gate's key answers that it has none.
/// That looks like a good move to the gate, so only the operator can notice the loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MovedKeys {
    /// The keys that took their state along.
    pub with_state: u64,
    /// The keys for which the application had nothing.
    pub empty: u64,
}

/// A task's report of its work.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkReport {
    /// The work that its moves wait for.
    pub pending: PendingWork,
    /// The keys that a crash would lose.
    pub loaded_keys: u64,
    /// The slices whose state a crash would lose, if the task transfers state by slices.
    pub loaded_slices: u64,
    /// The work that it has lost.
    pub losses: Losses,
    /// What is wrong with its server, if it is a gate.
    pub server: Option<ServerFaults>,
    /// Its limit and its moves, if its state moves key by key.
    pub carry: Option<CarryReport>,
    /// The health of its store, if it has one.
    pub store: Option<StoreReport>,
    /// What the leader has to know of that store.
    pub store_status: Option<StoreStatus>,
    /// The keys that cost that store most.
    pub heavy_keys: Option<HeavyKeys>,
    /// The late alarms of its keys, if they can have any.
    pub alarms: Option<AlarmReport>,
    /// Its latest reload, if it is a gate that has had one.
    pub reload: Option<ReloadStatus>,
}

impl AlarmReport {
    /// Returns what is wrong at a task, and what to do, unless no alarm is late.
    pub fn describe(&self, task: &TaskName) -> Option<(String, &'static str)> {
        let Self { failing, overdue, failing_keys } = self;
        let advice = match (failing, overdue) {
            (0, 0) => return None,
            (0, _) => "the task is catching up. If that lasts, look for a slow handler or store",
            _ => "fix the cause in the task's log. No alarm is dropped, and each is retried",
        };
        let example = failing_keys.first().map(|key| format!(", such as @{key}"));
        let example = example.unwrap_or_default();
        let counts = format!("{failing} failing{example}; {overdue} overdue");
        Some((format!("{task} has keys with late alarms: {counts}"), advice))
    }
}

impl MovedKeys {
    /// Returns the keys that have left since an earlier count.
    #[must_use]
    pub const fn since(self, before: Self) -> Self {
        Self {
            with_state: self.with_state.saturating_sub(before.with_state),
            empty: self.empty.saturating_sub(before.empty),
        }
    }

    /// Returns true if keys have left, and none of them had state.
    pub const fn are_all_empty(self) -> bool {
        self.with_state == 0 && self.empty > 0
    }

    /// Describes the moves as a line for operators. Returns `None` if no key has left.
    pub fn describe(self) -> Option<String> {
        let advice = "if you expected some, let the server file its state under the header mandoline-gate-key";
        let with_state = counted(self.with_state, "key");
        let empty = counted(self.empty, "key");
        Some(match (self.with_state, self.empty) {
            (0, 0) => return None,
            (_, 0) => format!("{with_state} moved with state"),
            (0, _) => format!("warning: {empty} moved, and none had any state: {advice}"),
            _ => format!("{with_state} moved with state, and {empty} had no state: {advice}"),
        })
    }
}

impl PendingWork {
    /// Describes the work, such as `3 responses (ann, bob)`. Returns `None` if there is none.
    /// Without `shows_texts`, keys are named by their hashes.
    pub fn describe(&self, shows_texts: bool) -> Option<String> {
        let part = |(count, reason, one, many): (u64, StayReason, &str, &str)| {
            let name = |it: &StayingKey| match &it.text {
                Some(text) if shows_texts => {
                    String::from_utf8_lossy(text.as_bytes()).escape_debug().to_string()
                }
                _ => it.key.to_string(),
            };
            let named = self.named.iter().filter(|it| it.reason == reason);
            let names = named.map(name).collect::<Vec<_>>().join(", ");
            let names = if names.is_empty() { names } else { format!(" ({names})") };
            (count > 0).then(|| format!("{count} {}{names}", if count == 1 { one } else { many }))
        };
        let parts = [
            (
                self.unstored_keys,
                StayReason::Unstored,
                "key that cannot be saved",
                "keys that cannot be saved",
            ),
            (self.busy_keys, StayReason::Busy, "busy key", "busy keys"),
            (self.answers, StayReason::Answering, "response", "responses"),
        ];
        let unsent = (self.unsent_slices > 0)
            .then(|| format!("{} whose transfer has failed", counted(self.unsent_slices, "slice")));
        let sticky = (self.sticky_keys > 0).then(|| counted(self.sticky_keys, "live session"));
        let parts: Vec<String> =
            parts.into_iter().filter_map(part).chain(unsent).chain(sticky).collect();
        (!parts.is_empty()).then(|| parts.join(", and "))
    }
}

impl Losses {
    /// Returns true if nothing was lost.
    pub const fn is_empty(&self) -> bool {
        self.keys == 0 && self.slices == 0 && self.answers == 0
    }

    /// Records the loss of the state of keys.
    pub fn add_keys(&mut self, keys: &[SliceKey]) {
        self.keys += keys.len() as u64;
        self.name(keys);
    }

    /// Describes the causes, to follow [`describe_losses`].
    pub fn describe_causes(&self) -> String {
        let with_count =
            |(cause, keys): (&LossCause, &u64)| format!("{keys} because {}", cause.clause());
        let causes = match self.causes.first_key_value() {
            None => String::new(),
            Some((cause, keys)) if *keys == self.keys => format!(", because {}", cause.clause()),
            Some(_) => {
                format!(" ({})", Vec::from_iter(self.causes.iter().map(with_count)).join(", "))
            }
        };
        let problem = self.problem.as_ref().map(|why| format!("; its last failed move: {why}"));
        causes + &problem.unwrap_or_default()
    }

    /// Records cut answers, with their keys as far as they are known.
    pub fn add_answers(&mut self, count: u64, keys: &[SliceKey]) {
        self.answers = self.answers.saturating_add(count);
        self.name(keys);
    }

    fn name(&mut self, keys: &[SliceKey]) {
        self.harmed.extend(keys.iter().take(HARMED_KEYS_MAX));
        self.harmed.drain(..self.harmed.len().saturating_sub(HARMED_KEYS_MAX));
    }
}

/// Describes losses as the predicate of a sentence, such as `aborted 3 responses`.
pub fn describe_losses(keys: u64, answers: u64) -> String {
    describe_slice_losses(0, keys, answers)
}

/// Like [`describe_losses`], for a task that may also have lost whole slices.
pub fn describe_slice_losses(slices: u64, keys: u64, answers: u64) -> String {
    let state = match (slices, keys) {
        (0, _) => counted(keys, "key"),
        (_, 0) => counted(slices, "slice"),
        _ => format!("{} and {}", counted(slices, "slice"), counted(keys, "key")),
    };
    let lost = format!("lost the state of {state}");
    let cut = format!("aborted {}", counted(answers, "response"));
    match (slices, keys, answers) {
        (_, _, 0) => lost,
        (0, 0, _) => cut,
        _ => format!("{lost} and {cut}"),
    }
}
