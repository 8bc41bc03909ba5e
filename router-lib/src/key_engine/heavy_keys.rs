//! Finds the keys that cost the store most, for `mandoline hot` and the alarm about large states.

use std::cmp::Reverse;
use std::sync::Mutex;
use std::time::Duration;

use mandoline_core::model::key_hash::KeyText;
use mandoline_core::model::store_report::{HeavyKeys, LISTED_KEYS_MAX, RankedKey};
use mandoline_core::owner::key_table::NamedKey;
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

/// How long a wait for a save is listed, so that an operator has time to look.
const HELD_TIME_SHOWN_FOR: Duration = Duration::from_secs(60);

/// The largest states in memory, and the longest recent waits for a save.
#[derive(Default)]
pub(super) struct KeyRankings {
    largest: Mutex<Ranking>,
    longest_held: Mutex<Ranking>,
}

/// The few keys with the highest figures, in no order. If one of them leaves, the next key that
/// gets a figure takes its place.
#[derive(Default)]
struct Ranking(Vec<RankingEntry>);

struct RankingEntry {
    key: NamedKey,
    figure: u64,
    at: Instant,
}

impl KeyRankings {
    /// Records the size of a state that was loaded or is being saved.
    pub(super) fn note_size(&self, key: &NamedKey, bytes: usize) {
        lock(&self.largest).note(key, bytes as u64, |_| true);
    }

    /// Records how long some output has waited for a save.
    pub(super) fn note_held(&self, key: &NamedKey, time: Duration) {
        let micros = time.as_micros() as u64;
        lock(&self.longest_held).note(key, micros, |before| before < micros);
    }

    /// Forgets what is outdated, and returns the rest. `text_of` says which texts may be shown.
    pub(super) fn report(
        &self,
        is_in_memory: impl Fn(&NamedKey) -> bool,
        text_of: impl Fn(&NamedKey) -> Option<KeyText>,
    ) -> HeavyKeys {
        let list = |ranking: &Mutex<Ranking>, keeps: &dyn Fn(&RankingEntry) -> bool| {
            let Ranking(entries) = &mut *lock(ranking);
            entries.retain(keeps);
            entries.sort_by_key(|entry| Reverse(entry.figure));
            let ranked = |RankingEntry { key, figure, .. }: &RankingEntry| RankedKey {
                key: key.hash,
                text: text_of(key),
                figure: *figure,
            };
            entries.iter().map(ranked).collect()
        };
        HeavyKeys {
            largest: list(&self.largest, &|it| it.figure > 0 && is_in_memory(&it.key)),
            longest_held: list(&self.longest_held, &|it| it.at.elapsed() < HELD_TIME_SHOWN_FOR),
        }
    }
}

impl Ranking {
    /// A key that is listed already gets the new figure if that `replaces` its old one.
    fn note(&mut self, key: &NamedKey, figure: u64, replaces: impl Fn(u64) -> bool) {
        let entry = || RankingEntry { key: key.clone(), figure, at: Instant::now() };
        if let Some(own) = self.0.iter_mut().find(|it| it.key == *key) {
            if replaces(own.figure) {
                *own = entry();
            }
        } else if self.0.len() < LISTED_KEYS_MAX {
            self.0.push(entry());
        } else if let Some(last) = self.0.iter_mut().min_by_key(|it| it.figure)
            && last.figure < figure
        {
            *last = entry();
        }
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::key_hash::SliceKey;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sizes_follow_the_keys_in_memory_and_waits_keep_their_longest_for_a_minute() {
        let key = |number| NamedKey { hash: SliceKey(number), text: "".into(), kind: None };
        let rankings = KeyRankings::default();
        let report = |gone| {
            let HeavyKeys { largest, longest_held } =
                rankings.report(|it| it.hash.0 != gone, |_| None);
            [largest, longest_held].map(|list| Vec::from_iter(list.iter().map(|it| it.key.0)))
        };
        for number in (1..=30).map(|it| it * 7 % 31) {
            rankings.note_size(&key(number), number as usize);
        }
        rankings.note_size(&key(30), 2);
        for (number, millis) in [(1, 9), (2, 5), (1, 1)] {
            rankings.note_held(&key(number), Duration::from_millis(millis));
        }
        assert_eq!(report(28), [vec![29, 27, 26, 25, 24, 23, 22, 21, 30], vec![1, 2]]);

        tokio::time::advance(HELD_TIME_SHOWN_FOR).await;
        assert_eq!(report(0)[1], [0; 0]);
    }
}
