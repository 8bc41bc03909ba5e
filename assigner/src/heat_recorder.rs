//! Records the load of each job over time, by key and by task, while this node leads. A new leader
//! begins anew.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::balance::heat_map::{HeatColumn, HeatMaps};
use mandoline_core::leader::machine::NextRound;
use mandoline_core::log::state::Job;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::SessionId;
use mandoline_plumbing::lock::lock;
use tokio::time::{MissedTickBehavior, interval};

use crate::leader_loop::{LeaderHandle, TaskMeasurement};
use crate::raft::Consensus;
use crate::task_load_history::{LoadSample, TaskLoadHistory};
use crate::wall_clock::wall_time;

/// Each minute has a column. Frequent checks find the start of each minute within seconds.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// The recorded load of all jobs. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct HeatRecorder(Arc<Mutex<Recording>>);

#[derive(Debug, Default)]
struct Recording {
    maps: HeatMaps,
    tasks: TaskLoadHistory,
}

impl HeatRecorder {
    /// Records until the end of the node.
    pub async fn run(self, consensus: Consensus, leader: LeaderHandle) {
        let mut tick = interval(CHECK_EVERY);
        let mut last_minute = 0;
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            if consensus.role().borrow().leader_term().is_none() {
                // The maps would have a gap for the time in which another node leads.
                *self.lock() = Recording::default();
                last_minute = 0;
                continue;
            }
            let minute = wall_time().as_millis() / 60_000;
            if minute + 1 < last_minute {
                // The clock was ahead and was corrected.
                *self.lock() = Recording::default();
            } else if minute <= last_minute {
                continue;
            }
            last_minute = minute;
            let state = consensus.state();
            for (name, job) in &state.jobs {
                let next = leader.next_round(name.clone()).await;
                let slices = slice_loads(job, next.as_deref());
                let measurements = leader.measurements(name.clone()).await;
                let sample = LoadSample::new(job, &measurements, wall_time().as_millis());
                let mut recording = self.lock();
                recording.maps.record(name, minute, &slices, busiest(job, &measurements));
                recording.tasks.record(name, sample);
            }
            let mut recording = self.lock();
            recording.maps.retain(|job| state.jobs.contains_key(job));
            recording.tasks.retain(|job| state.jobs.contains_key(job));
        }
    }

    /// Returns the loads of a job's tasks after a minute, oldest first.
    pub fn task_loads_after(&self, job: &JobName, minute: u64) -> Vec<LoadSample> {
        self.lock().tasks.after(job, minute)
    }

    /// Returns the columns of a job after a minute, oldest first.
    pub fn columns_after(&self, job: &JobName, minute: u64) -> Vec<HeatColumn> {
        self.lock().maps.columns_after(job, minute)
    }

    fn lock(&self) -> MutexGuard<'_, Recording> {
        lock(&self.0)
    }
}

/// Returns the load of the busiest task over the mean, both relative to capacity. Returns `None` if
/// there are too few requests.
pub fn busiest(job: &Job, measurements: &BTreeMap<SessionId, TaskMeasurement>) -> Option<Ratio> {
    let mut load = 0.0;
    let mut capacity = 0.0;
    let mut max_relative_load = 0.0_f64;
    for (session, task) in &job.assignment.tasks {
        let own = measurements.get(session).map_or(0.0, |it| it.load.units());
        let size = f64::from(task.info.capacity.thousandths());
        load += own;
        capacity += size;
        max_relative_load = max_relative_load.max(own / size);
    }
    let is_significant = load > 0.0 && measurements.values().any(|task| !task.too_few_requests);
    is_significant
        .then(|| Ratio::from_millionths((max_relative_load * capacity / load * 1e6) as u32))
}

/// Returns the load of each slice, as the leader forecasts it. Without a forecast, returns the
/// stored loads.
pub fn slice_loads(job: &Job, next: Option<&NextRound>) -> Vec<(Slice, Load)> {
    match next.and_then(|next| next.round.as_ref()) {
        Some(round) => {
            let slices = round.assignment.slices.iter().map(|(slice, _)| slice);
            slices.zip(round.loads.iter().copied()).collect()
        }
        None => job.assignment.slices.iter().map(|(slice, it)| (slice, it.load)).collect(),
    }
}
