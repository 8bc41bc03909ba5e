//! `+spill`: the layout of any planner, with callers that pass over tasks above the cap, request by
//! request.
//!
//! The planner sees the same load as without spill: requests for a slice count for it, even if
//! another task served them. Churn is load on a task that neither held nor served the key in the
//! interval before.

use std::collections::{HashMap, HashSet};

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::time::Time;
use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::callers::{CallerModel, Callers, chunks};
use crate::fleet::{self, FleetMember};
use crate::interval::Interval;
use crate::layout::{self, Holders, Layout, LayoutChurn};
use crate::policy::{CompetingPolicy, IntervalResult, Planner, PolicyRound};

/// A planner with spill on the request path.
#[derive(Debug)]
pub struct SpillPolicy<P> {
    planner: P,
    callers: Callers,
    model: CallerModel,
    prng: SplitMix64,
    // The number of finished intervals.
    interval: u32,
    before: Option<PreviousRound>,
}

/// The holders and the spilled keys of the interval before.
#[derive(Debug)]
struct PreviousRound {
    layout: Layout,
    // Keys with the ids of tasks that served them without holding them.
    spilled: HashSet<(SliceKey, u32)>,
}

impl<P: Planner> SpillPolicy<P> {
    /// Adds spill above a cap to a planner.
    pub fn new(planner: P, cap: Ratio, model: CallerModel, seed: u64) -> Self {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let callers = Callers::new(model, cap, prng.next_u64());
        Self { planner, callers, model, prng, interval: 0, before: None }
    }
}

impl<P: Planner> CompetingPolicy for SpillPolicy<P> {
    fn name(&self) -> String {
        format!("{}+spill", self.planner.name())
    }

    fn observe(&mut self, round: &PolicyRound<'_>) {
        self.planner.observe(round);
    }

    fn plan(&mut self, round: &PolicyRound<'_>) {
        self.planner.plan(round);
    }

    fn serve(&mut self, members: &[FleetMember], interval: &Interval) -> IntervalResult {
        self.callers.set_members(members);
        let layout = self.planner.layout();
        let holder_indexes = holder_indexes(&layout, members);
        let slices: Vec<usize> =
            interval.loads().iter().map(|(key, _)| layout.index_of(*key)).collect();

        let chunks = chunks(interval, members.len(), &mut self.prng);
        let start_nanos = self.model.round.as_nanos() as u64 * u64::from(self.interval);
        let gap_nanos = self.model.round.as_nanos() as f64 / chunks.len().max(1) as f64;
        let mut result =
            IntervalResult { loads: vec![0.0; members.len()], ..IntervalResult::default() };
        let mut cost_by_key_and_task: HashMap<(u32, u32), u64> = HashMap::new();
        let mut unserved = 0;
        for (number, chunk) in chunks.iter().enumerate() {
            let now = Time::from_nanos(start_nanos + (number as f64 * gap_nanos) as u64);
            let holders = &holder_indexes[slices[chunk.key_index as usize]];
            if holders.is_empty() {
                unserved += chunk.cost;
                continue;
            }
            let key = interval.loads()[chunk.key_index as usize].0;
            let task_index = self.callers.send(now, key, holders, chunk.cost);
            result.loads[task_index as usize] += chunk.cost as f64;
            *cost_by_key_and_task.entry((chunk.key_index, task_index)).or_default() += chunk.cost;
        }

        let mut spilled = HashSet::new();
        let mut moved_load = 0;
        for ((key_index, task_index), cost) in cost_by_key_and_task {
            let key = interval.loads()[key_index as usize].0;
            let id = members[task_index as usize].id;
            if !layout.value_at(slices[key_index as usize]).contains(&id) {
                spilled.insert((key, id));
            }
            if self.before.as_ref().is_some_and(|before| !before.held_or_served(key, id)) {
                moved_load += cost;
            }
        }

        let total = interval.total().max(1) as f64;
        if let Some(before) = &self.before {
            let moved = layout::churn(&before.layout, &layout, interval);
            result.churn = LayoutChurn { load: moved_load as f64 / total, ..moved };
        }
        result.unserved = unserved as f64 / total;

        self.interval += 1;
        self.before = Some(PreviousRound { layout, spilled });
        result
    }

    fn slices(&self) -> usize {
        self.before.as_ref().map_or(0, |before| before.layout.count())
    }
}

impl PreviousRound {
    fn held_or_served(&self, key: SliceKey, id: u32) -> bool {
        self.layout.get(key).1.contains(&id) || self.spilled.contains(&(key, id))
    }
}

/// Returns the holders of each slice, as indexes of the living tasks.
fn holder_indexes(layout: &Layout, members: &[FleetMember]) -> Vec<Vec<u32>> {
    let task_index = |id: &u32| fleet::index_of(members, *id).map(|task_index| task_index as u32);
    let holder_indexes =
        |(_, holders): (Slice, &Holders)| holders.iter().filter_map(task_index).collect();
    layout.iter().map(holder_indexes).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::contest::imbalance;
    use crate::interval;
    use crate::percentile::Percentiles;
    use crate::policy::bounded_ring::BoundedRing;
    use crate::policy::static_split::StaticSplit;
    use crate::replay::LoadReplay;

    const CAP: Ratio = Ratio::percent(115);

    fn members(count: u32) -> Vec<FleetMember> {
        let member = |id| FleetMember { id, capacity: 1_000, revision: 0 };
        (0..count).map(member).collect()
    }

    /// Returns the imbalances and the mean churn. Intervals with hardly one request for each task
    /// do not count, such as the last one of a trace.
    fn run(
        policy: &mut dyn CompetingPolicy,
        intervals: &[Interval],
        members: &[FleetMember],
    ) -> (Percentiles, f64) {
        let mut imbalances = Vec::new();
        let mut churn = 0.0;
        for (interval, next) in intervals.iter().enumerate() {
            let previous = interval.checked_sub(1).map(|before| &intervals[before]);
            let round = PolicyRound { members, previous, silent: &[], next, interval };
            policy.observe(&round);
            policy.plan(&round);
            let served = policy.serve(members, next);
            churn += served.churn.load;
            if next.total() >= 10 * members.len() as u64 {
                imbalances.extend(imbalance(&served, members, next));
            }
        }
        (Percentiles::of(imbalances).unwrap(), churn / intervals.len() as f64)
    }

    #[test]
    #[ignore = "needs recorded traces"]
    fn recorded_traces_stay_below_the_cap_for_less_churn_than_a_bounded_ring() {
        check(&[
            ("azure_functions_d1", 300, 20),
            ("mooncake_conversation_session", 60, 8),
            ("cache2k_web12", 900, 5),
            ("nasa_http_19950801", 900, 5),
        ]);
    }

    #[test]
    #[ignore = "needs recorded traces"]
    fn recorded_large_traces_stay_below_the_cap_for_less_churn_than_a_bounded_ring() {
        check(&[
            ("mooncake_conversation_kv", 60, 16),
            ("arc_oltp_pages", 30, 20),
            ("cache2k_orm_busy", 30, 50),
        ]);
    }

    /// Uses the worst planner, one that never moves a slice, so spill does all the work.
    fn check(traces: &[(&str, u64, u32)]) {
        for (name, seconds, tasks) in traces {
            let path = crate::recorded_traces::trace(&format!("{name}.tsv.zst"));
            let events = LoadReplay::open(&path, None).unwrap();
            let length = Duration::from_secs(*seconds);
            let intervals = interval::cut(events, length, usize::MAX).unwrap();
            let members = members(*tasks);
            let mut spilling =
                SpillPolicy::new(StaticSplit::default(), CAP, CallerModel::default(), 1);
            let (imbalance, churn) = run(&mut spilling, &intervals, &members);
            let mut ring = BoundedRing::new(100, 1.15, 1);
            let (_, ring_churn) = run(&mut ring, &intervals, &members);
            println!("{name}: {imbalance:?}, churn {churn:.4}, of the ring {ring_churn:.4}");
            assert!(imbalance.p99 <= 1.20, "{name}: {imbalance:?}");
            assert!(churn <= ring_churn, "{name}: {churn}, of the ring {ring_churn}");
        }
    }

    #[test]
    fn load_that_fits_stays_with_those_who_hold_it() {
        let loads: Vec<_> = (0..4_000_u64).map(|n| (SliceKey(n << 52), 5)).collect();
        let intervals = vec![Interval::new(loads); 5];
        let mut policy = SpillPolicy::new(StaticSplit::default(), CAP, CallerModel::default(), 1);
        let (imbalance, churn) = run(&mut policy, &intervals, &members(4));
        // The rest is chance: one of four callers cannot know at once that the others send less.
        assert!(imbalance.max <= 1.05 && churn <= 0.015, "{imbalance:?}, {churn}");
    }

    #[test]
    fn a_key_that_spills_stays_where_it_went() {
        // A third of the load is one key. That is too much for one of five tasks, and the same in
        // each interval.
        let mut loads: Vec<_> =
            (0..5_000_u64).map(|n| (SliceKey(n * (u64::MAX / 5_000)), 2)).collect();
        loads[10].1 = 5_000;
        let intervals = vec![Interval::new(loads); 20];
        let mut policy = SpillPolicy::new(StaticSplit::default(), CAP, CallerModel::default(), 1);
        let (imbalance, churn) = run(&mut policy, &intervals, &members(5));
        assert!(imbalance.max <= 1.17, "{imbalance:?}");
        // A sixth of the load spills. After the first interval it goes to the same tasks as before.
        assert!(churn < 0.03, "{churn}");
    }

    #[test]
    fn a_slice_that_nobody_holds_goes_unserved() {
        struct Nobody;
        impl Planner for Nobody {
            fn name(&self) -> String {
                "nobody".to_owned()
            }
            fn plan(&mut self, _: &PolicyRound<'_>) {}
            fn layout(&self) -> Layout {
                layout::even(2, |slice| Holders::from(if slice == 0 { 0 } else { 9 }))
            }
        }
        let interval = Interval::new(vec![(SliceKey(1), 30), (SliceKey(u64::MAX), 10)]);
        let mut policy = SpillPolicy::new(Nobody, CAP, CallerModel::default(), 1);
        assert_eq!(policy.serve(&members(2), &interval).unserved, 0.25);
        assert_eq!(policy.name(), "nobody+spill");
    }
}
