//! Follows Mandoline's planner round by round, beside a hash ring under the same load.
//!
//! A `Contest` reduces each interval to a few figures. This module runs the same two policies in
//! the same way, but keeps what a person wants to watch: each task's load, and the reason for each
//! move.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mandoline_core::balance::plan::{Move, Reason};
use mandoline_core::model::key_hash::SliceKey;

use crate::contest::imbalance;
use crate::fleet::{self, Fleet, FleetMember};
use crate::interval::Interval;
use crate::layout::Layout;
use crate::policy::mandoline::Mandoline;
use crate::policy::ring::ConsistentHash;
use crate::policy::{CompetingPolicy, PlannerPolicy, PolicyRound};
use crate::registry::RING_NODES;
use crate::scenario::Scenario;

/// One round: the planner decides by the load of the previous interval, and then the tasks serve
/// the next one.
#[derive(Clone, Debug, PartialEq)]
pub struct RoundRecord {
    /// The number of the round, from 0.
    pub number: usize,
    /// The ids of the running tasks, in ascending order.
    pub tasks: Vec<u32>,
    /// What has changed since the previous round, apart from the planner's moves.
    pub events: Vec<Event>,
    /// The planner's moves, those with the most load first.
    pub moves: Vec<MoveGroup>,
    /// The load under Mandoline's assignment.
    pub mandoline: Balance,
    /// The same load on the ring.
    pub ring: Balance,
}

/// How one policy has spread the load of a round.
#[derive(Clone, Debug, PartialEq)]
pub struct Balance {
    /// Each task's load over the mean, in the order of `RoundRecord::tasks`. Both are relative to
    /// capacity, so 1 is even for a large task as for a small one.
    pub loads: Vec<f64>,
    /// The greatest of these, or `None` if the round had no requests.
    pub busiest: Option<f64>,
    /// The share of the load that went to another task than in the previous round.
    pub moved: f64,
}

/// A change of the fleet or of the load.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// These tasks are gone, without a drain.
    Stopped(Vec<u32>),
    /// These tasks are new, or have come back without their keys.
    Joined(Vec<u32>),
    /// The planner has no report of these tasks for the previous interval.
    ReportsMissing(Vec<u32>),
    /// A key has become hot, and has this share of all load.
    KeyBecameHot {
        /// The key.
        key: SliceKey,
        /// Its share of the load.
        share: f64,
    },
}

/// The moves of one round that have the same tasks and the same reason.
#[derive(Clone, Debug, PartialEq)]
pub struct MoveGroup {
    /// The task that had the slices. `None` if they had no task, or if a replica is added.
    pub from: Option<u32>,
    /// The task that gets the slices. `None` if a replica is removed.
    pub to: Option<u32>,
    /// The planner's reason.
    pub reason: Reason,
    /// The number of slices.
    pub slices: usize,
    /// Their share of all load, as the planner has forecast it.
    pub share: f64,
    /// The slices that consist of a single key. The planner cuts hot keys out like that.
    pub keys: Vec<SliceKey>,
}

/// An iterator over the rounds of a scenario.
pub struct Rebalancing<'a> {
    fleet: Fleet,
    intervals: Box<dyn Iterator<Item = Cow<'a, Interval>> + 'a>,
    mandoline: PlannerPolicy<Mandoline>,
    ring: PlannerPolicy<ConsistentHash>,
    previous: Option<Cow<'a, Interval>>,
    /// The keys that have been announced as hot, and have not cooled down since.
    hot_keys: Vec<SliceKey>,
    number: usize,
}

impl<'a> Rebalancing<'a> {
    /// Begins a run. A key may have `replicas_max` tasks, or by default all of them.
    pub fn new(scenario: &'a Scenario, seed: u64, replicas_max: Option<u32>) -> Self {
        Self {
            fleet: scenario.fleet(seed),
            intervals: scenario.intervals(seed),
            mandoline: PlannerPolicy::new(Mandoline::new(replicas_max)),
            ring: PlannerPolicy::new(ConsistentHash::new(RING_NODES)),
            previous: None,
            hot_keys: Vec::new(),
            number: 0,
        }
    }

    fn fleet_events(&self, members: &[FleetMember], silent: &[u32]) -> Vec<Event> {
        let Some(before) = self.number.checked_sub(1) else { return Vec::new() };
        let before = self.fleet.members(before);

        let stopped = ids_only_in(&before, members);
        let joined = ids_only_in(members, &before);
        let events = [
            (!stopped.is_empty()).then_some(Event::Stopped(stopped)),
            (!joined.is_empty()).then_some(Event::Joined(joined)),
            (!silent.is_empty()).then(|| Event::ReportsMissing(silent.to_vec())),
        ];
        events.into_iter().flatten().collect()
    }

    /// Finds the keys that have become hot. A key has to fall to half the threshold before it can
    /// become hot again, or else one that hovers there would be announced in every other round.
    fn hot_key_events(&mut self, load: &Interval, tasks: usize) -> Vec<Event> {
        let threshold = (load.total() / (tasks as u64 * HOT_PART_OF_TASK)).max(HOT_REQUESTS_MIN);
        let warm = load.hotter_than(threshold / 2);
        let mut events = Vec::new();
        let mut hot_keys = Vec::new();
        for (key, requests) in warm {
            let was_hot = self.hot_keys.binary_search(&key).is_ok();
            if !was_hot && requests > threshold {
                let share = requests as f64 / load.total() as f64;
                events.push(Event::KeyBecameHot { key, share });
            }
            if was_hot || requests > threshold {
                hot_keys.push(key);
            }
        }
        hot_keys.sort_unstable();
        self.hot_keys = hot_keys;
        events
    }

    /// Groups the moves of the plan. Call it before the round is served, while the policy still has
    /// the previous layout.
    fn move_groups(&self, members: &[FleetMember]) -> Vec<MoveGroup> {
        let planner = self.mandoline.planner();
        let ids = planner.task_ids();
        let total = planner.forecast_total().units();

        let mut groups = BTreeMap::new();
        for step in planner.moves() {
            let to = step.to.map(|session| ids[&session]);
            // A stopped task is out of the assignment before the plan is made, so the planner only
            // sees slices without a task. The previous layout knows whose they were.
            let stopped =
                self.mandoline.served_layout().and_then(|it| stopped_holder(it, step, members));
            let (from, reason) = match stopped {
                Some(task) => (Some(task), Reason::Lost),
                None => (step.from.map(|session| ids[&session]), step.reason),
            };

            let empty = MoveGroup { from, to, reason, slices: 0, share: 0.0, keys: Vec::new() };
            let group = groups.entry((from, to, reason)).or_insert(empty);
            group.slices += 1;
            if total > 0.0 {
                group.share += step.load.units() / total;
            }
            if step.slice.width() == 1 {
                group.keys.push(step.slice.first());
            }
        }

        let mut groups: Vec<MoveGroup> = groups.into_values().collect();
        groups.sort_by(|a, b| b.share.total_cmp(&a.share));
        groups
    }
}

impl Iterator for Rebalancing<'_> {
    type Item = RoundRecord;

    fn next(&mut self) -> Option<RoundRecord> {
        let load = self.intervals.next()?;
        let members = self.fleet.members(self.number);
        let silent = self.fleet.silent(self.number);
        let mut events = self.fleet_events(&members, &silent);
        events.extend(self.hot_key_events(&load, members.len()));

        let round = PolicyRound {
            members: &members,
            previous: self.previous.as_deref(),
            silent: &silent,
            next: &load,
            interval: self.number,
        };
        plan(&mut self.mandoline, &round);
        plan(&mut self.ring, &round);
        let moves = self.move_groups(&members);

        let record = RoundRecord {
            number: self.number,
            tasks: members.iter().map(|member| member.id).collect(),
            events,
            moves,
            mandoline: serve(&mut self.mandoline, &members, &load),
            ring: serve(&mut self.ring, &members, &load),
        };
        self.previous = Some(load);
        self.number += 1;
        Some(record)
    }
}

fn plan(policy: &mut impl CompetingPolicy, round: &PolicyRound<'_>) {
    policy.observe(round);
    policy.plan(round);
}

fn serve(policy: &mut impl CompetingPolicy, members: &[FleetMember], load: &Interval) -> Balance {
    let result = policy.serve(members, load);
    let capacity: u64 = members.iter().map(|member| u64::from(member.capacity)).sum();
    let even = load.total().max(1) as f64 / capacity as f64;
    let of_mean = |(load, member): (&f64, &FleetMember)| load / f64::from(member.capacity) / even;
    Balance {
        loads: result.loads.iter().zip(members).map(of_mean).collect(),
        busiest: imbalance(&result, members, load),
        moved: result.churn.load,
    }
}

/// Returns the stopped task that this move replaces, if it replaces one.
///
/// The move need not have the reason `Lost`: if the planner places a slice and moves it on within
/// the same plan, only the last reason is kept.
fn stopped_holder(before: &Layout, step: &Move, members: &[FleetMember]) -> Option<u32> {
    if step.from.is_some() || step.reason == Reason::Replicate {
        return None;
    }
    let (_, holders) = before.get(step.slice.first());
    holders.iter().copied().find(|id| fleet::index_of(members, *id).is_none())
}

fn ids_only_in(members: &[FleetMember], others: &[FleetMember]) -> Vec<u32> {
    let ids = members.iter().map(|member| member.id);
    ids.filter(|id| fleet::index_of(others, *id).is_none()).collect()
}

/// A key counts as hot above a quarter of a task's mean load, which is plain to see in a chart.
const HOT_PART_OF_TASK: u64 = 4;
/// With fewer requests in a round, a key may be above that threshold by chance.
const HOT_REQUESTS_MIN: u64 = 20;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::contest::Contest;
    use crate::registry::PolicyName;

    fn scenario(words: &str, tasks: u32) -> Scenario {
        Scenario::synthetic(&words.parse().unwrap(), tasks).unwrap()
    }

    #[test]
    fn it_shows_the_same_run_that_a_contest_judges() {
        let scenario = scenario("zipf:1.1,keys=500,rate=500,flash,fail,scale,hetero,late", 5);
        let policies =
            ["mandoline", "ring"].map(|name| name.parse::<PolicyName>().unwrap().factory(None));
        let contest = Contest {
            scenario: &scenario,
            policies: &policies,
            seeds: &[7],
            threads: 1,
            clock: &|| Duration::ZERO,
            progress: &|| {},
        };
        let outcomes = contest.run();

        let rounds: Vec<RoundRecord> = Rebalancing::new(&scenario, 7, None).collect();
        assert_eq!(rounds.len(), scenario.count());
        for round in &rounds {
            for (shown, outcome) in [&round.mandoline, &round.ring].into_iter().zip(&outcomes) {
                let judged = outcome.series[round.number];
                assert_eq!((shown.busiest, shown.moved), (judged.imbalance, judged.load_churn));
                let highest = shown.loads.iter().copied().fold(0.0, f64::max);
                assert!((highest - judged.imbalance.unwrap()).abs() < 1e-9);
            }
        }
    }

    #[test]
    fn a_stopped_task_is_named_as_the_source_of_its_slices() {
        let scenario = scenario("uniform,keys=5000,rate=1000,fail", 4);
        let rounds: Vec<RoundRecord> = Rebalancing::new(&scenario, 1, None).collect();
        let [Event::Stopped(stopped)] = &rounds[20].events[..] else { panic!("{:?}", rounds[20]) };

        let lost = rounds[20].moves.iter().filter(|group| group.reason == Reason::Lost);
        assert!(lost.clone().all(|group| group.from == Some(stopped[0])));
        let share: f64 = lost.map(|group| group.share).sum();
        assert!((0.2..0.3).contains(&share), "one of four tasks had {share} of the load");
        assert_eq!(rounds[40].events, [Event::Joined(stopped.clone())]);
    }

    #[test]
    fn a_slice_that_leaves_a_task_for_its_load_names_that_task() {
        let scenario = scenario("zipf:1.1,keys=500,rate=500,fail", 4);
        let moves = Rebalancing::new(&scenario, 1, None).flat_map(|round| round.moves);
        let for_load: Vec<MoveGroup> = moves.filter(|it| it.reason == Reason::Load).collect();

        assert!(!for_load.is_empty());
        assert!(for_load.iter().all(|group| group.from.is_some()), "{for_load:?}");
    }

    #[test]
    fn a_hot_key_is_announced_once_until_it_cools_down() {
        let hot = SliceKey(7);
        let interval = |requests| {
            let others = (1..=800).map(|n| (SliceKey(n * (u64::MAX / 800)), 1));
            Interval::new(others.chain([(hot, requests)]).collect())
        };
        // With two tasks, the threshold is an eighth of all requests: about 115 for this key.
        let intervals = [0, 200, 100, 200, 10, 200].map(interval).to_vec();
        let scenario = Scenario::recorded("test", intervals, Fleet::steady(2).unwrap());

        let announced = Rebalancing::new(&scenario, 1, None)
            .filter(|round| round.events == [Event::KeyBecameHot { key: hot, share: 0.2 }])
            .map(|round| round.number);
        assert_eq!(announced.collect::<Vec<_>>(), [1, 5]);
    }
}
