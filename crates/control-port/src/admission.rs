//! The admission of requests, in one place for all services of a port, before any body is read.
//!
//! No web page may control a cluster. So calls need a content type that a page cannot send by
//! itself. Requests from pages of other sites are rejected, and requests for unknown host names,
//! too (`cross_site`). A call also has to pass the guard of the port.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderName, ORIGIN, TE};
use axum::http::{StatusCode, Uri};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use mandoline_access::caller::Caller;
use mandoline_access::cross_site::{CrossSiteError, KnownHosts, check_origin};
use mandoline_distributor::connections::{ConnectionSlot, RequestInProgress};
use serde_json::json;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::Status;
use tonic::service::Routes;

use crate::guard::{AccessGuard, Admission};

/// The services of a port, by their access.
pub struct PortRoutes {
    /// The gRPC calls. The guard checks them.
    pub calls: Routes,
    /// The API over plain HTTP. It asks the guard itself, to answer in its own format.
    pub api: Router,
    /// The pages for probes and scrapers, which have no token.
    pub pages: Router,
}

impl PortRoutes {
    /// Adds the checks for every request. `known_hosts` has the host names of this port, or is
    /// `None` if callers need a token.
    pub fn guarded(self, guard: AccessGuard, known_hosts: Option<KnownHosts>) -> Routes {
        let Self { mut calls, api, pages } = self;
        let router = std::mem::take(calls.axum_router_mut());
        let mut router = router.layer(from_fn_with_state(guard.clone(), check_call)).merge(api);
        if let Some(known_hosts) = known_hosts {
            router = router.layer(from_fn_with_state(Arc::new(known_hosts), check_host));
        }
        let router = router.merge(pages).layer(from_fn(check_page));
        let router = router.layer(from_fn_with_state(guard, track_request));
        *calls.axum_router_mut() = router;
        calls
    }
}

/// Admits a call with the right content type from a caller that the guard knows.
async fn check_call(
    State(guard): State<AccessGuard>,
    mut request: Request,
    next: Next,
) -> Response {
    if !is_call(request.headers()) {
        return refuse(request, not_a_call);
    }
    match guard.admit_call(request.uri().path(), request.headers(), request.extensions()) {
        Ok(caller) => {
            request.extensions_mut().insert(caller.clone());
            let mut response = next.run(request).await;
            response.extensions_mut().insert(caller);
            response
        }
        Err(status) => refuse(request, |_| status.into_http()),
    }
}

/// Returns true for the content types of calls. A web page can send them only with the permission
/// of this port, and never gets it.
fn is_call(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map_or(&b""[..], |kind| kind.as_bytes());
    let kind = kind.to_ascii_lowercase();
    kind.starts_with(b"application/grpc") || is_json(&kind)
}

fn is_json(kind: &[u8]) -> bool {
    kind.strip_prefix(b"application/json").is_some_and(|rest| rest.is_empty() || rest[0] == b';')
}

/// Returns true if a request of plain HTTP may change the cluster. It must have no content type,
/// or one that no page can send by itself. The body is not checked.
pub fn may_change(headers: &HeaderMap) -> bool {
    !headers.contains_key(CONTENT_TYPE) || is_call(headers)
}

fn not_a_call(uri: &Uri) -> Response {
    if uri.path().starts_with("/mandoline.") {
        let why = "calls need the content type application/grpc or application/json";
        error_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, why)
    } else {
        let why = "there is no such page: try /livez, /readyz or /metrics, and /ui/ on an assigner";
        error_response(StatusCode::NOT_FOUND, why)
    }
}

async fn check_host(
    State(known_hosts): State<Arc<KnownHosts>>,
    request: Request,
    next: Next,
) -> Response {
    // gRPC clients send a header that no page can set. They may use any host name.
    let is_program = request.headers().contains_key(TE);
    match known_hosts.check(authority(&request)) {
        Err(error) if !is_program => refuse_foreign(request, &error),
        _ => next.run(request).await,
    }
}

async fn check_page(request: Request, next: Next) -> Response {
    let origin = request.headers().get(ORIGIN).map(|origin| origin.to_str().unwrap_or("?"));
    match check_origin(origin, authority(&request)) {
        Ok(()) => next.run(request).await,
        Err(error) => refuse_foreign(request, &error),
    }
}

/// Returns the host and port that a request is for, from HTTP/2 or HTTP/1.
fn authority(request: &Request) -> Option<&str> {
    let by_uri = request.uri().authority().map(|authority| authority.as_str());
    by_uri.or_else(|| request.headers().get(HOST).map(|host| host.to_str().unwrap_or("?")))
}

fn refuse_foreign(request: Request, error: &CrossSiteError) -> Response {
    let speaks_grpc = is_grpc(request.headers());
    refuse(request, |_| {
        if speaks_grpc {
            Status::permission_denied(error.to_string()).into_http()
        } else {
            error_response(StatusCode::FORBIDDEN, &error.to_string())
        }
    })
}

fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Answers a request of plain HTTP that is rejected.
pub fn error_response(status: StatusCode, why: &str) -> Response {
    let page = json!({ "error": why });
    (status, [(CONTENT_TYPE, "application/json")], format!("{page}\n")).into_response()
}

/// Answers a rejected request, and still reads its body. Otherwise an HTTP/2 client may see a
/// broken stream and never the reason.
fn refuse(request: Request, respond: impl FnOnce(&Uri) -> Response) -> Response {
    let response = respond(request.uri());
    let mut body = request.into_body();
    if !body.is_end_stream() {
        tokio::spawn(tokio::time::timeout(REFUSED_BODY_TIMEOUT, async move {
            let mut left = REFUSED_BODY_MAX_BYTES;
            while let Some(Ok(frame)) = body.frame().await {
                let length = frame.data_ref().map_or(0, Bytes::len);
                let Some(rest) = left.checked_sub(length) else { return };
                left = rest;
            }
        }));
    }
    response
}

/// The limits for the body of a rejected request: the largest message, and a short time.
const REFUSED_BODY_MAX_BYTES: usize = crate::access_config::MESSAGE_MAX_BYTES + 1_024;
const REFUSED_BODY_TIMEOUT: Duration = Duration::from_secs(2);

/// The header with the origin of a browser's request. Programs do not send it.
pub const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Marks the connection as busy until the response is complete. Ends the response early if its
/// caller has lost rights.
async fn track_request(State(guard): State<AccessGuard>, request: Request, next: Next) -> Response {
    let in_progress =
        request.extensions().get::<ConnectionSlot>().map(ConnectionSlot::begin_request);
    let admission = guard.admission(request.headers(), request.extensions());
    let response = next.run(request).await;
    let caller = response.extensions().get::<Caller>().cloned();
    let access =
        admission.zip(caller).map(|(admission, caller)| CurrentAccess::new(admission, caller));
    response.map(|body| Body::new(TrackedBody { body, access, _in_progress: in_progress }))
}

/// The access of a caller during a response that may last for months.
struct CurrentAccess {
    admission: Admission,
    caller: Caller,
    replaced: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl CurrentAccess {
    fn new(admission: Admission, caller: Caller) -> Self {
        let replaced = Box::pin(admission.replaced());
        Self { admission, caller, replaced }
    }

    /// Returns the reason why the response has to end.
    fn poll_lost(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        while self.replaced.as_mut().poll(context).is_ready() {
            self.replaced = Box::pin(self.admission.replaced());
            match self.admission.repeat() {
                Ok(caller) if caller.has_rights_of(&self.caller) => {}
                Ok(_) => {
                    let why = "the permissions of this caller have changed: connect again";
                    return Poll::Ready(Status::unavailable(why));
                }
                Err(status) => return Poll::Ready(status),
            }
        }
        Poll::Pending
    }
}

/// The body of a response. It keeps its connection busy.
struct TrackedBody {
    body: Body,
    access: Option<CurrentAccess>,
    _in_progress: Option<RequestInProgress>,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(access) = &mut self.access
            && let Poll::Ready(status) = access.poll_lost(context)
        {
            self.access = None;
            self.body = Body::empty();
            let mut trailers = HeaderMap::new();
            return Poll::Ready(match status.add_header(&mut trailers) {
                Ok(()) => Some(Ok(Frame::trailers(trailers))),
                Err(_) => None,
            });
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use mandoline_access::join_token::JoinToken;
    use mandoline_distributor::hub::Hub;
    use mandoline_distributor::serve::WatchService;
    use tokio_util::sync::CancellationToken;
    use tonic::Code;
    use tower::ServiceExt as _;

    use super::*;
    use crate::access_config::AccessConfig;

    /// Returns the port's answer to a request with these lines: the HTTP status, and the gRPC
    /// status.
    async fn ask(access: &AccessConfig, request: &str) -> (u16, Option<Code>) {
        let watch = WatchService::new(Hub::new(), CancellationToken::new());
        let services = PortRoutes {
            calls: Routes::new(watch),
            api: Router::new().route("/api/x", get(async || "x").post(async || "x")),
            pages: Router::new().route("/livez", get(async || "ok\n")),
        };
        let known_hosts = access.token.is_none().then(|| KnownHosts::new(["n1.example.com"]));
        let mut routes = services.guarded(AccessGuard::new(access), known_hosts);
        let mut words = request.split_whitespace();
        let mut builder =
            Request::builder().method(words.next().unwrap()).uri(words.next().unwrap());
        for (name, value) in words.map(|word| word.split_once('=').unwrap()) {
            builder = builder.header(name, value);
        }
        let router = std::mem::take(routes.axum_router_mut());
        let response = router.oneshot(builder.body(Body::empty()).unwrap()).await.unwrap();
        (response.status().as_u16(), Status::from_header_map(response.headers()).map(|s| s.code()))
    }

    #[tokio::test]
    async fn programs_are_let_in_and_web_pages_are_not() {
        let open = AccessConfig::default();
        let token = Some(JoinToken::new("0123456789abcdef").unwrap());
        let closed = AccessConfig { token, ..AccessConfig::default() };
        let call = "POST /mandoline.v1.Assignments/Watch";
        let grpc = "content-type=application/grpc te=trailers";
        let bad_request = Some(Code::InvalidArgument);
        for (access, request, response) in [
            // The request has no body, so an admitted caller gets an error for that.
            (&open, format!("{call} {grpc} host=any.example.org"), (200, bad_request)),
            (
                &open,
                format!("{call} content-type=application/grpc+proto host=n1:1"),
                (200, bad_request),
            ),
            (&open, format!("{call} content-type=application/json host=n1"), (200, bad_request)),
            (&open, format!("{call} content-type=text/plain host=n1"), (415, None)),
            (&open, format!("{call} content-type=application/jsonp host=n1"), (415, None)),
            (&open, format!("{call} host=127.0.0.1"), (415, None)),
            (
                &open,
                format!("{call} {grpc} host=n1 origin=http://evil.org"),
                (200, Some(Code::PermissionDenied)),
            ),
            (&open, format!("{call} content-type=application/json host=evil.org"), (403, None)),
            (&closed, format!("{call} {grpc} host=n1"), (200, Some(Code::Unauthenticated))),
            (
                &closed,
                format!("{call} {grpc} host=n1 authorization=Bearer_x"),
                (200, Some(Code::Unauthenticated)),
            ),
            (&open, "GET /api/x host=127.0.0.1:7400".to_owned(), (200, None)),
            (&open, "GET /api/x host=n1.example.com:7400".to_owned(), (200, None)),
            (&open, "POST /api/x host=evil.org".to_owned(), (403, None)),
            (&open, "POST /api/x host=evil.org origin=http://evil.org".to_owned(), (403, None)),
            (&open, "POST /api/x host=n1 origin=http://n1".to_owned(), (200, None)),
            (&closed, "GET /api/x host=any.example.org".to_owned(), (200, None)),
            // Probes and scrapers may use any host name.
            (&open, "GET /livez host=any.example.org".to_owned(), (200, None)),
            (&closed, "GET /livez".to_owned(), (200, None)),
            (&open, "GET /livez host=n1 origin=null".to_owned(), (403, None)),
            (&open, "GET /nothing host=n1".to_owned(), (404, None)),
        ] {
            assert_eq!(ask(access, &request).await, response, "{request}");
        }
    }
}
