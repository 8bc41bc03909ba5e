//! Gives the re-implementation the inputs of Dicer's own code, and compares the results.
//!
//! Each round of the recording has a load map, finer than our slices, with its own tolerance,
//! bounds and tasks. Two measures follow the recording and differ from those of this crate. The
//! spread includes the reserved load. Churn counts each new replica of a key, even if it replaces
//! one of another task.

use mandoline_core::model::key_hash::SliceKey;
use serde::Deserialize;

use super::{Dicer, DicerConfig, initial_layout};
use crate::fleet::{self, FleetMember};
use crate::interval::Interval;
use crate::layout::{self, Layout};
use crate::percentile::Percentiles;
use crate::policy::{Planner, PolicyRound};

#[derive(Deserialize)]
struct Recorded {
    resources: Vec<String>,
    load_map: Vec<(String, f64)>,
    max_load_hint: f64,
    tolerance: f64,
    reservation_ratio: f64,
    churn_penalty: f64,
    min_replicas: u32,
    max_replicas: u32,
    dicer: Answer,
}

#[derive(Deserialize)]
struct Answer {
    over: f64,
    under: f64,
    churn_add: f64,
    churn_rem: f64,
    churn_lb: f64,
    slices: f64,
    replicas: f64,
}

/// One unit of load in the recording, in ours.
const UNITS: f64 = 1e6;
/// Each run of the load map becomes this many keys: so many that none of them is a top key.
const KEYS_A_RUN: u64 = 256;

impl Recorded {
    fn config(&self) -> DicerConfig {
        DicerConfig {
            tolerance: self.tolerance,
            max_load_hint: Some(self.max_load_hint * UNITS),
            reservation: self.reservation_ratio,
            churn_penalty: self.churn_penalty,
            replicas_min: self.min_replicas,
            replicas_max: Some(self.max_replicas),
            targets: usize::MAX,
            ..DicerConfig::default()
        }
    }

    fn members(&self) -> Vec<FleetMember> {
        let member = |name: &String| {
            let id = name.strip_prefix("resource").unwrap().parse().unwrap();
            FleetMember { id, capacity: 1_000, revision: 0 }
        };
        let mut members: Vec<FleetMember> = self.resources.iter().map(member).collect();
        members.sort_by_key(|member| member.id);
        members
    }

    /// Returns the load map as keys, spread evenly over each run. A run of a single key is a hot
    /// key.
    fn interval(&self) -> Interval {
        let firsts: Vec<u64> = self.load_map.iter().map(|run| slice_key_of(&run.0)).collect();
        let mut keys = Vec::new();
        for (at, (_, load)) in self.load_map.iter().enumerate() {
            let first = firsts[at];
            let until = firsts.get(at + 1).copied().unwrap_or(u64::MAX);
            let parts = KEYS_A_RUN.min(until.saturating_sub(first)).max(1);
            let step = until.saturating_sub(first) / parts;
            let each = (load * UNITS / parts as f64) as u64;
            keys.extend((0..parts).map(|nth| (SliceKey(first + nth * step + step / 2), each)));
        }
        Interval::new(keys)
    }
}

/// Returns the place of a key of the recording: its first eight bytes, or one more if it is longer.
fn slice_key_of(hex: &str) -> u64 {
    let head = format!("{:0<16}", &hex[..hex.len().min(16)]);
    u64::from_str_radix(&head, 16).unwrap() + u64::from(hex.len() > 16)
}

/// The compared figures: over, under, churn, slices, replicas.
type Figures = [f64; 5];

fn figures(round: &Recorded, before: &Layout, after: &Layout, previous: &Interval) -> Figures {
    let members = round.members();
    let hint = round.max_load_hint * UNITS;
    let reserved = round.reservation_ratio * hint * members.len() as f64;
    let (mut loads, _) = layout::task_loads(after, previous, &members);
    for (slice, held) in after.iter() {
        let share = slice.width() as f64 / 2.0_f64.powi(64) / held.len() as f64;
        for id in held.iter() {
            loads[fleet::index_of(&members, *id).unwrap()] += share * reserved;
        }
    }
    let mean = loads.iter().sum::<f64>() / loads.len() as f64;
    let max = loads.iter().copied().fold(0.0, f64::max);
    let min = loads.iter().copied().fold(f64::MAX, f64::min);
    let mut gained = 0.0;
    for (key, load) in previous.loads() {
        let held = before.get(*key).1;
        let holds = after.get(*key).1;
        for id in holds.iter() {
            let had = if held.contains(id) { 1.0 / held.len() as f64 } else { 0.0 };
            gained += (1.0 / holds.len() as f64 - had).max(0.0) * *load as f64;
        }
    }
    let replicas: usize = after.iter().map(|(_, held)| held.len()).sum();
    let churn = gained / previous.total() as f64;
    [(max - mean) / hint, (mean - min) / hint, churn, after.count() as f64, replicas as f64]
}

#[test]
#[ignore = "needs recorded traces"]
fn recorded_answers_are_like_those_of_the_original() {
    let path = crate::recorded_traces::trace("dicer_chaos_seed1.jsonl.zst");
    let text = zstd::decode_all(std::fs::File::open(path).unwrap()).unwrap();
    let text = String::from_utf8(text).unwrap();
    let mut ours: Vec<Figures> = Vec::new();
    let mut theirs: Vec<Figures> = Vec::new();
    let mut dicer = Dicer::new(DicerConfig::default());
    // All thousand rounds give the same picture, but take a minute in a debug build. Their medians
    // are .0160 and .0137 over the mean, and a churn of .546 and .552.
    for line in text.lines().take(60) {
        let round: Recorded = serde_json::from_str(line).unwrap();
        let members = round.members();
        let previous = round.interval();
        dicer.config = round.config();
        let before = dicer.layout.take().unwrap_or_else(|| initial_layout(&dicer.config, &members));
        dicer.loads.resize(before.count(), 0.0);
        dicer.layout = Some(before.clone());
        let silent = &[][..];
        let next = &previous;
        let input =
            PolicyRound { members: &members, previous: Some(&previous), silent, next, interval: 1 };
        dicer.observe(&input);
        dicer.plan(&input);
        ours.push(figures(&round, &before, &dicer.layout(), &previous));
        let original = round.dicer;
        let churn = original.churn_add + original.churn_rem + original.churn_lb;
        theirs.push([original.over, original.under, churn, original.slices, original.replicas]);
    }
    let near =
        [("over", 0.005), ("under", 0.005), ("churn", 0.03), ("slices", 8.0), ("replicas", 8.0)];
    for (at, (name, allowed)) in near.into_iter().enumerate() {
        let percentiles = |figures: &[Figures]| {
            Percentiles::of(figures.iter().map(|figures| figures[at]).collect()).unwrap()
        };
        let ours = percentiles(&ours);
        let theirs = percentiles(&theirs);
        println!("{name}: {ours:?}, theirs {theirs:?}");
        assert!((ours.p50 - theirs.p50).abs() <= allowed, "{name}: {ours:?}, theirs {theirs:?}");
    }
}
