//! Plays a load to a simulated service as `mandoline dev` plays it to a real one, with the same
//! windows and sums. So the simulation can be compared with reality.

use std::collections::BTreeMap;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::task::SessionId;
use mandoline_sim::percentile::Percentiles;
use mandoline_sim::timed_request::TimedRequest;
use mandoline_sim::virtual_job::{Reporters, VirtualJob};

/// The settings of a rehearsal.
#[derive(Clone, Debug)]
pub(crate) struct Rehearsal {
    /// The spec of the job.
    pub(crate) spec: JobSpec,
    /// The number of tasks.
    pub(crate) tasks: u32,
    /// The assignment when the load begins.
    pub(crate) layout: SliceMap<SessionId>,
    /// How long after a balancing round the tasks report.
    pub(crate) lag: Duration,
    /// How long the tasks have been up when the first request comes.
    pub(crate) idle: Duration,
    /// The time after the first request when one more task joins.
    pub(crate) join_at: Duration,
    /// The time when a task drains, and its session.
    pub(crate) drain_at: (Duration, SessionId),
    /// Requests per second. Like `dev --rate`, it replaces the times of the recording.
    pub(crate) rate: f64,
    /// How long to play. The recording is repeated until then.
    pub(crate) length: Duration,
}

/// The figures of a rehearsal, as in `dev --json`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RehearsalFigures {
    /// The median of the highest load over the mean, in windows of 5 s after the first 20 s.
    pub imbalance_p50: f64,
    /// The moved load, as a share of one round's load.
    pub(crate) load_churn: f64,
}

/// The windows of `dev`.
const WINDOW: Duration = Duration::from_secs(5);
const SETTLE: Duration = Duration::from_secs(20);

impl Rehearsal {
    /// Plays the events.
    pub(crate) fn play(&self, events: &[TimedRequest]) -> RehearsalFigures {
        let mut job = VirtualJob::new(self.spec.clone(), Reporters::Tasks);
        for task in 0..self.tasks {
            job.join(task);
        }
        let mut job = job.with_layout(&self.layout, self.lag);
        let start = job.now() + self.idle;
        job.advance(start);
        let churn = job.churn();

        let mut loads = BTreeMap::<SessionId, f64>::new();
        let mut window_end = SETTLE;
        let mut imbalances = vec![];
        let mut join_at = Some(self.join_at);
        let mut drain_at = Some(self.drain_at);
        for (number, event) in events.iter().cycle().enumerate() {
            let at = Duration::from_secs_f64(number as f64 / self.rate);
            // `dev` does not count a window that closes at the very end.
            if at >= self.length {
                break;
            }
            job.advance(start + at);
            if join_at.take_if(|due| *due <= at).is_some() {
                job.join(self.tasks);
            }
            if let Some((_, session)) = drain_at.take_if(|(due, _)| *due <= at) {
                job.drain(session);
            }
            if window_end <= at {
                let loads = std::mem::take(&mut loads);
                let highest = loads.values().copied().fold(0.0, f64::max);
                let mean = loads.values().sum::<f64>() / f64::from(self.tasks);
                imbalances.extend((window_end > SETTLE).then(|| highest / mean));
                window_end += WINDOW;
            }
            let cost = Load::from_milli(event.weight * 1_000);
            let task = job.request(SliceKey::of(event.key.as_bytes()), cost).unwrap();
            *loads.entry(task).or_default() += cost.units();
        }
        RehearsalFigures {
            imbalance_p50: Percentiles::of(imbalances).unwrap().p50,
            load_churn: (job.churn().load - churn.load) as f64 / 1e6,
        }
    }
}
