//! The stage `cache`: answers a request from memory, or prepares to store the task's response.
//!
//! `If-Match` and `If-Unmodified-Since` have no effect on a GET: a fresh response answers it with
//! 200, and never with 412. The requests by which the proxy renews a stale response are counted and
//! logged like those of clients. A change removes only the responses with the key of its own
//! request, which a script may have chosen.

use std::rc::Rc;
use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode, Uri};
use mandoline_core::proxies::purges::normal_target;
use mandoline_http_cache::conditional::{add_conditions, remove_conditions};
use mandoline_http_cache::freshness::Usability;
use mandoline_http_cache::stored_head::StoredHead;
use mandoline_http_cache::vary::CookieNames;
use tokio::time::Instant;
use tracing::debug;

use crate::config::conditions::content_length;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::response_cache::fetch::{FetchLead, Recording, WAIT_MAX, was_aborted};
use crate::response_cache::{CacheKey, KeyDigest, ResponseCache, ResponseSource, StoredResponse};
use crate::stages::explanation_draft::ExplanationDraft;
use crate::stages::forward::message::UpstreamResponse;
use crate::stages::incoming_request::{Admitted, IncomingRequest};
use crate::stages::key::peek_key;
use crate::workers::{RouteSetup, WorkerJob};

/// What becomes of a request on a route with a cache.
pub(crate) enum CacheDecision {
    /// The cache answers. With a lead, somebody must renew the response.
    Stored(Arc<StoredResponse>, Option<FetchLead>),
    /// The task answers.
    Task(CacheUpdate),
}

/// What the task's response does to the cache.
pub(crate) enum CacheUpdate {
    /// Nothing: the request is for one client alone.
    None,
    /// A success makes the stored responses invalid.
    Invalidate(ResponseCache, CacheKey),
    /// It may be stored.
    Store(Box<Fetch>),
}

/// A request whose response may be stored.
pub(crate) struct Fetch {
    cache: ResponseCache,
    key: CacheKey,
    /// The headers of the client's request.
    request: HeaderMap,
    has_credentials: bool,
    route: Rc<RouteSetup>,
    job: Rc<WorkerJob>,
    sent: Instant,
    miss: Miss,
}

/// What the cache has for a request that goes to the task.
struct Miss {
    /// The stored response, if the task only has to confirm it or may fail.
    stale: Option<Arc<StoredResponse>>,
    /// True if responses to such requests cannot be shared.
    is_uncacheable: bool,
    /// The parts of the [`ResponseSource`] that the route does not decide.
    spelling: Box<str>,
    route_key: Option<KeyDigest>,
    /// Set if others wait for the response.
    lead: Option<FetchLead>,
}

/// A response after its fetch.
pub(crate) enum FetchOutcome {
    /// The task's own, and perhaps on its way into the cache.
    New(Box<UpstreamResponse>, Option<Box<Recording>>),
    /// The stored one, because the task has confirmed it or failed. The cookies are for this
    /// client.
    Stored(Arc<StoredResponse>, Vec<HeaderValue>),
}

/// Headers that some servers obey, although they are no part of the key. One client could have a
/// response stored that all others get.
const UNKEYED: &[&str] = &[
    "front-end-https",
    "x-forwarded-path",
    "x-forwarded-port",
    "x-forwarded-prefix",
    "x-forwarded-scheme",
    "x-forwarded-server",
    "x-forwarded-ssl",
    "x-host",
    "x-http-host-override",
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
    "x-original-host",
    "x-original-url",
    "x-rewrite-url",
    "x-url-scheme",
];

/// Looks for a stored response. Waits if another request fetches it.
pub(crate) async fn query_cache(
    request: &mut IncomingRequest,
    admitted: &Admitted,
    cache: &ResponseCache,
) -> CacheDecision {
    let lead = request.refresh.take().map(|refresh| refresh.lead);
    let key = match &lead {
        Some(lead) => lead.key.clone(),
        None => cache_key(request, admitted, request.client.is_https()),
    };
    let headers = &request.head.headers;
    let has_credentials = admitted.caller.is_some() || headers.contains_key(header::AUTHORIZATION);
    let update = if !may_be_stored(&request.head.method) {
        if request.head.method.is_safe() {
            CacheUpdate::None
        } else {
            CacheUpdate::Invalidate(cache.clone(), key)
        }
    } else if admitted.upgrade.is_some() || !request.body.is_empty() || has_own_hop(headers) {
        CacheUpdate::None
    } else {
        match find_usable(request, admitted, cache, &key, lead, has_credentials).await {
            Ok((found, lead)) => {
                debug!(route = %admitted.route.counters.name, is_renewed = lead.is_some(), "Cache hit");
                request.worker.counters.count(CounterId::CacheHits);
                return CacheDecision::Stored(found, lead);
            }
            Err(miss) => {
                debug!(route = %admitted.route.counters.name, has_credentials, "Cache miss");
                request.worker.counters.count(CounterId::CacheMisses);
                if is_whole(&request.head) {
                    CacheUpdate::Store(Box::new(Fetch {
                        cache: cache.clone(),
                        key,
                        request: make_shareable(request, &miss),
                        has_credentials,
                        route: Rc::clone(&admitted.route),
                        job: Rc::clone(&admitted.job),
                        sent: Instant::now(),
                        miss,
                    }))
                } else {
                    CacheUpdate::None
                }
            }
        }
    };
    CacheDecision::Task(update)
}

/// Returns a usable stored response, with a lead if this request must renew it. May wait for the
/// fetch of another request. Returns a miss if the task has to be asked.
async fn find_usable(
    request: &mut IncomingRequest,
    admitted: &Admitted,
    cache: &ResponseCache,
    key: &CacheKey,
    mut lead: Option<FetchLead>,
    has_credentials: bool,
) -> Result<(Arc<StoredResponse>, Option<FetchLead>), Miss> {
    let route_key = peek_key(request, admitted).await;
    let is_refresh = lead.is_some();
    let began = Instant::now();
    let is_whole = is_whole(&request.head);
    let source = source(&request.head.uri, admitted, route_key);
    // The response to another client rarely applies to a client with credentials.
    let mut may_wait = !has_credentials;
    let (stale, is_uncacheable) = loop {
        let (found, waits) = cache.find(key, source, &request.head.headers);
        let usability = found.as_ref().map(|found| found.head.usability(cache.now()));
        match (usability, found) {
            (Some(Usability::Fresh), Some(found)) => return Ok((found, None)),
            (Some(Usability::WhileRevalidate), Some(found)) if !is_refresh => {
                return Ok((found, cache.begin_fetch(key).ok()));
            }
            (_, found) if lead.is_some() || !is_whole || !waits => break (found, !waits),
            (_, found) => match cache.begin_fetch(key) {
                // The response may have been stored since the lookup above, so look it up again.
                Ok(new) => lead = Some(new),
                Err(_) if !may_wait => break (found, false),
                Err(fetch) => {
                    may_wait = was_aborted(fetch, began + WAIT_MAX).await;
                    // The time for the task begins after the wait.
                    request.exchange.resume(request.waits.held);
                }
            },
        }
    };
    Err(Miss { stale, is_uncacheable, spelling: source.names[2].into(), route_key, lead })
}

/// Changes the headers of a request so that others may get its response, too. Returns those of the
/// client.
fn make_shareable(request: &mut IncomingRequest, miss: &Miss) -> HeaderMap {
    let headers = &mut request.head.headers;
    let original = headers.clone();
    // A response that is not stored can at least be confirmed to its client.
    if !miss.is_uncacheable {
        remove_conditions(headers);
    }
    if let Some(stale) = &miss.stale {
        add_conditions(headers, &stale.head.headers);
    }
    for name in UNKEYED {
        if headers.remove(HeaderName::from_static(name)).is_some() {
            request.worker.counters.count(CounterId::UnkeyedHeaders);
        }
    }
    original
}

/// Explains what the cache of a running proxy has for a request.
pub(crate) async fn explain_cache(
    request: &mut IncomingRequest<ExplanationDraft>,
    admitted: &Admitted,
) {
    let Some(cache) = &admitted.route.cache else { return };
    if !may_be_stored(&request.head.method) {
        return;
    }
    let route_key = peek_key(request, admitted).await;
    let IncomingRequest { head, exchange: draft, .. } = &*request;

    draft.begin_stage("cache");
    if let Some(chosen) = &admitted.cache_key {
        let chosen = String::from_utf8_lossy(chosen);
        draft.add_sentence(format!(
            "the script puts {chosen:?} in place of the target in the cache's key"
        ));
        draft.fact("cache_key", chosen);
    }
    if !draft.is_running {
        return draft.add_sentence("it may answer, as the responses of tasks allow it");
    }
    let source = source(&head.uri, admitted, route_key);
    // An explanation is for clients of both schemes.
    let found = [false, true].into_iter().find_map(|is_https| {
        cache.find(&cache_key(request, admitted, is_https), source, &head.headers).0
    });
    let Some(found) = found else {
        draft.fact("cached", false);
        return draft.add_sentence("the cache has no response for it");
    };
    let (state, does) = match found.head.usability(cache.now()) {
        Usability::Fresh => ("fresh", "a fresh response, and answers"),
        Usability::WhileRevalidate => ("renewing", "a stale response, and answers while it asks"),
        Usability::IfError => ("if_error", "a stale response, in case the task fails"),
        Usability::Stale => ("stale", "a stale response, and asks whether it has changed"),
    };
    draft.fact("cached", state);
    draft.add_sentence(format!("the cache has {does}"));
}

fn may_be_stored(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
}

/// Returns true if the response to a request can be stored: only that to a whole GET.
fn is_whole(head: &Parts) -> bool {
    head.method == Method::GET && !head.headers.contains_key(header::RANGE)
}

/// Returns true if a header is only for this hop. It does not reach the task, although the client
/// sent it.
fn has_own_hop(headers: &HeaderMap) -> bool {
    let is_usual = |token: &[u8]| {
        [&b"keep-alive"[..], b"close", b""].iter().any(|usual| token.eq_ignore_ascii_case(usual))
    };
    headers.get_all(header::CONNECTION).iter().any(|line| {
        !line.as_bytes().split(|b| *b == b',').all(|token| is_usual(token.trim_ascii()))
    })
}

/// Returns the key of a request: what makes two requests ask for the same thing. A redirect from
/// HTTP to HTTPS is only right for one of them.
fn cache_key<E>(request: &IncomingRequest<E>, admitted: &Admitted, is_https: bool) -> CacheKey {
    let target = match &admitted.cache_key {
        Some(chosen) => chosen.as_slice().into(),
        None => normal_target(target(&request.head.uri).as_bytes()),
    };
    // The client may have asked another proxy for another host.
    let hosts = [Some(&admitted.host.0), request.client.forwarded_host()];
    let mut key = vec![if is_https { b's' } else { b'p' }];
    for host in hosts {
        let host = host.map(HeaderValue::as_bytes).unwrap_or_default();
        key.extend(host.iter().map(u8::to_ascii_lowercase));
        // No host has a space.
        key.push(b' ');
    }
    key.extend_from_slice(&target);
    key.into()
}

/// Returns where the response to a request comes from. The last name is the target if it encodes
/// characters that need no encoding, or the other way round. It is empty for most requests. Upper
/// and lower case in a code are the same to every server.
fn source<'a>(uri: &'a Uri, admitted: &'a Admitted, key: Option<KeyDigest>) -> ResponseSource<'a> {
    let target = target(uri);
    let is_usual = || normal_target(target.as_bytes()).eq_ignore_ascii_case(target.as_bytes());
    let spelling = if admitted.cache_key.is_some() || is_usual() { "" } else { target };
    let names = [&admitted.route.counters.name, admitted.job.name.as_str(), spelling];
    ResponseSource { names, key }
}

fn target(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", |target| target.as_str())
}

impl CacheUpdate {
    /// Returns true if the response may be stored.
    pub(crate) const fn stores(&self) -> bool {
        matches!(self, Self::Store(_))
    }

    /// Takes the task's response, or the reason why there is none.
    pub(crate) fn finish(
        self,
        request: &mut IncomingRequest,
        mut task_response: Result<UpstreamResponse, ProxyError>,
    ) -> Result<FetchOutcome, ProxyError> {
        let cookies =
            task_response.as_mut().map(|(response, _)| CookieNames::take(response.headers_mut()));
        let cookies = cookies.ok().flatten();
        match self {
            Self::None => Ok(FetchOutcome::New(Box::new(task_response?), None)),
            Self::Invalidate(cache, key) => {
                let task_response = task_response?;
                if task_response.0.status().is_success()
                    || task_response.0.status().is_redirection()
                {
                    cache.remove(&key);
                }
                Ok(FetchOutcome::New(Box::new(task_response), None))
            }
            Self::Store(fetch) => fetch.finish(request, task_response, cookies.as_ref()),
        }
    }
}

impl Fetch {
    fn finish(
        mut self,
        request: &mut IncomingRequest,
        task_response: Result<UpstreamResponse, ProxyError>,
        cookies: Option<&CookieNames>,
    ) -> Result<FetchOutcome, ProxyError> {
        let status = task_response
            .as_ref()
            .map_or_else(ProxyError::status, |task_response| task_response.0.status());
        if status.is_server_error()
            && let Some(stale) = self.miss.stale.take_if(|stale| {
                let usability = stale.head.usability(self.cache.now());
                matches!(usability, Usability::WhileRevalidate | Usability::IfError)
            })
        {
            request.worker.counters.count(CounterId::CacheStale);
            if let Ok((response, checkout)) = task_response {
                request.worker.pool.give_back_unread(response.into_body(), checkout);
            }
            // The client's own conditions count, not those for the task.
            request.head.headers = self.request;
            return Ok(FetchOutcome::Stored(stale, vec![]));
        }
        // The waiting requests go to the task themselves, in parallel.
        let task_response = task_response.inspect_err(|_| self.end())?;
        match self.miss.stale.take().filter(|_| status == StatusCode::NOT_MODIFIED) {
            Some(stale) => Ok(self.confirm(request, stale, task_response)),
            None => Ok(self.record(request, task_response, cookies)),
        }
    }

    /// Renews the stored response, which the task has confirmed.
    fn confirm(
        self,
        request: &mut IncomingRequest,
        stale: Arc<StoredResponse>,
        (response, checkout): UpstreamResponse,
    ) -> FetchOutcome {
        let confirmed = stale.head.confirmed(response.headers(), self.cache.arrival(self.sent));
        let cookies = response.headers().get_all(header::SET_COOKIE).iter().cloned().collect();
        request.worker.pool.give_back_unread(response.into_body(), checkout);
        let stored = match confirmed {
            Some(head) => {
                let renewed = Arc::new(StoredResponse::confirmed(&stale, head));
                if let Some(lead) = &self.miss.lead {
                    lead.store(&self.request, &renewed);
                }
                renewed
            }
            None => {
                self.mark_uncacheable();
                stale
            }
        };
        self.end();
        request.head.headers = self.request;
        FetchOutcome::Stored(stored, cookies)
    }

    /// Lets a new response go into the cache on its way to the client, if others may have it.
    fn record(
        self,
        request: &IncomingRequest,
        task_response: UpstreamResponse,
        cookies: Option<&CookieNames>,
    ) -> FetchOutcome {
        let status = task_response.0.status();
        let headers = task_response.0.headers();
        let arrival = self.cache.arrival(self.sent);
        let head =
            StoredHead::new(&self.request, self.has_credentials, cookies, status, headers, arrival);
        // The task saw another value of such a header than the client sent.
        let is_changed = |name: &HeaderName| is_changed(request, &self.route, name);
        let head = head.filter(|head| !head.varies_by(is_changed));
        // Each request without a key may get a new one, so such requests have nothing in common.
        let head = head.filter(|head| head.is_for_all || self.miss.route_key.is_some());
        let length = content_length(headers);
        let recording = match head {
            Some(head) if length.is_none_or(|length| self.cache.can_store(length)) => {
                let response = StoredResponse::new(head, self.source());
                let lead = self.miss.lead;
                lead.map(|lead| Box::new(Recording::new(lead, self.request, response)))
            }
            head => {
                // After an error, or for a client with credentials, the next response may well be
                // shared.
                if head.is_some() || !(status.is_server_error() || self.has_credentials) {
                    self.mark_uncacheable();
                }
                self.end();
                None
            }
        };
        FetchOutcome::New(Box::new(task_response), recording)
    }

    fn source(&self) -> ResponseSource<'_> {
        let names = [&self.route.counters.name, self.job.name.as_str(), &self.miss.spelling];
        ResponseSource { names, key: self.miss.route_key }
    }

    /// Lets the waiting requests go to the task themselves.
    fn end(&self) {
        if let Some(lead) = &self.miss.lead {
            lead.end();
        }
    }

    /// Marks the target as uncacheable for a while, so that requests do not wait for each other.
    fn mark_uncacheable(&self) {
        self.cache.pass(&self.key, self.source(), &self.request);
    }
}

/// Returns true if the proxy changes a header of requests to tasks.
fn is_changed(request: &IncomingRequest, route: &RouteSetup, name: &HeaderName) -> bool {
    let text = name.as_str();
    route.options().request.as_ref().is_some_and(|rules| rules.changes(name))
        || request.setup.config.verified.reserves(text)
        || UNKEYED.contains(&text)
        || [header::FORWARDED, header::VIA, header::CONNECTION].contains(name)
        || ["x-forwarded-", "mandoline-"].iter().any(|start| text.starts_with(start))
}
