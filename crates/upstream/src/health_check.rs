//! Health checks of a server: by a TCP connection, by HTTP, or by `grpc.health.v1`.
//!
//! Each check opens a new connection. A reused one would not show that the server has stopped
//! accepting connections.

use std::error::Error as _;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use http::uri::Authority;
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use mandoline_access::tls_advice::describe;
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::text_form::TextForm;
use mandoline_core::model::task::{Address, AddressError};
use mandoline_core::model::user_error::chain;
use mandoline_proto::external::grpc_health::health_client::HealthClient;
use mandoline_proto::external::grpc_health::{HealthCheckRequest, ServingStatus};
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Channel;
use tower::service_fn;

use self::CheckFailure::{BadRequest, Unanswered, Unhealthy};
use crate::dial::{HttpVersion, Io, dial};
use crate::http_client::connect;
use crate::tls::UpstreamTls;
use crate::transport::Endpoint;

/// What to do about a server that redirects a check, or a call of its hook.
pub const REDIRECT_ADVICE: &str = "exempt that path from redirects, such as the one to https (in Django: SECURE_REDIRECT_EXEMPT), or give its final spelling";

/// The kind of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthCheck {
    /// The server has to accept a connection.
    Connect,
    /// The server has to answer a GET with a status of 200 to 299.
    Http {
        /// The address to ask, if it is not the server's own.
        at: Option<Address>,
        /// The path and query to ask for.
        path: String,
        /// The header `Host`, if it is not the address.
        host: Option<Authority>,
    },
    /// `grpc.health.v1` has to return SERVING for this service. An empty name means the whole
    /// server.
    Grpc(String),
}

impl TextForm for HealthCheck {
    const PATTERN: Option<&str> = Some(r"^(tcp|grpc|grpc:[^/].*|/[^ ]*|http://[^ ]+)$");
}

impl FromStr for HealthCheck {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let refuse = |why: &str| InvalidText::new(text, format!("is no health check: {why}"));
        match text {
            "tcp" => return Ok(Self::Connect),
            "grpc" => return Ok(Self::Grpc(String::new())),
            _ => {}
        }
        if let Some(service) = text.strip_prefix("grpc:").filter(|rest| !rest.starts_with("//")) {
            return Ok(Self::Grpc(service.to_owned()));
        }
        let (at, path) = if text.starts_with('/') {
            (None, text)
        } else if let Some(rest) = text.strip_prefix("http://") {
            let end = rest.find('/').unwrap_or(rest.len());
            let (host, path) = rest.split_at(end);
            let at = host.parse().map_err(|error: AddressError| refuse(&error.to_string()))?;
            (Some(at), if path.is_empty() { "/" } else { path })
        } else if text.starts_with("https://") {
            return Err(refuse(
                "checks go by plain HTTP; give a plain address, or tcp to ask for a connection",
            ));
        } else {
            return Err(refuse("give tcp, grpc, grpc:SERVICE, /PATH or http://HOST:PORT/PATH"));
        };
        path.parse::<http::uri::PathAndQuery>()
            .map_err(|error| refuse(&format!("its path: {error}")))?;
        Ok(Self::Http { at, path: path.to_owned(), host: None })
    }
}

impl fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connect => f.write_str("tcp"),
            Self::Http { at: None, path, .. } => f.write_str(path),
            Self::Http { at: Some(at), path, .. } => write!(f, "http://{at}{path}"),
            Self::Grpc(service) if service.is_empty() => f.write_str("grpc"),
            Self::Grpc(service) => write!(f, "grpc:{service}"),
        }
    }
}

/// Why a check has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckFailure {
    /// The server has answered, and is not healthy.
    #[error("{0}")]
    Unhealthy(String),
    /// The server has answered 400, as servers do that accept only certain hosts.
    #[error("{0}")]
    BadRequest(String),
    /// The server has not answered.
    #[error("{0}")]
    Unanswered(String),
}

impl HealthCheck {
    /// Sets the header `Host`, if this check has one.
    #[must_use]
    pub fn with_host(self, host: Option<Authority>) -> Self {
        match self {
            Self::Http { at, path, .. } => Self::Http { at, path, host },
            other => other,
        }
    }

    /// Runs the check once, without TLS.
    pub async fn probe(&self, server: &Endpoint, within: Duration) -> Result<(), CheckFailure> {
        self.probe_with_tls(server, None, within).await
    }

    /// Runs the check once, with TLS if it is given. A check with an address of its own never uses
    /// TLS.
    pub async fn probe_with_tls(
        &self,
        server: &Endpoint,
        tls: Option<&Arc<UpstreamTls>>,
        within: Duration,
    ) -> Result<(), CheckFailure> {
        let checking = async {
            match self {
                Self::Connect => {
                    open(server, tls, HttpVersion::Http1).await.map(drop).map_err(Unanswered)
                }
                Self::Http { at: None, path, host } => get(server, tls, path, host.as_ref()).await,
                Self::Http { at: Some(at), path, host } => {
                    get(&at.clone().into(), None, path, host.as_ref()).await
                }
                Self::Grpc(service) => check_grpc(server, tls, service).await,
            }
        };
        timeout(within, checking)
            .await
            .unwrap_or_else(|_| Err(Unanswered(format!("{server}: no answer within {within:?}"))))
    }
}

async fn open(
    address: &Endpoint,
    tls: Option<&Arc<UpstreamTls>>,
    version: HttpVersion,
) -> Result<Io, String> {
    let opened = dial(address, tls.map(Arc::as_ref), version).await;
    opened.map(|(io, _)| io).map_err(|error| describe(&error))
}

async fn get(
    address: &Endpoint,
    tls: Option<&Arc<UpstreamTls>>,
    path: &str,
    host: Option<&Authority>,
) -> Result<(), CheckFailure> {
    let connected = connect(address, tls.map(Arc::as_ref)).await;
    let mut connection = connected.map_err(|error| Unanswered(describe(&error)))?;
    let host = host.map_or_else(|| address.host(), Authority::as_str);
    let request = http::Request::get(path)
        .header("host", host)
        .header("user-agent", "mandoline-health")
        .header("connection", "close")
        .body(Empty::new())
        .map_err(|error| Unanswered(format!("{address}: {error}")))?;
    let response = connection.send_request(request).await;
    let response = response.map_err(|error| Unanswered(format!("{address}: {}", chain(&error))))?;
    let why = || format!("{address} answers GET {path} with {}", response.status());
    match response.status() {
        status if status.is_success() => Ok(()),
        StatusCode::BAD_REQUEST => Err(BadRequest(format!("{} for the host {host}", why()))),
        status if status.is_redirection() => {
            Err(Unhealthy(format!("{}: {REDIRECT_ADVICE}", why())))
        }
        _ => Err(Unhealthy(why())),
    }
}

async fn check_grpc(
    address: &Endpoint,
    tls: Option<&Arc<UpstreamTls>>,
    service: &str,
) -> Result<(), CheckFailure> {
    let transport_error =
        |error: tonic::transport::Error| Unanswered(format!("{address}: {}", chain(&error)));
    let endpoint = Channel::from_shared(format!("http://{}", address.host()))
        .map_err(|error| Unanswered(format!("{address}: {error}")))?;
    let server = address.clone();
    let tls = tls.cloned();
    let connector = service_fn(move |_: http::Uri| {
        let server = server.clone();
        let tls = tls.clone();
        async move { open(&server, tls.as_ref(), HttpVersion::Http2).await.map(TokioIo::new) }
    });
    let channel = endpoint.connect_with_connector(connector).await.map_err(transport_error)?;
    let request = HealthCheckRequest { service: service.to_owned() };
    Err(match HealthClient::new(channel).check(request).await {
        Ok(reply) if reply.get_ref().status() == ServingStatus::Serving => return Ok(()),
        Ok(reply) => {
            let status = reply.get_ref().status;
            Unhealthy(format!(
                "{address} says that it does not serve (grpc.health.v1 status {status})"
            ))
        }
        Err(status) if status.code() == Code::Unimplemented => Unhealthy(format!(
            "{address} has no grpc.health.v1: add that service, or give --health tcp"
        )),
        Err(status) if status.code() == Code::NotFound => {
            Unhealthy(format!("{address} knows no service {service:?} by grpc.health.v1"))
        }
        // Only a failure of the transport has a source.
        Err(status) if status.source().is_none() => Unhealthy(format!("{address}: {status}")),
        Err(status) => Unanswered(format!("{address}: {}", chain(&status))),
    })
}

/// The settings of a periodic health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheckSchedule {
    /// The kind of check.
    pub check: HealthCheck,
    /// The time between two checks.
    pub every: Duration,
    /// The timeout of one check.
    pub timeout: Duration,
    /// When the results change the server's health.
    pub thresholds: HealthThresholds,
}

/// The numbers of consecutive results that change a server's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthThresholds {
    /// The passed checks that make a server healthy.
    pub healthy_after: u32,
    /// The failed checks that make a server unhealthy.
    pub unhealthy_after: u32,
}

/// Derives a server's health from its checks. The thresholds are separate, because one passed check
/// may be enough to use a server, but one failed check should not remove it.
#[derive(Clone, Debug)]
pub struct HealthTracker {
    thresholds: HealthThresholds,
    healthy: bool,
    /// The number of consecutive results that contradict `healthy`.
    streak: u32,
}

impl HealthTracker {
    /// Tracks a server that counts as unhealthy until it passes its checks.
    pub const fn new(thresholds: HealthThresholds) -> Self {
        Self { thresholds, healthy: false, streak: 0 }
    }

    /// Tracks a server that counts as healthy until it fails its checks.
    pub const fn assume_healthy(thresholds: HealthThresholds) -> Self {
        Self { healthy: true, ..Self::new(thresholds) }
    }

    /// Records the result of a check. Returns true if the server counts as healthy.
    pub fn record(&mut self, has_passed: bool) -> bool {
        if has_passed == self.healthy {
            self.streak = 0;
            return self.healthy;
        }
        self.streak += 1;
        let threshold = if has_passed {
            self.thresholds.healthy_after
        } else {
            self.thresholds.unhealthy_after
        };
        if self.streak >= threshold {
            self.healthy = has_passed;
            self.streak = 0;
        }
        self.healthy
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    const SOON: Duration = Duration::from_secs(10);

    #[test]
    fn checks_are_read_and_slips_are_named() {
        for text in ["tcp", "grpc", "grpc:kv.v1.Kv", "/livez?full=1", "http://a:9000/livez"] {
            assert_eq!(text.parse::<HealthCheck>().unwrap().to_string(), text);
        }
        assert_eq!("http://a:1".parse::<HealthCheck>().unwrap().to_string(), "http://a:1/");
        let slips = [
            ("livez", "give tcp, grpc, grpc:SERVICE, /PATH or http://HOST:PORT/PATH"),
            ("http://a/livez", "\"a\" is no address: give host:port"),
            ("https://a:1/livez", "checks go by plain HTTP"),
            ("/a b", "its path: "),
        ];
        for (text, expected_error) in slips {
            let error = text.parse::<HealthCheck>().unwrap_err().to_string();
            assert!(error.contains(&format!("{text:?} is no health check")), "{error}");
            assert!(error.contains(expected_error), "{error}");
        }
    }

    /// A server that gives everyone this answer, or none.
    async fn server(response: Option<&'static str>) -> Address {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        drop(tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                drop(tokio::spawn(async move {
                    let mut request = [0; 4_096];
                    let _bytes = stream.read(&mut request).await.unwrap();
                    match response {
                        Some(response) => stream.write_all(response.as_bytes()).await.unwrap(),
                        None => std::future::pending().await,
                    }
                }));
            }
        }));
        address
    }

    #[tokio::test]
    async fn a_check_says_what_is_wrong() {
        let good = server(Some("HTTP/1.1 204 No Content\r\n\r\n")).await;
        let bad =
            server(Some("HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n")).await;
        let odd = server(Some("nonsense\r\n\r\n")).await;
        let mute = server(None).await;
        let gone: Address = {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            listener.local_addr().unwrap().to_string().parse().unwrap()
        };
        let check = async |check: &str, server: &Address, within| {
            check.parse::<HealthCheck>().unwrap().probe(&server.clone().into(), within).await
        };
        assert_eq!(check("/livez", &good, SOON).await, Ok(()));
        assert_eq!(check("tcp", &mute, SOON).await, Ok(()), "it accepts");
        let elsewhere = format!("http://{good}/livez");
        assert_eq!(check(&elsewhere, &gone, SOON).await, Ok(()), "asked at an address of its own");
        let short = Duration::from_millis(100);
        for (text, server, within, expected_error) in [
            ("/livez", &bad, SOON, "answers GET /livez with 503"),
            ("/livez", &odd, SOON, "invalid HTTP"),
            ("/livez", &mute, short, "no answer within 100ms"),
            ("tcp", &gone, SOON, "refused"),
            ("grpc", &mute, short, "no answer within 100ms"),
        ] {
            let failure = check(text, server, within).await.unwrap_err();
            assert_eq!(matches!(failure, Unanswered(_)), *server != bad, "{text}: {failure}");
            let why = failure.to_string();
            assert!(why.contains(expected_error) && why.contains(server.as_str()), "{text}: {why}");
        }
    }

    /// A gRPC server whose every call answers with this message, or with this status.
    async fn grpc(message: &'static [u8], status: &'static str) -> Address {
        let response = axum::routing::post(async move || {
            let mut frame = vec![0, 0, 0, 0, u8::try_from(message.len()).unwrap()];
            frame.extend_from_slice(message);
            let body = if status == "0" { frame } else { Vec::new() };
            ([("content-type", "application/grpc"), ("grpc-status", status)], body)
        });
        let router = axum::Router::new().route("/grpc.health.v1.Health/Check", response);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let server = tonic::transport::Server::builder()
            .add_routes(tonic::service::Routes::from(router))
            .serve_with_incoming(incoming);
        drop(tokio::spawn(server));
        address
    }

    #[tokio::test]
    async fn a_grpc_server_is_asked_by_its_health_service() {
        let check: HealthCheck = "grpc:kv.v1.Kv".parse().unwrap();
        let serving = grpc(&[8, 1], "0").await;
        assert_eq!(check.probe(&serving.into(), SOON).await, Ok(()));
        for (message, status, expected_error) in [
            (&[8, 2][..], "0", "does not serve (grpc.health.v1 status 2)"),
            (&[], "0", "does not serve (grpc.health.v1 status 0)"),
            (&[], "12", "has no grpc.health.v1: add that service, or give --health tcp"),
            (&[], "5", "knows no service \"kv.v1.Kv\""),
        ] {
            let why = check.probe(&grpc(message, status).await.into(), SOON).await.unwrap_err();
            assert!(matches!(&why, Unhealthy(why) if why.contains(expected_error)), "{why}");
        }
    }

    /// The tracker's result after each of these checks: `+` good, `-` bad.
    fn check(thresholds: HealthThresholds, checks: &str) -> String {
        let mut judge = HealthTracker::new(thresholds);
        checks.chars().map(|c| if judge.record(c == '+') { '+' } else { '-' }).collect()
    }

    #[test]
    fn it_takes_so_many_checks_in_a_row() {
        let thresholds = HealthThresholds { healthy_after: 1, unhealthy_after: 3 };
        assert_eq!(check(thresholds, "-+--+---+"), "-++++++-+");
        let thresholds = HealthThresholds { healthy_after: 2, unhealthy_after: 1 };
        assert_eq!(check(thresholds, "+-++-++"), "---+--+");
    }
}
