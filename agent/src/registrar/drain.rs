//! Drains a task: moves its slices away, waits for its last requests, and ends its session.

use std::convert::Infallible;
use std::future::pending;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mandoline::Generation;
use mandoline::slicelet::{Shutdown, Slicelet, State};
use mandoline_core::model::name::TaskName;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::context::AgentContext;
use crate::gate::state::Standing;
use crate::last_traffic::{LEADER_WAIT, wait_for_traffic};

/// Why a task leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DrainCause {
    /// The agent stops, or the server has left the list.
    Stopped,
    Unhealthy,
}

/// Drains a task, and logs the result.
pub(super) async fn drain_task(
    agent: &AgentContext,
    task: &TaskName,
    slicelet: &Slicelet,
    cause: DrainCause,
) {
    agent.serving().remove(task);
    // After a reload only a session ends, and the task stays.
    let is_replaced = agent.gate.as_ref().is_some_and(|it| it.standing() == Standing::Replaced);
    if !is_replaced {
        info!(%task, ?cause, "Task is leaving; moving its slices to other tasks");
    }
    if cause == DrainCause::Unhealthy {
        slicelet.hurry_drain();
    }
    let deadline = Instant::now() + agent.info.grace;
    let cut_at = Instant::now() + slicelet.work_grace();
    let finish_requests = async {
        let has_leader = match slicelet.state() {
            State::Alone { since, .. } => {
                since.elapsed() < LEADER_WAIT && slicelet.generation() > Generation::ZERO
            }
            State::Attached { .. } => true,
            State::Stopped => false,
        };
        match (&agent.gate, cause) {
            (Some(gate), DrainCause::Stopped) => gate.release_rest(cut_at).await,
            (Some(gate), DrainCause::Unhealthy) if slicelet.owned() > 0 => {
                gate.release_rest(Instant::now()).await;
            }
            (None, DrainCause::Stopped) if has_leader => {
                let client = agent.client();
                let ended = wait_for_traffic(&client, &agent.job, task, slicelet, deadline);
                let requests = agent.server_end.ended.run_until_cancelled(ended).await;
                // A model server gets more time after the drain, and that wait counts the loss.
                if let Some(requests @ 1..) = requests
                    && agent.finish_answers.is_none()
                {
                    warn!(%task, requests, "Requests are still in flight; raise --grace to wait longer");
                    agent.cut_requests.fetch_add(requests, Ordering::Relaxed);
                    slicelet.report_cut_answers(requests, &[]);
                }
            }
            _ => {}
        }
    };
    let mut shutdown = Box::pin(async {
        tokio::select! {
            shutdown = slicelet.shutdown_with(finish_requests) => shutdown,
            never = watch_drain(slicelet, task) => match never {},
        }
    });
    let shutdown = match agent.server_end.ended.run_until_cancelled(&mut shutdown).await {
        Some(shutdown) => shutdown,
        None => {
            slicelet.hurry_drain();
            shutdown.await
        }
    };
    if let Some(gate) = &agent.gate {
        gate.unregister();
    }
    match shutdown {
        Shutdown::Drained if is_replaced => {}
        Shutdown::Drained => info!(%task, "Task is drained"),
        Shutdown::GraceOver { slices } if has_local_disks(agent).await => {
            info!(%task, slices, "Task has stopped; its slices wait for its return");
        }
        // A gate warns by itself if it loses work.
        Shutdown::GraceOver { slices } if agent.gate.is_some() && Instant::now() < cut_at => {
            info!(%task, slices, "Task has stopped; no other task has taken its slices");
        }
        Shutdown::GraceOver { slices } => warn!(
            %task,
            slices,
            "Task left slices behind: there is no other task, or none took them within --grace"
        ),
    }
}

/// The wait for a job's spec at the end of a drain. It only decides the words of the log.
const SPEC_TIMEOUT: Duration = Duration::from_millis(200);

async fn has_local_disks(agent: &AgentContext) -> bool {
    let status = timeout(SPEC_TIMEOUT, agent.client().job_status(&agent.job)).await;
    status.ok().and_then(|status| status.ok()??.spec?.local_disks).is_some()
}

/// The time between two lines about a drain's progress.
const LOG_PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// Logs what a drain waits for, and ends its wait if there is no leader.
async fn watch_drain(slicelet: &Slicelet, task: &TaskName) -> Infallible {
    let mut next_line = Instant::now() + LOG_PROGRESS_EVERY;
    loop {
        sleep(LEADER_WAIT / 16).await;
        if matches!(slicelet.state(), State::Alone { since, .. } if since.elapsed() >= LEADER_WAIT)
        {
            warn!(%task, "No leader answers, so the task leaves without a drain");
            slicelet.abandon_drain();
            return pending().await;
        }
        if next_line <= Instant::now()
            && let Some(waits_for) = slicelet.waits_for()
        {
            next_line = Instant::now() + LOG_PROGRESS_EVERY;
            info!(%task, slices = slicelet.owned(), waits_for, "Drain waits for the server");
        }
    }
}
