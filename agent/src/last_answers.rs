//! Waits for the last requests of a drained server, and until a model server has ended its
//! responses. Most model servers cut their streams when they get SIGTERM.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mandoline_cli_support::server_defaults::LINGER;
use mandoline_core::model::task::Address;
use mandoline_upstream::llm::server_load::MetricsPage;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::context::AgentContext;

/// Returns when a drained server may stop. `model_server` has the time for its responses.
pub(crate) async fn wait_for_last_requests(
    agent: &AgentContext,
    model_server: Option<(Address, Duration)>,
) {
    // Callers may send requests until they learn of the drain.
    sleep(LINGER).await;
    if let Some(gate) = &agent.gate {
        gate.close_connections(agent.info.grace).await;
    }
    if let Some((server, within)) = model_server {
        let answered = wait_for_responses(agent, &server, within);
        agent.server_end.ended.run_until_cancelled(answered).await;
    }
}

/// Returns when the server's metrics page shows no request, or cannot be used, or after `within`.
async fn wait_for_responses(agent: &AgentContext, server: &Address, within: Duration) {
    match timeout(within, until_idle(server)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            warn!(%server, error, "Cannot wait for the requests in flight: /metrics cannot be used");
        }
        Err(_) => {
            warn!(
                ?within,
                "Server still has requests in flight; raise --finish-answers to wait longer"
            );
            agent.cut_requests.fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn until_idle(server: &Address) -> Result<(), String> {
    let mut logged = 0;
    let mut failures = 0;
    let mut page = MetricsPage::default();
    loop {
        let load = page.read(server, None).await;
        match load
            .and_then(|load| load.requests().ok_or_else(|| "it counts no requests".to_owned()))
        {
            Ok(0) => return Ok(()),
            Ok(requests) => {
                failures = 0;
                if std::mem::replace(&mut logged, requests) != requests {
                    info!(requests, "Waiting for the requests in flight");
                }
            }
            Err(error) if failures == RETRIES => return Err(error),
            Err(_) => failures += 1,
        }
        sleep(POLL_EVERY).await;
    }
}

/// Short compared to the start of a model server, which follows in a rollout.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// One lost connection must not cut the responses.
const RETRIES: u32 = 3;
