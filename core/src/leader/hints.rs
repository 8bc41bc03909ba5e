//! Hints: signs that a job is balanced worse than it could be, each with advice.
//! Unlike an alarm, a hint means no harm to requests.
//!
//! The leader checks a job every few rounds. A condition becomes a hint once it has held at several
//! checks in a row.

use std::collections::BTreeMap;

use crate::balance::forecast::Forecast;
use crate::balance::sizes::Sizes;
use crate::leader::performance::PerformanceMonitor;
use crate::log::state::Job;
use crate::model::reload::siblings;
use crate::model::spec::Consistency;
use crate::model::task::{SessionId, Task, TaskPhase};

/// A condition of a job that has lasted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hint {
    /// The kind.
    pub kind: HintKind,
    /// The condition.
    pub what: String,
    /// What to do.
    pub advice: String,
}

named_enum! {
    /// The kind of a hint.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum HintKind {
        /// A task has far fewer keys than its share, and no hot key explains that.
        TaskUnderused = "task_underused",
        /// A task has fewer keys, because it is slow or fails.
        TaskLimited = "task_limited",
        /// Many keys move all the time, although the tasks stay the same.
        KeysKeepMoving = "keys_keep_moving",
        /// One key has more load than its tasks should carry.
        KeyTooHot = "key_too_hot",
        /// No task reports a metric of the spec.
        MetricMissing = "metric_missing",
    }
}

impl HintKind {
    /// Returns at how many checks in a row the condition must hold. The balancer mends most of them
    /// within minutes.
    const fn min_streak(self) -> u32 {
        match self {
            Self::TaskUnderused | Self::KeysKeepMoving => 4,
            Self::KeyTooHot => 2,
            Self::TaskLimited | Self::MetricMissing => 1,
        }
    }
}

/// The hints of a job, and the conditions that may become hints.
#[derive(Clone, Debug, Default)]
pub struct HintTracker {
    hints: Vec<Hint>,
    rounds_since_check: u32,
    /// At how many checks in a row each condition has held.
    streaks: BTreeMap<HintKind, u32>,
    /// The serving tasks and the moved keys at the last check.
    serving: Vec<SessionId>,
    moved_keys: u64,
}

impl HintTracker {
    /// Counts a round, and checks the job if that is due.
    pub fn end_round(
        &mut self,
        job: &Job,
        forecast: &Forecast,
        sizes: &Sizes,
        performance: &PerformanceMonitor,
    ) {
        self.rounds_since_check = (self.rounds_since_check + 1) % CHECK_ROUNDS;
        if self.rounds_since_check > 0 {
            return;
        }
        let found = [
            limited_task(job, performance).or_else(|| underused_task(job, forecast)),
            self.moving_keys(job),
            too_hot_key(job, forecast),
            missing_metric(job, sizes),
        ];
        let before = std::mem::take(&mut self.streaks);
        self.hints.clear();
        for hint in found.into_iter().flatten() {
            let streak = before.get(&hint.kind).map_or(1, |streak| streak.saturating_add(1));
            self.streaks.insert(hint.kind, streak);
            if streak >= hint.kind.min_streak() {
                self.hints.push(hint);
            }
        }
    }

    /// Returns the hints as of the last check.
    pub fn hints(&self) -> &[Hint] {
        &self.hints
    }

    fn moving_keys(&mut self, job: &Job) -> Option<Hint> {
        let serving = job.assignment.serving_tasks().map(|task| task.session).collect();
        let has_same_tasks = std::mem::replace(&mut self.serving, serving) == self.serving;
        let before = std::mem::replace(&mut self.moved_keys, job.churn.keys);
        let moved = job.churn.keys.saturating_sub(before) as f64 / 1e6;
        (has_same_tasks && moved > MOVING_ABOVE).then(|| Hint {
            kind: HintKind::KeysKeepMoving,
            what: format!(
                "{:.0} % of the keys moved in {CHECK_ROUNDS} rounds, although the tasks stay the same",
                moved * 100.0
            ),
            advice: format!(
                "`mandoline moves {}` shows the reasons. If load comes in waves, widen `band` or raise `balance_every` in the job's spec",
                job.spec.name
            ),
        })
    }
}

fn limited_task(job: &Job, performance: &PerformanceMonitor) -> Option<Hint> {
    let (session, limit) = performance.limits().min_by_key(|(_, limit)| limit.weight())?;
    Some(Hint {
        kind: HintKind::TaskLimited,
        what: format!("{} {limit}", job.assignment.tasks.get(&session)?.info.name),
        advice: "look at its server and its machine. The keys return by themselves when it has recovered".to_owned(),
    })
}

fn underused_task(job: &Job, forecast: &Forecast) -> Option<Hint> {
    let (capacity, mean_load) = capacity_and_mean_load(job, forecast);
    let shares = job.assignment.key_shares();
    let mean_keys = shares.iter().sum::<f64>() / capacity;
    let is_keeper = |task: &Task| job.quarantines.iter().any(|it| it.task == task.info.name);
    let is_busy = |task: &Task| {
        forecast.load_of_task(task.session).units() > BUSY_ABOVE * mean_load * capacity_of(task)
    };
    let tasks = job.assignment.tasks.values().zip(shares);
    let (task, keys) = tasks
        .filter(|(task, keys)| *keys < UNDERUSED_BELOW * mean_keys * capacity_of(task))
        .filter(|(task, _)| task.phase == TaskPhase::Serving && !is_keeper(task) && !is_busy(task))
        .min_by(|(_, one), (_, other)| one.total_cmp(other))?;
    // In a reload, a task's keys pass between its sessions, so one of them has few or none.
    if siblings(&job.assignment, task.session).next().is_some() {
        return None;
    }
    let name = &task.info.name;
    let fair_share = mean_keys * capacity_of(task);
    Some(Hint {
        kind: HintKind::TaskUnderused,
        what: format!(
            "{name} has {:.0} % of the keys, and its share is {:.0} %",
            keys * 100.0,
            fair_share * 100.0
        ),
        advice: format!(
            "`mandoline explain {} ANY_KEY` says whether balancing is paused. Pins, `homes`, `metrics` and a small `churn_budget` can also keep keys from a task",
            job.spec.name
        ),
    })
}

fn too_hot_key(job: &Job, forecast: &Forecast) -> Option<Hint> {
    let assignment = &job.assignment;
    let is_significant = assignment.tasks.keys().any(|task| !forecast.has_too_few_requests(*task));
    if job.spec.spill.is_some() || forecast.is_idle() || !is_significant {
        return None;
    }
    let (_, mean_load) = capacity_and_mean_load(job, forecast);
    let keys = assignment.slices.iter().filter(|(slice, _)| slice.width() == 1);
    let loads = keys.filter_map(|(slice, assigned)| {
        let tasks = assigned.replicas.as_slice().iter().map(|it| &assignment.tasks[&it.session]);
        let fair_share = mean_load * tasks.map(|task| capacity_of(task)).sum::<f64>();
        (fair_share > 0.0).then(|| (slice.first(), forecast.load_of(slice).units() / fair_share))
    });
    let (key, times) = loads.max_by(|(_, one), (_, other)| one.total_cmp(other))?;
    let remedy = match job.spec.consistency {
        Consistency::Exclusive => {
            "A key has one owner, so split it in the application, or pin it to a larger task"
        }
        Consistency::Affinity => {
            "If several tasks may serve a key, set `replicas: {min: 1, max: all}` in the job's spec"
        }
    };
    (times > TOO_HOT_ABOVE).then(|| Hint {
        kind: HintKind::KeyTooHot,
        what: format!("the key @{key} alone gives its task {times:.1} times the mean load"),
        advice: format!("`mandoline hot {}` shows the key. {remedy}", job.spec.name),
    })
}

fn missing_metric(job: &Job, sizes: &Sizes) -> Option<Hint> {
    let metrics = job.spec.metrics.iter().enumerate();
    let missing = metrics.filter(|(index, _)| !sizes.has_values(*index));
    let names: Vec<&str> = missing.map(|(_, metric)| metric.name.as_str()).collect();
    (!names.is_empty() && !job.assignment.tasks.is_empty()).then(|| Hint {
        kind: HintKind::MetricMissing,
        what: format!("no task reports a value above zero for {}, so the balancer ignores it", names.join(", ")),
        advice: "report it with `Builder::meter` of the Rust library, or remove it from `metrics` in the job's spec. An agent cannot report metrics".to_owned(),
    })
}

/// Returns the capacity of all serving tasks, and the load of an ordinary task if load were even.
fn capacity_and_mean_load(job: &Job, forecast: &Forecast) -> (f64, f64) {
    let capacity: f64 = job.assignment.serving_tasks().map(capacity_of).sum();
    let loads = job.assignment.tasks.keys().map(|task| forecast.load_of_task(*task).units());
    (capacity, loads.sum::<f64>() / capacity)
}

/// Returns a task's capacity as a multiple of an ordinary task.
fn capacity_of(task: &Task) -> f64 {
    f64::from(task.info.capacity.thousandths()) / 1_000.0
}

/// The rounds between two checks: a minute by default. A check reads all slices.
const CHECK_ROUNDS: u32 = 6;
/// The share of its keys below which a task is underused. The balancer keeps tasks within a quarter
/// of a share.
const UNDERUSED_BELOW: f64 = 0.5;
/// A task with this much of the mean load has few keys because they are hot.
const BUSY_ABOVE: f64 = 0.9;
/// The share of all keys that may move between two checks. Load that comes in waves moves up to
/// 8 %.
const MOVING_ABOVE: f64 = 0.1;
/// The load of one key, over the mean of its tasks, above which moving other keys away cannot make
/// the load even.
const TOO_HOT_ABOVE: f64 = 1.25;
