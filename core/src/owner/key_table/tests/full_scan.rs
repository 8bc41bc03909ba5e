//! Compares a table's index with a scan of all its entries.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::time::Time;
use crate::owner::key_table::KeyTable;
use crate::owner::key_table::entry::{EntryCounts, KeyEntry, KeyState};

pub(super) fn check_index<S>(KeyTable { keys, index, .. }: &KeyTable<S>) {
    let keys_if = |is_meant: fn(&KeyEntry) -> bool| {
        keys.iter().filter(move |(_, entry)| is_meant(entry)).map(|(key, _)| key)
    };
    let counts = EntryCounts {
        with_state: keys_if(KeyEntry::has_state).count(),
        adopted: keys_if(|it| it.has_state() && it.is_adopted()).count(),
        loaded: keys_if(|it| it.state() == KeyState::Loaded).count(),
        unused: keys_if(KeyEntry::is_unused).count(),
        stale: keys_if(|it| it.state() == KeyState::Stale).count(),
        leaving: keys_if(KeyEntry::is_leaving).count(),
    };
    assert_eq!(index.counts(), counts);
    assert!(index.due().iter().eq(keys_if(|it| matches!(it.state(), KeyState::Due(_)))));
    assert!(index.staged().keys().eq(keys_if(|it| it.state() == KeyState::Staged)));

    let keys_by = |time_of: fn(&KeyEntry) -> Option<Time>| -> BTreeSet<_> {
        keys.iter().filter_map(|(key, entry)| Some((time_of(entry)?, key.clone()))).collect()
    };
    assert_eq!(*index.stale().all(), keys_by(KeyEntry::stale_until));
    assert_eq!(*index.quiet_rounds().all(), keys_by(KeyEntry::next_quiet_round));

    let Some(last_uses) = index.last_uses() else { return };
    let listed: BTreeMap<_, _> = last_uses.all().iter().map(|(time, key)| (key, *time)).collect();
    assert_eq!(listed.len(), last_uses.all().len(), "a key is listed twice");
    assert!(keys_if(KeyEntry::is_unused).all(|key| listed.contains_key(key)), "a key is unlisted");
    for (key, time) in listed {
        assert!(time <= keys[key].last_used, "a key would be evicted late");
    }
}
