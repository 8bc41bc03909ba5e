//! Gives fewer keys to a task that responds more slowly than its peers, or that fails unlike them.
//!
//! The result is a weight, which multiplies the task's capacity in the planner. So loads keep their
//! unit, a slice does not take the slowness of its task along, and all moves are ordinary ones.
//!
//! Tasks and callers report samples of responses. The monitor collects them for a *period*, and
//! then sums them up in one *reading* for each task. Each key has one *vote* in a reading, however
//! many requests it has. So one slow or broken tenant says nothing about its task.

mod reading;
mod slowness;
mod ejection;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use crate::leader::performance::ejection::Ejection;
use crate::leader::performance::reading::Reading;
use crate::leader::performance::slowness::{Peers, Slowness};
use crate::log::state::Job;
use crate::model::answers::{Answer, CallerAnswers, TaskAnswers};
use crate::model::assignment::Assignment;
use crate::model::generation::Generation;
use crate::model::region::REGION;
use crate::model::spec::{BalanceBy, Ratio};
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;

/// A task's latency and failure rate in the last period, and the resulting limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskPerformance {
    /// The median time of its good responses, if there were any.
    pub latency: Option<Duration>,
    /// The share of its responses that failed, if any are known.
    pub failures: Option<Ratio>,
    /// Why it gets fewer keys, if so.
    pub limit: Option<TaskLimit>,
}

/// Why a task gets fewer keys, with the part of its capacity that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskLimit {
    /// It responds more slowly than its peers.
    Slow(Ratio),
    /// It has failed while most tasks did not, and has not earned its keys back yet.
    Failing(Ratio),
}

impl TaskLimit {
    /// Returns the part of the task's capacity that counts.
    pub const fn weight(self) -> Ratio {
        match self {
            Self::Slow(weight) | Self::Failing(weight) => weight,
        }
    }
}

/// Prints the rest of a sentence that begins with the task's name.
impl fmt::Display for TaskLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let weight = f64::from(self.weight().millionths()) / 1e6;
        match self {
            Self::Slow(_) => {
                write!(f, "answers {:.1} times more slowly, so it has fewer keys", 1.0 / weight)
            }
            Self::Failing(_) => write!(
                f,
                "failed while the other tasks did not, so it has {:.0} % of its share of the keys",
                weight * 100.0
            ),
        }
    }
}

/// The responses of a job's tasks. Soft state: a new leader begins with full weights.
#[derive(Clone, Debug)]
pub struct PerformanceMonitor {
    tasks: BTreeMap<SessionId, TaskRecord>,
    ejection: Ejection,
    period_began: Time,
    /// The generations at the beginning of the last periods, the oldest first.
    generations: VecDeque<Generation>,
}

#[derive(Clone, Debug, Default)]
struct TaskRecord {
    /// The responses of this period, as the task itself and as its callers saw them.
    task_sample: TaskAnswers,
    caller_sample: TaskAnswers,
    latency: Option<Duration>,
    failures: Option<Ratio>,
    slowness: Slowness,
}

impl TaskRecord {
    /// Returns false if the task times nothing, or leaves most requests without a response.
    const fn has_representative_sample(&self) -> bool {
        self.task_sample.total()
            >= self.caller_sample.total().saturating_sub(ANSWERS_MIN as u64) / 2
    }
}

impl PerformanceMonitor {
    pub(crate) fn new(now: Time, assignment: &Assignment) -> Self {
        Self {
            tasks: assignment.tasks.keys().map(|it| (*it, TaskRecord::default())).collect(),
            ejection: Ejection::default(),
            period_began: now,
            generations: VecDeque::from(vec![assignment.generation; WARM_PERIODS]),
        }
    }

    /// Follows a change of the job.
    pub(crate) fn sync(&mut self, job: &Job) {
        let tasks = &job.assignment.tasks;
        if !self.tasks.keys().eq(tasks.keys()) {
            let record = |task: &SessionId| (*task, self.tasks.remove(task).unwrap_or_default());
            self.tasks = tasks.keys().map(record).collect();
        }
        self.ejection.sync(&job.assignment);
        if !has_weights(job) {
            self.ejection = Ejection::default();
            self.tasks.values_mut().for_each(|task| task.slowness = Slowness::default());
        }
    }

    /// Takes the responses in the report of a task.
    pub(crate) fn note_task_sample(&mut self, session: SessionId, sample: &TaskAnswers) {
        if let Some(task) = self.tasks.get_mut(&session) {
            sample.weighted().for_each(|(answer, weight)| task.task_sample.add(answer, weight));
        }
    }

    /// Takes the responses in the report of a caller.
    pub(crate) fn note_caller_sample(&mut self, sample: &CallerAnswers) {
        for (answer, weight) in sample.weighted() {
            if let Some(task) = self.tasks.get_mut(&answer.task) {
                task.caller_sample.add(answer, weight);
            }
        }
    }

    /// Ends the period if it has enough responses. Returns true if a weight has changed.
    pub(crate) fn judge(&mut self, now: Time, job: &Job, tasks_name_costs: bool) -> bool {
        if !self.is_period_over(now) {
            return false;
        }
        // Weights recover by the clock, so a quiet job's long periods count several times.
        let elapsed_periods = now.since(self.period_began).min(PERIOD_MAX).div_duration_f64(PERIOD);
        let readings = self.end_period(now, job, tasks_name_costs);
        if !has_weights(job) || job.frozen {
            return false;
        }

        let before = self.weights();
        self.ejection.judge(&readings, elapsed_periods);
        // The way to another region takes time, so only the tasks of one region are peers.
        let mut regions: BTreeMap<_, Vec<&Reading>> = BTreeMap::new();
        for reading in &readings {
            let region = job.assignment.tasks[&reading.task].info.labels.get(REGION);
            regions.entry(region).or_default().push(reading);
        }
        for readings in regions.values() {
            let peers = Peers::of(readings);
            for reading in readings {
                let record = self.tasks.entry(reading.task).or_default();
                record.slowness.update(reading, &peers, elapsed_periods);
            }
        }
        before != self.weights()
    }

    fn is_period_over(&self, now: Time) -> bool {
        let length = now.since(self.period_began);
        let answers = |task: &TaskRecord| {
            task.task_sample.answers().len().max(task.caller_sample.answers().len())
        };
        let answers: usize = self.tasks.values().map(answers).sum();
        length >= PERIOD_MAX || length >= PERIOD_MIN && answers >= ANSWERS_MIN * self.tasks.len()
    }

    /// Begins the next period. Returns the readings of the serving tasks.
    fn end_period(&mut self, now: Time, job: &Job, tasks_name_costs: bool) -> Vec<Reading> {
        let assignment = &job.assignment;
        // The tasks' own times include neither a slow link nor a wait at a gate. But they cannot be
        // compared with those of callers, so all tasks must have them.
        let prefers_task_samples = self.tasks.values().all(TaskRecord::has_representative_sample);
        self.period_began = now;
        self.generations.push_back(assignment.generation);
        let settled = self.generations.pop_front().expect("one was just added");

        let mut readings = Vec::new();
        for task in assignment.tasks.values() {
            let record = self.tasks.entry(task.session).or_default();
            let [task_sample, caller_sample] =
                [&mut record.task_sample, &mut record.caller_sample].map(std::mem::take);
            let sample =
                if prefers_task_samples && task_sample.total() > 0 || caller_sample.total() == 0 {
                    task_sample
                } else {
                    caller_sample
                };

            // No other task can show whether these keys or their task are at fault.
            let pins = job.pins.iter().map(|pin| (&pin.task, pin.slice));
            let fixed = pins.chain(job.quarantines.iter().map(|keys| (&keys.task, keys.slice)));
            let fixed: Vec<_> = fixed.filter(|(name, _)| **name == task.info.name).collect();
            let votes = |answer: &Answer| fixed.iter().all(|(_, keys)| !keys.contains(answer.key));
            let measures_speed = |answer: &Answer| {
                let replica = assignment.get(answer.key).1.replicas.of(task.session);
                !tasks_name_costs && replica.is_some_and(|it| it.since <= settled)
            };
            let reading = Reading::new(task, sample, votes, measures_speed);
            record.latency = reading.latency();
            record.failures = reading.failures();
            if task.phase == TaskPhase::Serving {
                readings.push(reading);
            }
        }
        readings
    }

    /// Returns how a task has answered.
    pub(crate) fn of(&self, session: SessionId) -> TaskPerformance {
        let Some(task) = self.tasks.get(&session) else { return TaskPerformance::default() };
        let limit = self.limit_of(session);
        TaskPerformance { latency: task.latency, failures: task.failures, limit }
    }

    /// Returns the tasks that get fewer keys.
    pub(crate) fn limits(&self) -> impl Iterator<Item = (SessionId, TaskLimit)> {
        self.tasks.keys().filter_map(|session| Some((*session, self.limit_of(*session)?)))
    }

    /// Returns the ejected tasks that show no sign of recovery.
    pub(crate) fn broken_tasks(&self) -> impl Iterator<Item = SessionId> {
        self.ejection.broken_tasks()
    }

    /// Returns the weights of the tasks that get fewer keys.
    pub(crate) fn weights(&self) -> BTreeMap<SessionId, Ratio> {
        self.limits().map(|(session, limit)| (session, limit.weight())).collect()
    }

    fn limit_of(&self, session: SessionId) -> Option<TaskLimit> {
        let ratio = |weight: f64| Ratio::from_millionths((weight * 1e6) as u32);
        let failing = self.ejection.weight_of(session).map(ratio).map(TaskLimit::Failing);
        let slow = self.tasks.get(&session)?.slowness.weight().map(ratio).map(TaskLimit::Slow);
        failing.into_iter().chain(slow).min_by_key(|limit| limit.weight())
    }
}

/// Returns true if the responses of a job's tasks may move its keys.
fn has_weights(job: &Job) -> bool {
    job.spec.balance_by == BalanceBy::Answers && job.spec.local_disks.is_none()
}

/// The usual length of a period: a default round.
const PERIOD: Duration = Duration::from_secs(10);
/// A period ends with the first round after this time. In a shorter one, a stall would look like
/// slowness.
const PERIOD_MIN: Duration = Duration::from_secs(8);
/// A period of a quiet job goes on until the mean task has this many responses.
const ANSWERS_MIN: usize = 10;
/// The longest period, even with too few responses.
const PERIOD_MAX: Duration = Duration::from_secs(60);
/// A key counts towards the speed of its task after this many periods there. Before that it may
/// have waited for its move, or missed the cache.
const WARM_PERIODS: usize = 3;
