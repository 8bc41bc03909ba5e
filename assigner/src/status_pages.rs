//! The HTTP pages of a node's client port: liveness, readiness and metrics.

use std::sync::Arc;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use mandoline_control_port::open_metrics;
use mandoline_core::log::command::ClusterId;
use mandoline_proto::metadata::CLUSTER;

/// The data behind the pages.
pub(crate) trait StatusPages: Send + Sync + 'static {
    /// Returns the conditions for a node that is ready, with their results.
    fn checks(&self) -> Vec<ReadinessCheck>;
    /// Returns the id of the cluster, once the node has one.
    fn cluster(&self) -> Option<ClusterId>;
    /// Returns all metrics in the OpenMetrics text format.
    fn metrics(&self) -> impl Future<Output = String> + Send;
}

/// One condition for a node that is ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadinessCheck {
    pub(crate) name: &'static str,
    pub(crate) passed: bool,
    pub(crate) detail: String,
}

/// Returns the routes of the pages.
pub(crate) fn routes<P: StatusPages>(pages: Arc<P>) -> Router {
    Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(ready::<P>))
        .route("/metrics", get(metrics::<P>))
        .with_state(pages)
}

async fn ready<P: StatusPages>(State(pages): State<Arc<P>>, RawQuery(query): RawQuery) -> Response {
    let checks = pages.checks();
    let is_ready = checks.iter().all(|check| check.passed);
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let verbose =
        query.is_some_and(|query| query.split('&').any(|part| part.starts_with("verbose")));
    let line = |check: &ReadinessCheck| {
        let mark = if check.passed { "ok" } else { "failed" };
        format!("[{mark}] {}: {}\n", check.name, check.detail)
    };
    // Failed checks are always listed: a reader of a page that says no needs the reason.
    let shown = checks.iter().filter(|check| verbose || !check.passed);
    let mut text: String = shown.map(line).collect();
    text.push_str(if is_ready { "ok\n" } else { "not ready\n" });
    let cluster = if is_ready { pages.cluster() } else { None };
    let cluster = cluster.map(|cluster| [(CLUSTER, cluster.to_string())]);
    (status, cluster, text).into_response()
}

async fn metrics<P: StatusPages>(State(pages): State<Arc<P>>) -> Response {
    ([(CONTENT_TYPE, open_metrics::CONTENT_TYPE)], pages.metrics().await).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Sample(bool);

    impl StatusPages for Sample {
        fn checks(&self) -> Vec<ReadinessCheck> {
            let check =
                |name, is_ready| ReadinessCheck { name, passed: is_ready, detail: "n1".to_owned() };
            vec![check("log", true), check("leader", self.0)]
        }

        fn cluster(&self) -> Option<ClusterId> {
            None
        }

        fn metrics(&self) -> impl Future<Output = String> + Send {
            std::future::ready("# EOF\n".to_owned())
        }
    }

    async fn page(is_ready: bool, query: Option<&str>) -> (StatusCode, String) {
        let query = RawQuery(query.map(str::to_owned));
        let response = ready(State(Arc::new(Sample(is_ready))), query).await;
        let status = response.status();
        let bytes = axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap();
        (status, String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn a_node_is_ready_when_all_checks_hold() {
        assert_eq!(page(true, None).await, (StatusCode::OK, "ok\n".to_owned()));
        let (status, text) = page(false, None).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(text, "[failed] leader: n1\nnot ready\n");
        let (_, verbose) = page(true, Some("verbose")).await;
        assert_eq!(verbose, "[ok] log: n1\n[ok] leader: n1\nok\n");
    }
}
