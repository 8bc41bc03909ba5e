//! Four tasks that report their memory. Each starts with as many keys as the others.

use std::sync::Arc;
use std::time::Duration;

use crate::leader::machine::LeaderEvent;
use crate::leader::machine::tests::{Scene, kv};
use crate::leader::outlook::Outlook;
use crate::log::command::Command;
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::report::{Report, Size};
use crate::model::slice::Slice;
use crate::model::spec::{Band, BandOf, JobSpec, Metric, Ratio};
use crate::model::task::SessionId;

/// The memory that lies evenly over all keys, in thousandths. It is 1,000 units for each task.
const EVEN: u64 = 4_000_000;

struct MemoryJob {
    scene: Scene,
    tasks: Vec<SessionId>,
    /// Further memory, which lies evenly in each of these ranges.
    lumps: Vec<(Slice, u64)>,
    /// The requests a second, which lie evenly over all keys.
    rate: u64,
}

impl MemoryJob {
    fn new(has_metric: bool, rate: u64) -> Self {
        let mut scene = Scene::new();
        let memory = Metric { name: "memory".to_owned(), band: Ratio::percent(20) };
        // The band is wide enough for moving memory, which also moves load.
        let band = Band::Fixed { ratio: Ratio::percent(50), of: BandOf::Mean };
        let metrics = has_metric.then_some(memory).into_iter().collect();
        let spec = JobSpec { band, metrics, ..JobSpec::new(kv()) };
        scene.propose(Command::ApplyJob { spec, if_version: None });
        let tasks = (1..=4).map(|id| scene.register(id)).collect();
        Self { scene, tasks, lumps: Vec::new(), rate }
    }

    fn slices_of(&self, task: SessionId) -> Vec<Slice> {
        self.scene.state.jobs[&kv()].assignment.of(task).map(|(slice, _)| slice).collect()
    }

    fn memory_in(&self, slice: Slice) -> Load {
        let part = |(lump, milli): &(Slice, u64)| {
            let common = lump.overlap(slice).map_or(0, Slice::width);
            Load::from_milli(*milli).share(common, lump.width())
        };
        self.lumps.iter().chain([&(Slice::FULL, EVEN)]).map(part).sum()
    }

    fn memory_of(&self, task: SessionId) -> Load {
        self.slices_of(task).into_iter().map(|slice| self.memory_in(slice)).sum()
    }

    /// Lets rounds pass, and returns the most memory of a task over the mean.
    fn fullest_after(&mut self, rounds: u32) -> f64 {
        let total = Load::from_milli(self.rate * 1_000);
        let load = |slice: Slice| total.share(slice.width(), Slice::FULL.width());
        for _ in 0..rounds * 2 {
            let assignment = Arc::clone(&self.scene.state.jobs[&kv()].assignment);
            for task in self.tasks.clone() {
                let slices = self.slices_of(task);
                let loads = slices.iter().map(|slice| (*slice, load(*slice))).collect();
                let window = Duration::from_secs(5);
                let mut report = Report::new(task, assignment.generation, window, loads);
                let size =
                    |slice| Size { slice, metrics: vec![self.memory_in(slice)], move_cost: None };
                report.sizes = slices.into_iter().map(size).collect();
                let report = report.try_into().unwrap();
                self.scene.happen(LeaderEvent::Reported { job: kv(), report });
            }
            self.scene.pass(5, &[], |slice| load(slice).milli());
        }
        let max_memory = self.tasks.iter().map(|task| self.memory_of(*task)).max().unwrap();
        max_memory.units() * 4.0 / self.memory_in(Slice::FULL).units()
    }

    fn moves(&self) -> u64 {
        self.scene.state.jobs[&kv()].churn.moves
    }
}

#[test]
fn memory_is_kept_in_its_band_with_and_without_requests() {
    for (has_metric, rate) in [(true, 1_000), (true, 0), (false, 1_000)] {
        let mut job = MemoryJob::new(has_metric, rate);
        job.lumps = job.slices_of(job.tasks[0]).into_iter().map(|slice| (slice, 60_000)).collect();
        assert!(job.fullest_after(0) > 1.8);
        let fullest = job.fullest_after(6);
        assert_eq!(fullest <= 1.2, has_metric, "{fullest} at {rate} requests a second");
        let moves = job.moves();
        job.fullest_after(12);
        assert_eq!(job.moves(), moves, "at {rate} requests a second");
    }
}

#[test]
fn a_tenant_with_most_of_the_memory_is_split_and_most_other_keys_stay() {
    for rate in [1_000, 0] {
        let mut job = MemoryJob::new(true, rate);
        job.lumps = vec![(Slice::group_around(SliceKey::of(b"tenant")), EVEN)];
        assert!(job.fullest_after(0) > 2.4);
        let before = job.scene.state.jobs[&kv()].churn.keys;
        let fullest = job.fullest_after(10);
        assert!(fullest <= 1.2, "{fullest} at {rate} requests a second");
        let moves = job.moves();
        job.fullest_after(12);
        assert_eq!(job.moves(), moves, "at {rate} requests a second");
        let moved = job.scene.state.jobs[&kv()].churn.keys - before;
        // The pieces do not add up to the excess exactly, so a few ordinary slices follow them.
        assert!(moved < 100_000, "{moved} millionths of the keys at {rate} requests a second");
    }
}

#[test]
fn the_search_for_one_huge_key_ends_and_its_neighbours_leave() {
    let mut job = MemoryJob::new(true, 0);
    let key = SliceKey::of(b"huge");
    job.lumps = vec![(Slice::new(key, key).unwrap(), EVEN / 3)];
    let fullest = job.fullest_after(18);
    assert!(fullest <= 1.2, "{fullest}");
    let generation = job.scene.state.jobs[&kv()].assignment.generation;
    job.fullest_after(12);
    assert_eq!(job.scene.state.jobs[&kv()].assignment.generation, generation);
}

#[test]
fn a_huge_key_stays_if_the_load_keeps_its_neighbours_from_leaving() {
    let mut job = MemoryJob::new(true, 1_000);
    let spec = job.scene.state.jobs[&kv()].spec.clone();
    let spec = JobSpec { metrics: spec.metrics, ..JobSpec::new(kv()) };
    job.scene.propose(Command::ApplyJob { spec, if_version: None });
    let key = SliceKey::of(b"huge");
    job.lumps = vec![(Slice::new(key, key).unwrap(), EVEN / 3)];
    job.fullest_after(30);
    let moves = job.moves();
    job.fullest_after(12);
    assert_eq!(job.moves(), moves);
}

#[test]
fn operators_see_the_memory_of_a_task_and_that_it_is_too_much() {
    let mut job = MemoryJob::new(true, 0);
    let key = SliceKey::of(b"tenant");
    job.lumps = vec![(Slice::group_around(key), EVEN)];
    job.fullest_after(2);
    let owner = job.scene.state.jobs[&kv()].assignment.get(key).1.replicas.as_slice()[0].session;
    let held = job.memory_of(owner);
    let Scene { state, leader, now, .. } = &mut job.scene;
    assert_eq!(leader.metrics_of(&kv(), owner)[0].units().round(), held.units().round());
    let next = leader.next_round(*now, state, &kv()).unwrap();
    assert_eq!(
        Outlook::of(&state.jobs[&kv()], key, &next).describe(|_| "t".to_owned()),
        "it stays for this round, although t has 2.51 times the mean memory, and may have 1.20"
    );
}
