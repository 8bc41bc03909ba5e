//! Finds keys that crash tasks, for quarantine.
//!
//! A request that crashes its task is sent again, to the next task with the slice. So one key can
//! take down a whole fleet. This module records the slices of each crashed task, and how long the
//! task had held them.
//!
//! A range of keys is suspect if several tasks held it when they crashed. The first task may have
//! held it for long before the fatal request came. Each further task crashed soon after it was
//! given the range. The range is quarantined if chance is an unlikely cause. Quarantined keys stay
//! with one task, which serves nothing else. While the task is away, they wait for it.
//!
//! The chance that `k` of `m` consecutive crashes hit the holder of one range is estimated as
//! follows. Any of the `h` ranges of the first crashed task could be the one. Each further crash
//! hits the current holder, one of `n` tasks. And it does so soon after the holder got the range,
//! compared with the lifetime of the task or with the rate of other crashes:
//!
//! ```text
//! min(1, h / n^(k-1))  x  product of max(held / lived, held x other crashes a second)  x  (m-1 over k-1)
//! ```
//!
//! In a small fleet the slices of one task are soon spread over all others, so only the timing
//! counts. Crashes within seconds for another reason look the same there, for instance under
//! overload or with a broken release. A wrong quarantine costs little: one task serves a few slices
//! alone, until an hour has passed or an operator releases them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::model::assignment::Assignment;
use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::name::TaskName;
use crate::model::slice::{Slice, union};
use crate::model::task::SessionId;
use crate::model::time::Time;

/// How long a crash is remembered, and how long a quarantine lasts after the last crash. Dicer's
/// detector looks back as far.
pub const REMEMBERED: Duration = Duration::from_secs(3_600);
/// How long a quarantined range waits for its task before it gets another. Supervisors often
/// restart a task sooner (Kubernetes: after 10 s, 20 s, 40 s, ...).
pub const KEEPER_ABSENCE_MAX: Duration = Duration::from_secs(60);
/// The most quarantined ranges of a job. If there were more, keys would not be the cause.
pub const QUARANTINES_MAX: usize = 100;
/// The most crashes to remember, and the most to show as evidence of a quarantine.
pub const CRASHES_MAX: usize = 32;
/// The most ranges to remember for one crashed task.
const HELD_MAX: usize = 4_096;
/// The most generations with a known time. Older ones count as if they began with the history.
const GENERATIONS_MAX: usize = 4_096;
/// A task that returns later than this under its name counts as new.
const RETURNS_WITHIN: Duration = Duration::from_secs(600);
/// If a task crashes later than this after it got a range, the range is not the cause: a fatal
/// request is sent again within seconds.
const CRASH_DELAY_MAX: Duration = Duration::from_secs(30);
/// A crash pattern with a higher probability than this counts as chance.
const SIGNIFICANCE_LEVEL: f64 = 0.01;

/// A task that crashed while it held a suspect range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crash {
    /// The session of the task.
    pub session: SessionId,
    /// The name of the task.
    pub task: TaskName,
    /// How long before the quarantine it crashed.
    pub before: Duration,
    /// How long it had held the range.
    pub held: Duration,
}

/// A range of keys that stays with one task, because it crashes tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quarantine {
    /// The keys.
    pub slice: Slice,
    /// The *keeper*: the task that serves the range. It is identified by name, so that the
    /// quarantine survives its restarts.
    pub task: TaskName,
    /// The evidence, oldest first.
    pub crashes: Vec<Crash>,
}

/// Ranges that should be quarantined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantineProposal {
    /// The ranges, in order.
    pub slices: Vec<Slice>,
    /// The evidence, oldest first.
    pub crashes: Vec<Crash>,
}

/// The slices of a job's crashed tasks. Soft state: a new leader starts without it.
#[derive(Clone, Debug)]
pub struct CrashHistory {
    /// When the history began. Older slices and tasks count as if they began then.
    began: Time,
    generations: BTreeMap<Generation, Time>,
    /// When each task first joined and when it was last seen. A crashed task that returns under its
    /// name counts as the same.
    lifetimes: BTreeMap<TaskName, TaskLifetime>,
    crashes: VecDeque<CrashRecord>,
}

#[derive(Clone, Debug)]
struct TaskLifetime {
    joined_at: Time,
    last_seen: Time,
}

/// Ranges that the same tasks held when they crashed.
struct SuspectRanges {
    /// The oldest is first.
    crashes: Vec<SuspectCrash>,
    slices: Vec<Slice>,
}

/// The crash of a task that held suspect ranges.
#[derive(Clone, Copy)]
struct SuspectCrash {
    /// The index in `CrashHistory::crashes`.
    index: usize,
    /// The longest time that the task had held one of the ranges.
    held: Duration,
}

#[derive(Clone, Debug)]
struct CrashRecord {
    session: SessionId,
    task: TaskName,
    /// The random id of the task's process.
    incarnation: u64,
    at: Time,
    lived: Duration,
    /// The number of serving tasks at the time.
    tasks: usize,
    /// The slices in order, each with the time that the task had held it.
    held: Vec<(Slice, Duration)>,
}

impl CrashHistory {
    /// Creates a history without crashes.
    pub fn new(now: Time, assignment: &Assignment) -> Self {
        let generations = BTreeMap::new();
        let lifetimes = BTreeMap::new();
        let mut record = Self { began: now, generations, lifetimes, crashes: VecDeque::new() };
        record.sync(now, assignment);
        record.generations.clear();
        record
    }

    /// Records the time of a generation and its new tasks.
    pub fn sync(&mut self, now: Time, assignment: &Assignment) {
        self.generations.entry(assignment.generation).or_insert(now);
        while self.generations.len() > GENERATIONS_MAX {
            self.generations.pop_first();
        }
        for task in assignment.tasks.values() {
            let new = TaskLifetime { joined_at: now, last_seen: now };
            self.lifetimes.entry(task.info.name.clone()).or_insert(new).last_seen = now;
        }
        self.lifetimes.retain(|_, lifetime| now.since(lifetime.last_seen) < RETURNS_WITHIN);
    }

    /// Records the crash of a session with its current slices. Repeated calls have no effect.
    /// Each duration is lengthened by `precision`, the uncertainty of the times.
    pub fn note_crash(
        &mut self,
        at: Time,
        session: SessionId,
        assignment: &Assignment,
        precision: Duration,
    ) {
        let Some(task) = assignment.tasks.get(&session) else { return };
        if self.crashes.iter().any(|crash| crash.session == session) {
            return;
        }

        let new = TaskLifetime { joined_at: self.began, last_seen: at };
        let lifetime = self.lifetimes.entry(task.info.name.clone()).or_insert(new);
        lifetime.last_seen = at;
        let joined = lifetime.joined_at;

        let held = assignment.of(session).map(|(slice, replica)| {
            let received = self.generations.get(&replica.since).copied().unwrap_or(self.began);
            (slice, at.since(received.max(joined)) + precision)
        });
        let record = CrashRecord {
            session,
            task: task.info.name.clone(),
            incarnation: task.info.incarnation,
            at,
            lived: at.since(joined) + precision,
            tasks: assignment.serving_tasks().count(),
            held: held.take(HELD_MAX).collect(),
        };

        self.crashes.push_back(record);
        self.crashes.drain(..self.crashes.len().saturating_sub(CRASHES_MAX));
    }

    /// Forgets a crash, because the session is alive.
    pub fn forget_crash(&mut self, session: SessionId) {
        self.crashes.retain(|crash| crash.session != session);
    }

    /// Forgets the crashes of processes that have registered again: they were only paused or cut
    /// off. Returns their former sessions.
    pub fn forget_survivors(&mut self, assignment: &Assignment) -> Vec<SessionId> {
        let has_survived = |crash: &CrashRecord| {
            // Sessions are numbered in the order of their registrations.
            let mut later =
                assignment.tasks.values().rev().take_while(|it| it.session > crash.session);
            later.any(|it| it.info.incarnation == crash.incarnation && it.info.name == crash.task)
        };

        let survivors = self.crashes.iter().filter(|crash| has_survived(crash));
        let survivors: Vec<SessionId> = survivors.map(|crash| crash.session).collect();
        self.crashes.retain(|crash| !survivors.contains(&crash.session));
        survivors
    }

    /// Clears the evidence of past crashes, because it was acted on or an operator took care of it.
    /// The crashes still count for the crash rate.
    pub fn clear_evidence(&mut self) {
        self.crashes.iter_mut().for_each(|crash| crash.held.clear());
    }

    /// Returns the ranges to quarantine, if there is evidence from at least `min_crashes` crashes.
    /// A value of zero turns quarantines off.
    pub fn propose(&mut self, now: Time, min_crashes: u32) -> Option<QuarantineProposal> {
        self.crashes.retain(|crash| now.since(crash.at) < REMEMBERED);

        // A single crash cannot single out any of the task's keys.
        let needed = (min_crashes as usize).max(2);
        if min_crashes == 0 || self.crashes.len() < needed {
            return None;
        }

        let significant =
            self.suspects().into_iter().filter(|SuspectRanges { crashes, slices }| {
                crashes.len() >= needed && self.is_beyond_chance(now, crashes, slices)
            });
        // We prefer the ranges that explain the most crashes, and among those the narrowest.
        let SuspectRanges { crashes, slices } = significant.max_by(|a, b| {
            let by_crashes = a.crashes.len().cmp(&b.crashes.len());
            by_crashes.then_with(|| width(&b.slices).cmp(&width(&a.slices)))
        })?;

        let evidence = crashes.iter().map(|SuspectCrash { index, held }| {
            let CrashRecord { session, task, at, .. } = &self.crashes[*index];
            Crash { session: *session, task: task.clone(), before: now.since(*at), held: *held }
        });
        Some(QuarantineProposal { slices, crashes: evidence.collect() })
    }

    /// Returns the ranges that several crashed tasks held.
    fn suspects(&self) -> Vec<SuspectRanges> {
        // Slices may have been split or merged between the crashes. So we cut the key space at the
        // edges of all of them. Between two edges, all keys have had the same holders.
        let mut edges = BTreeSet::new();
        for (slice, _) in self.crashes.iter().flat_map(|crash| &crash.held) {
            edges.insert(slice.first());
            edges.extend(slice.last().next());
        }
        let edges: Vec<_> = edges.into_iter().collect();

        // Ranges with the same crashes are equally suspect, so we group them by those crashes.
        let mut suspects: BTreeMap<Vec<usize>, SuspectRanges> = BTreeMap::new();
        for (at, first) in edges.iter().enumerate() {
            let crashes = self.holders(*first);
            if crashes.len() < 2 {
                continue;
            }

            let last = edges.get(at + 1).and_then(|next| next.previous()).unwrap_or(SliceKey::MAX);
            let range = Slice::new(*first, last).expect("edges are in order");
            let group = suspects
                .entry(crashes.iter().map(|crash| crash.index).collect())
                .or_insert_with(|| SuspectRanges { crashes: crashes.clone(), slices: Vec::new() });
            for (longest, crash) in group.crashes.iter_mut().zip(crashes) {
                longest.held = longest.held.max(crash.held);
            }
            group.slices.push(range);
        }

        let groups = suspects.into_values();
        groups.map(|group| SuspectRanges { slices: union(group.slices), ..group }).collect()
    }

    /// Returns the crashed tasks that held a key one after the other, with the times that they had
    /// held it. Only the first of them may have held it for long, because the key was there before
    /// it became fatal.
    fn holders(&self, key: SliceKey) -> Vec<SuspectCrash> {
        let crashes = self.crashes.iter().enumerate();
        let mut holders: Vec<SuspectCrash> = crashes
            .filter_map(|(index, crash)| Some(SuspectCrash { index, held: crash.held_for(key)? }))
            .collect();

        let first = holders.iter().rposition(|crash| crash.held > CRASH_DELAY_MAX).unwrap_or(0);
        holders.split_off(first)
    }

    /// Returns true if the crashes on a range are beyond chance. They must also involve several
    /// tasks, and the range must be at most half of the last task's keys.
    fn is_beyond_chance(&self, now: Time, crashes: &[SuspectCrash], slices: &[Slice]) -> bool {
        debug_assert!(crashes.len() > 1, "one crash is no pattern");
        let record = |crash: &SuspectCrash| &self.crashes[crash.index];
        let first = record(&crashes[0]);
        let last = record(&crashes[crashes.len() - 1]);

        // If one task crashes again and again, its host may be at fault. And if the range is most
        // of what the last task had, the crashes have not narrowed anything down.
        let names: BTreeSet<&TaskName> = crashes.iter().map(|crash| &record(crash).task).collect();
        let last_width: u128 = last.held.iter().map(|(slice, _)| slice.width()).sum();
        if names.len() < 2 || slices.len() > QUARANTINES_MAX || width(slices) * 2 > last_width {
            return false;
        }

        // The rest is the formula at the top of this file. The crashes that do not involve the
        // range give the rate at which tasks crash for other reasons.
        let others = (self.crashes.len() - crashes.len()) as f64;
        let observed_seconds = now.since(self.began).min(REMEMBERED).as_secs_f64().max(1.0);
        let mut holder_chance = first.held.len() as f64;
        let mut timing_chance = 1.0;
        for SuspectCrash { index, held } in &crashes[1..] {
            let CrashRecord { lived, tasks, .. } = &self.crashes[*index];
            holder_chance /= (*tasks).max(1) as f64;
            let held = held.as_secs_f64();
            timing_chance *= (held / lived.as_secs_f64().max(held))
                .max(others / observed_seconds * held)
                .min(1.0);
        }

        // The more unrelated crashes lie in between, the more ways there are to find such a pattern
        // by chance.
        let all = crashes[crashes.len() - 1].index - crashes[0].index + 1;
        holder_chance.min(1.0) * timing_chance * binomial(all - 1, crashes.len() - 1)
            <= SIGNIFICANCE_LEVEL
    }
}

impl CrashRecord {
    /// Returns how long the task had held a key, if it held it.
    fn held_for(&self, key: SliceKey) -> Option<Duration> {
        let index = self.held.partition_point(|(slice, _)| slice.last() < key);
        self.held.get(index).filter(|(slice, _)| slice.contains(key)).map(|(_, held)| *held)
    }
}

fn width(slices: &[Slice]) -> u128 {
    slices.iter().map(|slice| slice.width()).sum()
}

/// Returns the number of ways to choose `k` of `m`.
fn binomial(m: usize, k: usize) -> f64 {
    (0..k).map(|nth| (m - nth) as f64 / (nth + 1) as f64).product()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::{RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;
    use crate::model::assignment::{Replica, SliceAssignment};
    use crate::model::slice_map::SliceMap;
    use crate::model::task::{Task, TaskInfo};

    const GRAIN: Duration = Duration::from_millis(200);
    const SLICES_A_TASK: u64 = 32;

    /// A fleet with crashing tasks. Other tasks take over the slices of a crashed one in turn, and
    /// it returns shortly after.
    struct Fleet {
        record: CrashHistory,
        assignment: Assignment,
        last: u64,
        now: Time,
    }

    impl Fleet {
        fn new(tasks: u64) -> Self {
            let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
            let count = tasks * SLICES_A_TASK;
            let run = |nth: u64| {
                let session = SessionId(nth % tasks + 1);
                let replicas = [Replica { session, since: Generation::ZERO }];
                let replicas = replicas.into_iter().collect();
                (
                    SliceKey(nth * (u64::MAX / count)),
                    SliceAssignment { replicas, ..SliceAssignment::default() },
                )
            };
            assignment.slices = SliceMap::from_runs((0..count).map(run).collect()).unwrap();
            let now = Time::from_millis(1_000);
            let record = CrashHistory::new(now, &assignment);
            let mut fleet = Self { record, assignment, last: 0, now };
            (0..tasks).for_each(|name| fleet.join(name));
            fleet
        }

        fn step(&mut self) {
            self.assignment.generation = self.assignment.generation.next();
            self.record.sync(self.now, &self.assignment);
        }

        fn join(&mut self, name: u64) {
            self.last += 1;
            let session = SessionId(self.last);
            let address = format!("h:{}", name + 1);
            let name = format!("t{name}");
            let info = TaskInfo::new(name.parse().unwrap(), self.last, address.parse().unwrap());
            let task = Task::new(session, info);
            self.assignment.tasks.insert(session, Arc::new(task));
            self.step();
        }

        fn crash(&mut self, session: SessionId) -> Option<QuarantineProposal> {
            self.record.note_crash(self.now, session, &self.assignment, GRAIN);
            let name = self.assignment.tasks.remove(&session).unwrap().info.name.to_string();
            let others: Vec<SessionId> = self.assignment.tasks.keys().copied().collect();
            let orphans: Vec<Slice> = self.assignment.of(session).map(|(slice, _)| slice).collect();
            self.step();
            let since = self.assignment.generation;
            for (nth, slice) in orphans.into_iter().enumerate() {
                let replica = Replica { session: others[nth % others.len()], since };
                let replicas = [replica].into_iter().collect();
                self.assignment
                    .slices
                    .set(slice, SliceAssignment { replicas, ..SliceAssignment::default() });
            }
            self.now += GRAIN;
            self.join(name.trim_start_matches('t').parse().unwrap());
            self.record.propose(self.now, 3)
        }

        fn holder(&self, key: SliceKey) -> SessionId {
            self.assignment.slices.get(key).1.replicas.as_slice()[0].session
        }
    }

    #[test]
    fn a_key_that_kills_is_found_at_the_third_crash() {
        for tasks in [4, 5, 20, 100] {
            let mut fleet = Fleet::new(tasks);
            let key = SliceKey(0x7777_7777_7777_7777);
            fleet.now += Duration::from_secs(60);
            for crash in 1..=3 {
                let verdict = fleet.crash(fleet.holder(key));
                fleet.now += Duration::from_millis(500);
                assert_eq!(verdict.is_some(), crash == 3, "{tasks} tasks, crash {crash}");
                let Some(verdict) = verdict else { continue };
                assert_eq!(verdict.crashes.len(), 3);
                assert!(
                    verdict.crashes[0].held > CRASH_DELAY_MAX,
                    "the key was there before its request"
                );
                assert!(verdict.slices.iter().any(|slice| slice.contains(key)));
                let share = width(&verdict.slices) as f64 / 2_f64.powi(64);
                assert!(share < 0.05, "{tasks} tasks: {share} of all keys");
            }
        }
    }

    #[test]
    fn another_that_crashes_in_between_does_not_hide_it() {
        let mut fleet = Fleet::new(20);
        let key = SliceKey(0x7777_7777_7777_7777);
        fleet.now += Duration::from_secs(600);
        let mut found = None;
        for crash in 1..=4 {
            let holder = fleet.holder(key);
            let victim = match crash {
                2 => *fleet.assignment.tasks.keys().find(|session| **session != holder).unwrap(),
                _ => holder,
            };
            let verdict = fleet.crash(victim);
            found = found.or(verdict);
            fleet.now += Duration::from_millis(500);
        }
        assert!(found.is_some_and(|found| found.slices.iter().any(|slice| slice.contains(key))));
    }

    /// Returns how many of thirty fleets blame keys for crashes that happen by chance.
    fn blamed(
        tasks: u64,
        crashes: u64,
        age: Duration,
        every: Duration,
        choose: impl Fn(&mut SplitMix64, &Fleet) -> usize,
    ) -> u32 {
        let mut blamed = 0;
        for seed in 0..30 {
            let mut prng = SplitMix64::seed_from_u64(seed);
            let mut fleet = Fleet::new(tasks);
            fleet.now += age;
            let mut found = false;
            for _ in 0..crashes {
                let nth = choose(&mut prng, &fleet);
                let session = *fleet.assignment.tasks.keys().nth(nth).unwrap();
                found |= fleet.crash(session).is_some();
                let part = prng.random_range(0..2_000_u64) as u32;
                fleet.now += every * part / 1_000;
            }
            blamed += u32::from(found);
        }
        blamed
    }

    #[test]
    fn crashes_by_chance_blame_no_keys() {
        for tasks in [4, 20] {
            for minutes in [5, 20] {
                let any = |prng: &mut SplitMix64, fleet: &Fleet| {
                    prng.random_range(0..fleet.assignment.tasks.len() as u64) as usize
                };
                let blamed = blamed(tasks, 8, REMEMBERED, Duration::from_secs(minutes * 60), any);
                assert!(blamed <= 1, "{tasks} tasks, a crash every {minutes} min: {blamed} of 30");
            }
        }
    }

    /// Young tasks that crash in a burst for another reason cannot be told apart by time. Without
    /// the formula, 29 of 30 fleets would blame keys.
    #[test]
    fn a_young_fleet_that_crashes_in_a_burst_blames_keys_less_often_than_not() {
        let any = |prng: &mut SplitMix64, fleet: &Fleet| {
            prng.random_range(0..fleet.assignment.tasks.len() as u64) as usize
        };
        for seconds in [2, 10] {
            let age = Duration::from_secs(30);
            let every = Duration::from_secs(seconds);
            let blamed = blamed(20, 8, age, every, any);
            assert!(blamed < 15, "a crash every {seconds} s: {blamed} of 30");
        }
    }

    #[test]
    fn one_task_that_crashes_again_and_again_is_no_march() {
        let mut fleet = Fleet::new(4);
        fleet.now += Duration::from_secs(600);
        for _ in 0..6 {
            let same = fleet.assignment.tasks.values().find(|task| task.info.name.as_str() == "t1");
            let same = same.unwrap().session;
            assert_eq!(fleet.crash(same), None);
            fleet.now += Duration::from_secs(1);
        }
    }

    #[test]
    fn crashes_are_forgotten_after_an_hour_and_never_asked_for_with_zero() {
        let mut fleet = Fleet::new(20);
        let key = SliceKey(0x7777_7777_7777_7777);
        fleet.now += Duration::from_secs(600);
        for crash in 1..=3 {
            let verdict = fleet.crash(fleet.holder(key));
            assert_eq!(verdict.is_some(), crash == 3);
            assert_eq!(fleet.record.propose(fleet.now, 0), None);
        }
        assert_eq!(fleet.record.propose(fleet.now + REMEMBERED, 3), None);
    }

    #[test]
    fn the_record_has_bounds() {
        let mut fleet = Fleet::new(3);
        for _ in 0..100 {
            fleet.now += Duration::from_secs(1);
            let any = *fleet.assignment.tasks.keys().next().unwrap();
            fleet.crash(any);
        }
        assert!(fleet.record.crashes.len() <= CRASHES_MAX);
    }
}
