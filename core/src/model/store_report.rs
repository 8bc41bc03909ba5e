//! What a task with a store and its leader tell each other.

use std::time::Duration;

use crate::model::database_identity::DatabaseIdentity;
use crate::model::key_hash::{KeyText, SliceKey};
use crate::model::text::counted;

/// The most keys in each list of a report. All lists together have 2 KB on the wire at most.
pub const LISTED_KEYS_MAX: usize = 10;

/// The health of a task's store, for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreReport {
    /// The time of its recent saves. 0 before the first.
    pub latency_micros: u64,
    /// The keys that have come from tasks without a store, and have yet to be saved.
    pub unsaved_keys: u64,
    /// What has lately gone wrong, with the cause.
    pub problem: Option<String>,
    /// The newest format of the tables that the task can use. A task of 0.1.1 reports 0.
    pub newest_format: u32,
}

/// The part of a task's report on which the leader acts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStatus {
    /// Whether the task gets answers from its database.
    pub reach: StoreReach,
    /// The database that the task uses, if the job has yet to record it.
    pub database: Option<DatabaseIdentity>,
    /// The keys whose rows its server was loading when it ended, the earliest first.
    pub unanswered_loads: Vec<SliceKey>,
}

/// Whether a task gets answers from its database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreReach {
    /// It has had neither an answer nor a failure for some seconds, as when it has no keys.
    #[default]
    Unknown,
    /// It does.
    Reached,
    /// All its statements have failed for some seconds.
    Failing,
    /// They have failed for so long that its requests fail too.
    CutOff,
}

/// The keys that have lately cost a task's store most, each list with the highest figure first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeavyKeys {
    /// By the bytes of their states.
    pub largest: Vec<RankedKey>,
    /// By the longest time for which their output has waited for a save, in microseconds.
    pub longest_held: Vec<RankedKey>,
}

/// A key in a list of [`HeavyKeys`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RankedKey {
    /// The key.
    pub key: SliceKey,
    /// Its text, unless that may be a secret.
    pub text: Option<KeyText>,
    /// The figure by which the list is sorted.
    pub figure: u64,
}

/// What the leader tells each task with a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreOrders {
    /// The database that the job has recorded.
    pub database: Option<DatabaseIdentity>,
    /// Whether a task without keys may stop polling, because no operator waits for a deletion, and
    /// no other task fails to reach the database.
    pub may_sleep: bool,
}

impl StoreReach {
    /// Returns true if the task's statements fail.
    pub const fn is_failing(self) -> bool {
        matches!(self, Self::Failing | Self::CutOff)
    }
}

impl StoreReport {
    /// Returns the time of the task's recent saves, if it has made any.
    pub fn latency(&self) -> Option<Duration> {
        (self.latency_micros > 0).then(|| Duration::from_micros(self.latency_micros))
    }

    /// Describes the store in a few words, such as `ok, saves take 1.2ms`.
    pub fn summary(&self) -> String {
        let health = match (&self.problem, self.unsaved_keys) {
            // The time is that of the last saves that succeeded.
            (Some(_), _) => return "failing".to_owned(),
            (None, 0) => "ok".to_owned(),
            (None, keys) => format!("{} not saved yet", counted(keys, "key")),
        };
        match self.latency() {
            Some(time) => format!("{health}, saves take {:.1}ms", time.as_secs_f64() * 1_000.0),
            None => health,
        }
    }

    /// Describes the store with its problem.
    pub fn describe(&self) -> String {
        self.problem.as_ref().map_or_else(|| self.summary(), |why| format!("failing: {why}"))
    }
}
