//! The agent's optional port for metrics and probes.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use axum::Router;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::get;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use mandoline_server::metric_table::{MetricRow, record};
use mandoline_server::open_metrics::{self, OpenMetricsRecorder};
use mandoline_server::process_metrics::with_process_metrics;
use metrics::labels;

use crate::context::{AgentContext, LastCheck};
use crate::gate::state::GateCounts;

/// Serves `/livez`, `/readyz` and `/metrics`, until the port fails.
pub(crate) async fn serve_admin(listener: TcpListener, agent: Arc<AgentContext>) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let pages = Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .with_state(agent);
    axum::serve(tokio::net::TcpListener::from_std(listener)?, pages).await
}

async fn readiness(State(agent): State<Arc<AgentContext>>) -> (StatusCode, &'static str) {
    match healthy_servers(&agent) {
        0 => (StatusCode::SERVICE_UNAVAILABLE, "not ready: no server is healthy, or all leave\n"),
        _ => (StatusCode::OK, "ok\n"),
    }
}

async fn metrics(State(agent): State<Arc<AgentContext>>) -> impl IntoResponse {
    let page = OpenMetricsRecorder::default();
    let labels = labels!("job" => agent.job.to_string());
    record(&page, &SERVERS, &[(labels.clone(), &*agent)]);
    if let Some(gate) = &agent.gate {
        record(&page, &GATE, &[(labels, gate.counts())]);
    }
    ([(CONTENT_TYPE, open_metrics::CONTENT_TYPE)], with_process_metrics(&page.text()))
}

fn healthy_servers(agent: &AgentContext) -> usize {
    agent.serving().values().filter(|check| **check == LastCheck::Passed).count()
}

const SERVERS: [MetricRow<AgentContext>; 2] = [
    MetricRow::gauge("mandoline_agent_servers", "Servers in the agent's list.", |agent| {
        agent.listed.load(Relaxed) as i64
    }),
    MetricRow::gauge(
        "mandoline_agent_servers_healthy",
        "Servers that have passed their last check, and do not leave.",
        |agent| healthy_servers(agent) as i64,
    ),
];

const GATE: [MetricRow<GateCounts>; 4] = [
    MetricRow::gauge("mandoline_agent_keys_loaded", "Keys that the server has loaded.", |gate| {
        gate.loaded_keys.load(Relaxed) as i64
    }),
    MetricRow::counter(
        "mandoline_agent_keys_lost",
        "Keys that the server did not store.",
        |gate| gate.lost_keys.load(Relaxed),
    ),
    MetricRow::counter("mandoline_agent_answers_cut", "Answers that the gate has cut.", |gate| {
        gate.cut_answers.load(Relaxed)
    }),
    MetricRow::counter("mandoline_agent_hook_failures", "Calls of the hook that failed.", |gate| {
        gate.failed_hook_calls.load(Relaxed)
    }),
];
