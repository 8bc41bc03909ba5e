//! The command `task drain --wait`: waits for a drain, shows what it waits for, and judges it.

use std::collections::BTreeSet;
use std::time::Duration;

use mandoline_cli_support::assigner_client::AssignerClient;
use mandoline_cli_support::server_defaults::LINGER;
use mandoline_cli_support::status_output::{job_name, task_named};
use mandoline_core::model::abilities::{Abilities, Stickiness, TaskState};
use mandoline_core::model::name::TaskName;
use mandoline_core::model::text::counted;
use mandoline_core::model::user_error::UserError;
use mandoline_core::model::work_report::{MovedKeys, describe_slice_losses};
use mandoline_proto::pb;
use mandoline_proto::task_labels;
use tokio::time::{Instant, sleep};

/// The default timeout, in addition to the time that the task may take to finish its work.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// A person at a terminal notices no shorter delay.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// The time before the first line of progress, and between two lines.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// The state of a drain. A task that is gone has nothing left.
#[derive(Default)]
pub(crate) struct DrainState {
    pub(crate) task: pb::TaskStatus,
    /// The keys that the task has lost since the drain began.
    pub(crate) lost_keys: u64,
    /// The responses that the task has cut off since the drain began.
    pub(crate) cut_responses: u64,
    /// The slices that have left the task without their state since the drain began.
    pub(crate) lost_slices: u64,
    /// The slices that other tasks have lost meanwhile, if this task reports none. Only the next
    /// owner knows if it fails to use state that has arrived.
    pub(crate) slices_lost_by_others: u64,
    /// The keys that have left the task since the drain began, if its state moves key by key.
    pub(crate) moved_keys: MovedKeys,
    /// Whether the task's keys are browser sessions.
    has_sessions: bool,
}

impl DrainState {
    pub(crate) const fn has_succeeded(&self) -> bool {
        self.is_finished() && !self.has_own_losses() && self.slices_lost_by_others == 0
    }

    const fn has_own_losses(&self) -> bool {
        self.lost_slices > 0 || self.lost_keys > 0 || self.cut_responses > 0
    }

    const fn is_finished(&self) -> bool {
        let pb::TaskStatus { slices, closing_sockets, last_requests, waits_for, .. } = &self.task;
        *slices == 0 && *closing_sockets == 0 && *last_requests == 0 && waits_for.is_empty()
    }

    /// Describes the state as a line.
    pub(crate) fn describe(&self, name: &TaskName) -> String {
        let losses = self.describe_losses();
        let state = match &self.task {
            pb::TaskStatus { slices: slices @ 1.., waits_for, .. } if waits_for.is_empty() => {
                format!("still has {}", counted(*slices, "slice"))
            }
            pb::TaskStatus { slices: slices @ 1.., waits_for, .. } => {
                format!("still has {}, and waits for {waits_for}", counted(*slices, "slice"))
            }
            pb::TaskStatus { waits_for, .. } if !waits_for.is_empty() => {
                format!("waits for {waits_for}")
            }
            pb::TaskStatus { closing_sockets: sockets @ 1.., .. } => {
                format!("still has {} to close", counted(*sockets, "socket"))
            }
            pb::TaskStatus { last_requests: requests @ 1.., .. } => {
                format!("still has {} in flight", counted(*requests, "request"))
            }
            pb::TaskStatus { kept_sockets: sockets @ 1.., .. } => format!(
                "is drained, but keeps {} open until you stop it: `on_move: close` in the route would close sockets when their key moves",
                counted(*sockets, "socket")
            ),
            _ if losses.is_some() => "is drained".to_owned(),
            _ => "is drained: you can stop it".to_owned(),
        };
        match losses {
            Some(losses) => format!("task {name} {state}, but {losses}\n"),
            None => format!("task {name} {state}\n"),
        }
    }

    fn describe_losses(&self) -> Option<String> {
        if self.has_sessions && self.lost_keys > 0 {
            let reset = format!("it reset {}", counted(self.lost_keys, "live session"));
            return Some(match self.cut_responses {
                0 => reset,
                cut => format!("{reset} and aborted {}", counted(cut, "response")),
            });
        }
        if self.has_own_losses() {
            let lost = describe_slice_losses(self.lost_slices, self.lost_keys, self.cut_responses);
            return Some(format!("it {lost}: read its log"));
        }
        (self.slices_lost_by_others > 0).then(|| {
            let lost = describe_slice_losses(self.slices_lost_by_others, 0, 0);
            format!("other tasks {lost} meanwhile: `mandoline status` names them")
        })
    }
}

/// The wait for one drain.
pub(crate) struct DrainWait<'a> {
    client: &'a AssignerClient,
    job: &'a str,
    task: &'a TaskName,
    started_at: Instant,
    /// The status before the drain. Tasks report their losses since they started.
    before: pb::JobStatus,
}

impl<'a> DrainWait<'a> {
    /// Call this before the drain begins.
    pub(crate) async fn prepare(
        client: &'a AssignerClient,
        job: &'a str,
        task: &'a TaskName,
    ) -> Result<Self, UserError> {
        let before = job_status(client, job).await?;
        Ok(Self { client, job, task, started_at: Instant::now(), before })
    }

    /// Waits until the drain is over, or for `within`. By default that covers the task's own limit.
    pub(crate) async fn run(self, within: Option<Duration>) -> Result<DrainState, UserError> {
        let finish_within = self.finish_within();
        let within = within.unwrap_or_else(|| DEFAULT_TIMEOUT + finish_within.unwrap_or_default());
        let mut next_line = self.started_at + PROGRESS_EVERY;
        let mut has_lingered = false;
        loop {
            let state = self.state().await?;
            if self.started_at.elapsed() >= within || (state.is_finished() && has_lingered) {
                return Ok(state);
            }
            if state.task.slices == 0 && !has_lingered {
                has_lingered = true;
                // Losses come with the next heartbeat, and proxies report their last requests.
                let heartbeat = self.before.spec.as_ref().map_or(0, |spec| spec.heartbeat_ms);
                let reports_losses = finish_within.is_some() || self.may_transfer_state();
                let heartbeat = reports_losses.then(|| Duration::from_millis(heartbeat));
                sleep(LINGER + heartbeat.unwrap_or_default()).await;
                continue;
            }
            if next_line <= Instant::now() {
                next_line += PROGRESS_EVERY;
                eprint!("{}", state.describe(self.task));
            }
            sleep(POLL_EVERY).await;
        }
    }

    fn finish_within(&self) -> Option<Duration> {
        let task = task_named(&self.before, self.task.as_str())?;
        abilities(task).finish_within
    }

    /// Returns true for a task of an exclusive job that prepares for slices, as all tasks with
    /// state do.
    fn may_transfer_state(&self) -> bool {
        let task = task_named(&self.before, self.task.as_str()).and_then(|it| it.task.as_ref());
        task.is_some_and(|it| it.lease_ms > 0 && it.info.as_ref().is_some_and(|info| info.prepares))
    }

    async fn state(&self) -> Result<DrainState, UserError> {
        let job = job_status(self.client, self.job).await?;
        let mut task = task_named(&job, self.task.as_str()).cloned().unwrap_or_default();
        // A gate waits for its open responses itself. So ignore the count of the proxies, which
        // includes responses that only a slow client keeps open.
        if abilities(&task).is_gate {
            task.last_requests = 0;
        }

        let own = self.new_losses(&job, self.task.as_str());
        // Both ends report a failed last pass, and it must not count twice.
        let mut slices_lost_by_others = 0;
        if own.slices == 0 && self.may_transfer_state() {
            let tasks: BTreeSet<&str> = job.losses.iter().map(|it| it.task.as_str()).collect();
            slices_lost_by_others = tasks.iter().map(|it| self.new_losses(&job, it).slices).sum();
        }
        let before = task_named(&self.before, self.task.as_str());
        Ok(DrainState {
            moved_keys: moved_keys(&task).since(before.map(moved_keys).unwrap_or_default()),
            has_sessions: before.is_some_and(|task| {
                abilities(task).state == TaskState::Sticky(Stickiness::Sessions)
            }),
            task,
            lost_keys: own.keys,
            cut_responses: own.answers,
            lost_slices: own.slices,
            slices_lost_by_others,
        })
    }

    /// Returns the work that a task has lost since the drain began.
    fn new_losses(&self, job: &pb::JobStatus, task: &str) -> pb::TaskLosses {
        let is_own = |it: &&pb::TaskLosses| it.task == task;
        let is_new =
            |it: &&pb::TaskLosses| u128::from(it.before_ms) < self.started_at.elapsed().as_millis();
        let Some(losses) = job.losses.iter().filter(is_own).find(is_new) else {
            return pb::TaskLosses::default();
        };

        // Larger or equal counts are those of an earlier process of this name.
        let growth = |before: &pb::TaskLosses| {
            let slices = losses.slices.checked_sub(before.slices)?;
            let keys = losses.keys.checked_sub(before.keys)?;
            let answers = losses.answers.checked_sub(before.answers)?;
            let has_grown = (slices, keys, answers) != (0, 0, 0);
            has_grown.then(|| pb::TaskLosses { keys, answers, slices, ..losses.clone() })
        };
        self.before.losses.iter().find(is_own).and_then(growth).unwrap_or_else(|| losses.clone())
    }
}

const fn moved_keys(task: &pb::TaskStatus) -> MovedKeys {
    MovedKeys { with_state: task.moved_keys, empty: task.moved_empty_keys }
}

fn abilities(task: &pb::TaskStatus) -> Abilities {
    let info = task.task.as_ref().and_then(|task| task.info.as_ref());
    info.map(task_labels::abilities).unwrap_or_default()
}

async fn job_status(client: &AssignerClient, job: &str) -> Result<pb::JobStatus, UserError> {
    let jobs = client.status().await?.jobs;
    Ok(jobs.into_iter().find(|status| job_name(status) == job).unwrap_or_default())
}
