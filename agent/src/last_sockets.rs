//! Waits until proxies have closed the sockets of a drained task, and names those that stay.

use std::time::Duration;

use mandoline_core::name::{JobName, TaskName};
use mandoline_terminal::assigner_client::AssignerClient;
use mandoline_terminal::status_output::task_named;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{info, warn};

/// Short beside the interval of the proxies' reports.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Returns when no socket of the task is being closed, when no assigner answers, or at `deadline`.
pub(crate) async fn wait_for_sockets(
    client: &AssignerClient,
    job: &JobName,
    task: &TaskName,
    deadline: Instant,
) {
    let mut sockets = 0;
    let closed = async {
        while let Ok(Some(status)) = client.job_status(job).await
            && let Some(status) = task_named(&status, task.as_str())
        {
            let before =
                std::mem::replace(&mut sockets, status.closing_sockets + status.kept_sockets);
            // The keys of a last task do not move, so its sockets stay.
            if status.closing_sockets == 0 || status.slices > 0 {
                return;
            }
            if before == 0 {
                info!(%task, sockets = status.closing_sockets, "Waiting for sockets to close");
            }
            sleep(ASK_EVERY).await;
        }
    };
    drop(timeout_at(deadline, closed).await);
    if sockets > 0 {
        warn!(%task, sockets, "Sockets stay open until the server stops");
    }
}
