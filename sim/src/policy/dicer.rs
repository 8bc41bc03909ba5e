//! Dicer's open algorithm (Databricks, v1.0.0), re-implemented from a description of its source,
//! with its own constants.
//!
//! A round has these steps:
//!
//! 1. Drop the replicas of lost tasks, and keep replicas within bounds.
//! 2. Cut slices hotter than the tolerance where the halves are most equal. So a hot key gets a
//!    slice of its own.
//! 3. Join the coldest neighbours above 64 replicas a task, and cut the hottest below 32.
//! 4. From the fullest task on, take the change that lowers the objective most, until none does.
//! 5. Join again.
//!
//! The objective is a sum of penalties:
//!
//! * 4 (1 + (min - L)/min)² (min - L) for a task below its lower bound,
//! * 16 (L/max)² (L - max) for one above its upper bound,
//! * 100 max for one without a slice,
//! * the load of every replica beyond the first,
//! * a quarter of all load that is not where it was.
//!
//! The lower bound of a new task is the mean, so rollouts balance as they go.
//!
//! According to its source, Databricks runs another algorithm in production.
//! `dicer/tests/recorded.rs` compares the results with the original: over a thousand rounds of its
//! chaos test, spread, churn, slices and replicas are alike.
//!
//! Differences from the original, and open points:
//!
//! * The targets of a move are the 24 emptiest tasks, not all: at 1,000 tasks the original takes
//!   eleven seconds.
//! * Its limit of 30 seconds for placing is a number of steps here, and no run has come near it.
//! * `max_load_hint` has no meaning for a load without a capacity. By default it follows the load:
//!   the mean at 70 % utilisation, as in Dicer's own Zipf tests. So the tolerance of 10 % is 14 %
//!   of the mean.
//! * Dicer's tasks are equals. Here bounds follow capacity, or Dicer would lose every run with
//!   unlike tasks.
//! * Hot keys are counted exactly, while its lossy counter under-estimates them.
//! * A load is that of the last interval. Dicer's fades with a half-life of 120 s, so it reacts
//!   later.
//! * The home of a joined slice is that of its hotter part. Dicer keeps the homes of both parts.
//! * An excluded task is not tried again in the same round. The original may do so.

mod config;
mod top_keys;
mod objective;
mod draft;

use crate::fleet::FleetMember;
use crate::layout::{self, Layout};
pub use crate::policy::dicer::config::DicerConfig;
use crate::policy::dicer::draft::DicerDraft;
use crate::policy::dicer::top_keys::top_keys;
use crate::policy::{Planner, PolicyRound};

/// The planner `dicer`.
#[derive(Clone, Debug)]
pub struct Dicer {
    config: DicerConfig,
    layout: Option<Layout>,
    // The last reported load of each slice of the layout.
    loads: Vec<f64>,
    // The top keys with their loads, sorted.
    tops: Vec<(u64, f64)>,
    // The tasks with a slice after the last plan, sorted. All others are new.
    known_tasks: Vec<u32>,
}

impl Dicer {
    /// Makes the planner with its settings.
    pub fn new(config: DicerConfig) -> Self {
        let loads = Vec::new();
        let tops = Vec::new();
        let known_tasks = Vec::new();
        Self { config, layout: None, loads, tops, known_tasks }
    }
}

impl Planner for Dicer {
    fn name(&self) -> String {
        "dicer".to_owned()
    }

    fn observe(&mut self, round: &PolicyRound<'_>) {
        let (Some(layout), Some(previous)) = (&self.layout, round.previous) else { return };
        layout::update_loads(layout, &mut self.loads, previous, round.silent);
        self.tops = top_keys(layout, round);
    }

    fn plan(&mut self, round: &PolicyRound<'_>) {
        let layout =
            self.layout.take().unwrap_or_else(|| initial_layout(&self.config, round.members));
        self.loads.resize(layout.count(), 0.0);
        let mut draft =
            DicerDraft::new(&self.config, round.members, &layout, &self.loads, &self.tops);
        for (is_new, member) in draft.is_new.iter_mut().zip(round.members) {
            *is_new = self.known_tasks.binary_search(&member.id).is_err();
        }
        let min_replicas = draft.replicas_min();
        let max_replicas = draft.replicas_max();
        let slices: Vec<u32> = draft.draft_layout.chain().collect();
        slices
            .into_iter()
            .for_each(|slice| draft.draft_layout.clamp_replicas(slice, min_replicas, max_replicas));
        if round.previous.is_some() {
            // No replica of a slice may have more load than the tolerance, and there must be 32
            // replicas a task.
            let tolerance = draft.tolerance;
            let replicas = draft.total_replicas_min();
            draft.cut_hottest(|_, each| each > tolerance);
            draft.merge();
            draft.cut_hottest(|draft_layout, _| draft_layout.replica_count < replicas);
            draft.move_replicas();
            draft.merge();
        }
        let (layout, _) = draft.draft_layout.layout();
        self.loads = draft.draft_layout.chain().map(|slice| draft.measured_load(slice)).collect();
        self.known_tasks = round.members.iter().map(|member| member.id).collect();
        self.layout = Some(layout);
    }

    fn layout(&self) -> Layout {
        self.layout.clone().expect("a layout is asked for after a plan")
    }
}

/// Returns the first layout: a power of two of equal slices, dealt in turn.
fn initial_layout(config: &DicerConfig, members: &[FleetMember]) -> Layout {
    let replicas = (config.replicas_min.max(1) as usize).min(members.len());
    let slices = (config.replicas_per_task as usize * members.len()).div_ceil(replicas);
    layout::even(slices.next_power_of_two(), |at| {
        (0..replicas).map(|nth| members[(at * replicas + nth) % members.len()].id).collect()
    })
}

#[cfg(test)]
mod tests;
