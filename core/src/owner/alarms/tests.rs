//! A schedule beside a model of the rows, with slow statements, moves and failures.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::SplitMix64;

use crate::model::key_hash::SliceKey;
use crate::model::wall_time::WallTime;
use crate::owner::alarms::{
    AlarmSchedule, OVERDUE_PAUSE, OVERDUE_RINGS, PAGES_MAX, RINGS_MAX, RingEnd,
};
use crate::owner::key_table::NamedKey;
use crate::owner::store::ListedAlarm;

const PAGE_ROWS: usize = 2;
const STEP: Duration = Duration::from_millis(50);

fn key(number: u64) -> NamedKey {
    let text = number.to_string();
    NamedKey::new(&text)
}

const fn at(seconds: u64) -> WallTime {
    WallTime::from_millis(seconds * 1_000)
}

/// A task and its store. Each statement and each ring has an effect at one step, and its result
/// reaches the schedule at a later one.
struct World {
    prng: SplitMix64,
    now: WallTime,
    schedule: AlarmSchedule,
    rows: BTreeMap<NamedKey, WallTime>,
    /// The task has the keys up to this one.
    last_own: SliceKey,
    page: Option<Vec<ListedAlarm>>,
    rings: Vec<(NamedKey, RingEnd)>,
    late_saves: Vec<(WallTime, NamedKey)>,
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            prng: SplitMix64::seed_from_u64(seed),
            now: at(0),
            schedule: AlarmSchedule::with_store(PAGE_ROWS),
            rows: BTreeMap::new(),
            last_own: SliceKey(u64::MAX),
            page: None,
            rings: Vec::new(),
            late_saves: Vec::new(),
        }
    }

    fn commit(&mut self, key: &NamedKey, time: Option<WallTime>) {
        match time {
            Some(time) => self.rows.insert(key.clone(), time),
            None => self.rows.remove(key),
        };
        if key.hash <= self.last_own {
            self.schedule.set(key, time);
        }
    }

    /// Lets requests change alarms, and keys move. Many alarms share their time.
    fn disturb(&mut self, keys: u64, has_moves: bool, has_late_saves: bool) {
        let key = key(self.prng.random_range(0..keys));
        let time = at(self.now.as_millis() / 1_000 + self.prng.random_range(0..40));
        match self.prng.random_range(0..200) {
            0 if has_moves => {
                self.last_own = SliceKey(self.prng.random());
                self.schedule.reread_rows();
            }
            1 if has_late_saves => {
                self.late_saves.push((time + Duration::from_secs(15), key));
                self.schedule.expect_late_saves(self.now);
            }
            2..20 => self.commit(&key, None),
            _ => self.commit(&key, Some(time)),
        }
    }

    fn step(&mut self, failure_rate: f64) {
        self.now = self.now + STEP;
        let now = self.now;
        for (time, key) in self.late_saves.extract_if(.., |(time, _)| *time <= now) {
            self.rows.insert(key, time);
        }

        if let Some(page) = self.page.take_if(|_| self.prng.random_bool(0.5)) {
            let page = (!self.prng.random_bool(failure_rate)).then_some(&page[..]);
            self.schedule.end_read(now, page, |key| key <= self.last_own);
            assert!(self.schedule.first_rings.len() <= PAGES_MAX * PAGE_ROWS);
        }
        if let Some(after) = self.schedule.begin_read(now) {
            let list = |(key, time): (&NamedKey, &WallTime)| ListedAlarm {
                time: *time,
                key: key.row_key().into_owned().into(),
            };
            let rows: BTreeSet<_> = self.rows.iter().map(list).filter(|it| *it > after).collect();
            self.page = Some(rows.into_iter().take(PAGE_ROWS).collect());
        }

        for (key, end) in self.rings.extract_if(.., |_| self.prng.random_bool(0.3)) {
            self.schedule.end_ring(now, &key, end);
        }
        while let Some(key) = self.schedule.begin_ring(now) {
            assert!(self.rings.iter().all(|(other, _)| *other != key), "two rings of one key");
            match self.rows.get(&key).copied() {
                _ if key.hash > self.last_own => {
                    self.schedule.end_ring(now, &key, RingEnd::NotOwned);
                }
                _ if self.prng.random_bool(failure_rate) => {
                    let end = if self.prng.random() { RingEnd::Failed } else { RingEnd::Postponed };
                    self.rings.push((key, end));
                }
                Some(time) if time <= now => {
                    self.commit(&key, None);
                    self.rings.push((key, RingEnd::Handled(None)));
                }
                time => self.rings.push((key, RingEnd::NotDue(time))),
            }
        }
    }
}

#[test]
fn each_alarm_of_the_task_rings_long_before_the_hourly_read() {
    for seed in 0..240 {
        let mut world = World::new(seed);
        let keys = [3, 30, 300][seed as usize % 3];
        for _ in 0..world.prng.random_range(100..1_500) {
            world.disturb(keys, seed % 2 == 0, seed % 5 == 0);
            world.step(0.1);
        }
        (0..3_000).for_each(|_| world.step(0.0));
        let missed: Vec<_> = world.rows.keys().filter(|it| it.hash <= world.last_own).collect();
        assert!(missed.is_empty(), "seed {seed}: {missed:?}");
    }
}

#[test]
fn distant_alarms_need_one_page_and_overdue_ones_wait_in_the_store() {
    for time in [at(1_000), at(1)] {
        let mut schedule = AlarmSchedule::with_store(PAGE_ROWS);
        let page = [1, 2]
            .map(|number| ListedAlarm { time, key: key(number).row_key().into_owned().into() });
        assert_eq!(schedule.begin_read(at(10)), Some(ListedAlarm::default()));
        schedule.end_read(at(10), Some(&page), |_| true);
        assert_eq!(schedule.begin_read(at(10)), None);

        let now = time.max(at(10));
        assert!(schedule.begin_ring(now).is_some());
        assert_eq!(schedule.begin_read(now).as_ref(), page.last());
    }
}

#[test]
fn many_alarms_that_a_slow_read_has_missed_are_read_later() {
    let mut schedule = AlarmSchedule::with_store(PAGE_ROWS);
    schedule.begin_read(at(0)).unwrap();
    (0..100).for_each(|number| schedule.set(&key(number), Some(at(number))));
    schedule.end_read(at(0), Some(&[]), |_| true);

    let kept = std::iter::from_fn(|| schedule.begin_ring(at(100))).count();
    let rest = schedule.begin_read(at(100)).unwrap();
    assert_eq!((kept, rest.time), (PAGES_MAX * PAGE_ROWS, at(kept as u64)));
}

#[test]
fn a_failing_alarm_backs_off_and_goes_after_the_others() {
    let mut schedule = AlarmSchedule::default();
    let [bad, good] = [1, 2].map(key);
    schedule.set(&bad, Some(at(0)));
    let mut fail = || {
        let now = schedule.deadline().unwrap();
        assert_eq!(schedule.begin_ring(now).as_ref(), Some(&bad));
        schedule.end_ring(now, &bad, RingEnd::Failed);
        // Neither another save nor another read of the same alarm ends the pause.
        schedule.set(&bad, Some(at(0)));
        schedule.hint(&bad, at(0));
        schedule.deadline().unwrap().since(now).as_secs()
    };
    let pauses: Vec<u64> = (0..100).map(|_| fail()).collect();
    assert_eq!((&pauses[..8], pauses[99]), (&[1, 2, 4, 8, 16, 32, 60, 60][..], 60));

    schedule.set(&good, Some(at(100_000)));
    let overdue = [100_009, 100_010].map(|second| schedule.report(at(second)).overdue);
    assert_eq!((schedule.report(at(0)).failing_keys, overdue), (vec![bad.hash], [0, 1]));
    assert_eq!(schedule.begin_ring(at(100_000)), Some(good));
}

#[test]
fn alarms_that_hang_again_take_only_half_of_the_places() {
    let mut schedule = AlarmSchedule::default();
    for number in 0..1_000 {
        schedule.set(&key(number), Some(at(0)));
        let key = schedule.begin_ring(at(0)).unwrap();
        schedule.end_ring(at(0), &key, RingEnd::Failed);
    }
    assert_eq!(std::iter::from_fn(|| schedule.begin_ring(at(9))).count(), RINGS_MAX / 2);
    assert_eq!((schedule.deadline(), schedule.report(at(9)).failing), (None, 1_000));
}

#[test]
fn overdue_alarms_take_more_than_a_few_places_only_while_the_store_has_little_to_do() {
    // Counts the rings that begin within 50 pauses, of which none ends.
    let rings = |mut now: WallTime, busy_keys| {
        let mut schedule = AlarmSchedule::default();
        (0..RINGS_MAX as u64).for_each(|number| schedule.set(&key(number), Some(at(0))));
        let mut count = 0;
        for _ in 0..50 {
            while schedule.take_turn(now, busy_keys) && schedule.begin_ring(now).is_some() {
                count += 1;
            }
            now = now + OVERDUE_PAUSE;
        }
        count
    };
    assert_eq!(rings(at(9), 1_000), RINGS_MAX);
    assert_eq!(rings(at(10), OVERDUE_RINGS), OVERDUE_RINGS);
    assert_eq!(rings(at(10), OVERDUE_RINGS - 1), OVERDUE_RINGS + 50);
}

#[test]
fn the_rows_are_read_again_for_late_saves_and_then_hourly() {
    let mut schedule = AlarmSchedule::with_store(PAGE_ROWS);
    schedule.expect_late_saves(at(0));
    let reads = (0..4_000).filter(|second| {
        let read = schedule.begin_read(at(*second));
        read.inspect(|_| schedule.end_read(at(*second), Some(&[]), |_| true)).is_some()
    });
    assert_eq!(reads.collect::<Vec<_>>(), [0, 15, 60, 3_660]);
}

#[test]
fn a_hint_during_a_ring_causes_another_ring() {
    let mut schedule = AlarmSchedule::default();
    schedule.hint(&key(1), at(1));
    let key = schedule.begin_ring(at(1)).unwrap();
    for second in [2, 3] {
        schedule.hint(&key, at(second));
    }
    schedule.end_ring(at(1), &key, RingEnd::NotDue(Some(at(9))));
    assert_eq!(schedule.deadline(), Some(at(2)));
}

#[test]
fn without_a_store_an_alarm_stays_until_its_key_is_evicted() {
    let mut schedule = AlarmSchedule::default();
    schedule.set(&key(1), Some(at(0)));
    for (second, is_evicted) in [(1, false), (2, true)] {
        let key = schedule.begin_ring(at(second)).unwrap();
        if is_evicted {
            schedule.set(&key, None);
        }
        schedule.end_ring(at(second), &key, RingEnd::NotOwned);
    }
    assert_eq!(schedule.deadline(), None);
}
