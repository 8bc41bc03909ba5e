//! The work that a task has lost, in words for operators: how much, why, and what to do.

use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::TaskName;
use mandoline_core::model::text::counted;
use mandoline_core::model::work_report::{
    LastReport, LossCause, Losses, StateAtRisk, describe_slice_losses,
};
use mandoline_proto::flags::millis;
use mandoline_proto::pb;

use crate::incidents::task_list;

/// What to do about the lost work of a gate.
const GATE_LOSS_ADVICE: &str = "read the log of each task, and look for a crash. If a drain or a stop ran out of time, raise its --finish-within or --grace; if its hook failed, check the store";
/// What to do about the lost work of a task that links the library. It has no flags and no hook.
const LINKED_LOSS_ADVICE: &str = "read the log of each task, and look for a crash or a panic. Stop a task by SIGTERM, and only while another one runs. If a drain or a stop ran out of time, raise `finish_within` or `grace` in your program";
/// What to do about lost slices. Only tasks that link the library report them.
const SLICE_LOSS_ADVICE: &str = "read the log of each task, and look for a crash. In your program, `finish_within` keeps a slice whose transfer fails or whose requests are slow, and `keep_memory` keeps it through an outage of the assigners: see docs/state-transfer.md";

/// The work that one process has lost.
#[derive(Clone, Debug)]
pub(crate) struct TaskLoss {
    pub(crate) task: TaskName,
    losses: Losses,
    /// The time since the latest loss.
    pub(crate) age: Duration,
    /// Whether the task fell silent with state in its memory, and so could not report its loss.
    is_presumed: bool,
    /// The next step for the operator.
    pub(crate) advice: &'static str,
}

impl TaskLoss {
    /// Returns the losses that a process has counted itself, in a report of this age.
    pub(crate) fn reported(report: &LastReport, age: Duration) -> Option<Self> {
        let age = report.losses.age.saturating_add(age);
        (!report.losses.is_empty()).then(|| Self::new(report, report.losses.clone(), age, false))
    }

    /// Returns the state that a process had when it was lost, this long ago.
    pub(crate) fn presumed(report: &LastReport, age: Duration) -> Option<Self> {
        let StateAtRisk { keys, slices } = report.at_risk?;
        Some(Self::new(report, Losses { keys, slices, ..Losses::default() }, age, true))
    }

    /// Describes the loss as a sentence.
    pub(crate) fn describe(&self) -> String {
        let Self { task, losses, .. } = self;
        let lost = describe_slice_losses(losses.slices, losses.keys, losses.answers);
        match self.is_presumed {
            true if losses.is_empty() => {
                format!("{task} went away, and may have lost the state of its keys")
            }
            true => format!("{task} went away, and may have {lost}"),
            false => format!("{task} {lost}{}", losses.describe_causes()),
        }
    }

    /// Describes the loss for a key, unless it is known to have spared it. `was_there` tells
    /// whether the task has had the key.
    pub(crate) fn describe_for(&self, key: SliceKey, was_there: bool) -> Option<String> {
        let Losses { keys, slices, answers, harmed, .. } = &self.losses;
        let names_all = *slices == 0 && keys.saturating_add(*answers) <= harmed.len() as u64;
        let verdict = if harmed.contains(&key) {
            "this key is among them"
        } else if was_there && (self.is_presumed || !names_all) {
            "this key may be among them"
        } else {
            return None;
        };
        Some(format!("{}; that was {} s ago, and {verdict}", self.describe(), self.age.as_secs()))
    }

    fn new(report: &LastReport, losses: Losses, age: Duration, is_presumed: bool) -> Self {
        let main_cause = losses.causes.iter().max_by_key(|(_, keys)| **keys).map(|it| *it.0);
        let advice = match main_cause {
            _ if losses.slices > 0 => SLICE_LOSS_ADVICE,
            Some(LossCause::ServerEnded | LossCause::ServerSilent) => {
                "find the cause in the server's log"
            }
            Some(LossCause::WorkerReplaced) => {
                "find the cause in the server's log. Turn off limits that end a worker, such as gunicorn's --timeout and --max-requests"
            }
            Some(LossCause::SessionsReset) => {
                "to let a drain or a reload wait longer, raise `finish_within`. A stop waits only for --grace, so drain a task before you stop it"
            }
            Some(LossCause::NoHook) => {
                "give the server a hook, so that its state moves with its keys. If it can rebuild its state, give the gate --state rebuild"
            }
            Some(LossCause::NoRoom) => "raise `max_keys`, add a task, or let keys expire sooner",
            Some(LossCause::OwnershipEnded) => {
                "read the log of each task. If it was frozen or cut off, raise `resume_within` in the job's spec. A restore of the assigners also ends all ownership"
            }
            _ if report.is_gate => GATE_LOSS_ADVICE,
            _ => LINKED_LOSS_ADVICE,
        };
        Self { task: report.task.clone(), losses, age, is_presumed, advice }
    }
}

impl From<&TaskLoss> for pb::TaskLosses {
    fn from(TaskLoss { task, losses, age, is_presumed, .. }: &TaskLoss) -> Self {
        let Losses { keys, slices, answers, .. } = *losses;
        // Commands take a loss without any count for none.
        let keys = keys.max(u64::from(*is_presumed && losses.is_empty()));
        Self { task: task.to_string(), slices, keys, answers, before_ms: millis(*age) }
    }
}

/// Describes losses as one incident.
pub(crate) fn loss_summary(losses: &[TaskLoss]) -> Option<pb::Incidents> {
    let (newest, others) = losses.split_first()?;
    let mut what = newest.describe();
    if !others.is_empty() {
        let tasks = task_list(others.iter().map(|it| it.task.as_str()));
        what += &format!("; {tasks} lost work before");
        if let keys @ 1.. = losses.iter().map(|it| it.losses.keys).fold(0, u64::saturating_add) {
            what += &format!("; the known counts add up to {}", counted(keys, "key"));
        }
    }
    Some(pb::Incidents {
        name: "work_lost".to_owned(),
        what,
        advice: newest.advice.to_owned(),
        count: losses.len() as u64,
        before_ms: millis(newest.age),
    })
}
