//! `--shuffle`: drains one task after another, so that every key moves again and again.

use std::time::Duration;

use mandoline_cli_support::assigner_client::AdminStub;
use mandoline_cli_support::output::print_text;
use mandoline_core::model::task::Task;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use tokio::time::{sleep, timeout};

use crate::dev::control_plane::ControlPlane;

/// Moves keys until the future is dropped.
pub(super) async fn shuffle(plane: &ControlPlane) {
    for turn in 0.. {
        sleep(PAUSE).await;
        let Some(assignment) = plane.newest.get() else { continue };
        let serving: Vec<&Task> = assignment.serving_tasks().collect();
        if serving.len() < 2 {
            continue;
        }
        let task = serving[turn % serving.len()];
        let name = &task.info.name;
        print_text(&match empty(plane, task).await {
            Ok(true) => format!("shuffle: moved all keys off {name}\n"),
            Ok(false) => format!(
                "shuffle: some keys stay at {name}: they are in use, or their state cannot move\n"
            ),
            Err(error) => format!("shuffle: skipped {name}: {}\n", error.line()),
        });
    }
}

/// Drains a task, and then lets it get keys again. Returns whether all keys have left.
async fn empty(plane: &ControlPlane, task: &Task) -> Result<bool, UserError> {
    let drain = pb::DrainTaskRequest {
        job: plane.job.to_string(),
        task: task.info.name.to_string(),
        ..Default::default()
    };
    let undrain = pb::DrainTaskRequest { undrain: true, ..drain.clone() };
    let send = |request| plane.client.change(request, "mandoline status", AdminStub::drain_task);
    send(drain).await?;
    let emptied = timeout(DRAIN_TIMEOUT, plane.newest.without_slices_of(task.session)).await;
    // The leader refuses this while the task reloads or restarts.
    while send(undrain.clone()).await.is_err() {
        sleep(PAUSE).await;
    }
    Ok(emptied.is_ok())
}

/// With three tasks each key moves within ten seconds, so a person sees it while trying requests.
const PAUSE: Duration = Duration::from_secs(2);
/// One busy key must not stop the moves of all others.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
