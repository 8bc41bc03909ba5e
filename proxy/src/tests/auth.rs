//! Authentication of callers, with valid and forged credentials.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::Request;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use mandoline_identity::api_keys::ApiKeys;
use mandoline_identity::key_set::{KeySet, KeySetOrigin};
use mandoline_identity::token::{AssertionSigner, Claims, TokenRules};
use prost::Message;
use serde_json::json;

use super::clock::Clock;
use super::harness::{Backend, Body, Fixture, Owners, Setup, show, status, text, until};
use super::keys::{halves, owner};
use crate::config::auth::CredentialSource;
use crate::config::timeouts::TIMEOUT_MAX;
use crate::identity::auth_method::{AuthMethod, Proof, TokenKeys};
use crate::messages::verified_headers::VerifiedHeaders;
use crate::services::auth_client::{self, AuthServiceConfig};
use crate::services::key_set_client;

/// Keys for these tests alone, by `openssl genpkey -algorithm ed25519`.
const KEYS: [&str; 3] = [
    "MC4CAQAwBQYDK2VwBCIEILF9xRUEHnXIkl2RY8dFVPdyhcXTeQHMI5Hp9Iewx0Bl",
    "MC4CAQAwBQYDK2VwBCIEIHNRx3SnhXlh7OrFLCFPdMEvJsxHcKZwQOdQxPPMGYTZ",
    "MC4CAQAwBQYDK2VwBCIEIKOj+U//sAiuXvLeP6TxX264FpaF3taChkpJg3hvQidw",
];

fn signer(nth: usize) -> AssertionSigner {
    let pem = format!("-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n", KEYS[nth]);
    AssertionSigner::from_pem(pem.as_bytes()).unwrap()
}

fn keys_of(signer: &AssertionSigner) -> KeySet {
    KeySet::parse(signer.key_set().to_string().as_bytes(), KeySetOrigin::Url).unwrap()
}

/// Returns a new token for `alice` with some more claims. The proxy remembers those that it has
/// seen.
fn token(signer: &AssertionSigner) -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let claims = json!({
        "jti": COUNT.fetch_add(1, Ordering::Relaxed).to_string(),
        "sub": "alice", "aud": "shop", "email": "alice@a.org", "groups": ["a,b", "c"], "age": 7,
    });
    signer.sign(serde_json::from_value::<Claims>(claims).unwrap())
}

fn by_token(keys: TokenKeys) -> AuthMethod {
    let rules = TokenRules { audiences: vec!["shop".to_owned()], ..TokenRules::default() };
    let proof = Proof::Token(rules, keys);
    AuthMethod { name: "login".into(), from: CredentialSource::Bearer, proof }
}

/// The key of `acme` is `secret`.
pub(super) fn by_api_key() -> AuthMethod {
    let digest = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
    let keys = ApiKeys::parse(&format!("acme {digest}")).unwrap();
    let from = CredentialSource::Part("header:x-api-key".parse().unwrap());
    AuthMethod { name: "partners".into(), from, proof: Proof::ApiKey(Arc::new(keys)) }
}

pub(super) fn require(config: &mut Setup, methods: impl IntoIterator<Item = AuthMethod>) {
    config.accept(methods, false);
    let claims = ["email", "groups", "age"]
        .map(|claim| (claim.into(), format!("x-user-{claim}").parse::<HeaderName>().unwrap()));
    config.verified = VerifiedHeaders::new(claims.into(), Some(Arc::new(signer(1)))).into();
}

fn get(headers: &str) -> String {
    format!("GET /k/a HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n{headers}\r\n")
}

#[tokio::test]
async fn a_task_learns_who_calls_and_can_check_it() {
    let task = Backend::echo("t1").await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        require(config, [by_token(TokenKeys::fixed(keys_of(&signer(0)))), by_api_key()]);
    });
    let bearer = format!("authorization: bearer {}\r\n", token(&signer(0)));
    for (sent, method, subject, claims) in [
        (
            &*bearer,
            "login",
            "alice",
            &["x-user-email: alice@a.org", "x-user-groups: a%2Cb,c", "x-user-age: 7"][..],
        ),
        ("x-api-key: secret\r\n", "partners", "acme", &[]),
    ] {
        // The second time, the proxy has the token cached.
        for _ in 0..2 {
            let response = fixture.talk(&get(sent)).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
            assert!(response.contains(&format!("\nmandoline-subject: {subject}\n")), "{response}");
            assert!(response.contains(&format!("\nmandoline-auth: {method}\n")), "{response}");
            assert!(
                claims.iter().all(|claim| response.contains(&format!("\n{claim}\n"))),
                "{response}"
            );
            assert_eq!(response.matches("\nx-user-").count(), claims.len(), "{response}");
            let assertion = response.split("\nmandoline-assertion: ").nth(1).unwrap();
            let issuers = vec!["mandoline".into()];
            let audiences = vec!["kv".into()];
            let rules = TokenRules { issuers, audiences, subject: None };
            let assertion = assertion.lines().next().unwrap();
            let checked = rules.check(assertion, &keys_of(&signer(1))).unwrap();
            assert_eq!((&checked["sub"], &checked["auth"]), (&subject.into(), &method.into()));
        }
    }
}

#[tokio::test]
async fn nobody_passes_without_a_proof() {
    let task = Backend::echo("t1").await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        require(config, [by_token(TokenKeys::fixed(keys_of(&signer(0)))), by_api_key()]);
    });
    let good = token(&signer(0));
    let foreign = token(&signer(1));
    for (sent, challenge, why) in [
        (
            String::new(),
            "Bearer realm=\"mandoline\"\r\n",
            "does not prove who sends it: send a token in the header authorization",
        ),
        ("authorization: Basic YTpi\r\n".to_owned(), "Bearer", "an API key in"),
        ("x-api-key: Secret\r\n".to_owned(), "ApiKey realm=", "partners does not know the API key"),
        (
            format!("authorization: Bearer {foreign}\r\n"),
            "Bearer realm=\"mandoline\", error=\"invalid_token\", error_description=\"no known key has signed it\"",
            "login rejects",
        ),
        (
            format!("authorization: Bearer {good}x\r\n"),
            "Bearer realm=\"mandoline\", error=\"invalid_token\"",
            "it is not a JSON web token",
        ),
        (
            format!("authorization: Bearer {good}\r\nauthorization: Bearer {good}\r\n"),
            "Bearer",
            "more than one proof",
        ),
    ] {
        let response = fixture.talk(&get(&sent)).await;
        assert!(response.starts_with("HTTP/1.1 401") && response.contains(why), "{response}");
        assert!(response.contains(&format!("\r\nwww-authenticate: {challenge}")), "{response}");
        assert!(response.contains("error=http_request_denied"), "{response}");
    }
    assert_eq!(fixture.stats().unauthenticated, 6);
    let grpc = fixture.talk(&get("content-type: application/grpc\r\n")).await;
    assert!(grpc.contains("\r\ngrpc-status: 16\r\n"), "{grpc}");
}

/// The client sends each verified header in other letter cases, twice, with `_` for `-`, and as a
/// trailer.
#[tokio::test]
async fn a_verified_header_cannot_be_forged() {
    let task = Backend::echo("t1").await;
    for allows_anonymous in [None, Some(true), Some(false)] {
        let fixture = Fixture::with(Owners::all(task.address).await, |config| {
            require(config, [by_api_key()]);
            match allows_anonymous {
                Some(anyone) => config.accept([by_api_key()], anyone),
                None => config.routes[0].auth = None,
            }
        });
        let names = ["Mandoline-Subject", "mandoline-AUTH", "mandoline-assertion", "X-User-Email"];
        let proof = if allows_anonymous == Some(false) { "x-api-key: secret\r\n" } else { "" };
        let mut lines = String::new();
        for name in names {
            for name in [
                name.to_owned(),
                name.to_uppercase(),
                name.replace('-', "_"),
                name.replacen('-', "_", 1),
            ] {
                lines += &format!("{name}: evil\r\n{name}: evil, too\r\n");
            }
        }
        let responses = [
            fixture.talk(&get(&format!("{proof}{lines}"))).await,
            fixture
                .talk(&format!(
                    "POST /k/a HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\ntrailer: x-sum, {}\r\ntransfer-encoding: chunked\r\n{proof}{lines}\r\n1\r\na\r\n0\r\nx-sum: 1\r\n{lines}\r\n",
                    names.join(", "),
                ))
                .await,
        ];
        for response in responses {
            assert!(
                response.starts_with("HTTP/1.1 200") && !response.contains("evil"),
                "{response}"
            );
            let subjects = usize::from(allows_anonymous == Some(false));
            assert_eq!(response.matches("\nmandoline-subject: ").count(), subjects, "{response}");
        }
        assert_eq!(fixture.stats().forged_headers, 2);
        // A client might declare the proxy's own header hop-by-hop, to have it removed.
        let connection = get(proof).replace("close", "close, Mandoline-Subject");
        let response = fixture.talk(&connection).await;
        let is_refused = response.starts_with("HTTP/1.1 400");
        assert_eq!(is_refused, allows_anonymous == Some(false), "{response}");
    }
}

#[tokio::test]
async fn the_callers_name_can_be_the_key() {
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| {
        require(config, [by_api_key()]);
        super::harness::key_at(config, "header:mandoline-subject");
    });
    let response = fixture.talk(&get("x-api-key: secret\r\nmandoline-subject: evil\r\n")).await;
    assert!(response.contains(&format!("\r\n\r\n{} ", owner(b"acme"))), "{response}");
}

#[tokio::test]
async fn a_new_key_of_the_issuer_counts_at_once() {
    let task = Backend::echo("t1").await;
    let (keys, fetcher) = TokenKeys::fetched(Duration::ZERO);
    let other = by_token(TokenKeys::fixed(keys_of(&signer(2))));
    let (fixture, clock) = Clock::fixture(Owners::all(task.address).await, |config| {
        // Another issuer, in front, does not know the key either.
        require(config, [AuthMethod { name: "other".into(), ..other }, by_token(keys.clone())]);
    })
    .await;
    let ask = async |nth| {
        let token = token(&signer(nth));
        fixture.talk(&get(&format!("authorization: Bearer {token}\r\n"))).await
    };
    // The first request needs the first keys, and the second one the next.
    for nth in [0, 1] {
        let fetching = async {
            assert!(fetcher.wait_until_due().await);
            fetcher.publish(Some(keys_of(&signer(nth))));
        };
        let (response, ()) = tokio::join!(ask(nth), fetching);
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    // The old key is withdrawn, and no newer keys come.
    let refused = clock.run_until(ask(0)).await;
    assert!(refused.starts_with("HTTP/1.1 401"), "{refused}");
    // A failure leaves the keys in force.
    fetcher.publish(None);
    assert!(ask(1).await.starts_with("HTTP/1.1 200"));
    assert_eq!(fixture.stats().key_fetch_failures.values().sum::<u64>(), 1);
}

#[tokio::test]
async fn an_issuer_that_is_down_or_sends_nonsense_stops_nobody_else() {
    let huge = "x".repeat(2 << 20);
    let issuers = [
        Backend::serve(|_| async { status(500, &[]) }).await,
        Backend::serve(move |_| {
            let huge = huge.clone();
            async move { text(huge) }
        })
        .await,
        Backend::serve(|_| async { text("<html>Log in</html>") }).await,
        Backend::raw(|stream| async move { drop(stream) }).await,
        // It never answers.
        Backend::raw(|stream| async move {
            let _open = stream;
            std::future::pending::<()>().await;
        })
        .await,
    ];
    let task = Backend::echo("t1").await;
    for issuer in &issuers {
        let url = format!("http://{}/keys", issuer.address).parse().unwrap();
        let keys = key_set_client::start(url, None);
        let fixture = Fixture::with(Owners::all(task.address).await, |config| {
            require(config, [by_token(keys), by_api_key()]);
        });
        let bearer = get(&format!("authorization: Bearer {}\r\n", token(&signer(0))));
        let response = fixture.talk(&bearer).await;
        assert!(
            response.starts_with("HTTP/1.1 503") && response.contains("keys of login"),
            "{response}"
        );
        assert_eq!(fixture.stats().auth_unavailable, 1);
        until("a failed fetch", || fixture.stats().key_fetch_failures["login"] >= 1).await;
        let response = fixture.talk(&get("x-api-key: secret\r\n")).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
}

#[tokio::test]
async fn keys_come_from_the_issuers_address() {
    let set = signer(0).key_set().to_string();
    let issuer = Backend::serve(move |_| {
        let set = set.clone();
        async move { text(set) }
    })
    .await;
    let task = Backend::echo("t1").await;
    let url = format!("http://{}/keys", issuer.address).parse().unwrap();
    let keys = key_set_client::start(url, None);
    // A request waits only a moment for the keys, so the clock stands still.
    let (fixture, _clock) = Clock::fixture(Owners::all(task.address).await, |config| {
        require(config, [by_token(keys)]);
    })
    .await;
    let bearer = get(&format!("authorization: Bearer {}\r\n", token(&signer(0))));
    let response = fixture.talk(&bearer).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

/// Returns the method of an auth service, which names the caller in `x-user`.
fn by_service(url: &str, within: Duration) -> AuthMethod {
    let config = AuthServiceConfig {
        url: url.parse().unwrap(),
        tls: None,
        subject: Some(HeaderName::from_static("x-user")),
        within,
    };
    let proof = Proof::Service(auth_client::start(&config).unwrap());
    AuthMethod { name: "sso".into(), from: CredentialSource::Bearer, proof }
}

#[tokio::test]
async fn a_service_can_decide_about_each_request() {
    let service = Backend::serve(|request| async move {
        let seen = show(request).await;
        if !seen.starts_with("GET /check?a=b HTTP/1.1\n") || seen.contains("evil") {
            return status(500, &[("x-seen", "a wrong request")]);
        }
        match () {
            () if seen.contains("\ncookie: session=1\n")
                && seen.contains("\nx-forwarded-uri: /k/a\n") =>
            {
                status(
                    202,
                    &[("x-user", "zoë"), ("email", "zoe@a.org"), ("set-cookie", "session=2")],
                )
            }
            () if seen.contains("\ncookie: fail\n") => status(503, &[]),
            () => status(302, &[("location", "https://login.a.org/"), ("set-cookie", "next=/k/a")]),
        }
    })
    .await;
    let task = Backend::echo("t1").await;
    let url = format!("http://{}/check?a=b", service.address);
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        require(config, [by_api_key(), by_service(&url, TIMEOUT_MAX)]);
    });
    let forged =
        "mandoline-subject: evil\r\nx-user-email: evil\r\nx_original_url: http://evil/\r\n";
    let response = fixture.talk(&get(&format!("cookie: session=1\r\n{forged}"))).await;
    for line in ["mandoline-subject: zo%C3%AB", "mandoline-auth: sso", "x-user-email: zoe@a.org"] {
        assert!(response.contains(&format!("\n{line}\n")), "{response}");
    }
    assert!(response.contains("\r\nset-cookie: session=2\r\n"), "{response}");
    // With other valid credentials, the auth service is not called.
    let response = fixture.talk(&get("x-api-key: secret\r\n")).await;
    assert!(response.contains("\nmandoline-subject: acme\n"), "{response}");
    let response = fixture.talk(&get("")).await;
    assert!(
        response.starts_with("HTTP/1.1 302") && response.contains("\r\nset-cookie: next="),
        "{response}"
    );
    assert!(response.contains("\r\nlocation: https://login.a.org/\r\n"), "{response}");
    let response = fixture.talk(&get("cookie: fail\r\n")).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("sso cannot decide"),
        "{response}"
    );
    let stats = fixture.stats();
    assert_eq!((stats.unauthenticated, stats.auth_unavailable), (1, 1));
}

#[tokio::test]
async fn a_service_that_does_not_answer_is_given_up() {
    let service = Backend::serve(|_| std::future::pending()).await;
    let task = Backend::echo("t1").await;
    let url = format!("http://{}/check", service.address);
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        require(config, [by_service(&url, Duration::from_millis(50))]);
    });
    let response = fixture.talk(&get("")).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("sso cannot decide"),
        "{response}"
    );
    assert_eq!(fixture.stats().auth_unavailable, 1);
}

/// The parts of Envoy's messages that the test reads and writes, with the numbers of its `.proto`
/// files.
mod envoy {
    use std::collections::HashMap;

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct CheckRequest {
        #[prost(message, optional, tag = "1")]
        pub(super) attributes: Option<Attributes>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Attributes {
        #[prost(message, optional, tag = "4")]
        pub(super) request: Option<Attribute>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Attribute {
        #[prost(message, optional, tag = "2")]
        pub(super) http: Option<Http>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Http {
        #[prost(string, tag = "2")]
        pub(super) method: String,
        #[prost(map = "string, string", tag = "3")]
        pub(super) headers: HashMap<String, String>,
        #[prost(string, tag = "4")]
        pub(super) path: String,
        #[prost(string, tag = "5")]
        pub(super) host: String,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct CheckResponse {
        #[prost(message, optional, tag = "1")]
        pub(super) status: Option<Code>,
        #[prost(message, optional, tag = "2")]
        pub(super) denied: Option<Denied>,
        #[prost(message, optional, tag = "3")]
        pub(super) ok: Option<Accepted>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Code {
        #[prost(int32, tag = "1")]
        pub(super) code: i32,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Denied {
        #[prost(message, optional, tag = "1")]
        pub(super) status: Option<Code>,
        #[prost(string, tag = "3")]
        pub(super) body: String,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Accepted {
        #[prost(message, repeated, tag = "2")]
        pub(super) headers: Vec<HeaderOption>,
        #[prost(string, repeated, tag = "5")]
        pub(super) headers_to_remove: Vec<String>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct HeaderOption {
        #[prost(message, optional, tag = "1")]
        pub(super) header: Option<Header>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Header {
        #[prost(string, tag = "1")]
        pub(super) key: String,
        #[prost(string, tag = "2")]
        pub(super) value: String,
    }
}

/// Accepts the cookie `session=1`, and rejects other requests with 401.
async fn check(request: Request<Incoming>) -> http::Response<Body> {
    assert_eq!(request.uri().path(), "/envoy.service.auth.v3.Authorization/Check");
    let mut body = request.into_body().collect().await.unwrap().to_bytes();
    body.advance(5);
    let check_request = envoy::CheckRequest::decode(body).unwrap();
    let http = check_request.attributes.unwrap().request.unwrap().http.unwrap();
    assert_eq!((&*http.method, &*http.path, &*http.host), ("GET", "/k/a", "a.org"));
    for (name, value) in [
        (":method", "GET"),
        (":path", "/k/a"),
        (":authority", "a.org"),
        (":scheme", "http"),
        ("x-forwarded-proto", "http"),
    ] {
        assert_eq!(http.headers.get(name).map(String::as_str), Some(value), "{name}");
    }
    let verdict = if http.headers.get("cookie").is_some_and(|cookie| cookie == "session=1") {
        let header = envoy::Header { key: "x-user".into(), value: "zoe".into() };
        let headers = vec![envoy::HeaderOption { header: Some(header) }];
        let headers_to_remove =
            ["Authorization", "x-secret", "host", "mandoline-subject"].map(str::to_owned).into();
        let ok = Some(envoy::Accepted { headers, headers_to_remove });
        envoy::CheckResponse { ok, ..Default::default() }
    } else {
        let status = Some(envoy::Code { code: 401 });
        let body = "Log in first.".to_owned();
        envoy::CheckResponse {
            status: Some(envoy::Code { code: 16 }),
            denied: Some(envoy::Denied { status, body }),
            ok: None,
        }
    };
    let message = verdict.encode_to_vec();
    let mut framed = vec![0];
    framed.extend((message.len() as u32).to_be_bytes());
    framed.extend(message);
    let end =
        HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from(0))]);
    let frames = [Frame::data(Bytes::from(framed)), Frame::trailers(end)].map(Ok);
    let body = StreamBody::new(tokio_stream::iter(frames)).boxed_unsync();
    http::Response::builder().header("content-type", "application/grpc").body(body).unwrap()
}

#[tokio::test]
async fn a_service_can_speak_envoys_protocol() {
    let service = Backend::serve_http2(check).await;
    let task = Backend::echo("t1").await;
    let url = format!("grpc://{}", service.address);
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        require(config, [by_service(&url, TIMEOUT_MAX)]);
    });
    let response = fixture.talk(&get("cookie: session=1\r\n")).await;
    assert!(response.contains("\nmandoline-subject: zoe\n"), "{response}");
    let response = fixture.talk(&get("")).await;
    assert!(
        response.starts_with("HTTP/1.1 401") && response.ends_with("Log in first."),
        "{response}"
    );
}

#[tokio::test]
async fn a_task_does_not_get_the_headers_that_the_service_removes() {
    let service = Backend::serve_http2(check).await;
    let task = Backend::echo("t1").await;
    let url = format!("grpc://{}", service.address);
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        require(config, [by_service(&url, TIMEOUT_MAX)]);
    });
    let secrets = "authorization: Basic YTpi\r\nX-Secret: 1\r\nx-secret: 2\r\nx-other: 3\r\n";
    let response = fixture.talk(&get(&format!("cookie: session=1\r\n{secrets}"))).await;
    assert!(
        !response.contains("\nauthorization:") && !response.contains("\nx-secret:"),
        "{response}"
    );
    for header_line in ["x-other: 3", "host: a.org", "mandoline-subject: zoe"] {
        assert!(response.contains(&format!("\n{header_line}\n")), "{response}");
    }
}
