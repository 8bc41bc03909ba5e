//! `/api/v1/jobs/JOB/owner`: the task of a key by one HTTP call, for programs without a library and
//! for other proxies. `docs/client-protocols.md#the-http-calls` describes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::any;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_source::{Headers, KeyError, KeyResult, KeySource, RequestParts};
use mandoline_core::model::task::TaskInfo;
use mandoline_proto::metadata;

use crate::job_access::{JobAccess, JobRequestError};
use crate::load_relay::LoadRelay;

/// Returns the routes of the call. Envoy sends its client's method, and appends its client's path
/// and query.
pub fn routes(jobs: JobAccess, relay: LoadRelay) -> Router {
    let key = Argument::named("key");
    let count = Argument::named("count");
    let service = OwnerService { jobs, relay, key, count, next_replica: AtomicUsize::new(0) };
    Router::new()
        .route("/api/v1/jobs/{job}/owner", any(owner))
        .route("/api/v1/jobs/{job}/owner/", any(owner_by_headers))
        .route("/api/v1/jobs/{job}/owner/{*rest}", any(owner_by_headers))
        .with_state(Arc::new(service))
}

struct OwnerService {
    jobs: JobAccess,
    relay: LoadRelay,
    key: Argument,
    count: Argument,
    /// Chooses among the replicas of a slice.
    next_replica: AtomicUsize,
}

type OwnerResult = Result<Response, JobRequestError>;

async fn owner(State(service): State<Arc<OwnerService>>, request: Parts) -> OwnerResult {
    service.respond(&request, request.uri.query())
}

/// The query is that of the proxy's client, so it must not choose the key.
async fn owner_by_headers(State(service): State<Arc<OwnerService>>, request: Parts) -> OwnerResult {
    service.respond(&request, None)
}

impl OwnerService {
    fn respond(&self, request: &Parts, query: Option<&str>) -> OwnerResult {
        let (_, job) = self.jobs.admit(request)?;
        let headers = RequestHeaders(&request.headers);
        let parts = RequestParts { path: "", query, host: None, headers: &headers };
        let key = SliceKey::of(&self.key.find(&parts).map_err(no_key)?);
        let should_count = match self.count.find(&parts).as_deref() {
            Ok(b"1") => true,
            Ok(b"0") | Err(KeyError::NoKey) => false,
            _ => return Err(JobRequestError::invalid("count: give 1 or 0, once")),
        };
        let assignment = self.jobs.assignment(&job)?;
        if should_count {
            self.relay.count(&assignment, key);
        }
        let task = self.choose(&assignment, key).ok_or_else(|| {
            let why = format!("no task has this key: `mandoline job get {job}` shows the tasks");
            JobRequestError::unavailable(why)
        })?;
        Ok(response(&assignment, key, task))
    }

    fn choose<'a>(&self, assignment: &'a Assignment, key: SliceKey) -> Option<&'a TaskInfo> {
        let replica = match assignment.get(key).1.replicas.as_slice() {
            [] => return None,
            [only] => only,
            several => &several[self.next_replica.fetch_add(1, Ordering::Relaxed) % several.len()],
        };
        Some(&assignment.tasks.get(&replica.session)?.info)
    }
}

fn no_key(error: KeyError) -> JobRequestError {
    JobRequestError::invalid(match error {
        KeyError::NoKey | KeyError::Empty => {
            format!("{error}: give it as ?key=KEY, or in the header mandoline-key")
        }
        _ => error.to_string(),
    })
}

fn response(assignment: &Assignment, key: SliceKey, task: &TaskInfo) -> Response {
    let name = task.name.as_str();
    let address = task.address.as_str();
    let generation = assignment.generation.to_string();
    // No name or address has a character that JSON escapes.
    let body = format!(
        "{{\"address\":\"{address}\",\"generation\":\"{generation}\",\"slice_key\":\"{key}\",\"task\":\"{name}\"}}\n"
    );
    let mut response = Response::new(body.into());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    for (header, text) in [(OWNER, address), (TASK, name), (GENERATION, &generation)] {
        headers.insert(header, text.parse().expect("names and addresses are visible ASCII"));
    }
    response
}

const OWNER: HeaderName = HeaderName::from_static(metadata::OWNER);
const TASK: HeaderName = HeaderName::from_static("mandoline-task");
const GENERATION: HeaderName = HeaderName::from_static(metadata::GENERATION);

/// An argument of the call: the header `mandoline-NAME`, or else the query parameter `NAME`.
///
/// The header's bytes count as they are, while the parameter is form-encoded.
struct Argument {
    header: KeySource,
    parameter: KeySource,
}

impl Argument {
    fn named(name: &str) -> Self {
        let header = KeySource::Header(format!("mandoline-{name}").into());
        Self { header, parameter: KeySource::Query(name.into()) }
    }

    fn find<'a>(&self, parts: &RequestParts<'a, RequestHeaders<'_>>) -> KeyResult<'a> {
        match self.header.key(parts) {
            Err(KeyError::NoKey) => self.parameter.key(parts),
            found => found,
        }
    }
}

struct RequestHeaders<'a>(&'a HeaderMap);

impl Headers for RequestHeaders<'_> {
    fn values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.0.get_all(name).into_iter().map(HeaderValue::as_bytes)
    }
}
