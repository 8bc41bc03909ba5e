//! A request on its way through the stages. Each stage returns what it has found out, as one of the
//! types here.
//!
//! A request that is only explained passes the same stages. It differs by its [`Effects`].

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::header::HeaderValue;
use http::request::Parts;
use http::{Request, Version, header};
use http_body::Body as _;
use mandoline::Generation;
use mandoline::http::headers::HOPS;
use mandoline_core::model::key_hash::SliceKey;
use tokio::time::{Instant, sleep};

use crate::config::shield::ShieldDecision;
use crate::hold::{HeldRequest, WaitError, WaitTotals, grpc_timeout};
use crate::identity::callers::Caller;
use crate::identity::client::{ClientInfo, Host};
use crate::identity::forwarded_chain::{resolve_client, strip_forwarding_headers};
use crate::identity::header_rewrite::RequestValues;
use crate::lookup::{Lookup, LookupError};
use crate::messages::client_body::ClientBody;
use crate::messages::client_input::Presence;
use crate::messages::interim_responses::InterimSender;
use crate::messages::permit::Permit;
use crate::messages::request_body::RequestBody;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::response_cache::fetch::FetchLead;
use crate::session_loads::SessionLoads;
use crate::stages::compression::AcceptedCoding;
use crate::stages::explanation_draft::ExplanationDraft;
use crate::stages::observe::Exchange;
use crate::stages::session_cookie::NewSession;
use crate::stages::taken_limits::TakenLimits;
use crate::stages::tunnel::ProtocolSwitch;
use crate::workers::{RouteSetup, Worker, WorkerJob, WorkerSetup};

/// What a request does on its way, apart from finding its task. The compiler knows which of the two
/// it is, so a real request spends nothing on explanations.
pub(crate) trait Effects: Sized {
    /// Returns the request if it is a real one, which may wait, ask others and be counted.
    fn real(request: &mut IncomingRequest<Self>) -> Option<&mut IncomingRequest>;

    /// Returns the explanation to write, if the request is only explained.
    fn explanation(&self) -> Option<&ExplanationDraft>;

    /// Adds to the explanation, if there is one.
    #[inline]
    fn explain(&self, write: impl FnOnce(&ExplanationDraft)) {
        if let Some(draft) = self.explanation() {
            write(draft);
        }
    }

    /// Records a decision of a rule or a limit of the shield.
    fn record_shield(&mut self, name: &Arc<str>, decision: ShieldDecision);

    /// Returns the limits of the shield that match the request.
    fn limits(&mut self) -> &mut TakenLimits;
}

impl Effects for Exchange {
    #[inline]
    fn real(request: &mut IncomingRequest<Self>) -> Option<&mut IncomingRequest> {
        Some(request)
    }

    #[inline]
    fn explanation(&self) -> Option<&ExplanationDraft> {
        None
    }

    #[inline]
    fn record_shield(&mut self, name: &Arc<str>, decision: ShieldDecision) {
        Self::record_shield(self, name, decision);
    }

    #[inline]
    fn limits(&mut self) -> &mut TakenLimits {
        &mut self.limits
    }
}

impl Effects for ExplanationDraft {
    fn real(_: &mut IncomingRequest<Self>) -> Option<&mut IncomingRequest> {
        None
    }

    fn explanation(&self) -> Option<&ExplanationDraft> {
        Some(self)
    }

    fn record_shield(&mut self, name: &Arc<str>, decision: ShieldDecision) {
        self.rule(name, decision);
    }

    fn limits(&mut self) -> &mut TakenLimits {
        &mut self.limits
    }
}

/// What the client's connection knows of a request and can do for it, besides its head and body.
/// The default is that of a request that the proxy makes itself.
#[derive(Default)]
pub(crate) struct ClientLink {
    /// Set if the head is ambiguous: the reason, with what to change.
    pub(crate) ambiguity: Option<&'static str>,
    pub(crate) presence: Presence,
    /// True if the client resets streams, and this may be one of them: the reset may have come
    /// already.
    pub(crate) may_be_reset: bool,
    /// Set if the client understands interim responses.
    pub(crate) interims: Option<InterimSender>,
    /// Set if the client can switch protocols.
    pub(crate) switch: Option<ProtocolSwitch>,
}

/// A request, with what each stage needs of its client and its worker.
pub(crate) struct IncomingRequest<E = Exchange> {
    pub(crate) worker: Rc<Worker>,
    /// The settings in force when the request came in.
    pub(crate) setup: Rc<WorkerSetup>,
    pub(crate) client: Rc<ClientInfo>,
    pub(crate) head: Parts,
    pub(crate) body: ClientBody,
    pub(crate) presence: Presence,
    /// In a box, because the body of the response takes it over.
    pub(crate) exchange: Box<E>,
    /// True if the client waits for `100 Continue` before it sends the body.
    pub(crate) expects_continue: bool,
    /// Set if the client can switch protocols.
    pub(crate) switch: Option<ProtocolSwitch>,
    pub(crate) is_http2: bool,
    /// True if another proxy of Mandoline has passed it on, such as from another region.
    pub(crate) is_relayed: bool,
    /// The time on hold so far.
    pub(crate) waits: WaitTotals,
    /// Set for the proxy's own request to renew a stored response.
    pub(crate) refresh: Option<Refresh>,
}

/// What the proxy's own request takes over from the one that got the stale response.
pub(crate) struct Refresh {
    pub(crate) lead: FetchLead,
    pub(crate) job: Rc<WorkerJob>,
    /// An auth service may have removed the proof from the headers, so nobody can check it again.
    pub(crate) caller: Option<Rc<Caller>>,
}

/// The result of the stage `admit`.
pub(crate) struct Admitted {
    pub(crate) host: Host,
    pub(crate) route: Rc<RouteSetup>,
    /// The job or pool that gets the request: the route's, or one that a script has chosen.
    pub(crate) job: Rc<WorkerJob>,
    /// The request's ID. Empty if the route does not use it.
    pub(crate) request_id: HeaderValue,
    /// The protocol that the connection may switch to, with the tunnel's permit.
    pub(crate) upgrade: Option<(HeaderValue, Permit)>,
    /// Who sends the request, if the route wants to know.
    pub(crate) caller: Option<Rc<Caller>>,
    /// Set if the route compresses responses.
    pub(crate) accepted: Option<Box<AcceptedCoding>>,
    /// What the script has put in place of the target in the cache's key.
    pub(crate) cache_key: Option<Vec<u8>>,
    /// The session that begins with this request.
    pub(crate) session: Option<Box<NewSession>>,
}

impl Admitted {
    /// Returns where the request counts as load, if its route places new sessions by that.
    pub(crate) fn session_loads(&self) -> Option<&SessionLoads> {
        self.route.options().session_cookie.as_ref().map(|_| &self.job.session_loads)
    }
}

/// The result of the stage `key`.
#[derive(Default)]
pub(crate) struct Keyed {
    /// Set if the route leads to a job.
    pub(crate) key: Option<SliceKey>,
    /// Set if the route has a lookup.
    pub(crate) translated: Option<KeyTranslation>,
}

/// A key that was looked up.
pub(crate) struct KeyTranslation {
    pub(crate) looked_up: Vec<u8>,
    /// The translation, which is the key.
    pub(crate) translation: Arc<[u8]>,
    /// The end of the last pause before the lookup, if there was one.
    pub(crate) since: Option<Instant>,
}

impl KeyTranslation {
    pub(crate) fn key(&self) -> SliceKey {
        SliceKey::of(&self.translation)
    }
}

impl<E: Effects> IncomingRequest<E> {
    /// Begins with a parsed head. The box moves from stage to stage, and its content stays in
    /// place.
    pub(crate) fn begin(
        worker: Rc<Worker>,
        client: Rc<ClientInfo>,
        request: Request<RequestBody>,
        link: ClientLink,
        begin: impl FnOnce(&Rc<Worker>, &Rc<WorkerSetup>, &ClientInfo, &mut Parts) -> E,
    ) -> Box<Self> {
        let setup = worker.setup();
        let (mut head, body) = request.into_parts();
        let forwarded = &setup.config.forwarded;
        let connected = client.address();
        let (client, is_sound) = resolve_client(client, &head.headers, forwarded);
        let exchange = Box::new(begin(&worker, &setup, &client, &mut head));
        strip_forwarding_headers(&mut head.headers, connected, forwarded);
        let is_relayed = forwarded.trusts(connected) && head.headers.contains_key(HOPS);
        let expects_continue = !body.is_end_stream()
            && head.version != Version::HTTP_10
            && head.headers.contains_key(header::EXPECT);
        let ClientLink { presence, interims, switch, .. } = link;
        let request = Box::new(Self {
            setup,
            client,
            is_http2: head.version == Version::HTTP_2,
            is_relayed,
            expects_continue,
            head,
            body: ClientBody::new(body, &worker.replay_budget, interims, expects_continue),
            presence,
            switch,
            exchange,
            waits: WaitTotals::default(),
            refresh: None,
            worker,
        });
        if !is_sound {
            request.count(CounterId::BadChains);
        }
        request
    }

    /// Counts something that happens to a real request.
    #[inline]
    pub(crate) fn count(&self, what: CounterId) {
        if self.exchange.explanation().is_none() {
            self.worker.counters.count(what);
        }
    }

    /// Translates a key. With `since`, older answers do not count. An explanation does not ask the
    /// table.
    pub(crate) async fn look_up(
        &self,
        lookup: &Lookup,
        key: &[u8],
        since: Option<Instant>,
    ) -> Result<Arc<[u8]>, LookupError> {
        match self.exchange.explanation() {
            Some(_) => lookup.cached(key, since),
            None => lookup.find_since(key, since).await,
        }
    }
}

impl IncomingRequest {
    /// Holds the request for some time. It counts against the limits for held requests, and ends if
    /// its client disconnects.
    pub(crate) async fn hold_for(&mut self, length: Duration) -> Result<(), ProxyError> {
        let worker = Rc::clone(&self.worker);
        let (mut held, _) = self.held();
        // Nobody releases these requests.
        let until = Instant::now() + length + Duration::from_secs(1);
        let waited =
            held.wait(&worker.timed_holds, until, (SliceKey::MIN, ()), sleep(length)).await;
        self.resume();
        match waited {
            Err(WaitError::NoCapacity(_)) => Err(ProxyError::HoldsFull),
            Err(WaitError::ClientGone(refusal)) => Err(refusal),
            Ok(()) | Err(WaitError::TimedOut | WaitError::Refused) => Ok(()),
        }
    }

    /// Goes on after a wait. The task gets the rest of the client's time.
    pub(crate) fn resume(&mut self) {
        let Self { head, waits, exchange, .. } = self;
        exchange.resume(waits.held);
        if let Some(deadline) = waits.deadline {
            let left = deadline.saturating_duration_since(Instant::now());
            grpc_timeout::set_timeout(&mut head.headers, left);
        }
    }

    /// Returns what a queue needs to hold the request, and its exchange.
    pub(crate) const fn held(&mut self) -> (HeldRequest<'_>, &mut Exchange) {
        let Self { head, body, presence, waits, expects_continue, exchange, .. } = self;
        let expects_continue = *expects_continue;
        (HeldRequest { head, body, presence, totals: waits, expects_continue }, exchange)
    }
}

/// Returns the values for header rules, as long as no task is chosen.
pub(crate) fn values<'a>(
    client: &'a ClientInfo,
    admitted: &'a Admitted,
    keyed: &'a Keyed,
) -> RequestValues<'a> {
    RequestValues {
        request_id: &admitted.request_id,
        client,
        host: &admitted.host,
        route: &admitted.route.counters.name,
        key: keyed.key,
        translation: keyed.translated.as_ref().map(|translated| &*translated.translation),
        task: None,
        generation: Generation::ZERO,
    }
}
