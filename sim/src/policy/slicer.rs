//! Slicer's weighted-move algorithm, from its published description (OSDI'16, section 4.4). Open
//! points are decided in Slicer's favour.
//!
//! A round has these steps:
//!
//! 1. Reassign the slices of dead tasks, and keep replicas within bounds.
//! 2. Join cold neighbours while there are more than 50 slices a task.
//! 3. Make the moves with the most gain in balance for the keys they move, up to 9 % of the key
//!    space.
//! 4. Cut hot slices in the middle. The next round measures the halves.
//!
//! Slicer sees the load of slices, but knows no hot keys. The paper leaves these points open:
//!
//! | open point | decision |
//! |---|---|
//! | slices at the start | 50 a task, each task's in one run, so early joins are free |
//! | order of joins | neighbours with the same tasks (they cost nothing), then the coldest pair |
//! | the half of a pair that moves | the one with less load |
//! | does work forced by dead tasks count against 9 %? | no |
//! | cost of a new replica | its share of the slice's keys, as in our key churn; dropping one costs nothing |
//! | "reduction in load imbalance for the tasks affected" | the sum of their reductions above the mean |
//! | weight of a very narrow slice | as if it had 1/(150 n) of the key space; else it would be infinite |
//! | "the coldest task" if it already holds the slice | the coldest of the others |
//! | a move beyond the rest of the budget | is skipped in favour of one that fits |
//! | the end of the moves, besides the budget | the best move gains less than a thousandth of the mean |
//! | cuts of one slice in a round | one, because its halves have not been measured |
//! | tasks with different capacities | load is taken over capacity everywhere, as balancing by CPU time would |
//!
//! The gain matters most. The plainer reading counts only the fullest of the affected tasks, and an
//! earlier study of ours used it. But then a new replica of a widely held slice gains almost
//! nothing. Its holders shed all other slices, and hot replicas end up stuck together. Only a far
//! higher weight for narrow slices helps, and that costs churn.
//!
//! Some facts about the original are unknown. It ran "2.5 times an hour" on average; here it runs
//! in every interval. Its smoothing of the five-minute windows is not described. The limits of 50
//! and 150 may count slices or replicas; here they count slices. Production may have had more
//! features.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::fleet::FleetMember;
use crate::layout::{self, Holders, Layout};
use crate::policy::draft_layout::{DraftLayout, SliceChange};
use crate::policy::{Planner, PolicyRound};

/// The settings of the published algorithm.
#[derive(Clone, Debug, PartialEq)]
pub struct SlicerConfig {
    /// The number of slices for each task at the start.
    pub slices_initial: u32,
    /// Slices are joined while there are more than this many for each task.
    pub slices_min: u32,
    /// Slices are cut while there are fewer than this many for each task.
    pub slices_max: u32,
    /// The share of the key space that weighted moves may reassign in a round.
    pub move_budget: f64,
    /// The share of the key space that joins may reassign in a round.
    pub merge_budget: f64,
    /// A slice is cut if its load is at least this many times the mean.
    pub split_factor: f64,
    /// Weighted moves stop while the load of the fullest task, at capacity 1, is below this. For
    /// CPU time this is a quarter of the hint; for requests it is unset.
    pub suppress_below: Option<f64>,
    /// Weighted moves stop while the fullest task is at most this far above the mean. This is not
    /// in the paper (`slicer+band`).
    pub band: Option<f64>,
    /// The maximum number of tasks for a slice; all of them if unset.
    pub replicas_max: Option<u32>,
}

impl Default for SlicerConfig {
    fn default() -> Self {
        Self {
            slices_initial: 50,
            slices_min: 50,
            slices_max: 150,
            move_budget: 0.09,
            merge_budget: 0.01,
            split_factor: 2.0,
            suppress_below: None,
            band: None,
            replicas_max: None,
        }
    }
}

/// The planners `slicer` and, with a band, `slicer+band`.
#[derive(Clone, Debug)]
pub struct Slicer {
    config: SlicerConfig,
    layout: Option<Layout>,
    // The last reported load of each slice of the layout.
    loads: Vec<f64>,
}

impl Slicer {
    /// Makes the planner with its settings.
    pub fn new(config: SlicerConfig) -> Self {
        Self { config, layout: None, loads: Vec::new() }
    }
}

impl Planner for Slicer {
    fn name(&self) -> String {
        if self.config.band.is_some() { "slicer+band".to_owned() } else { "slicer".to_owned() }
    }

    fn observe(&mut self, round: &PolicyRound<'_>) {
        if let (Some(layout), Some(previous)) = (&self.layout, round.previous) {
            layout::update_loads(layout, &mut self.loads, previous, round.silent);
        }
    }

    fn plan(&mut self, round: &PolicyRound<'_>) {
        let layout = self.layout.take().unwrap_or_else(|| even(&self.config, round.members));
        self.loads.resize(layout.count(), 0.0);
        let mut draft = DraftLayout::new(round.members, &layout, &self.loads);
        repair_replicas(&self.config, &mut draft);
        if round.previous.is_some() {
            merge(&self.config, &mut draft);
            make_moves(&self.config, &mut draft);
            split(&self.config, &mut draft);
        }
        let (layout, loads) = draft.layout();
        self.layout = Some(layout);
        self.loads = loads;
    }

    fn layout(&self) -> Layout {
        self.layout.clone().expect("a layout is asked for after a plan")
    }
}

/// Cuts the key space evenly, with the slices of each task in one run.
fn even(config: &SlicerConfig, members: &[FleetMember]) -> Layout {
    let slices = members.len() * config.slices_initial.max(1) as usize;
    layout::even(slices, |at| Holders::from(members[at * members.len() / slices].id))
}

/// Repairs slices without a task, or with too few or too many.
fn repair_replicas(config: &SlicerConfig, draft: &mut DraftLayout) {
    let max_replicas = config.replicas_max.map_or(usize::MAX, |max_replicas| max_replicas as usize);
    // The heaviest slices come first, so the light ones even out the rest.
    let mut slices: Vec<u32> = draft.chain().collect();
    slices.retain(|slice| !(1..=max_replicas).contains(&draft.slice(*slice).holders.len()));
    slices.sort_by(|a, b| draft.slice(*b).load.total_cmp(&draft.slice(*a).load));
    slices.into_iter().for_each(|slice| draft.clamp_replicas(slice, 1, max_replicas));
}

/// Joins cold neighbours.
fn merge(config: &SlicerConfig, draft: &mut DraftLayout) {
    let tasks = draft.tasks().len();
    let total: f64 = draft.tasks().iter().map(|task| task.load).sum();
    let floor = config.slices_min as usize * tasks;
    if draft.slice_count <= floor {
        return;
    }

    let mut pairs: BinaryHeap<Reverse<MergeCandidate>> =
        draft.chain().filter_map(|slice| MergeCandidate::of(draft, slice)).map(Reverse).collect();
    let mut spent = 0.0;
    while let Some(Reverse(pair)) = pairs.pop() {
        if draft.slice_count <= floor {
            break;
        }
        // Pairs that changed were added again.
        if draft.slice(pair.left).is_joined
            || MergeCandidate::of(draft, pair.left).as_ref() != Some(&pair)
        {
            continue;
        }

        let right = draft.next(pair.left).expect("a pair has a right half");
        let a = draft.slice(pair.left);
        let b = draft.slice(right);
        let load = a.load + b.load;
        if load >= total / draft.slice_count as f64 {
            continue;
        }

        if pair.has_cost {
            let (moved_slice, to) = if a.load <= b.load { (pair.left, b) } else { (right, a) };
            let moved = draft.slice(moved_slice);
            let new_holders = to.holders.iter().filter(|task| !moved.holds(**task)).count();
            let churn = moved.width() * new_holders as f64 / to.holders.len() as f64;
            let fullest = draft.hottest().next().map_or(0.0, |task| draft.task(task).fullness());
            let gain = moved.load / to.holders.len() as f64;
            let is_overfull = |task: &u32| {
                let held = draft.task(*task);
                !moved.holds(*task) && (held.load + gain) / held.capacity > fullest
            };
            if spent + churn > config.merge_budget || to.holders.iter().any(is_overfull) {
                continue;
            }
            spent += churn;
            let holders = to.holders.clone();
            draft.assign(moved_slice, holders);
        }

        draft.join(pair.left);
        let left = draft.slice(pair.left).previous;
        pairs.extend(
            [left, Some(pair.left)]
                .into_iter()
                .flatten()
                .filter_map(|slice| MergeCandidate::of(draft, slice).map(Reverse)),
        );
    }
}

/// Two neighbours that may be joined; the best pair comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MergeCandidate {
    // Pairs without cost come first: false sorts before true.
    has_cost: bool,
    load_bits: u64,
    left: u32,
    last: u64,
}

impl MergeCandidate {
    fn of(draft: &DraftLayout, left: u32) -> Option<Self> {
        let a = draft.slice(left);
        let b = draft.slice(draft.next(left)?);
        let is_free =
            a.holders.len() == b.holders.len() && a.holders.iter().all(|task| b.holds(*task));
        let load_bits = (a.load + b.load).to_bits();
        Some(Self { has_cost: !is_free, load_bits, left, last: b.last })
    }
}

/// Makes the moves with the most gain for the keys they move, each time from the fullest task.
fn make_moves(config: &SlicerConfig, draft: &mut DraftLayout) {
    let mean = draft.tasks().iter().map(|task| task.load).sum::<f64>() / draft.tasks().len() as f64;
    let steps = draft.tasks().len() * STEPS_PER_TASK;
    let mut spent = 0.0;
    for _ in 0..steps {
        let hottest = draft.hottest().next().expect("there are tasks");
        let fullness = draft.task(hottest).fullness();
        let is_balanced = config.band.is_some_and(|band| fullness <= (1.0 + band) * mean)
            || config.suppress_below.is_some_and(|threshold| fullness < threshold);
        if is_balanced || mean <= 0.0 {
            return;
        }
        let Some(best) = best_move(config, draft, hottest, mean, config.move_budget - spent) else {
            return;
        };
        spent += best.churn;
        draft.apply(best.slice, hottest, best.change);
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct WeightedMove {
    slice: u32,
    change: SliceChange,
    churn: f64,
    weight: f64,
}

/// Finds the change with the most gain for the keys it moves, among the slices of the fullest task.
fn best_move(
    config: &SlicerConfig,
    draft: &DraftLayout,
    hottest: u32,
    mean: f64,
    budget: f64,
) -> Option<WeightedMove> {
    let tasks = draft.tasks().len();
    let max_replicas =
        config.replicas_max.map_or(usize::MAX, |max_replicas| max_replicas as usize).min(tasks);
    let narrow = 1.0 / (config.slices_max as usize * tasks) as f64;
    let mut best: Option<WeightedMove> = None;
    for &slice in &draft.task(hottest).slices {
        let held = draft.slice(slice);
        let replicas = held.holders.len();
        let coldest = draft.coldest_without(slice);
        let changes = [
            coldest.map(SliceChange::Reassign),
            if replicas < max_replicas { coldest.map(SliceChange::Replicate) } else { None },
            (replicas > 1).then_some(SliceChange::Remove),
        ];
        for change in changes.into_iter().flatten() {
            let churn = match change {
                SliceChange::Reassign(_) => held.width() / replicas as f64,
                SliceChange::Replicate(_) => held.width() / (replicas + 1) as f64,
                SliceChange::Remove => 0.0,
            };
            let relief = relief(draft, slice, change, hottest, mean);
            // The fullest affected task must become less full, too.
            if relief.fullest < GAIN_MIN || relief.everyone < GAIN_MIN || churn > budget {
                continue;
            }
            let weight = relief.everyone / churn.max(narrow);
            // On a tie, the lower slice wins, then its first change.
            let is_better = best.is_none_or(|best| {
                let lower = held.first < draft.slice(best.slice).first;
                weight > best.weight || weight == best.weight && lower
            });
            if is_better {
                best = Some(WeightedMove { slice, change, churn, weight });
            }
        }
    }
    best
}

/// The reduction of the imbalance among the affected tasks, as shares of the mean.
struct ImbalanceDrop {
    fullest: f64,
    everyone: f64,
}

fn relief(
    draft: &DraftLayout,
    slice: u32,
    change: SliceChange,
    hottest: u32,
    mean: f64,
) -> ImbalanceDrop {
    let held = draft.slice(slice);
    let replicas = held.holders.len();
    let each = held.load_per_replica();
    let (after, leaves, joins) = match change {
        SliceChange::Reassign(to) => (each, Some(hottest), Some(to)),
        SliceChange::Replicate(to) => (held.load / (replicas + 1) as f64, None, Some(to)),
        SliceChange::Remove => (held.load / (replicas - 1) as f64, Some(hottest), None),
    };

    let mut worst = 0.0_f64;
    let mut worst_after = 0.0_f64;
    let mut everyone = 0.0;
    let mut affect = |task: u32, gain: f64| {
        let task = draft.task(task);
        let fullness_before = task.fullness();
        let fullness_after = (task.load + gain) / task.capacity;
        worst = worst.max(fullness_before);
        worst_after = worst_after.max(fullness_after);
        everyone += (fullness_before - mean).max(0.0) - (fullness_after - mean).max(0.0);
    };
    for task in &held.holders {
        if leaves == Some(*task) {
            affect(*task, -each);
        } else if after != each {
            affect(*task, after - each);
        }
    }
    if let Some(task) = joins {
        affect(task, after);
    }
    ImbalanceDrop { fullest: (worst - worst_after) / mean, everyone: everyone / mean }
}

/// Cuts hot slices in the middle.
fn split(config: &SlicerConfig, draft: &mut DraftLayout) {
    let total: f64 = draft.tasks().iter().map(|task| task.load).sum();
    let hot = config.split_factor * total / draft.slice_count as f64;
    let max_slices = config.slices_max as usize * draft.tasks().len();
    let mut slices: Vec<u32> = draft.chain().collect();
    slices.retain(|slice| {
        let slice = draft.slice(*slice);
        slice.load > 0.0 && slice.load >= hot && slice.first < slice.last
    });
    slices.sort_by(|a, b| draft.slice(*b).load.total_cmp(&draft.slice(*a).load));
    for slice in slices.into_iter().take(max_slices.saturating_sub(draft.slice_count)) {
        let held = draft.slice(slice);
        let middle = held.first + (held.last - held.first) / 2 + 1;
        let half = held.load / 2.0;
        draft.cut(slice, middle, half);
    }
}

/// The least gain of a move, as a share of the mean load. Without it the planner would chase noise
/// with narrow slices, which hardly use the budget.
const GAIN_MIN: f64 = 1e-3;
/// The maximum number of moves in a round for each task. 9 % of the key space is nine slices of
/// average width, and hot ones are narrower.
const STEPS_PER_TASK: usize = 50;

#[cfg(test)]
mod tests {
    use mandoline_core::model::key_hash::SliceKey;

    use super::*;
    use crate::interval::Interval;
    use crate::policy::draft_layout::tests::{PART, draft, layout, members, slices};
    use crate::policy::planned;

    fn config() -> SlicerConfig {
        SlicerConfig::default()
    }

    /// Sixteen slices of a 16th each: eight with a load of 10 on task 0, eight with 2 on task 1.
    fn lopsided() -> DraftLayout {
        let slice =
            |at: u64| if at < 8 { (at * 16, 10.0, &[0][..]) } else { (at * 16, 2.0, &[1][..]) };
        draft(2, &(0..16).map(slice).collect::<Vec<_>>())
    }

    fn loads(draft: &DraftLayout) -> Vec<f64> {
        draft.tasks().iter().map(|task| task.load).collect()
    }

    #[test]
    fn the_budget_stops_moves() {
        // The loads are 80 and 16, with a mean of 48. One slice is 6.25 % of the key space, so 9 %
        // pays for one and 13 % for two.
        for (budget, after) in [(0.09, [70.0, 26.0]), (0.13, [60.0, 36.0]), (0.0, [80.0, 16.0])] {
            let mut draft = lopsided();
            make_moves(&SlicerConfig { move_budget: budget, ..config() }, &mut draft);
            assert_eq!(loads(&draft), after, "budget {budget}");
        }
        // Without a limit on keys, three slices move. A fourth would turn 50 and 46 into 40 and 56.
        let mut draft = lopsided();
        make_moves(
            &SlicerConfig { move_budget: 1.0, replicas_max: Some(1), ..config() },
            &mut draft,
        );
        assert_eq!(loads(&draft), [50.0, 46.0]);
    }

    #[test]
    fn a_move_is_weighed_by_its_gain_for_the_keys_it_moves() {
        // Both slices would gain as much, but the second is an eighth as wide.
        let slices_before: [(u64, f64, &[u32]); 4] =
            [(0, 30.0, &[0]), (128, 30.0, &[0]), (144, 30.0, &[0]), (160, 0.0, &[1])];
        let mut draft = draft(2, &slices_before);
        let best = best_move(&config(), &draft, 0, 45.0, 1.0).unwrap();
        // From 90 and 0 to 60 and 30: a gain of 30 in 45 for a 16th of the keys.
        assert_eq!((best.slice, best.change, best.churn), (1, SliceChange::Reassign(1), 0.0625));
        assert!((best.weight - 30.0 / 45.0 * 16.0).abs() < 1e-9);
        make_moves(&config(), &mut draft);
        assert_eq!(loads(&draft), [60.0, 30.0], "and no other fits into what is left of 9 %");
    }

    #[test]
    fn a_slice_too_hot_for_one_task_is_replicated_and_let_go_again() {
        let hot: [(u64, f64, &[u32]); 2] = [(0, 90.0, &[0]), (1, 10.0, &[1])];
        let mut a = draft(2, &hot);
        make_moves(&config(), &mut a);
        assert_eq!(slices(&a)[0].2, [0, 1]);
        let mut a = draft(2, &hot);
        make_moves(&SlicerConfig { replicas_max: Some(1), ..config() }, &mut a);
        assert_eq!(slices(&a)[0].2, [0], "unless the job has one replica");
        // The tasks have 50 + 40 and 50. Without the replica they would have 40 and 100, which is
        // worse. With 10 in place of 100 it is better.
        let both = |hot: f64| draft(2, &[(0, hot, &[0, 1]), (1, 40.0, &[0])]);
        let best = |hot: f64| best_move(&config(), &both(hot), 0, (hot + 40.0) / 2.0, 0.0);
        assert_eq!(best(100.0), None);
        assert_eq!(best(10.0).map(|best| best.change), Some(SliceChange::Remove));
    }

    #[test]
    fn a_move_is_judged_by_the_tasks_that_it_affects() {
        // Tasks 0 and 1 are equally full and share a slice. Task 1 stays as full, but helping task
        // 0 still counts.
        let slices_before: [(u64, f64, &[u32]); 4] =
            [(0, 20.0, &[0, 1]), (1, 90.0, &[0]), (128, 90.0, &[1]), (192, 0.0, &[2])];
        let draft = draft(3, &slices_before);
        let moved = relief(&draft, 0, SliceChange::Reassign(2), 0, 100.0 * 2.0 / 3.0);
        assert!((moved.fullest - 0.15).abs() < 1e-9 && (moved.everyone - 0.15).abs() < 1e-9);
        // A replica on task 2 helps both by 10 - 20/3 each.
        let replica = relief(&draft, 0, SliceChange::Replicate(2), 0, 100.0 * 2.0 / 3.0);
        assert!((replica.fullest - 0.05).abs() < 1e-9 && (replica.everyone - 0.1).abs() < 1e-9);
    }

    /// Four slices, the two in the middle a 256th wide: 50 on task 0, then 4 on task 1, 2 on task
    /// 0, and 40 on task 1.
    fn joinable(middle: [f64; 2], right: u64) -> DraftLayout {
        let middle_at = 128;
        draft(
            2,
            &[
                (0, 50.0, &[0]),
                (middle_at, middle[0], &[1]),
                (middle_at + 1, middle[1], &[0]),
                (middle_at + 1 + right, 40.0, &[1]),
            ],
        )
    }

    #[test]
    fn cold_neighbours_join_on_all_four_conditions() {
        let one = SlicerConfig { slices_min: 1, ..config() };
        let join = |config: &SlicerConfig, mut draft: DraftLayout| {
            merge(config, &mut draft);
            slices(&draft)
        };
        // The mean slice load is 24. The colder of the pair, with 2, moves to task 1.
        let joined = [(0.0, 50.0, vec![0]), (128.0, 6.0, vec![1]), (130.0, 40.0, vec![1])];
        assert_eq!(join(&one, joinable([4.0, 2.0], 1)), joined);
        // (a) No join, because there are at most 2 slices a task.
        assert_eq!(
            join(&SlicerConfig { slices_min: 2, ..config() }, joinable([4.0, 2.0], 1)).len(),
            4
        );
        // (b) No join, because 20 + 10 exceeds the mean slice load.
        assert_eq!(join(&one, joinable([20.0, 10.0], 1)).len(), 4);
        // (c) No join, because task 0 would have 50 + 4 + 2, more than any other.
        assert_eq!(join(&one, joinable([2.0, 4.0], 1)).len(), 4);
        // (d) No join, because four 256ths are more than 1 % of the key space.
        assert_eq!(join(&one, joinable([4.0, 2.0], 4)).len(), 4);
        let more = SlicerConfig { merge_budget: 0.02, ..one };
        assert_eq!(join(&more, joinable([4.0, 2.0], 4)).len(), 3);
    }

    #[test]
    fn neighbours_with_one_task_join_at_no_cost() {
        let mut draft = draft(2, &[(0, 1.0, &[0]), (128, 2.0, &[0]), (192, 97.0, &[1])]);
        merge(&SlicerConfig { slices_min: 1, merge_budget: 0.0, ..config() }, &mut draft);
        assert_eq!(slices(&draft), [(0.0, 3.0, vec![0]), (192.0, 97.0, vec![1])]);
    }

    #[test]
    fn a_slice_is_cut_in_the_middle_from_twice_the_mean_on() {
        // The mean is 15.
        let slices_before: [(u64, f64, &[u32]); 4] =
            [(0, 30.0, &[0]), (64, 10.0, &[0]), (128, 10.0, &[1]), (192, 10.0, &[1])];
        let mut a = draft(2, &slices_before);
        split(&config(), &mut a);
        assert_eq!(slices(&a)[..2], [(0.0, 15.0, vec![0]), (32.0, 15.0, vec![0])]);
        assert_eq!(a.slice_count, 5);
        for full in [
            SlicerConfig { slices_max: 2, ..config() },
            SlicerConfig { split_factor: 2.1, ..config() },
        ] {
            let mut a = draft(2, &slices_before);
            split(&full, &mut a);
            assert_eq!(a.slice_count, 4);
        }
    }

    #[test]
    fn nothing_moves_below_a_quarter_of_the_hint_or_within_the_band() {
        // The loads are 80 and 16, with a mean of 48: 80 is 1.67 of it.
        let still = |config: SlicerConfig| {
            let mut draft = lopsided();
            make_moves(&config, &mut draft);
            loads(&draft) == [80.0, 16.0]
        };
        assert!(still(SlicerConfig { suppress_below: Some(0.25 * 321.0), ..config() }));
        assert!(!still(SlicerConfig { suppress_below: Some(0.25 * 320.0), ..config() }));
        assert!(still(SlicerConfig { band: Some(0.67), ..config() }));
        assert!(!still(SlicerConfig { band: Some(0.10), ..config() }));
    }

    fn plan(slicer: &mut Slicer, members: &[FleetMember], previous: Option<&Interval>) -> Layout {
        let next = Interval::default();
        let round = PolicyRound { members, previous, silent: &[], next: &next, interval: 0 };
        slicer.observe(&round);
        slicer.plan(&round);
        slicer.layout()
    }

    #[test]
    fn the_key_space_is_divided_evenly_at_first() {
        let mut slicer = Slicer::new(SlicerConfig { slices_initial: 2, ..config() });
        let even = plan(&mut slicer, &members(2), None);
        assert_eq!(
            even,
            layout(&[(0, 0.0, &[0]), (64, 0.0, &[0]), (128, 0.0, &[1]), (192, 0.0, &[1])])
        );
    }

    #[test]
    fn what_the_dead_held_goes_elsewhere_whatever_the_budget() {
        let mut slicer =
            Slicer::new(SlicerConfig { move_budget: 0.0, merge_budget: 0.0, ..config() });
        let before = plan(&mut slicer, &members(4), None);
        let even = (0..256).map(|part| (SliceKey(part * PART), 1)).collect();
        let after = plan(&mut slicer, &members(3), Some(&Interval::new(even)));
        let of =
            |layout: &Layout, id: u32| layout.iter().filter(|(_, held)| held.contains(&id)).count();
        assert_eq!([0, 1, 2, 3].map(|id| of(&before, id)), [50; 4]);
        assert_eq!(of(&after, 3), 0);
        let churn = layout::churn(&before, &after, &Interval::default());
        assert!((churn.keys - 0.25).abs() < 1e-9, "{churn:?}");
    }

    #[test]
    fn odd_loads_and_fleets_are_planned_for() {
        let one = Interval::new(vec![(SliceKey(u64::MAX), 1_000_000)]);
        let ends = Interval::new(vec![(SliceKey(0), 1), (SliceKey(u64::MAX), u64::MAX / 2)]);
        let none = Interval::default();
        let mut policy = planned(Slicer::new(config()));
        let mut previous = None;
        for (count, next) in [(1, &one), (5, &ends), (70, &none), (70, &one), (2, &one), (2, &none)]
        {
            let members = members(count);
            let silent: Vec<u32> = (0..count / 3).collect();
            let round =
                PolicyRound { members: &members, previous, silent: &silent, next, interval: 0 };
            policy.observe(&round);
            policy.plan(&round);
            assert_eq!(policy.serve(&members, next).unserved, 0.0, "{count} tasks");
            previous = Some(next);
        }
    }
}
