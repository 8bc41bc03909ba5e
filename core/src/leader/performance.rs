//! Gives fewer keys to a task that responds more slowly than its peers, or that fails unlike them.
//!
//! The result is a weight, which multiplies the task's capacity in the planner. So loads keep their
//! unit, a slice does not take the slowness of its task along, and all moves are ordinary ones.
//!
//! Tasks and callers report samples of responses. The monitor collects them for a *period*, and
//! then sums them up in one *reading* for each task. Each key has one *vote* in a reading, however
//! many requests it has. So one slow or broken tenant says nothing about its task.
//! A period has about one report of each reporter, and readings add up to `evidence`.

mod evidence;
mod reading;
mod slowness;
mod ejection;
mod strain;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use crate::leader::performance::ejection::Ejection;
use crate::leader::performance::reading::{Reading, median};
use crate::leader::performance::slowness::{Peers, Slowness};
use crate::leader::performance::strain::Strain;
use crate::log::state::Job;
use crate::model::answers::{Answer, CallerAnswers, TaskAnswers};
use crate::model::assignment::Assignment;
use crate::model::generation::Generation;
use crate::model::region::REGION;
use crate::model::spec::{BalanceBy, JobSpec, Ratio};
use crate::model::task::{SessionId, TaskPhase};
use crate::model::time::Time;

pub use crate::leader::performance::ejection::FailureEvidence;
pub use crate::leader::performance::slowness::SlowEvidence;

/// A task's latency and failure rate in the last period, and the resulting limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskPerformance {
    /// The median time of its good responses, if there were any.
    pub latency: Option<Duration>,
    /// The share of its responses that failed, if any are known.
    pub failures: Option<Ratio>,
    /// The number of these failures in the sample.
    pub failure_count: usize,
    /// Why it gets fewer keys, if so.
    pub limit: Option<TaskLimit>,
}

/// Why a task gets fewer keys, with the part of its capacity that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskLimit {
    /// It responds more slowly than its peers.
    Slow(Ratio, SlowEvidence),
    /// It has failed while most tasks did not, and has not earned its keys back yet.
    Failing(Ratio, FailureEvidence),
}

impl TaskLimit {
    /// Returns the part of the task's capacity that counts.
    pub const fn weight(self) -> Ratio {
        match self {
            Self::Slow(weight, _) | Self::Failing(weight, _) => weight,
        }
    }

    /// Describes the responses that have led to the limit.
    pub fn evidence(self) -> String {
        match self {
            Self::Slow(_, SlowEvidence { span, time, usual }) => format!(
                "after {} s of slow responses its quick keys took {} ms, and the median task's {} ms",
                span.as_secs_f64().round(),
                time.as_millis(),
                usual.as_millis()
            ),
            Self::Failing(_, FailureEvidence { span, failing_keys, keys }) => format!(
                "after {} s of errors {failing_keys} of {keys} sampled keys failed",
                span.as_secs_f64().round()
            ),
        }
    }
}

/// Prints the rest of a sentence that begins with the task's name.
impl fmt::Display for TaskLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let weight = f64::from(self.weight().millionths()) / 1e6;
        match self {
            Self::Slow(..) => {
                write!(f, "answers {:.1} times more slowly, so it has fewer keys", 1.0 / weight)
            }
            Self::Failing(..) => write!(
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
    /// The generation at the beginning of each recent period. The first is `WARM_AFTER` old, unless
    /// the leader is younger.
    generations: VecDeque<(Time, Generation)>,
    strain: Strain,
}

/// What the end of a period has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WeightChange {
    None,
    /// Some task may have more keys again.
    Recovery,
    /// Some task has to lose keys.
    Relief,
}

#[derive(Clone, Debug, Default)]
struct TaskRecord {
    /// The responses of this period, as the task itself and as its callers saw them.
    task_sample: TaskAnswers,
    caller_sample: TaskAnswers,
    /// When the task's last report has come, if that had responses.
    reported: Option<Time>,
    step: StepProgress,
    latency: Option<Duration>,
    failures: Option<Ratio>,
    failure_count: usize,
    slowness: Slowness,
}

/// How far the moves are that follow from the last rise of a task's slowness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StepProgress {
    #[default]
    NoStep,
    Unplanned,
    Moving,
    Ended(Time),
}

impl TaskRecord {
    /// Returns true if the task times its responses, and its report has just missed the period.
    fn is_pending(&self, now: Time, report_every: Duration) -> bool {
        self.task_sample.total() == 0
            && self.reported.is_some_and(|at| now.since(at) < report_every.mul_f64(1.5))
    }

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
            generations: VecDeque::from([(now, assignment.generation)]),
            strain: Strain::default(),
        }
    }

    /// Follows a change of the job.
    pub(crate) fn sync(&mut self, now: Time, job: &Job) {
        let tasks = &job.assignment.tasks;
        if !self.tasks.keys().eq(tasks.keys()) {
            let record = |task: &SessionId| (*task, self.tasks.remove(task).unwrap_or_default());
            self.tasks = tasks.keys().map(record).collect();
        }
        self.ejection.sync(&job.assignment);
        self.note_moves(now, &job.assignment);
        if !has_weights(job) {
            self.ejection = Ejection::default();
            self.strain = Strain::default();
            self.tasks.values_mut().for_each(|task| task.slowness = Slowness::default());
        }
    }

    /// Takes the responses in the report of a task.
    pub(crate) fn note_task_sample(&mut self, now: Time, session: SessionId, sample: &TaskAnswers) {
        if let Some(task) = self.tasks.get_mut(&session) {
            task.reported = (sample.total() > 0).then_some(now);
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

    /// Ends the period if it has enough responses, and sets the weights.
    pub(crate) fn judge(&mut self, now: Time, job: &Job, tasks_name_costs: bool) -> WeightChange {
        if !self.is_period_over(now, job) {
            return WeightChange::None;
        }
        let began = self.period_began;
        let length = now.since(began).min(PERIOD_MAX);
        let readings = self.end_period(now, job, tasks_name_costs);
        if !has_weights(job) || job.frozen {
            return WeightChange::None;
        }

        let before = self.weights();
        self.note_moves(now, &job.assignment);
        self.strain.update(&readings, length);
        let mut needs_relief = self.ejection.judge(&readings, length);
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
                let since_moves = match record.step {
                    _ if reading.is_pending => continue,
                    StepProgress::Unplanned | StepProgress::Moving => continue,
                    StepProgress::NoStep => Duration::MAX,
                    // A report of this period may have begun one report earlier.
                    StepProgress::Ended(at) => began.since(at + job.spec.report_every),
                };
                if record.slowness.update(reading, &peers, length, since_moves) {
                    record.step = StepProgress::Unplanned;
                    needs_relief = true;
                }
            }
        }

        if needs_relief {
            WeightChange::Relief
        } else if before == self.weights() {
            WeightChange::None
        } else {
            WeightChange::Recovery
        }
    }

    /// Returns true if requests wait in the queues of half of the tasks.
    pub(crate) const fn is_strained(&self) -> bool {
        self.strain.is_strained()
    }

    /// Returns true if a task's last responses show a queue or refusals. That alone proves little.
    pub(crate) fn struggles(&self, session: SessionId) -> bool {
        let has_failures = |task: &TaskRecord| task.failures.is_some_and(|it| it > FAILURES_USUAL);
        self.tasks.get(&session).is_some_and(|task| task.slowness.lags || has_failures(task))
    }

    /// Records that a round evens out load by the present weights.
    pub(crate) fn note_round(&mut self) {
        for task in self.tasks.values_mut().filter(|it| it.step == StepProgress::Unplanned) {
            task.step = StepProgress::Moving;
        }
    }

    /// Follows the hand-offs of the tasks whose slowness has just risen.
    fn note_moves(&mut self, now: Time, assignment: &Assignment) {
        for (session, task) in &mut self.tasks {
            let mut transits = assignment.slices.values().filter_map(|it| it.transit.as_deref());
            if task.step == StepProgress::Moving && transits.all(|it| it.from != Some(*session)) {
                task.step = StepProgress::Ended(now);
            }
        }
    }

    fn is_period_over(&self, now: Time, job: &Job) -> bool {
        let length = now.since(self.period_began);
        let answers = |task: &TaskRecord| {
            task.task_sample.answers().len().max(task.caller_sample.answers().len())
        };
        let answers: usize = self.tasks.values().map(answers).sum();
        let has_enough = answers >= ANSWERS_MIN * self.tasks.len();
        length >= PERIOD_MAX || length >= period_min(&job.spec) && has_enough
    }

    /// Begins the next period. Returns the readings of the serving tasks.
    fn end_period(&mut self, now: Time, job: &Job, tasks_name_costs: bool) -> Vec<Reading> {
        let assignment = &job.assignment;
        // The tasks' own times include neither a slow link nor a wait at a gate. But they cannot be
        // compared with those of callers, so all tasks must have them.
        let every = job.spec.report_every;
        let prefers_task_samples = (self.tasks.values())
            .all(|task| task.has_representative_sample() || task.is_pending(now, every));
        self.period_began = now;
        self.generations.push_back((now, assignment.generation));
        while self.generations.get(1).is_some_and(|(at, _)| now.since(*at) >= WARM_AFTER) {
            self.generations.pop_front();
        }
        let (_, settled) = self.generations[0];
        let mut reported: Vec<Time> =
            self.tasks.values().filter_map(|task| task.reported).collect();
        reported.sort_unstable();
        let median_report = median(&reported).unwrap_or(now);

        let mut readings = Vec::new();
        for task in assignment.tasks.values() {
            let record = self.tasks.entry(task.session).or_default();
            let is_pending = prefers_task_samples && record.is_pending(now, every);
            let [task_sample, caller_sample] =
                [&mut record.task_sample, &mut record.caller_sample].map(std::mem::take);
            // A caller sees all tasks at the same time, but each task reports at a time of its own.
            let has_own = prefers_task_samples && task_sample.total() > 0 || is_pending;
            let (sample, lead) = if has_own || caller_sample.total() == 0 {
                (task_sample, record.reported.unwrap_or_default().since(median_report).min(every))
            } else {
                (caller_sample, Duration::ZERO)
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
            let mut reading = Reading::new(task, sample, votes, measures_speed);
            reading.lead = lead;
            reading.is_pending = is_pending;
            if !is_pending {
                record.latency = reading.latency();
                record.failures = reading.failures();
                record.failure_count = reading.failure_count();
            }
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
        let TaskRecord { latency, failures, failure_count, .. } = *task;
        TaskPerformance { latency, failures, failure_count, limit }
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
        let failing = self.ejection.weight_of(session);
        let failing = failing.map(|(weight, evidence)| TaskLimit::Failing(ratio(weight), evidence));
        let slow = self.tasks.get(&session)?.slowness.weight();
        let slow = slow.map(|(weight, evidence)| TaskLimit::Slow(ratio(weight), evidence));
        failing.into_iter().chain(slow).min_by_key(|limit| limit.weight())
    }
}

/// Returns true if the responses of a job's tasks may move its keys.
fn has_weights(job: &Job) -> bool {
    job.spec.balance_by == BalanceBy::Answers && job.spec.local_disks.is_none()
}

/// Returns the shortest period. It has about one report of each task and caller, even if the one
/// that ends it comes a little early.
pub(crate) fn period_min(spec: &JobSpec) -> Duration {
    spec.report_every.max(PERIOD_MIN).mul_f64(0.9)
}

/// In a shorter period, a pause would look like slowness.
const PERIOD_MIN: Duration = Duration::from_secs(5);
/// A period of a quiet job goes on until the mean task has this many responses.
const ANSWERS_MIN: usize = 10;
/// A task without any trouble may fail up to this share of its requests.
const FAILURES_USUAL: Ratio = Ratio::percent(10);
/// The longest period, even with too few responses.
const PERIOD_MAX: Duration = Duration::from_secs(60);
/// A key counts towards the speed of its task after this long there, which is eight reports. Before
/// that it may have waited for its move, or missed the cache.
const WARM_AFTER: Duration = Duration::from_secs(38);
