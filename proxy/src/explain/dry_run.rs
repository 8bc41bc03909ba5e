//! Explains a request without sending it. It passes the same stages as a real one, up to the point
//! of sending. Operators use it (`mandoline proxy explain`), and so do tests that compare all
//! routing components.

use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response};
use mandoline::{Generation, SessionId};
use mandoline_config_values::units::HumanDuration;
use serde_json::{Value, json};

use crate::active_config::ActiveConfig;
use crate::config::script::ScriptStage;
use crate::hold::pause_registry::PauseRegistry;
use crate::identity::client::{ClientInfo, Peer};
use crate::lookup::LookupError;
use crate::messages::request_body::RequestBody;
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::cache::explain_cache;
use crate::stages::explanation_draft::{DryOutcome, ExplanationDraft, seconds};
use crate::stages::incoming_request::{ClientLink, IncomingRequest};
use crate::stages::serve::{enter, find_task, run_script};
use crate::upstreams::target::{NextHop, RequestTarget};
use crate::workers::{RouteSetup, Worker};

/// A proxy that sends nothing.
pub struct DryRun(Rc<Worker>);

/// A request for a dry run, with what else a script may ask for.
#[derive(Debug)]
pub struct DryRequest {
    /// The head.
    pub head: Parts,
    /// The client's address.
    pub client: IpAddr,
    /// The body, if scripts may read it.
    pub body: Option<Vec<u8>>,
    /// The head of the task's response, if the script should see one.
    pub response: Option<Response<()>>,
}

/// The explanation of a request, stage by stage, in the form of `mandoline proxy explain --json`.
#[derive(Clone, Debug, PartialEq)]
pub struct Explanation(pub Value);

impl DryRun {
    /// Creates a dry run of a configuration.
    pub fn new(config: ActiveConfig) -> Self {
        let pauses = Arc::new(PauseRegistry::new(1, config.limits));
        let config = Arc::new(config);
        let worker = Worker::new(config, Arc::default(), pauses, Arc::default(), Arc::default());
        Self(Rc::new(worker))
    }

    /// Returns the task that would get a request and the generation of the assignment, or the
    /// status of the error response.
    pub fn first(&self, head: Parts) -> Result<(SessionId, Generation), u16> {
        let client = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let mut request = begin(&self.0, head, client, ExplanationDraft::default());
        let target = at_once(async {
            let admitted = enter(&mut request).await?;
            find_task(&mut request, &admitted).await
        });
        target
            .map(|(_, target, _)| (target.session(), target.generation))
            .map_err(|refusal: ProxyError| refusal.status().as_u16())
    }

    /// Explains a request, as far as that is possible without a running proxy.
    pub fn explain(&self, head: Parts, client: IpAddr) -> Explanation {
        at_once(explain(&self.0, head, client, false))
    }

    /// Says what the proxy would do with a request. Scripts count, so a second request may have
    /// another outcome.
    pub fn outcome(&self, request: DryRequest) -> DryOutcome {
        let DryRequest { head, client, body, response } = request;
        let draft = ExplanationDraft { body, ..ExplanationDraft::default() };
        let mut request = begin(&self.0, head, client, draft);
        let result = at_once(run_scripts(&mut request, response));
        let mut outcome = request.exchange.outcome.take();
        outcome.headers = request.head.headers;
        match result {
            Ok(response) => {
                outcome.response = response.map(|response| response.map(|()| Bytes::new()));
            }
            Err(refusal) => {
                outcome.response = Some(refusal.response());
                outcome.reason = Some(refusal.to_string());
            }
        }
        outcome
    }
}

/// Explains a request as if it arrived at a worker now.
pub(crate) async fn explain(
    worker: &Rc<Worker>,
    head: Parts,
    peer_address: IpAddr,
    is_running: bool,
) -> Explanation {
    let request_line = format!("{} {}", head.method, head.uri);
    let draft = ExplanationDraft { is_running, ..ExplanationDraft::default() };
    let mut request = begin(worker, head, peer_address, draft);
    let end = match find(&mut request).await {
        Ok(end) => end,
        Err(refusal) => refused(&request.exchange, &refusal),
    };
    observe(&request);
    let stages = request.exchange.stages.take();
    let request = json!({"asked": request_line, "client": request.client.address().to_string()});
    Explanation(json!({"request": request, "stages": stages, "end": end}))
}

/// Begins a request that is only explained.
fn begin(
    worker: &Rc<Worker>,
    head: Parts,
    peer_address: IpAddr,
    draft: ExplanationDraft,
) -> Box<IncomingRequest<ExplanationDraft>> {
    let peer = Peer { address: Some(peer_address), is_https: false, identity: None };
    let client = Rc::new(ClientInfo::new(&peer));
    let request = Request::from_parts(head, RequestBody::Empty);
    IncomingRequest::begin(
        Rc::clone(worker),
        client,
        request,
        ClientLink::default(),
        |_, _, client, _| {
            let client = client.address();
            let speaks_for = (client != peer_address).then_some((peer_address, client));
            ExplanationDraft { speaks_for, ..draft }
        },
    )
}

/// Runs a future that waits for nothing, as those of explanations do.
fn at_once<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("an explanation waits for nothing"),
    }
}

/// Runs the stages up to the point where the request would be sent.
async fn find(request: &mut IncomingRequest<ExplanationDraft>) -> Result<Value, ProxyError> {
    let admitted = enter(request).await?;
    explain_cache(request, &admitted).await;
    let (_, target, _) = find_task(request, &admitted).await?;
    Ok(forward(request, &admitted.route, &target))
}

/// Lets the route's script act on the request, and on the response of its task.
async fn run_scripts(
    request: &mut IncomingRequest<ExplanationDraft>,
    response: Option<Response<()>>,
) -> Result<Option<Response<()>>, ProxyError> {
    let admitted = enter(request).await?;
    match find_task(request, &admitted).await {
        // No task is known here.
        Ok(_) | Err(ProxyError::Unserved | ProxyError::NoAssignment(_) | ProxyError::NoServer) => {}
        Err(refusal) => return Err(refusal),
    }
    let Some(mut response) = response else { return Ok(None) };
    if admitted.route.cache.is_some() {
        run_script(request, &admitted, ScriptStage::Store, &mut response).await?;
    }
    run_script(request, &admitted, ScriptStage::Respond, &mut response).await?;
    Ok(Some(response))
}

/// Explains why a request gets no further.
fn refused(draft: &ExplanationDraft, refusal: &ProxyError) -> Value {
    draft.add_sentence(match refusal {
        ProxyError::Key(_) if draft.lacks_body.get() => {
            "the key is in the body, which this request does not include"
        }
        // A configuration file does not tell which task serves a key.
        ProxyError::Lookup(LookupError::NotCached) => {
            "its translation is not cached, and explaining a request does not query the table"
        }
        ProxyError::Unserved | ProxyError::NoAssignment(_) if !draft.is_running => {
            "only a running proxy knows who owns the key: ask one with --proxy"
        }
        _ => {
            let status = refusal.status().as_u16();
            let text = refusal.to_string();
            draft.add_sentence(format!("answers {status}: {text}"));
            return json!({"answers": {"status": status, "text": text}});
        }
    });
    Value::Null
}

/// Explains the settings that apply once the request is sent.
fn forward(
    request: &IncomingRequest<ExplanationDraft>,
    route: &RouteSetup,
    target: &RequestTarget,
) -> Value {
    let draft = &request.exchange;
    draft.begin_stage("forward");
    let to = match &target.to {
        NextHop::Task(upstream) => upstream.endpoint.to_string(),
        NextHop::Region(region) => format!("region {region}"),
    };
    let timeouts = &request.setup.config.timeouts;
    let own = route.options();
    let total = own.total_timeout.map(|HumanDuration(total)| ("total", total));
    let always = [
        ("connect", timeouts.connect),
        ("response", route.response_timeout),
        ("stall", timeouts.stall),
        ("hold", timeouts.hold),
    ];
    let applying: Vec<(&str, Duration)> = always.into_iter().chain(total).collect();
    let all: Vec<String> =
        applying.iter().map(|(name, length)| format!("{name} {}", seconds(*length))).collect();
    draft.add_sentence(format!("it is sent to {to}"));
    draft.add_sentence(format!("time-outs: {}", all.join(", ")));
    let facts =
        applying.iter().map(|(name, length)| ((*name).to_owned(), json!(length.as_secs_f64())));
    draft.fact("timeouts", Value::Object(facts.collect()));
    let session = target.session().to_string();
    let generation = target.generation.to_string();
    json!({"sent_to": {"session": session, "address": to, "generation": generation}})
}

/// Explains who learns of the request.
fn observe(request: &IncomingRequest<ExplanationDraft>) {
    let config = &request.setup.config;
    let draft = &request.exchange;
    draft.begin_stage("observe");
    match &config.access_log {
        None => draft.add_sentence("there is no access log"),
        Some(log) => {
            let slow = log.slow.map(|slow| format!(", or takes {}", seconds(slow)));
            let share = &log.share;
            let slow = slow.unwrap_or_default();
            draft.add_sentence(format!(
                "the access log tells of {share} of such requests, and of any that fails{slow}"
            ));
        }
    }
    if let Some(debug) = &config.debug {
        let header = &debug.header;
        let client = request.client.address();
        draft.add_sentence(if debug.trusts(client) {
            format!("{client} may use the header {header} to see what became of the request")
        } else {
            format!("{client} is not trusted to use the header {header}")
        });
    }
}
