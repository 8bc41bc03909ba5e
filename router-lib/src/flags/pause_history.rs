//! The age of each pause, kept over restarts of the process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mandoline_core::proxies::pause_flags::{Flags, PauseAges, PauseId};
use mandoline_proto::error::{WireError, need};
use mandoline_proto::flags::millis;
use mandoline_proto::pb;

use crate::disk_cache::CacheContent;

/// Flags, and the time when each pause was first seen, in milliseconds since 1970.
#[derive(Debug, Default)]
pub(super) struct StoredFlags {
    flags: Arc<Flags>,
    since_ms: BTreeMap<PauseId, u64>,
}

impl From<&StoredFlags> for pb::KeptFlags {
    fn from(stored: &StoredFlags) -> Self {
        Self {
            flags: Some((&*stored.flags).into()),
            since_ms: stored.since_ms.iter().map(|(id, since)| (id.0, *since)).collect(),
        }
    }
}

impl TryFrom<pb::KeptFlags> for StoredFlags {
    type Error = WireError;

    fn try_from(stored: pb::KeptFlags) -> Result<Self, WireError> {
        let flags = Flags::try_from(need(stored.flags, "flags")?)?;
        let since_ms =
            stored.since_ms.into_iter().map(|(id, since)| (PauseId(id), since)).collect();
        Ok(Self { flags: Arc::new(flags), since_ms })
    }
}

impl CacheContent for StoredFlags {
    type Message = pb::KeptFlags;
    const MAGIC: [u8; 8] = *b"mandflag";
    const NAME: &'static str = "list of pauses";
    const WITHOUT: &'static str = "forgets them";
}

/// The age of each pause, kept over restarts of the process.
#[derive(Debug)]
pub(super) struct PauseHistory {
    /// The flags as the source sent them, without the corrected ages.
    pub(super) stored: Arc<StoredFlags>,
    /// The age of each pause at the start of the process.
    ages: PauseAges,
}

impl PauseHistory {
    /// Starts from the stored flags, and returns them with corrected pauses.
    pub(super) fn new(stored: Option<Arc<StoredFlags>>, now_ms: u64) -> (Self, Option<Arc<Flags>>) {
        let Some(stored) = stored else {
            return (Self { stored: Arc::default(), ages: PauseAges::default() }, None);
        };
        // If the clock went back, no pause gets older.
        let age = |since: &u64| Duration::from_millis(now_ms.saturating_sub(*since));
        let ages = PauseAges(stored.since_ms.iter().map(|(id, since)| (*id, age(since))).collect());
        let flags = Arc::new(ages.apply_to(&stored.flags));
        (Self { stored, ages }, Some(flags))
    }

    /// Stores newer flags, and returns them with corrected pauses.
    pub(super) fn update(&mut self, flags: Arc<Flags>, now_ms: u64) -> Flags {
        let since = |id: &PauseId| self.stored.since_ms.get(id).copied().unwrap_or(now_ms);
        let since_ms = flags.pauses.keys().map(|id| (*id, since(id))).collect();
        self.ages.0.retain(|id, _| flags.pauses.contains_key(id));
        let aged = self.ages.apply_to(&flags);
        self.stored = Arc::new(StoredFlags { flags, since_ms });
        aged
    }
}

pub(super) fn wall_millis() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis)
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::generation::Generation;
    use mandoline_core::proxies::pause_flags::{AtEnd, Pause, PauseOrder, PausePhase, PauseScope};

    use super::*;
    use crate::disk_cache;
    use crate::flags::Follower;

    fn flags(number: u64, ids: &[u64]) -> Arc<Flags> {
        let pause = |id: &u64| {
            let order = PauseOrder {
                scope: PauseScope { path: Some("/".into()), ..PauseScope::default() },
                why: "".into(),
                lasts: Duration::from_secs(30),
                at_end: AtEnd::GoOn,
                release_over: Duration::ZERO,
            };
            let id = PauseId(*id);
            (id, Pause { id, order, phase: PausePhase::Holding })
        };
        let version = Generation { incarnation: 1, number };
        Arc::new(Flags { version, pauses: ids.iter().map(pause).collect() })
    }

    fn lasts(flags: &Flags) -> Vec<(u64, u64)> {
        flags.pauses.values().map(|pause| (pause.id.0, pause.order.lasts.as_secs())).collect()
    }

    #[test]
    fn pauses_go_on_over_restarts_and_do_not_begin_anew() {
        let (mut memory, known) = PauseHistory::new(None, 1_000_000);
        assert_eq!(known, None);
        assert_eq!(lasts(&memory.update(flags(1, &[7]), 1_000_000)), [(7, 30)]);
        assert_eq!(lasts(&memory.update(flags(2, &[7, 8]), 1_010_000)), [(7, 30), (8, 30)]);
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("flags");
        // A restart 15 seconds after the first pause came, and two more.
        let restarted = |now_ms, memory: &PauseHistory| {
            disk_cache::save(&path, &*memory.stored).unwrap();
            let stored = disk_cache::load::<StoredFlags>(&path).unwrap();
            let (memory, known) = PauseHistory::new(stored.map(Arc::new), now_ms);
            (memory, lasts(&known.unwrap()))
        };
        let (mut memory, known) = restarted(1_015_000, &memory);
        assert_eq!(known, [(7, 15), (8, 25)]);
        // Newer flags do not prolong known pauses.
        let newer = memory.update(flags(3, &[7, 8, 9]), 1_020_000);
        assert_eq!(lasts(&newer), [(7, 15), (8, 25), (9, 30)]);
        let (mut memory, known) = restarted(1_030_000, &memory);
        assert_eq!(known, [(8, 10), (9, 20)], "the first has lasted");
        let newer = memory.update(flags(4, &[7, 9]), 1_031_000);
        assert_eq!(lasts(&newer), [(9, 20)], "and does not come back");
        let (_, known) = restarted(1, &memory);
        assert_eq!(known, [(7, 30), (9, 30)], "a clock that went back makes nothing older");
    }

    #[test]
    fn files_that_are_damaged_or_of_others_are_known_as_such() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("flags");
        let (mut memory, _) = PauseHistory::new(None, 1);
        memory.update(flags(1, &[7]), 1);
        disk_cache::save(&path, &*memory.stored).unwrap();
        let whole = std::fs::read(&path).unwrap();
        for len in 0..whole.len() {
            std::fs::write(&path, &whole[..len]).unwrap();
            assert!(disk_cache::load::<StoredFlags>(&path).unwrap_err().may_replace(), "{len}");
        }
        std::fs::write(&path, "dear diary").unwrap();
        assert!(!disk_cache::load::<StoredFlags>(&path).unwrap_err().may_replace());
        let start = || Follower::builder().sources(["127.0.0.1:1"]).cache(&path).start();
        assert_eq!(lasts(&start().unwrap().flags().borrow()), []);
        assert_eq!(std::fs::read(&path).unwrap(), b"dear diary");
    }
}
