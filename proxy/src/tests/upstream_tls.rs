//! TLS with tasks: the task's certificate, the proxy's own certificate, and the negotiated
//! protocol.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mandoline_upstream::tls::{UpstreamTls, UpstreamTlsFiles};
use mandoline_upstream::transport::{UpstreamProtocol, UpstreamTransport};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio_rustls::TlsAcceptor;

use crate::tests::harness::{Backend, Fixture, Owners, Setup, show, text};
use crate::tests::reloads::with_route;

const GET: &str = "GET /0/k HTTP/1.1\r\nhost: a.example\r\nconnection: close\r\n\r\n";

fn pem(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/pem").join(name)
}

fn chain(name: &str) -> Vec<CertificateDer<'static>> {
    vec![CertificateDer::from_pem_file(pem(&format!("{name}.pem"))).unwrap()]
}

/// A task with a certificate, which may require one from callers. It answers with the request and
/// the caller's subject.
async fn task(shows: &str, alpn: &[&str], asks: bool) -> Backend {
    let key = PrivateKeyDer::from_pem_file(pem(&format!("{shows}.key"))).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = if asks {
        let mut roots = RootCertStore::empty();
        roots.add(chain("authority").remove(0)).unwrap();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        builder.with_client_cert_verifier(verifier.build().unwrap())
    } else {
        builder.with_no_client_auth()
    };
    let mut config = builder.with_single_cert(chain(shows), key).unwrap();
    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    Backend::raw(move |stream| {
        let acceptor = acceptor.clone();
        async move {
            // A proxy that rejects the certificate disconnects.
            let Ok(stream) = acceptor.accept(stream).await else { return };
            let (_, session) = stream.get_ref();
            let is_http2 = session.alpn_protocol() == Some(b"h2");
            let showed = session.peer_certificates().is_some();
            let service = service_fn(move |request| async move {
                let seen = show(request).await;
                Ok::<_, Infallible>(text(format!("certificate: {showed}\n{seen}")))
            });
            let stream = TokioIo::new(stream);
            // The proxy may close the connection at any time.
            if is_http2 {
                let builder = http2::Builder::new(TokioExecutor::new());
                drop(builder.serve_connection(stream, service).await);
            } else {
                drop(http1::Builder::new().serve_connection(stream, service).await);
            }
        }
    })
    .await
}

/// Returns an operator's TLS settings, with an expected name and an optional client certificate.
fn tls(name: &str, shows: Option<&str>) -> UpstreamTls {
    let file = |name: &str, kind: &str| pem(&format!("{name}.{kind}"));
    let files = UpstreamTlsFiles {
        authorities: pem("authority.pem"),
        identity: shows.map(|name| (file(name, "pem"), file(name, "key"))),
        name: Some(name.to_owned()),
    };
    UpstreamTls::load(files).unwrap()
}

async fn before(task: &Backend, protocol: UpstreamProtocol, tls: UpstreamTls) -> Fixture {
    let by_tls = |config: &mut Setup| {
        let transport =
            UpstreamTransport { protocol, tls: Some(Arc::new(tls)), own_certificate: None };
        config.jobs.insert("kv".parse().unwrap(), transport);
    };
    Fixture::with(Owners::all(task.address).await, by_tls)
}

#[tokio::test]
async fn a_task_is_spoken_to_by_tls_in_the_version_that_both_choose() {
    for (protocol, alpn, version) in [
        (UpstreamProtocol::Auto, &["h2", "http/1.1"][..], "HTTP/2.0"),
        (UpstreamProtocol::Auto, &["http/1.1"], "HTTP/1.1"),
        (UpstreamProtocol::Auto, &[], "HTTP/1.1"),
        (UpstreamProtocol::Http1, &["h2", "http/1.1"], "HTTP/1.1"),
        (UpstreamProtocol::Http2, &["h2", "http/1.1"], "HTTP/2.0"),
    ] {
        let task = task("first", alpn, false).await;
        let fixture = before(&task, protocol, tls("first.example", None)).await;
        for _ in 0..2 {
            let response = fixture.talk(GET).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{protocol:?} {alpn:?}: {response}");
            assert!(response.contains(version), "{protocol:?} {alpn:?}: {response}");
        }
        // Both requests shared one handshake.
        assert_eq!(fixture.stats().connects, 1, "{protocol:?} {alpn:?}");
    }
}

#[tokio::test]
async fn a_task_that_asks_who_calls_is_told_and_turns_strangers_away() {
    let task = task("first", &["http/1.1"], true).await;
    let fixture = before(&task, UpstreamProtocol::Auto, tls("first.example", Some("client"))).await;
    let response = fixture.talk(GET).await;
    assert!(response.contains("certificate: true"), "{response}");
    for shows in [None, Some("impostor")] {
        let fixture = before(&task, UpstreamProtocol::Auto, tls("first.example", shows)).await;
        let response = fixture.talk(GET).await;
        // With TLS 1.3 the proxy's handshake is complete before the task rejects its certificate.
        let is_told = response.starts_with("HTTP/1.1 503") || response.starts_with("HTTP/1.1 502");
        assert!(is_told, "{shows:?}: {response}");
        assert_eq!(fixture.stats().answered, 0, "{shows:?}");
    }
}

#[tokio::test]
async fn an_own_certificate_that_has_expired_costs_only_those_who_ask_for_it() {
    let asks = task("first", &["http/1.1"], true).await;
    let other = Backend::echo("other").await;
    let silent = task("first", &["http/1.1"], false).await;
    let carts = Owners::none_of("carts");
    carts.assign(1, &[(0, 2, other.address)]).await;
    let before = async |task: &Backend| {
        let owners = Owners::all(task.address).await;
        Fixture::with(owners, |config| {
            with_route(config, "other.example", &carts);
            let tls = Some(Arc::new(tls("first.example", Some("expired"))));
            let transport = UpstreamTransport { tls, ..UpstreamTransport::default() };
            config.jobs.insert("kv".parse().unwrap(), transport);
        })
    };
    let fixture = before(&asks).await;
    for _ in 0..3 {
        let response = fixture.talk(GET).await;
        let is_told = response.starts_with("HTTP/1.1 503") || response.starts_with("HTTP/1.1 502");
        assert!(is_told, "{response}");
        // The other job has other settings.
        let response = fixture.talk(&GET.replace("a.example", "other.example")).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    let stats = fixture.stats();
    assert_eq!((stats.failed, stats.answered), (3, 3), "{stats:?}");
    // A task that does not ask for a certificate accepts the connection.
    let response = before(&silent).await.talk(GET).await;
    assert!(response.contains("certificate: false"), "{response}");
}

#[tokio::test]
async fn a_task_whose_certificate_does_not_fit_is_sent_nothing() {
    for (shows, name, why) in [
        ("first", "second.example", "another name"),
        ("expired", "first.example", "of a time that is over"),
        ("early", "first.example", "of a time to come"),
        ("impostor", "shop.example", "of an authority that nobody trusts"),
    ] {
        let task = task(shows, &["h2", "http/1.1"], false).await;
        for protocol in [UpstreamProtocol::Auto, UpstreamProtocol::Http1, UpstreamProtocol::Http2] {
            let fixture = before(&task, protocol, tls(name, None)).await;
            let response = fixture.talk(GET).await;
            assert!(response.starts_with("HTTP/1.1 503"), "{why}, {protocol:?}: {response}");
            assert!(response.contains("proxy-status: "), "{why}: {response}");
            let stats = fixture.stats();
            assert_eq!((stats.connects, stats.answered), (0, 0), "{why}, {protocol:?}");
            assert!(stats.connect_failures >= 1, "{why}, {protocol:?}");
        }
    }
}

#[tokio::test]
async fn a_task_that_will_not_speak_http_2_by_tls_is_none_where_that_is_asked_for() {
    let task = task("first", &["http/1.1"], false).await;
    let fixture = before(&task, UpstreamProtocol::Http2, tls("first.example", None)).await;
    let response = fixture.talk(GET).await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
}

#[tokio::test]
async fn a_task_in_the_clear_is_not_taken_for_one_with_tls() {
    let task = Backend::echo("plain").await;
    let fixture = before(&task, UpstreamProtocol::Auto, tls("first.example", None)).await;
    let response = fixture.talk(GET).await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
}

#[test]
fn files_that_are_of_no_use_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let half = folder.path().join("half.pem");
    let whole = std::fs::read_to_string(pem("first.pem")).unwrap();
    std::fs::write(&half, &whole[..whole.len() / 2]).unwrap();
    let files = |authorities: PathBuf, identity: Option<(PathBuf, PathBuf)>| UpstreamTlsFiles {
        authorities,
        identity,
        name: None,
    };
    let good = pem("authority.pem");
    let key = pem("first.key");
    for (files, message) in [
        (files(folder.path().join("none.pem"), None), "cannot be read"),
        (files(half.clone(), None), "half.pem"),
        (files(key.clone(), None), "contains no certificate"),
        (files(good.clone(), Some((half, key.clone()))), "half.pem"),
        // The key belongs to another certificate.
        (files(good.clone(), Some((pem("second.pem"), key))), "second.pem cannot be used"),
        (files(good, Some((pem("first.pem"), pem("first.pem")))), "contains no private key"),
    ] {
        let error = UpstreamTls::load(files.clone()).unwrap_err().to_string();
        assert!(error.contains(message), "{files:?}: {error}");
    }
}
