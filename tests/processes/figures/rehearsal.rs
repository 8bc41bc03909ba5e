//! Plays a load to a simulated service as `mandoline dev` plays it to a real one, with the same
//! windows and sums. So the simulation can be compared with reality.

use std::time::Duration;

use mandoline_core::key_hash::SliceKey;
use mandoline_core::slice_map::SliceMap;
use mandoline_core::spec::JobSpec;
use mandoline_core::task::SessionId;
use mandoline_sim::percentile::Percentiles;
use mandoline_sim::timed_request::TimedRequest;

use crate::simulated_job::SimulatedJob;

/// The settings of a rehearsal.
#[derive(Clone, Debug)]
pub(crate) struct Rehearsal {
    /// The spec of the job.
    pub(crate) spec: JobSpec,
    /// The number of tasks.
    pub(crate) tasks: usize,
    /// The assignment when the load begins; by default the one that results when the tasks join.
    pub(crate) layout: Option<SliceMap<SessionId>>,
    /// With a layout: how long after a balancing round the tasks report.
    pub(crate) lag: Duration,
    /// How long the tasks have been up when the first request comes.
    pub(crate) idle: Duration,
    /// The time after the first request when one more task joins.
    pub(crate) join_at: Option<Duration>,
    /// The time when a task drains, and its session.
    pub(crate) drain_at: Option<(Duration, SessionId)>,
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
    /// The number of moves.
    pub(crate) moves: u64,
}

/// The windows of `dev`.
const WINDOW: Duration = Duration::from_secs(5);
const SETTLE: Duration = Duration::from_secs(20);

impl Rehearsal {
    /// Plays the events.
    pub(crate) fn play(&self, events: &[TimedRequest]) -> RehearsalFigures {
        let mut service = match &self.layout {
            Some(layout) => {
                SimulatedJob::with_layout(self.spec.clone(), self.tasks, layout, self.lag)
            }
            None => SimulatedJob::new(self.spec.clone(), self.tasks),
        };
        let start = service.now() + self.idle;
        service.advance(start);
        let churn = service.churn();
        let mut before = service.totals();
        let mut next = SETTLE;
        let mut found = vec![];
        let mut join_at = self.join_at;
        let mut drain_at = self.drain_at;
        for (number, event) in events.iter().cycle().enumerate() {
            let at = Duration::from_secs_f64(number as f64 / self.rate);
            if let Some(due) = join_at.filter(|due| *due <= at) {
                service.advance(start + due);
                service.add_task();
                join_at = None;
            }
            if let Some((due, session)) = drain_at.filter(|(due, _)| *due <= at) {
                service.advance(start + due);
                service.drain_task(session);
                drain_at = None;
            }
            while next <= at && next < self.length {
                service.advance(start + next);
                let totals = service.totals();
                if next > SETTLE {
                    let loads = totals
                        .iter()
                        .map(|(task, total)| total - before.get(task).copied().unwrap_or_default());
                    let (sum, max) = loads.fold((0.0, 0.0_f64), |(s, m), l| (s + l, m.max(l)));
                    found.push(if sum > 0.0 { max * service.serving() as f64 / sum } else { 1.0 });
                }
                before = totals;
                next += WINDOW;
            }
            // `dev` does not count a window that closes at the very end.
            if at >= self.length {
                break;
            }
            service.advance(start + at);
            service.request(SliceKey::of(event.key.as_bytes()), event.weight as f64);
        }
        let now = service.churn();
        RehearsalFigures {
            imbalance_p50: Percentiles::of(found).map_or(1.0, |found| found.p50),
            load_churn: (now.load - churn.load) as f64 / 1e6,
            moves: now.moves - churn.moves,
        }
    }
}
