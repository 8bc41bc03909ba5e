//! TLS with clients: the choice of the certificate, client certificates, and changed files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mandoline_upstream::tls::{UpstreamTls as TaskTls, UpstreamTlsFiles};
use mandoline_upstream::transport::UpstreamTransport;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::client_http2::Client;
use super::harness::{Backend, Fixture, Owners, Setup, config, until, within};
use super::pauses::{Operator, held, in_force, order};
use super::tunnels;
use crate::config::headers::HeaderRules;
use crate::config::listener::{CertificateFiles, ClientCertificates, ListenerTls};
use crate::config::pattern::RouteHostPattern;
use crate::upstreams::certificate_review::CertificateReview;
use crate::upstreams::tls::check_files;

/// Returns a test file. All certificates are valid until 2120, unless their names say otherwise.
pub(super) fn pem(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/pem").join(name)
}

fn files(name: &str) -> CertificateFiles {
    CertificateFiles { chain: pem(&format!("{name}.pem")), key: pem(&format!("{name}.key")) }
}

fn certificate(name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(pem(&format!("{name}.pem"))).unwrap()
}

fn with_tls(config: &mut Setup, certificates: Vec<CertificateFiles>) {
    config.listeners[0].tls = Some(ListenerTls { certificates, clients: ClientCertificates::Off });
}

/// Connects as a client that trusts the tests' authority, with an optional certificate.
async fn dial(
    fixture: &Fixture,
    name: &str,
    alpn: &[&str],
    shows: Option<&str>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(certificate("authority")).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match shows {
        None => builder.with_no_client_auth(),
        Some(name) => {
            let key = PrivateKeyDer::from_pem_file(pem(&format!("{name}.key"))).unwrap();
            builder.with_client_auth_cert(vec![certificate(name)], key).unwrap()
        }
    };
    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    let stream = TcpStream::connect(fixture.proxy.local_addr()).await.unwrap();
    let connecting = TlsConnector::from(Arc::new(config))
        .connect(ServerName::try_from(name.to_owned()).unwrap(), stream);
    within("a handshake", connecting).await
}

async fn ask(mut stream: TlsStream<TcpStream>) -> std::io::Result<String> {
    let request = b"GET /k/a HTTP/1.1\r\nhost: shop.example\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await?;
    let mut response = String::new();
    within("an answer", stream.read_to_string(&mut response)).await?;
    Ok(response)
}

fn shown(stream: &TlsStream<TcpStream>) -> CertificateDer<'static> {
    stream.get_ref().1.peer_certificates().unwrap()[0].clone()
}

#[tokio::test]
async fn tls_ends_here_and_the_task_is_told_so() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        with_tls(config, vec![files("first")]);
    });
    let response = ask(dial(&fixture, "first.example", &[], None).await.unwrap()).await.unwrap();
    assert!(
        response.contains("forwarded: for=127.0.0.1;proto=https;host=shop.example"),
        "{response}"
    );
    let stream = dial(&fixture, "first.example", &["h2", "http/1.1"], None).await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let seen = Client::from_io(stream).await.get("/k/a").await;
    assert!(seen.contains("via: 2 mandoline-p1"), "{seen}");
    assert_eq!(fixture.stats().http2_connections, 1);
}

#[tokio::test]
async fn the_certificate_is_chosen_by_the_name_that_is_asked_for() {
    let fixture = Fixture::with(Owners::none(), |config| {
        with_tls(config, vec![files("first"), files("second")]);
    });
    for (name, wanted) in
        [("first.example", "first"), ("SECOND.example", "second"), ("a.wild.example", "second")]
    {
        let stream = dial(&fixture, name, &[], None).await.unwrap();
        assert_eq!(shown(&stream), certificate(wanted), "{name}");
    }
    // All other names get the first certificate, and the client sees that it does not match.
    for other in ["a.b.wild.example", "other.example"] {
        let error = dial(&fixture, other, &[], None).await.unwrap_err().to_string();
        assert!(error.contains("not valid for name"), "{error}");
    }
}

#[tokio::test]
async fn a_file_may_begin_with_a_byte_order_mark() {
    let folder = tempfile::tempdir().unwrap();
    let marked = |name: &str| {
        let path = folder.path().join(name);
        let text = std::fs::read(pem(name)).unwrap();
        std::fs::write(&path, [b"\xef\xbb\xbf", &text[..]].concat()).unwrap();
        path
    };
    let files = CertificateFiles { chain: marked("first.pem"), key: marked("first.key") };
    let config = config(&Owners::none(), |config| with_tls(config, vec![files]));
    config.start().unwrap().stop().await;
}

#[tokio::test]
async fn files_that_cannot_work_are_named_at_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let cut = folder.path().join("cut.pem");
    let whole = std::fs::read(pem("first.pem")).unwrap();
    std::fs::write(&cut, &whole[..whole.len() / 2]).unwrap();
    let cases = [
        ((pem("none.pem"), pem("first.key")), "none.pem cannot be read"),
        ((pem("first.pem"), pem("second.key")), "second.key does not belong to the certificate"),
        ((pem("first.pem"), pem("first.pem")), "first.pem contains no private key"),
        ((pem("first.key"), pem("first.key")), "first.key contains no certificate"),
        ((cut, pem("first.key")), "cut.pem is not valid PEM, or is incomplete"),
        ((pem("expired.pem"), pem("expired.key")), "expired.pem expired"),
        ((pem("early.pem"), pem("early.key")), "early.pem becomes valid in"),
    ];
    for ((chain, key), wanted) in cases {
        let config = config(&Owners::none(), |config| {
            with_tls(config, vec![CertificateFiles { chain, key }]);
        });
        let error = config.start().err().unwrap();
        let message = std::error::Error::source(&error).unwrap().to_string();
        assert!(message.contains(wanted), "{message}");
    }
    let none = config(&Owners::none(), |config| with_tls(config, Vec::new()));
    let error = none.start().err().unwrap();
    assert!(format!("{error:?}").contains("has TLS but no certificate"), "{error:?}");
}

#[tokio::test]
async fn changed_files_come_into_force_if_they_work() {
    let folder = tempfile::tempdir().unwrap();
    let [chain, key] = ["chain.pem", "key.pem"].map(|name| folder.path().join(name));
    let put = |name: &str| {
        // Replace the files one after another, as simple tools do.
        std::fs::copy(pem(&format!("{name}.pem")), &chain).unwrap();
        std::fs::copy(pem(&format!("{name}.key")), &key).unwrap();
    };
    put("first");
    let fixture = Fixture::with(Owners::none(), |config| {
        let chain = chain.clone();
        let key = key.clone();
        with_tls(config, vec![CertificateFiles { chain, key }]);
    });
    let state = || fixture.stats().tls[0].clone();
    let refused_after = async |change: &dyn Fn()| {
        let before = state().reloads.refused;
        change();
        until("the files to be refused", || state().reloads.refused > before).await;
        assert!(state().reloads.last_refused);
        let stream = dial(&fixture, "first.example", &[], None).await.unwrap();
        assert_eq!(shown(&stream), certificate("first"), "the one before stays in force");
    };
    refused_after(&|| put("expired")).await;
    refused_after(&|| put("early")).await;
    refused_after(&|| {
        std::fs::copy(pem("second.pem"), &chain).unwrap();
    })
    .await;
    refused_after(&|| std::fs::write(&chain, "-----BEGIN CERTIFICATE-----\nMIIB").unwrap()).await;
    refused_after(&|| std::fs::remove_file(&key).unwrap()).await;
    put("second");
    until("the new files to be in force", || {
        state().reloads.taken == 1 && !state().reloads.last_refused
    })
    .await;
    let stream = dial(&fixture, "second.example", &[], None).await.unwrap();
    assert_eq!(shown(&stream), certificate("second"));
    assert_eq!(state().valid_until, [(chain.clone(), 4_733_510_400)]);
}

#[tokio::test]
async fn a_reload_adds_a_certificate_and_an_expired_one_stops_no_other() {
    let fixture = Fixture::with(Owners::none(), |config| {
        with_tls(config, vec![files("first"), files("expired")]);
    });
    let open = dial(&fixture, "first.example", &[], None).await.unwrap();
    assert!(dial(&fixture, "second.example", &[], None).await.is_err());

    let three = vec![files("first"), files("expired"), files("second")];
    let next = config(&fixture.owners, |config| with_tls(config, three));
    fixture.proxy.reloader().reload(next.active()).await;
    until("the new list to be in force", || fixture.stats().tls[0].reloads.taken == 1).await;
    let stream = dial(&fixture, "second.example", &[], None).await.unwrap();
    assert_eq!(shown(&stream), certificate("second"));

    assert!(ask(open).await.unwrap().starts_with("HTTP/1.1 "));
}

#[tokio::test]
async fn clients_show_certificates_where_they_are_asked_to() {
    let backend = Backend::echo("task").await;
    let authorities = pem("authority.pem");
    for (clients, without) in [
        (ClientCertificates::Required(authorities.clone()), false),
        (ClientCertificates::Optional(authorities), true),
    ] {
        let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
            with_tls(config, vec![files("first")]);
            config.listeners[0].tls.as_mut().unwrap().clients = clients.clone();
            let set = [("x-who", "{client_subject}"), ("x-names", "{client_names}")];
            let set = set.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            config.routes[0].options.request =
                Some(HeaderRules { set: set.into(), ..HeaderRules::default() });
        });
        // With TLS 1.3 the client learns only from the first response whether its certificate was
        // accepted.
        let response = async |shows| match dial(&fixture, "first.example", &[], shows).await {
            Ok(stream) => ask(stream).await.ok(),
            Err(_) => None,
        };
        let known = response(Some("client")).await.unwrap();
        assert!(
            known.contains("x-who: CN=client, O=Mandoline tests\n")
                || known.contains("x-who: O=Mandoline tests, CN=client\n"),
            "{known}"
        );
        assert!(
            known.contains("x-names: URI:spiffe://example.org/shop, DNS:shop.example\n"),
            "{known}"
        );
        assert_eq!(response(Some("impostor")).await, None);
        let anonymous = response(None).await;
        assert_eq!(anonymous.is_some(), without, "{anonymous:?}");
        if let Some(anonymous) = anonymous {
            assert!(anonymous.contains("x-who: \n"), "{anonymous}");
        }
        until("failures to count", || fixture.stats().tls_failures == 2 - u64::from(without)).await;
    }
}

#[tokio::test]
async fn a_client_that_does_not_shake_hands_is_let_go() {
    let fixture = Fixture::with(Owners::none(), |config| {
        with_tls(config, vec![files("first")]);
        config.timeouts.header = Duration::from_millis(100);
    });
    fixture.connect().await.rest().await;
    until("it to count", || fixture.stats().tls_failures == 1).await;
    let response = fixture.talk("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(!response.contains("HTTP"), "{response}");
    until("it to count", || fixture.stats().tls_failures == 2).await;
}

#[tokio::test]
async fn one_handshake_too_many_is_closed_at_once_and_disturbs_nobody() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        with_tls(config, vec![files("first")]);
        config.listeners[0].handshakes = 2;
        config.timeouts.header = Duration::from_secs(600);
    });
    let inside = dial(&fixture, "first.example", &[], None).await.unwrap();
    let slow = [fixture.connect().await, fixture.connect().await];
    // Only the proxy knows whether it has already accepted the two connections.
    within("the third to be closed", async {
        while dial(&fixture, "first.example", &[], None).await.is_ok() {}
    })
    .await;
    until("it to count", || fixture.stats().tls_failures >= 1).await;
    // Accepted connections are served, and so is the next one once there is space.
    assert!(ask(inside).await.unwrap().starts_with("HTTP/1.1 200 "));
    drop(slow);
    within("room for another", async {
        while dial(&fixture, "first.example", &[], None).await.is_err() {}
    })
    .await;
}

#[tokio::test]
async fn a_tunnel_is_encrypted_as_its_connection_is() {
    let backend = tunnels::echo().await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        with_tls(config, vec![files("first")]);
    });
    let mut stream = dial(&fixture, "first.example", &[], None).await.unwrap();
    stream.write_all(format!("{}early", tunnels::ASK).as_bytes()).await.unwrap();
    let mut read = Vec::new();
    while !read.ends_with(b"early") {
        let got = within("more", stream.read_buf(&mut read)).await.unwrap();
        assert!(got > 0, "{}", String::from_utf8_lossy(&read));
    }
    assert!(read.starts_with(b"HTTP/1.1 101 "), "{}", String::from_utf8_lossy(&read));
    stream.write_all(b"bye").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = String::new();
    // The connection ends properly, so neither side takes it for truncated.
    within("the end", stream.read_to_string(&mut rest)).await.unwrap();
    assert_eq!(rest, "bye");
}

#[tokio::test]
async fn a_task_that_speaks_both_versions_by_tls_is_asked_for_a_tunnel_in_the_older() {
    let backend = tunnels::echo().await;
    // A proxy in front of the task can use HTTP/2 as well.
    let far = Fixture::with(Owners::all(backend.address).await, |config| {
        config.id = "far".parse().unwrap();
        with_tls(config, vec![files("first")]);
    });
    let fixture = Fixture::with(Owners::all(far.proxy.local_addr()).await, |config| {
        let name = Some("first.example".to_owned());
        let files = UpstreamTlsFiles { authorities: pem("authority.pem"), identity: None, name };
        let tls = Some(Arc::new(TaskTls::load(files).unwrap()));
        config.jobs.insert(
            "kv".parse().unwrap(),
            UpstreamTransport { tls, ..UpstreamTransport::default() },
        );
    });
    let mut tunnel = tunnels::open(&fixture).await;
    tunnels::assert_echo(&mut tunnel, "hello").await;
    assert_eq!((fixture.stats().tunnels, far.stats().tunnels), (1, 1));
    assert_eq!(far.stats().http2_connections, 0);
}

#[tokio::test]
async fn a_client_that_leaves_while_it_is_held_is_forgotten_by_tls_too() {
    let backend = Backend::echo("task").await;
    let (operator, flags) = Operator::new();
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        with_tls(config, vec![files("first")]);
        config.services.flags = flags;
    });
    operator.add(1, order("job=kv", Duration::from_secs(600)));
    in_force(&fixture, 1).await;
    let left = || fixture.stats().pauses[0].left;
    for (n, length) in (1..).zip([0, 300_000]) {
        let mut stream = dial(&fixture, "first.example", &[], None).await.unwrap();
        let head = format!("POST /k/a HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(&vec![b'x'; length]).await.unwrap();
        held(&fixture, 1).await;
        drop(stream);
        until("it to be forgotten", || left() == n).await;
    }
    // An HTTP/2 request can end alone or with its connection.
    let stream = dial(&fixture, "first.example", &["h2"], None).await.unwrap();
    let mut client = Client::from_io(stream).await;
    for n in 3..5 {
        tokio::select! {
            _ = client.get("/k/a") => panic!("it is held"),
            () = held(&fixture, 1) => {}
        }
        until("it to be forgotten", || left() == n).await;
    }
    tokio::select! {
        _ = client.get("/k/a") => panic!("it is held"),
        () = held(&fixture, 1) => client.connection.abort(),
    }
    until("it to be forgotten", || left() == 5 && fixture.stats().connections == 0).await;
    assert_eq!(
        (fixture.stats().held, fixture.stats().held_bytes, fixture.stats().in_flight),
        (0, 0, 0)
    );
}

#[test]
fn a_chain_that_clients_would_refuse_is_named() {
    let read = |name: &str| std::fs::read_to_string(pem(&format!("{name}.pem"))).unwrap();
    let [public, issuer, first, authority] = ["public", "issuer", "first", "authority"].map(read);
    let folder = tempfile::tempdir().unwrap();
    let chain = folder.path().join("chain.pem");
    for (text, key, expected) in [
        (format!("{public}{issuer}"), "public", None),
        (format!("{first}{authority}").replace('\n', "\r\n"), "first", None),
        (first.clone(), "first", None),
        (public.clone(), "public", Some("lacks the intermediate")),
        (format!("{public}{first}"), "public", Some("lacks the intermediate")),
        (format!("{authority}{first}"), "first", Some("wrong order")),
        (format!("{}{authority}", first.trim_end()), "first", Some("put a line end")),
        (format!("{first}  {authority}"), "first", Some("indent nothing")),
    ] {
        std::fs::write(&chain, &text).unwrap();
        let certificates = vec![CertificateFiles { chain: chain.clone(), ..files(key) }];
        let checked = check_files(&ListenerTls { certificates, clients: ClientCertificates::Off });
        match (checked, expected) {
            (Ok(()), None) => {}
            (Err(error), Some(cause)) => assert!(error.0.contains(cause), "{error}"),
            (checked, _) => panic!("{checked:?} for {text}"),
        }
    }
}

#[test]
fn a_host_without_a_certificate_is_named() {
    let hosts = ["shop.example", "a.shop.example", "*.shop.example", "a.b.shop.example", "other"];
    let hosts = hosts.map(|it| it.parse::<RouteHostPattern>().unwrap());
    let review = CertificateReview::of_files(&[&pem("public.pem")], hosts.iter(), true);
    let faults: Vec<String> = review.faults.iter().map(|it| it.line()).collect();
    assert_eq!(faults.len(), 2, "{faults:?}");
    assert!(faults[0].contains("valid for a.b.shop.example,") && faults[1].contains("for other,"));
    assert!(review.doubts[0].line().contains("lacks the certificate of its CA"));
}
