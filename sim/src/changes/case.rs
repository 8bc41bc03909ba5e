//! The cases: which keys are asked for, how many tasks there are, and what happens to them.

use std::sync::Arc;

use mandoline_core::model::key_hash::SliceKey;

/// The second of a case's change. By then the job has settled.
pub(super) const CHANGE_AT: u32 = 300;
/// The length of a run in seconds.
pub(super) const SECONDS: u32 = 1_200;

/// A service, and one change in its life.
#[derive(Clone, Debug)]
pub struct ChangeCase {
    /// The name on the command line.
    pub name: &'static str,
    /// The keys of the requests.
    pub keys: KeyPopularity,
    /// The number of tasks before and after the change.
    pub tasks: (u32, u32),
    /// The number of keys in the cache of a task.
    pub cache_keys: u64,
    /// What else happens.
    pub event: Option<CaseEvent>,
}

/// How often each key is asked for.
#[derive(Clone, Debug)]
pub enum KeyPopularity {
    /// So many keys, all alike.
    Uniform(u64),
    /// Zipf's law.
    Zipf {
        /// The exponent.
        alpha: f64,
        /// The number of keys.
        keys: u64,
    },
    /// The keys of a trace in their order, from a random start. There is at least one.
    Recorded(Arc<[SliceKey]>),
}

/// An event at the time of the change.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CaseEvent {
    /// No request comes from 90 s before the change until 30 s after it.
    Night,
    /// One more key is hot.
    HotKey {
        /// Its load as a multiple of the mean load of a task.
        size: f64,
        /// The second at which it first gets hot, give or take a round.
        from: u32,
        /// How long it stays hot.
        seconds: u32,
        /// The seconds from one start to the next.
        every: u32,
    },
    /// A new group of 1,000 keys has this share of the requests from then on.
    Tenant(f64),
    /// The tasks restart in turn. Each is away for 10 s, and the next one stops 10 s later.
    Rollout(RestartKind),
}

/// What a restart keeps of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartKind {
    /// Nothing.
    NewName,
    /// Its name.
    SameName,
    /// Its name and its cache.
    CacheOnDisk,
}

impl ChangeCase {
    /// Returns the cases with generated keys.
    pub fn generated() -> Vec<Self> {
        let hot = |size, from, seconds, every| CaseEvent::HotKey { size, from, seconds, every };
        let once = |size, from, seconds| hot(size, from, seconds, SECONDS);
        vec![
            Self::uniform("uniform", 5, 5),
            Self::zipf("zipf", 5, 5),
            Self::zipf("zipf-8", 8, 8),
            Self::uniform("grow-uniform", 2, 6),
            Self::zipf("grow-zipf", 2, 6),
            Self::uniform("shrink-uniform", 6, 3),
            Self::zipf("shrink-zipf", 6, 3),
            Self {
                keys: KeyPopularity::Zipf { alpha: 0.7, keys: 30_000 },
                ..Self::zipf("grow-50", 40, 50)
            },
            Self::uniform("night", 3, 4).with(CaseEvent::Night),
            Self::uniform("spike", 8, 8).with(once(2.0, CHANGE_AT, 20)),
            Self::uniform("was-hot", 4, 4).with(once(2.0, CHANGE_AT - 120, 120)),
            Self::uniform("stays-hot", 4, 4).with(once(0.7, CHANGE_AT, SECONDS)),
            Self::uniform("bursts", 4, 4).with(hot(3.0, CHANGE_AT, 5, 60)),
            Self::uniform("waves", 4, 4).with(hot(1.0, CHANGE_AT, 60, 180)),
            Self::uniform("rollout-new", 5, 5).with(CaseEvent::Rollout(RestartKind::NewName)),
            Self::uniform("rollout-same", 5, 5).with(CaseEvent::Rollout(RestartKind::SameName)),
            Self::uniform("rollout-disk", 5, 5).with(CaseEvent::Rollout(RestartKind::CacheOnDisk)),
            Self::uniform("tenant-4", 4, 4).with(CaseEvent::Tenant(0.6)),
            Self::uniform("tenant-8", 8, 8).with(CaseEvent::Tenant(0.25)),
        ]
    }

    /// Returns the cases with the keys of a trace, which has at least one.
    pub fn recorded(keys: Arc<[SliceKey]>, cache_keys: u64) -> Vec<Self> {
        let keys = KeyPopularity::Recorded(keys);
        let case = |name, tasks| Self { name, keys: keys.clone(), tasks, cache_keys, event: None };
        vec![case("trace", (4, 4)), case("grow-trace", (2, 6))]
    }

    /// After the change, the caches have room for all keys and a fifth more.
    fn uniform(name: &'static str, before: u32, after: u32) -> Self {
        let keys = KeyPopularity::Uniform(3_000);
        let cache_keys = 3_600 / u64::from(after);
        Self { name, keys, tasks: (before, after), cache_keys, event: None }
    }

    /// The caches are too small for all keys.
    const fn zipf(name: &'static str, before: u32, after: u32) -> Self {
        let keys = KeyPopularity::Zipf { alpha: 0.99, keys: 3_000 };
        Self { name, keys, tasks: (before, after), cache_keys: 250, event: None }
    }

    fn with(self, event: CaseEvent) -> Self {
        Self { event: Some(event), ..self }
    }
}
