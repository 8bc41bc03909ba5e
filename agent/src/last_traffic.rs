//! Waits until the requests and sockets that proxies have at a drained task have ended, and names
//! those that stay.

use std::time::Duration;

use mandoline::Slicelet;
use mandoline_cli_support::assigner_client::AssignerClient;
use mandoline_cli_support::server_defaults::LINGER;
use mandoline_cli_support::status_output::task_named;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_proto::pb;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{info, warn};

/// Short compared to the interval of the proxies' reports.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// How long a stop waits for a leader. An election takes far less, and if all machines stop, no
/// leader comes.
pub(crate) const LEADER_WAIT: Duration = Duration::from_secs(8);

/// Returns when the task has no request and no socket that is being closed, or at `deadline`. The
/// result is the number of requests that are still under way.
pub(crate) async fn wait_for_traffic(
    client: &AssignerClient,
    job: &JobName,
    task: &TaskName,
    slicelet: &Slicelet,
    deadline: Instant,
) -> u64 {
    let mut remaining = pb::TaskStatus::default();
    let ended = async {
        let mut last_state = slicelet.state();
        // Proxies learn of the drain and report their requests meanwhile.
        sleep(LINGER).await;
        let mut last_contact = Instant::now();
        while last_contact.elapsed() < LEADER_WAIT {
            let Ok(Some(status @ pb::JobStatus { stale: false, .. })) =
                client.job_status(job).await
            else {
                sleep(POLL_EVERY).await;
                continue;
            };
            let state = slicelet.state();
            if state != last_state {
                last_state = state;
                // A new leader knows of no request before the proxies' next reports.
                let report_every_ms = status.spec.unwrap_or_default().report_every_ms;
                sleep(LINGER + Duration::from_millis(report_every_ms)).await;
                last_contact = Instant::now();
                continue;
            }
            last_contact = Instant::now();
            let now = task_named(&status, task.as_str()).cloned().unwrap_or_default();
            let before = std::mem::replace(&mut remaining, now);
            let pb::TaskStatus { last_requests: requests, closing_sockets: sockets, .. } =
                remaining;
            // The keys of a last task do not move, so its sockets stay.
            if requests == 0 && (sockets == 0 || remaining.slices > 0) {
                return;
            }
            if before.last_requests + before.closing_sockets == 0 {
                info!(%task, requests, sockets, "Waiting for requests and sockets to end");
            }
            sleep(POLL_EVERY).await;
        }
        // Without a leader, the agent cannot know whether the requests have ended.
        remaining.last_requests = 0;
    };
    drop(timeout_at(deadline, ended).await);
    if let sockets @ 1.. = remaining.closing_sockets + remaining.kept_sockets {
        warn!(%task, sockets, "Sockets stay open until the server stops");
    }
    remaining.last_requests
}
