//! What probes and scrapers ask for, without a token: `grpc.health.v1`, `/livez`, `/readyz` and
//! `/metrics`.
//!
//! The service `liveness` is always `SERVING`. The service `readiness`, that of `ext_proc` and the
//! empty name are `SERVING` while the picker has a fresh assignment and is not shutting down.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::get;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use mandoline_control_port::open_metrics;
use mandoline_control_port::process_metrics::with_process_metrics;
use mandoline_proto::external::envoy_ext_proc::external_processor_server::SERVICE_NAME;
use mandoline_proto::external::grpc_health::health_server::{Health, HealthServer};
use mandoline_proto::external::grpc_health::{
    HealthCheckRequest, HealthCheckResponse, ServingStatus,
};
use tonic::{Request, Response, Status};

use crate::metrics::Gauges;
use crate::service::Picker;

pub(crate) fn routes(picker: Arc<Picker>) -> Router {
    Router::new()
        .route_service("/grpc.health.v1.Health/Check", HealthServer::from_arc(Arc::clone(&picker)))
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(readiness_page))
        .route("/metrics", get(metrics_page))
        .with_state(picker)
}

#[tonic::async_trait]
impl Health for Picker {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let is_serving = match request.get_ref().service.as_str() {
            "liveness" => true,
            "" | "readiness" | SERVICE_NAME => readiness(self).is_ok(),
            _ => return Err(Status::not_found("unknown service: ask for liveness or readiness")),
        };
        let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        Ok(Response::new(HealthCheckResponse { status: status.into() }))
    }
}

async fn readiness_page(State(picker): State<Arc<Picker>>) -> (StatusCode, String) {
    match readiness(&picker) {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {why}\n")),
    }
}

async fn metrics_page(State(picker): State<Arc<Picker>>) -> impl IntoResponse {
    let page = picker.endpoints.counters.page(Gauges {
        streams: picker.streams.len(),
        held_bytes: picker.rules.budget.used_bytes(),
        generation: picker.endpoints.clerk.assignment().map_or(0, |known| known.generation.number),
    });
    ([(CONTENT_TYPE, open_metrics::CONTENT_TYPE)], with_process_metrics(&page))
}

/// A picker without endpoints is ready: its 503 says more than the gateway's 500 would.
fn readiness(picker: &Picker) -> Result<(), String> {
    if picker.streams.is_closed() {
        return Err("the picker is shutting down".to_owned());
    }
    picker.endpoints.assignment().map(drop).map_err(|refusal| refusal.to_string())
}
