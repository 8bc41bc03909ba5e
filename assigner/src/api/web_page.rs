//! The web page at `/ui/`: its files, and the stream of its data.
//!
//! The files need no token. A header with them names the addresses of the nodes, so that the page
//! can find another one when this one is gone. The data needs a token if the cluster has one. The
//! page changes nothing.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Extension, Router};
use futures_util::stream;
use mandoline_access::caller::Caller;
use mandoline_access::caller_list::CallerProofError;
use mandoline_control_port::admission::error_response;
use mandoline_control_port::guard::{AccessGuard, IdentityError};
use mandoline_control_port::sse_watch::event_stream;
use mandoline_core::balance::hot_keys::shown_hash;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_server::Admin;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Interval, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::api::admin::AdminService;
use crate::raft::Consensus;
use crate::wall_clock::wall_time;

/// How often a page gets an update.
const UPDATE_EVERY: Duration = Duration::from_secs(2);
/// The most open pages of a node.
const PAGES_MAX: usize = 200;

/// The style sheet, which the simulator's report has too.
pub const STYLE: &str = include_str!("web_page/style.css");
/// The scripts that draw the load of tasks, for that report. Each follows those that it imports.
pub const CHART_SCRIPTS: [&str; 3] = [ELEMENTS, CANVAS, LOAD_CHARTS];

const ELEMENTS: &str = include_str!("web_page/elements.js");
const CANVAS: &str = include_str!("web_page/canvas.js");
const LOAD_CHARTS: &str = include_str!("web_page/load_charts.js");

/// The files of the page, as they are in the repository.
const FILES: [(&str, &str, &str); 17] = [
    ("", "text/html; charset=utf-8", include_str!("web_page/index.html")),
    ("style.css", "text/css; charset=utf-8", STYLE),
    ("elements.js", SCRIPT, ELEMENTS),
    ("canvas.js", SCRIPT, CANVAS),
    ("load_charts.js", SCRIPT, LOAD_CHARTS),
    ("history_charts.js", SCRIPT, include_str!("web_page/history_charts.js")),
    ("probe.js", SCRIPT, include_str!("web_page/probe.js")),
    ("failover.js", SCRIPT, include_str!("web_page/failover.js")),
    ("sign_in.js", SCRIPT, include_str!("web_page/sign_in.js")),
    ("connection.js", SCRIPT, include_str!("web_page/connection.js")),
    ("overview.js", SCRIPT, include_str!("web_page/overview.js")),
    ("moves.js", SCRIPT, include_str!("web_page/moves.js")),
    ("tasks.js", SCRIPT, include_str!("web_page/tasks.js")),
    ("key_search.js", SCRIPT, include_str!("web_page/key_search.js")),
    ("history.js", SCRIPT, include_str!("web_page/history.js")),
    ("job.js", SCRIPT, include_str!("web_page/job.js")),
    ("main.js", SCRIPT, include_str!("web_page/main.js")),
];
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The parts of a node that the page needs.
#[derive(Clone)]
pub(crate) struct WebPage {
    pub(crate) admin: AdminService,
    pub(crate) guard: AccessGuard,
    pub(crate) consensus: Consensus,
    /// Whether the port speaks TLS.
    pub(crate) has_tls: bool,
    pub(crate) stop: CancellationToken,
}

#[derive(Clone)]
struct PageService {
    page: WebPage,
    page_permits: Arc<Semaphore>,
}

/// Returns the routes of the page.
pub(crate) fn routes(page: WebPage) -> Router {
    let page_permits = Arc::new(Semaphore::new(PAGES_MAX));
    Router::new()
        .route("/", get(async || Redirect::temporary("/ui/")))
        .route("/ui", get(async || Redirect::permanent("/ui/")))
        .route("/ui/", get(index))
        .route("/ui/{file}", get(file))
        .route("/ui/api/events", get(events))
        .route("/ui/api/explain", get(explain))
        .with_state(PageService { page, page_permits })
}

async fn index(service: State<PageService>) -> Response {
    file(service, Path(String::new())).await
}

async fn file(State(service): State<PageService>, Path(name): Path<String>) -> Response {
    let Some((_, kind, text)) = FILES.iter().find(|(file, ..)| *file == name) else {
        return (StatusCode::NOT_FOUND, "there is no such page: try /ui/\n").into_response();
    };
    let headers = [
        (CONTENT_TYPE, (*kind).to_owned()),
        (CACHE_CONTROL, "no-cache".to_owned()),
        (CONTENT_SECURITY_POLICY, service.page.policy()),
    ];
    let more = [("x-content-type-options", "nosniff"), ("referrer-policy", "no-referrer")];
    (headers, more, *text).into_response()
}

impl WebPage {
    /// Allows the page to load its own files only, and to look for the other nodes.
    fn policy(&self) -> String {
        let scheme = if self.has_tls { "https" } else { "http" };
        let others = self.other_nodes();
        let others: String = others.iter().map(|other| format!(" {scheme}://{other}")).collect();
        format!(
            "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'{others}; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        )
    }

    /// Returns the addresses of the other nodes, as far as a policy can name them. It has no syntax
    /// for an IPv6 address.
    fn other_nodes(&self) -> Vec<String> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || ".:-".contains(c);
        let status = self.consensus.status();
        let others = status.members.into_iter().filter(|it| Some(it.node) != status.node);
        others.map(|it| it.member.client).filter(|address| address.chars().all(is_plain)).collect()
    }

    /// Admits a request, or refuses it with advice for the user of a browser.
    fn admit(&self, request: &Parts) -> Result<Caller, Status> {
        let error = match self.guard.identify(&request.headers, &request.extensions) {
            Ok(caller) => return Ok(caller),
            Err(error) => error,
        };
        Err(Status::unauthenticated(match error {
            IdentityError::NoToken => "This cluster requires a token.".to_owned(),
            IdentityError::UnknownToken => {
                "This cluster does not know that token. Check that you have copied all of it, and nothing else.".to_owned()
            }
            IdentityError::Proof(CallerProofError::TokenEnded(caller, day)) => {
                format!("The token of {caller} ended on {day}. Enter the next one.")
            }
            IdentityError::Proof(CallerProofError::Certificate(why)) => {
                format!("Your browser's certificate is refused: {why}. Enter a valid token instead.")
            }
            IdentityError::Proof(CallerProofError::UnknownNames(names)) => format!(
                "Your browser's certificate is for {names}, which the cluster's access file does not list. Have the name added there, or enter a valid token."
            ),
            IdentityError::Forwarded(status) => return Err(status),
        }))
    }
}

/// Returns a parameter of the query.
fn parameter(query: Option<&str>, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
    pairs.find(|(found, _)| found == name).map(|(_, value)| value.into_owned())
}

fn refusal(status: &Status) -> Response {
    let code = match status.code() {
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    error_response(code, status.message())
}

async fn explain(
    State(service): State<PageService>,
    RawQuery(query): RawQuery,
    head: Parts,
) -> Response {
    let explanation = async {
        let caller = service.page.admit(&head)?;
        let key = parameter(query.as_deref(), "key").unwrap_or_default();
        let request = pb::ExplainKeyRequest {
            job: parameter(query.as_deref(), "job").unwrap_or_default(),
            slice_key: shown_hash(&key).map(|hash| hash.0),
            key: key.into(),
        };
        let reply = service.page.admin.explain_key(caller.request(request)).await?.into_inner();
        Ok::<_, Status>(crate::api::admin::explanation_json(&reply))
    };
    match explanation.await {
        Ok(json) => ([(CONTENT_TYPE, "application/json")], json.to_string()).into_response(),
        Err(status) => refusal(&status),
    }
}

/// The stream of a page.
struct UpdateStream {
    page: WebPage,
    caller: Caller,
    job: String,
    /// The page has the heat map up to this minute.
    heat_after: u64,
    tick: Interval,
    /// The data of the last event.
    last: Bytes,
    _permit: OwnedSemaphorePermit,
}

async fn events(
    State(service): State<PageService>,
    RawQuery(query): RawQuery,
    request: Parts,
) -> Response {
    let caller = match service.page.admit(&request) {
        Ok(caller) => caller,
        Err(status) => return refusal(&status),
    };
    let Ok(permit) = Arc::clone(&service.page_permits).try_acquire_owned() else {
        let why = format!("this node has reached its limit of {PAGES_MAX} open pages: use another");
        return refusal(&Status::resource_exhausted(why));
    };
    let mut tick = interval(UPDATE_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut updates = UpdateStream {
        job: parameter(query.as_deref(), "job").unwrap_or_default(),
        heat_after: 0,
        tick,
        last: Bytes::new(),
        page: service.page,
        caller: caller.clone(),
        _permit: permit,
    };
    // An unknown job is refused before the stream begins.
    let first = match updates.next().await {
        Ok(first) => first,
        Err(status) => return refusal(&status),
    };
    let stop = updates.page.stop.clone();
    let rest = stream::unfold(updates, async |mut updates| {
        let next = updates.next().await.ok()?;
        Some((next, updates))
    });
    let rest = futures_util::StreamExt::take_until(rest, stop.cancelled_owned());
    let events = futures_util::StreamExt::chain(stream::once(async { first }), rest);
    (Extension(caller), event_stream(events)).into_response()
}

impl UpdateStream {
    /// Returns the next event. If nothing has changed, it is a comment, so the page knows that the
    /// node is there.
    async fn next(&mut self) -> Result<Bytes, Status> {
        self.tick.tick().await;
        let request = pb::PageDataRequest { job: self.job.clone(), heat_after: self.heat_after };
        let reply = self.page.admin.page_data(self.caller.request(request)).await?.into_inner();
        if reply.by_leader {
            // The page has all earlier minutes. The last one may have been incomplete.
            self.heat_after = (wall_time().as_millis() / 60_000).saturating_sub(2);
        }
        if reply.json == self.last {
            return Ok(Bytes::from_static(b":\n\n"));
        }
        self.last = reply.json;
        let me = self.page.consensus.status().node.map_or(0, |node| node.0);
        let source =
            json!({ "node": me, "others": self.page.other_nodes(), "caller": self.caller.name() });
        let json = String::from_utf8_lossy(&self.last);
        // An open page of 0.1.1 reads `node`.
        Ok(format!("data: {{\"node\":{me},\"source\":{source},\"data\":{json}}}\n\n").into())
    }
}
