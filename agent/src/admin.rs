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
use mandoline::key_engine::KeyCounts;
use mandoline::slicelet::State as SessionState;
use mandoline_control_port::metric_table::{MetricRow, record};
use mandoline_control_port::open_metrics::{self, OpenMetricsRecorder};
use mandoline_control_port::process_metrics::with_process_metrics;
use metrics::labels;

use crate::context::{AgentContext, LastCheck, ServingTask};
use crate::gate::Gate;
use crate::signals::StopNotice;

/// Returns the settings and state to show. A reload replaces them.
pub(crate) type CurrentAgent = Arc<dyn Fn() -> Arc<AgentContext> + Send + Sync>;

/// Serves `/livez`, `/readyz`, `/metrics` and `/prestop`, until the port fails.
pub(crate) async fn serve_admin(
    listener: TcpListener,
    agent: CurrentAgent,
    notice: StopNotice,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    // The kubelet's hooks can only send a GET. This port has no access control, so the call does
    // not stop the agent by itself.
    let announce_stop = move || {
        notice.give();
        std::future::ready("the next signal drains the task\n")
    };
    let pages = Router::new()
        .route("/livez", get(liveness))
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .route("/prestop", get(announce_stop))
        .with_state(agent);
    axum::serve(tokio::net::TcpListener::from_std(listener)?, pages).await
}

async fn liveness(State(current): State<CurrentAgent>) -> (StatusCode, &'static str) {
    let agent = current();
    if agent.is_silent.load(Relaxed) {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            "the server has not responded to any request for a minute\n",
        )
    } else {
        (StatusCode::OK, "ok\n")
    }
}

async fn readiness(State(current): State<CurrentAgent>) -> (StatusCode, String) {
    let agent = current();
    let is_registered = |task: &ServingTask| {
        let state = task.slicelet.upgrade().map(|slicelet| slicelet.state());
        task.check == LastCheck::Passed && matches!(state, Some(SessionState::Attached { .. }))
    };
    let why = if agent.gate.as_ref().is_some_and(Gate::is_hook_failing) {
        "the server's hook fails"
    } else if agent.gate.as_ref().is_some_and(Gate::refuses_memory) {
        // A rollout has to stop here, or the last old server would find nobody to take its keys.
        "the server rejects the state of keys from other servers"
    } else if healthy_servers(&agent) == 0 {
        "no server is healthy, or all are leaving"
    } else if !agent.serving().values().any(is_registered) {
        "no leader has registered the task"
    } else {
        return (StatusCode::OK, "ok\n".to_owned());
    };
    (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {why}\n"))
}

async fn metrics(State(current): State<CurrentAgent>) -> impl IntoResponse {
    let agent = current();
    let page = OpenMetricsRecorder::default();
    let labels = labels!("job" => agent.job.to_string());
    record(&page, &SERVERS, &[(labels.clone(), &*agent)]);
    if let Some(gate) = &agent.gate {
        let counts = [(labels, &*gate.setup().counts)];
        record(&page, &GATE, &counts);
        if gate.policy().has_store() {
            record(&page, &STORE, &counts);
        }
    }
    ([(CONTENT_TYPE, open_metrics::CONTENT_TYPE)], with_process_metrics(&page.text()))
}

fn healthy_servers(agent: &AgentContext) -> usize {
    agent.serving().values().filter(|task| task.check == LastCheck::Passed).count()
}

const SERVERS: [MetricRow<AgentContext>; 2] = [
    MetricRow::gauge("mandoline_agent_servers", "Servers in the agent's list.", |agent| {
        agent.listed.load(Relaxed) as i64
    }),
    MetricRow::gauge(
        "mandoline_agent_servers_healthy",
        "Servers that have passed their last check, and are not leaving.",
        |agent| healthy_servers(agent) as i64,
    ),
];

const GATE: [MetricRow<KeyCounts>; 6] = [
    MetricRow::gauge("mandoline_agent_keys_loaded", "Keys that the server has loaded.", |gate| {
        gate.loaded_keys.load(Relaxed) as i64
    }),
    MetricRow::counter("mandoline_agent_keys_lost", "Keys whose state was lost.", |gate| {
        gate.lost_keys.load(Relaxed)
    }),
    MetricRow::counter("mandoline_agent_keys_expired", "Keys whose state has expired.", |gate| {
        gate.expired_keys.load(Relaxed)
    }),
    MetricRow::counter(
        "mandoline_agent_keys_carried",
        "Keys that have arrived with their state.",
        |gate| gate.carried_keys.load(Relaxed),
    ),
    MetricRow::counter(
        "mandoline_agent_answers_cut",
        "Responses that the gate has aborted.",
        |gate| gate.cut_responses.load(Relaxed),
    ),
    MetricRow::counter("mandoline_agent_hook_failures", "Calls of the hook that failed.", |gate| {
        gate.failed_hook_calls.load(Relaxed)
    }),
];

const STORE: [MetricRow<KeyCounts>; 4] = [
    MetricRow::counter("mandoline_agent_store_saves", "States that were saved.", |gate| {
        gate.store_saves.load(Relaxed)
    }),
    MetricRow::counter("mandoline_agent_store_failures", "Statements that failed.", |gate| {
        gate.store_failures.load(Relaxed)
    }),
    MetricRow::float_gauge(
        "mandoline_agent_store_latency_seconds",
        "Mean time of the recent saves.",
        |gate| gate.store_latency_micros.load(Relaxed) as f64 / 1e6,
    ),
    MetricRow::counter(
        "mandoline_agent_keys_reloaded",
        "Keys that had to return to their last saved state.",
        |gate| gate.reloaded_keys.load(Relaxed),
    ),
];
