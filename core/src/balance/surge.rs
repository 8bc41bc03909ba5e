//! Finds a task that is suddenly far above its share, as with a hot key.
//!
//! Excess load usually waits for some rounds, because moves come too late for a short spike. A few
//! reports cannot tell a spike from a lasting change, but the job's past can: a bursty job has such
//! reports all the time. So a *surge* is an excess in two reports in a row, beyond the largest one
//! of the last quarter of an hour.

use std::time::Duration;

use crate::balance::forecast::Forecast;
use crate::model::assignment::{Assignment, SliceAssignment};
use crate::model::load::Load;
use crate::model::session_index::PerSession;
use crate::model::slice::Slice;
use crate::model::task::SessionId;
use crate::model::time::Time;

/// A task whose newest reports are above its forecast.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Excess {
    /// The task.
    pub task: SessionId,
    /// Its load over that of the mean task.
    pub of_mean: f64,
    /// The difference to its forecast, in standard deviations of counting noise.
    deviations: f64,
}

/// The excesses of a job's recent past. Soft state: a new leader knows none.
#[derive(Clone, Copy, Debug, Default)]
pub struct SurgeDetector {
    /// The deviations of the largest one, which fade.
    record: f64,
    /// The same for the latest excesses in a row that are beyond the record, with their task.
    streak: Option<(SessionId, f64)>,
    last_look: Time,
}

impl Excess {
    /// Finds the least likely excess in any list of loads, each measured over this `window`.
    pub fn largest(
        assignment: &Assignment,
        forecast: &Forecast,
        lists: [&mut dyn Iterator<Item = (Slice, Load)>; 2],
        window: Duration,
    ) -> Option<Self> {
        let mut expected = assignment.per_task::<Load>();
        for (assigned, load) in assignment.slices.values().zip(forecast.loads(assignment)) {
            add(&mut expected, assigned, load);
        }
        let total = |loads: &PerSession<Load>| loads.iter().map(|it| it.1.units()).sum::<f64>();
        // Twice the root of a count has a standard deviation of one. A unit counts as one request.
        let root = |load: &Load| 2.0 * (load.units() * window.as_secs_f64()).sqrt();

        let mut excesses = Vec::new();
        for list in lists {
            // A slice counts at the task that has it now, so that a move makes no excess.
            let mut measured = assignment.per_task::<Load>();
            for (slice, load) in list {
                add(&mut measured, assignment.get(slice.first()).1, load);
            }
            // Some tasks may have yet to report.
            let mean = total(&measured).max(total(&expected)) / assignment.tasks.len() as f64;
            let tasks = measured.iter().zip(expected.iter()).filter(|(own, usual)| own.1 > usual.1);
            excesses.extend(tasks.map(|((task, measured), (_, expected))| Self {
                task,
                of_mean: measured.units() / mean,
                deviations: root(measured) - root(expected),
            }));
        }
        excesses.into_iter().max_by(|one, other| one.deviations.total_cmp(&other.deviations))
    }
}

impl SurgeDetector {
    /// Takes the largest excess of the newest reports, and returns it if it is a surge.
    pub fn look(&mut self, now: Time, excess: Option<Excess>) -> Option<Excess> {
        let elapsed = now.since(std::mem::replace(&mut self.last_look, now));
        self.record /= elapsed.div_duration_f64(RECORD_HALVES_AFTER).exp2();

        let deviations = excess.map_or(0.0, |it| it.deviations);
        let usual = self.record.max(CHANCE_DEVIATIONS);
        let is_beyond = deviations > usual;
        let is_repeated = |task| is_beyond && self.streak.is_some_and(|(before, _)| before == task);
        let surge = excess.filter(|it| is_repeated(it.task) && it.of_mean > FAR_ABOVE);

        // A change may begin within a report, so a streak raises the record only when it ends.
        let peak = self.streak.take().map_or(deviations, |(_, peak)| peak.max(deviations));
        if is_beyond && surge.is_none() {
            self.streak = excess.map(|it| (it.task, peak));
        } else {
            self.record = self.record.max(peak);
        }
        surge
    }
}

/// Shares the load of a slice out among its tasks.
fn add(tasks: &mut PerSession<Load>, assigned: &SliceAssignment, load: Load) {
    let replicas = assigned.replicas.as_slice();
    for replica in replicas {
        if let Some(sum) = tasks.get_mut(replica.session) {
            *sum += load.each_of(replicas.len());
        }
    }
}

/// A surge gives its task more than this many times the mean load. A smaller excess can wait.
const FAR_ABOVE: f64 = 1.5;
/// Counting noise alone makes an excess of this size, even if the job has had none.
const CHANCE_DEVIATIONS: f64 = 2.5;
/// With a shorter memory, the recorded traces move over a tenth more load.
const RECORD_HALVES_AFTER: Duration = Duration::from_secs(900);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the indexes of the surges among these deviations.
    fn surges(of_mean: f64, deviations: &[f64]) -> Vec<usize> {
        let mut detector = SurgeDetector::default();
        let look = |(index, deviations): (usize, f64)| {
            let excess = Excess { task: SessionId(1), of_mean, deviations };
            let surge = detector.look(Time::from_millis(5_000 * index as u64), Some(excess));
            surge.map(|_| index)
        };
        deviations.iter().copied().enumerate().filter_map(look).collect()
    }

    #[test]
    fn a_surge_lasts_for_two_reports_and_is_unlike_the_past() {
        assert_eq!(surges(2.0, &[4.0, 9.0, 1.0]), [1]);
        assert_eq!(surges(2.0, &[90.0, 1.0]), [], "a spike");
        assert_eq!(surges(1.2, &[9.0, 9.0, 9.0]), [], "a small excess");
        assert_eq!(surges(2.0, &[9.0, 1.0, 8.0, 8.0, 1.0, 20.0, 20.0]), [6], "a bursty job");
    }

    #[test]
    fn a_burst_is_forgotten() {
        assert_eq!(surges(2.0, &[&[9.0][..], &[1.0; 200], &[8.0; 2]].concat()), [202]);
    }
}
