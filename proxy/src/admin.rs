//! The admin address for operators and probes: `/metrics`, `/livez`, `/readyz`, a status page and
//! its JSON, explanations of requests, reloads and cache flushes. It has an address of its own, so
//! clients cannot reach it. Nor can web pages (`core::web`).
//!
//! It has no TLS, so a token would cross the network as plain text. Callers on other machines
//! therefore get only the pages without secrets, unless the proxy has `--insecure`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use mandoline_access::cross_site::{CrossSiteError, KnownHosts, check_origin};
use mandoline_control_port::open_metrics;
use mandoline_control_port::process_metrics::with_process_metrics;
use mandoline_distributor::accept::Acceptor;
use mandoline_distributor::connections::{ConnectionSlot, PortConnections};
use serde_json::Value;
#[cfg(target_os = "linux")]
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use crate::config_switch::{ReloadReply, Reloader};
use crate::explain::dry_run::Explanation;
use crate::explain::explain_request::ExplainRequest;
use crate::metrics::stats::CounterTotals;
use crate::status_page::{self, ProxyState};

/// The most connections at a time: enough for a few probes and scrapers. A new connection replaces
/// the one that has been idle longest, so idle clients cannot lock out probes.
const CONNECTIONS_MAX: usize = 64;
/// The longest time a connection may be idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time to wait for a worker's explanation of a request. No worker is ever busy for so
/// long.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The pages for probes and scrapers, and the public key of assertions.
const PUBLIC_PATHS: [&str; 4] = ["/livez", "/readyz", "/metrics", "/jwks.json"];
const ONLY_ON_LOOPBACK: &str = "other machines get only /livez, /readyz, /metrics and /jwks.json: call this page at 127.0.0.1, as by `ssh -L` or `kubectl port-forward`. In a network that nobody else can reach, give the proxy --insecure\n";

/// The state behind the admin address.
pub(crate) struct AdminServer {
    totals: CounterTotals,
    reloader: Reloader,
    stop: CancellationToken,
    began: Instant,
    serves_only_readiness: bool,
}

impl AdminServer {
    pub(crate) fn new(totals: CounterTotals, reloader: Reloader, stop: CancellationToken) -> Self {
        Self { totals, reloader, stop, began: Instant::now(), serves_only_readiness: false }
    }

    /// Leaves only `/readyz`, so that other machines may reach the address.
    pub(crate) fn only_readiness(self) -> Self {
        Self { serves_only_readiness: true, ..self }
    }

    async fn respond(
        &self,
        request: &Request<Incoming>,
        is_on_loopback: bool,
    ) -> Response<Full<Bytes>> {
        if self.serves_only_readiness {
            // HAProxy asks by OPTIONS, unless it is told otherwise.
            return match request.uri().path() {
                "/readyz" => self.ready(),
                _ => text(StatusCode::NOT_FOUND, "try /readyz\n"),
            };
        }
        let is_public = PUBLIC_PATHS.contains(&request.uri().path());
        if !is_on_loopback && !is_public && !self.reloader.in_force().is_admin_open {
            return text(StatusCode::FORBIDDEN, ONLY_ON_LOOPBACK);
        }
        if let Err(foreign) = self.check(request) {
            return text(StatusCode::FORBIDDEN, format!("{foreign}\n"));
        }
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        match (request.uri().path(), is_read) {
            ("/metrics", true) => with_content_type(
                open_metrics::CONTENT_TYPE,
                with_process_metrics(&self.totals.page()),
            ),
            ("/livez", true) => text(StatusCode::OK, "ok\n"),
            ("/readyz", true) => self.ready(),
            ("/", true) => html(status_page::html(&self.state())),
            ("/api/state", true) => json(&self.state().to_json()),
            ("/jwks.json", true) => self.key_set(),
            ("/explain", true) => self.explain(request.uri().query().unwrap_or_default()).await,
            (
                "/" | "/api/state" | "/jwks.json" | "/explain" | "/metrics" | "/livez" | "/readyz",
                false,
            ) => text(StatusCode::METHOD_NOT_ALLOWED, "use GET\n"),
            (path, _) => match (path, lookup_to_flush(path), request.method()) {
                ("/reload", _, &Method::POST) => self.reload().await,
                (_, Some(name), &Method::POST) => self.flush(name, request.uri().query()),
                ("/reload", ..) | (_, Some(_), _) => {
                    text(StatusCode::METHOD_NOT_ALLOWED, "use POST\n")
                }
                _ => text(
                    StatusCode::NOT_FOUND,
                    "try /, /api/state, /explain, /jwks.json, /metrics, /livez, /readyz, POST /reload, or POST /lookups/NAME/flush\n",
                ),
            },
        }
    }

    /// Rejects requests that a browser could send for a foreign web page. Probes and scrapers may
    /// use any host name, because their pages hold no secrets.
    fn check(&self, request: &Request<Incoming>) -> Result<(), CrossSiteError> {
        let header_text = |name| {
            request.headers().get(name).map(|value: &HeaderValue| value.to_str().unwrap_or("?"))
        };
        let host = request.uri().authority().map(|authority| authority.as_str());
        let host = host.or_else(|| header_text(header::HOST));
        check_origin(header_text(header::ORIGIN), host)?;
        if matches!(request.uri().path(), "/livez" | "/readyz" | "/metrics") {
            return Ok(());
        }
        let machine = rustix::system::uname();
        let machine = machine.nodename().to_string_lossy();
        let config = self.reloader.in_force();
        let names = config.admin_hosts.iter().map(String::as_str).chain([&*machine]);
        KnownHosts::new(names).check(host)
    }

    async fn reload(&self) -> Response<Full<Bytes>> {
        match self.reloader.request_reload().await {
            ReloadReply::Done(Ok(())) => text(StatusCode::OK, "the configuration is in force\n"),
            ReloadReply::Done(Err(why)) => {
                text(StatusCode::UNPROCESSABLE_ENTITY, format!("{why}\n"))
            }
            ReloadReply::Busy => text(
                StatusCode::SERVICE_UNAVAILABLE,
                "another reload is in progress: try again later\n",
            ),
            ReloadReply::Unsupported => text(
                StatusCode::NOT_IMPLEMENTED,
                "this proxy has no configuration file to reload\n",
            ),
        }
    }

    /// Flushes the whole cache of a lookup, or only the given keys.
    fn flush(&self, name: &str, query: Option<&str>) -> Response<Full<Bytes>> {
        let lookups = &self.reloader.in_force().services.lookups;
        let Some(lookup) = lookups.get(name) else {
            let known: Vec<&str> = lookups.keys().map(|name| &**name).collect();
            let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
            let message = format!("no such lookup: use one of {known}\n");
            return text(StatusCode::NOT_FOUND, message);
        };
        let parameters: Vec<_> =
            form_urlencoded::parse(query.unwrap_or_default().as_bytes()).collect();
        if parameters.iter().any(|(name, _)| name != "key") {
            // A mistyped `key` must not flush everything.
            return text(
                StatusCode::BAD_REQUEST,
                "unknown parameter: use key=.., or none to flush every key\n",
            );
        }
        if parameters.is_empty() {
            lookup.flush();
        }
        for (_, key) in &parameters {
            lookup.forget(key.as_bytes());
        }
        text(StatusCode::OK, "forgotten\n")
    }

    /// Returns the public key of assertions.
    fn key_set(&self) -> Response<Full<Bytes>> {
        match self.reloader.in_force().verified.signer() {
            Some(signer) => json(&signer.key_set()),
            None => text(
                StatusCode::NOT_FOUND,
                "this proxy signs nothing: set signing_key under verified_headers\n",
            ),
        }
    }

    fn state(&self) -> ProxyState {
        status_page::state(&self.reloader.in_force(), &self.totals, self.began)
    }

    async fn explain(&self, query: &str) -> Response<Full<Bytes>> {
        let ExplainRequest { head, client } = match ExplainRequest::of(query) {
            Ok(request) => request,
            Err(error) => return text(StatusCode::BAD_REQUEST, format!("{error}\n")),
        };
        match timeout(EXPLAIN_TIMEOUT, self.reloader.explain(head, client)).await {
            Ok(Some(Explanation(explanation))) => json(&explanation),
            Ok(None) | Err(_) => {
                text(StatusCode::SERVICE_UNAVAILABLE, "no worker answered in time: try again\n")
            }
        }
    }

    fn ready(&self) -> Response<Full<Bytes>> {
        if self.stop.is_cancelled() {
            text(StatusCode::SERVICE_UNAVAILABLE, "the proxy is stopping\n")
        } else if !self.totals.has_all_assignments() {
            text(StatusCode::SERVICE_UNAVAILABLE, "waiting for the first assignment\n")
        } else {
            text(StatusCode::OK, "ok\n")
        }
    }
}

/// Returns the name in `/lookups/NAME/flush`.
fn lookup_to_flush(path: &str) -> Option<&str> {
    path.strip_prefix("/lookups/")?.strip_suffix("/flush")
}

fn json(value: &Value) -> Response<Full<Bytes>> {
    with_content_type("application/json", format!("{value}\n"))
}

fn html(page: String) -> Response<Full<Bytes>> {
    let mut response = with_content_type("text/html; charset=utf-8", page);
    // The page loads nothing, even if the name of a route contains HTML.
    let policy = HeaderValue::from_static("default-src 'none'; style-src 'unsafe-inline'");
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
    response
}

fn with_content_type(kind: &'static str, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = with_content_type("text/plain; charset=utf-8", text);
    *response.status_mut() = status;
    response
}

/// Serves the admin address until the proxy has stopped. It also runs during the shutdown, so that
/// `/readyz` can report it.
pub(crate) async fn run(
    admin: Arc<AdminServer>,
    listener: TcpListener,
    stopped: CancellationToken,
) {
    if let Ok(address) = listener.local_addr()
        && !address.ip().is_loopback()
        && !admin.serves_only_readiness
        && admin.reloader.in_force().is_admin_open
    {
        warn!(%address, "Insecure: other machines can read the configuration and reload it, so protect the admin address with a firewall");
    }
    let slots = PortConnections::new(CONNECTIONS_MAX);
    let connections = TaskTracker::new();
    let mut listener = Acceptor::new(listener);
    while let Some((stream, client)) = stopped.run_until_cancelled(listener.accept()).await {
        // If all connections are busy, this client sees its connection close, and tries again.
        let Ok(slot) = slots.acquire(client.ip()) else { continue };
        // A client that does not read its response must not keep its slot.
        #[cfg(target_os = "linux")]
        drop(SockRef::from(&stream).set_tcp_user_timeout(Some(IDLE_TIMEOUT)));
        let admin = Arc::clone(&admin);
        let stopped = stopped.clone();
        connections.spawn(async move {
            tokio::select! {
                () = connection(&admin, stream, &slot) => {}
                () = slot.displaced() => {}
                () = stopped.cancelled() => {}
            }
        });
    }
    connections.close();
    connections.wait().await;
}

async fn connection(admin: &AdminServer, stream: TcpStream, slot: &ConnectionSlot) {
    // The sidecar of a service mesh calls from loopback for others, but at the pod's address.
    let is_on_loopback = [stream.local_addr(), stream.peer_addr()]
        .iter()
        .all(|end| end.as_ref().is_ok_and(|it| it.ip().to_canonical().is_loopback()));
    let service = service_fn(|request| async move {
        let _request = slot.begin_request();
        Ok::<_, Infallible>(admin.respond(&request, is_on_loopback).await)
    });
    let mut builder = Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
        debug!(%error, "Admin connection failed");
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_newcomer_takes_the_place_of_an_idle_connection_and_of_no_busy_one() {
        let slots = PortConnections::new(CONNECTIONS_MAX);
        let take = || slots.acquire([127, 0, 0, 1].into()).unwrap();
        let is_gone = |slot: &ConnectionSlot| slot.displaced().now_or_never().is_some();
        let first = take();
        let _request = first.begin_request();
        let silent: Vec<_> = (0..2 * CONNECTIONS_MAX).map(|_| take()).collect();
        let gone = silent.iter().filter(|slot| is_gone(slot)).count();
        assert_eq!((is_gone(&first), gone), (false, CONNECTIONS_MAX + 1));
    }
}
