//! Keys translated through a table behind an HTTP service, with valid answers, invalid answers and
//! failures.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mandoline_upstream::tls::{UpstreamTls, UpstreamTlsFiles};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;

use super::client_tls::pem;
use super::harness::{Backend, Fixture, Setup, key_at, status, talk, text, until};
use super::keys::{halves, owner};
use super::pauses::{Operator, held, in_force, order};
use crate::access_log::AccessLog;
use crate::access_log::writer::{LogOutput, LogWriter};
use crate::config::headers::HeaderRules;
use crate::lookup::{Lookup, LookupError, LookupLimits, LookupStats};
use crate::tables::LookupTable;
use crate::tables::http::HttpTable;

/// Longer than any test.
const LONG: Duration = Duration::from_secs(600);

/// Returns limits under which no query times out and no answer expires.
fn generous_limits() -> LookupLimits {
    LookupLimits { within: LONG, ttl: LONG, negative_ttl: LONG, ..LookupLimits::default() }
}

/// A service with a table that the test fills. Some names have invalid answers.
struct Service {
    backend: Backend,
    rows: Arc<Mutex<BTreeMap<String, String>>>,
    /// Releases the requests for `hang`.
    go_on: Arc<Notify>,
}

impl Service {
    async fn start(rows: &[(&str, &str)]) -> Self {
        let rows = rows.iter().map(|(name, row)| ((*name).to_owned(), (*row).to_owned()));
        let rows = Arc::new(Mutex::new(rows.collect::<BTreeMap<_, _>>()));
        let go_on = Arc::new(Notify::new());
        let table = Arc::clone(&rows);
        let release = Arc::clone(&go_on);
        let backend = Backend::serve(move |request| {
            let name = request.uri().query().and_then(|query| query.strip_prefix("of="));
            let name = name.unwrap_or_default().to_owned();
            let row = table.lock().unwrap().get(&name).cloned();
            let release = Arc::clone(&release);
            async move {
                match row.as_deref().filter(|row| *row == "broken").unwrap_or(&name) {
                    "hang" => release.notified().await,
                    "broken" => return status(500, &[]),
                    "elsewhere" => return status(302, &[("location", "/")]),
                    "long" => return text("x".repeat(70_000)),
                    _ => {}
                }
                row.map_or_else(|| status(404, &[]), text)
            }
        });
        Self { backend: backend.await, rows, go_on }
    }

    fn set(&self, name: &str, row: &str) {
        self.rows.lock().unwrap().insert(name.to_owned(), row.to_owned());
    }

    fn lookup(&self, limits: LookupLimits) -> Lookup {
        lookup_at(self.backend.address, limits)
    }
}

fn lookup_at(address: SocketAddr, limits: LookupLimits) -> Lookup {
    let url = format!("http://{address}/shards?of={{key}}").parse().unwrap();
    let http = HttpTable::new(url, None, None).unwrap();
    LookupTable::Http(Box::new(http)).start("shops", limits).unwrap()
}

/// Lets the only route translate its hosts.
fn translate(config: &mut Setup, lookup: Lookup) {
    key_at(config, "host");
    config.translate(lookup);
    config.admin = Some("127.0.0.1:0".parse().unwrap());
}

fn ask(host: &str) -> String {
    format!("GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n")
}

fn stats(fixture: &Fixture) -> LookupStats {
    fixture.stats().lookups["shops"]
}

/// Sends a request to the admin address.
async fn admin(fixture: &Fixture, method: &str, target: &str) -> String {
    let request = format!("{method} {target} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    talk(fixture.proxy.admin_addr().unwrap(), request.as_bytes()).await
}

/// Returns the name of the server from a response.
fn server(response: &str) -> &str {
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    response.split("\r\n\r\n").nth(1).unwrap().split(' ').next().unwrap()
}

/// Returns two names whose shards have different owners.
fn two_shards() -> [String; 2] {
    ["low", "high"].map(|of| {
        let mut shards = (0..).map(|n| n.to_string());
        shards.find(|shard| owner(shard.as_bytes()) == of).unwrap()
    })
}

#[tokio::test]
async fn tasks_are_told_what_stands_for_a_key() {
    let service = Service::start(&[("a.org", "eu 1%\u{e9}")]).await;
    let (owners, _tasks) = halves().await;
    let lookup = service.lookup(generous_limits());
    let fixture = Fixture::with(owners, |config| {
        translate(config, lookup);
        let set = [("x-shard".parse().unwrap(), "{translation}".parse().unwrap())].into();
        let rules = HeaderRules { set, ..HeaderRules::default() };
        let options = &mut config.routes[0].options;
        options.request = Some(rules.clone());
        options.response = Some(rules);
    });
    let response =
        fixture.talk(&ask("a.org").replace("\r\n\r\n", "\r\nx-shard: forged\r\n\r\n")).await;
    // Both the client and the task receive it.
    assert_eq!(response.matches("x-shard: eu 1%25%C3%A9\r\n").count(), 1, "{response}");
    assert_eq!(response.matches("x-shard: eu 1%25%C3%A9").count(), 2, "{response}");
    assert!(!response.contains("forged"), "{response}");
}

#[tokio::test]
async fn whatever_a_service_answers_has_an_outcome_and_is_counted() {
    let [low, high] = two_shards();
    let service = Service::start(&[
        ("a.org", &low),
        ("b.org", &format!("{high}\r\n")),
        ("two", "1\n2"),
        ("empty", " \n"),
    ])
    .await;
    let (owners, _tasks) = halves().await;
    let lookup = service.lookup(generous_limits());
    let fixture = Fixture::with(owners, |config| translate(config, lookup));
    for (host, wanted) in [("a.org", "low"), ("b.org", "high"), ("A.ORG:80", "low")] {
        assert_eq!(server(&fixture.talk(&ask(host)).await), wanted, "{host}");
    }
    let one = LookupStats { hits: 1, misses: 2, queries: 2, keys: 2, ..stats(&fixture) };
    assert_eq!(stats(&fixture), one);
    for (host, code) in [
        ("none", "404"),
        ("none", "404"),
        ("two", "502"),
        ("empty", "502"),
        ("broken", "503"),
        ("elsewhere", "503"),
        ("long", "503"),
    ] {
        let response = fixture.talk(&ask(host)).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {code} ")), "{host}: {response}");
        assert_eq!(response.contains("retry-after:"), code == "503", "{host}: {response}");
    }
    let LookupStats { negative_hits, two, length, down, late, stale, .. } = stats(&fixture);
    assert_eq!((negative_hits, two, length, down, late, stale), (1, 1, 1, 3, 0, 0));
    // Other keys were not affected, and the cached answer can be explained.
    assert_eq!(server(&fixture.talk(&ask("a.org")).await), "low");
    let explained = admin(&fixture, "GET", "/explain?url=http://a.org/").await;
    let known = format!("\\\"a.org\\\" translates to \\\"{low}\\\"");
    assert!(explained.contains(&known), "{known}: {explained}");
    let explained = admin(&fixture, "GET", "/explain?url=http://unheard.org/").await;
    assert!(explained.contains("its translation is not cached"), "{explained}");
    assert!(explained.contains("\"end\":null"), "{explained}");
    let page = admin(&fixture, "GET", "/metrics").await;
    let line = "mandoline_proxy_lookup_faults_total{lookup=\"shops\",fault=\"two\"} 1";
    assert!(page.contains(line), "{page}");
}

#[tokio::test]
async fn an_answer_that_is_no_name_leaves_the_last_good_one_in_force() {
    let [low, _] = two_shards();
    let good = (None, format!("{{\"shard\": \"{low}\"}}"));
    let response = Arc::new(Mutex::new(good.clone()));
    let shared = Arc::clone(&response);
    let service = Backend::serve(move |_| {
        let (coding, body) = shared.lock().unwrap().clone();
        let mut response = text(body);
        if let Some(coding) = coding {
            response.headers_mut().insert("content-encoding", coding);
        }
        std::future::ready(response)
    })
    .await;
    let url = format!("http://{}/{{key}}", service.address).parse().unwrap();
    let http = HttpTable::new(url, Some("/shard".parse().unwrap()), None).unwrap();
    let limits = LookupLimits { ttl: Duration::ZERO, ..generous_limits() };
    let lookup = LookupTable::Http(Box::new(http)).start("shops", limits).unwrap();
    assert_eq!(lookup.find(b"a.org").await.as_deref(), Ok(low.as_bytes()));
    let gzip = Some(http::HeaderValue::from_static("gzip"));
    for (bad, count) in [
        (None, "<!doctype html><title>Sign in</title>".to_owned()),
        (None, "{\"error\": \"no database\"}".to_owned()),
        (gzip, good.1.clone()),
    ]
    .into_iter()
    .zip(1..)
    {
        *response.lock().unwrap() = bad;
        assert_eq!(lookup.find(b"a.org").await.as_deref(), Ok(low.as_bytes()));
        let LookupStats { down, stale, .. } = lookup.stats();
        assert_eq!((down, stale), (count, count));
    }
}

#[tokio::test]
async fn a_question_that_hangs_keeps_nobody_else_waiting_and_has_an_end() {
    let [low, high] = two_shards();
    let service = Service::start(&[("a.org", &low), ("b.org", &high), ("hang", &high)]).await;
    let (owners, _tasks) = halves().await;
    let lookup = service.lookup(generous_limits());
    let fixture = Fixture::with(owners, |config| translate(config, lookup));
    let mut hanging = fixture.connect().await;
    hanging.send(ask("hang")).await;
    until("the question to be asked", || stats(&fixture).queries == 1).await;
    assert_eq!(server(&fixture.talk(&ask("a.org")).await), "low");
    assert_eq!(server(&fixture.talk(&ask("b.org")).await), "high");
    service.go_on.notify_one();
    assert_eq!(server(&hanging.rest().await), "high");

    let (owners, _tasks) = halves().await;
    let lookup =
        service.lookup(LookupLimits { within: Duration::from_millis(50), ..generous_limits() });
    let fixture = Fixture::with(owners, |config| translate(config, lookup));
    let response = fixture.talk(&ask("hang")).await;
    assert!(response.starts_with("HTTP/1.1 503 ") && response.contains("in time"), "{response}");
    assert_eq!(stats(&fixture).late, 1);
}

/// A single thread reads the file, and one query can occupy it.
#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_query_that_hangs_whenever_it_is_asked_leaves_the_file_to_others() {
    use crate::tables::sqlite::SqliteTable;

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("shops.db");
    rusqlite::Connection::open(&file).unwrap().execute_batch("create table shops (a)").unwrap();
    let query = "with recursive n(x) as (select 1 union all select x + 1 from n) \
                 select x from n where ?1 <> 'hang' or x < 0 limit 1";
    let table = LookupTable::Sqlite(SqliteTable { file, query: query.to_owned() });
    let limits = LookupLimits { within: Duration::from_secs(4), ..generous_limits() };
    let lookup = table.start("shops", limits).unwrap();
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| translate(config, lookup));
    let hanging = async {
        loop {
            let response = fixture.talk(&ask("hang")).await;
            assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
        }
    };
    let others = async {
        until("the file to be busy", || stats(&fixture).queries > 0).await;
        for n in 0..100 {
            server(&fixture.talk(&ask(&format!("{n}.org"))).await);
        }
    };
    tokio::select! {
        never = hanging => never,
        () = others => {}
    }
    assert!(stats(&fixture).queries > 100);
}

#[tokio::test]
async fn a_service_that_is_gone_is_asked_again_once_it_is_back_and_old_answers_serve_meanwhile() {
    let unused_address = Backend::unused_address().await;
    let (owners, _tasks) = halves().await;
    let lookup =
        lookup_at(unused_address, LookupLimits { ttl: Duration::ZERO, ..generous_limits() });
    let fixture = Fixture::with(owners, |config| translate(config, lookup));
    let response = fixture.talk(&ask("a.org")).await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");

    let [low, _] = two_shards();
    let service = Service::start(&[("a.org", &low)]).await;
    let (owners, _tasks) = halves().await;
    let lookup = service.lookup(LookupLimits { ttl: Duration::ZERO, ..generous_limits() });
    let fixture = Fixture::with(owners, |config| translate(config, lookup));
    assert_eq!(server(&fixture.talk(&ask("a.org")).await), "low");
    drop(service);
    assert_eq!(server(&fixture.talk(&ask("a.org")).await), "low");
    let LookupStats { stale, down, .. } = stats(&fixture);
    assert_eq!((stale, down), (1, 1));
}

#[tokio::test]
async fn where_a_table_is_and_what_it_said_is_told_to_the_log_and_not_to_clients() {
    let free = Backend::unused_address().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("access.log");
    let writer = LogWriter::open(LogOutput::File(path.clone())).unwrap();
    let (owners, _tasks) = halves().await;
    let lookup = lookup_at(free, generous_limits());
    let fixture = Fixture::with(owners, |config| {
        translate(config, lookup);
        config.access_log = Some(AccessLog::new("{status} {reason}".parse().unwrap()));
        config.services.log = Some(writer.clone());
    });
    let call = "POST / HTTP/1.1\r\nhost: b.org\r\ncontent-type: application/grpc\r\n\
                connection: close\r\ncontent-length: 0\r\n\r\n";
    for (request, wanted) in [
        (ask("a.org"), "is unavailable: retry in a second\n"),
        (call.to_owned(), "grpc-status: 14"),
    ] {
        let response = fixture.talk(&request).await;
        assert!(response.contains(wanted), "{response}");
        assert!(
            !response.contains(&free.to_string()) && !response.contains("refused"),
            "{response}"
        );
    }
    until("the requests to end", || fixture.stats().in_flight == 0).await;
    writer.flush(Duration::from_secs(10));
    let text = std::fs::read_to_string(&path).unwrap();
    assert_eq!(
        text.matches(&format!("the table is unavailable: {free} does not accept")).count(),
        2,
        "{text}"
    );
}

#[tokio::test]
async fn an_operator_has_a_lookup_forget_one_key_or_all() {
    let [low, high] = two_shards();
    let service = Service::start(&[("a.org", &low), ("b.org", &low)]).await;
    let (owners, _tasks) = halves().await;
    let lookup = service.lookup(generous_limits());
    let fixture = Fixture::with(owners, |config| translate(config, lookup));
    let who = async |host: &str| server(&fixture.talk(&ask(host)).await).to_owned();
    assert_eq!([who("a.org").await, who("b.org").await], ["low", "low"]);
    service.set("a.org", &high);
    service.set("b.org", &high);
    assert_eq!([who("a.org").await, who("b.org").await], ["low", "low"]);
    for (method, target, code) in [
        ("POST", "/lookups/shops/flush?kye=a.org", "400"),
        ("POST", "/lookups/shps/flush", "404"),
        ("GET", "/lookups/shops/flush", "405"),
    ] {
        let response = admin(&fixture, method, target).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {code} ")), "{target}: {response}");
    }
    assert_eq!([who("a.org").await, who("b.org").await], ["low", "low"]);
    assert!(admin(&fixture, "POST", "/lookups/shops/flush?key=a.org").await.contains("forgotten"));
    assert_eq!([who("a.org").await, who("b.org").await], ["high", "low"]);
    assert!(admin(&fixture, "POST", "/lookups/shops/flush").await.contains("forgotten"));
    assert_eq!([who("a.org").await, who("b.org").await], ["high", "high"]);
    let LookupStats { forgotten, flushes, .. } = stats(&fixture);
    assert_eq!((forgotten, flushes), (1, 1));
}

#[tokio::test]
async fn a_request_that_was_held_goes_to_where_its_key_stands_for_by_then() {
    let [low, high] = two_shards();
    let service = Service::start(&[("a.org", &low)]).await;
    let (owners, _tasks) = halves().await;
    let lookup = service.lookup(generous_limits());
    let (operator, flags) = Operator::new();
    let fixture = Fixture::with(owners, |config| {
        config.services.flags = flags;
        translate(config, lookup);
    });
    assert_eq!(server(&fixture.talk(&ask("a.org")).await), "low");
    operator.add(7, order("host=a.org", LONG));
    in_force(&fixture, 7).await;
    let mut connection = fixture.connect().await;
    connection.send(ask("a.org")).await;
    held(&fixture, 1).await;
    // The shop moves during the pause. The lookup is not notified, and its cached answer would be
    // valid for long.
    service.set("a.org", &high);
    let request = ask("a.org");
    let others: Vec<_> = (0..20).map(|_| fixture.talk(&request)).collect();
    let (others, ()) = tokio::join!(futures_util::future::join_all(others), async {
        held(&fixture, 21).await;
        operator.end(7, Duration::ZERO);
    });
    assert_eq!(server(&connection.rest().await), "high");
    assert!(others.iter().all(|response| server(response) == "high"));
    // All requests share one query.
    assert_eq!(stats(&fixture).queries, 2);
}

#[tokio::test]
async fn after_a_pause_no_answer_of_before_it_serves() {
    let [low, high] = two_shards();
    let service = Service::start(&[("a.org", &low), ("b.org", &low), ("c.com", &low)]).await;
    let (owners, _tasks) = halves().await;
    let lookup = service.lookup(generous_limits());
    let (operator, flags) = Operator::new();
    let fixture = Fixture::with(owners, |config| {
        config.services.flags = flags;
        translate(config, lookup);
    });
    let who = async |host: &str| server(&fixture.talk(&ask(host)).await).to_owned();
    for host in ["a.org", "b.org", "c.com"] {
        assert_eq!(who(host).await, "low");
    }
    for host in ["new.a.org", "new.c.com"] {
        assert!(fixture.talk(&ask(host)).await.starts_with("HTTP/1.1 404 "));
    }
    operator.add(7, order("host=a.org", LONG));
    operator.add(8, order("host=b.org", LONG));
    operator.add(9, order("host=new.a.org", LONG));
    in_force(&fixture, 9).await;
    for host in ["a.org", "b.org", "c.com", "new.a.org", "new.c.com"] {
        service.set(host, &high);
    }
    // No request was held.
    operator.end(7, Duration::ZERO);
    operator.end(8, Duration::ZERO);
    operator.end(9, Duration::ZERO);
    until("the pauses to be over", || fixture.stats().pauses.iter().all(|pause| !pause.in_force))
        .await;
    assert_eq!(who("a.org").await, "high");
    // The pauses did not cover this request.
    assert_eq!(who("c.com").await, "low");
    // A negative answer from before the pause is outdated as well.
    assert_eq!(who("new.a.org").await, "high");
    assert!(fixture.talk(&ask("new.c.com")).await.starts_with("HTTP/1.1 404 "));
    // The table fails, and its previous answer may be wrong.
    service.set("b.org", "broken");
    let response = fixture.talk(&ask("b.org")).await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    assert!(response.contains("retry-after: "), "{response}");
    let stats = stats(&fixture);
    assert_eq!((stats.queries, stats.down, stats.stale), (8, 1, 0));
}

#[tokio::test]
async fn a_service_is_asked_by_tls_if_it_is_the_right_one() {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let chain = vec![CertificateDer::from_pem_file(pem("first.pem")).unwrap()];
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_file(pem("first.key")).unwrap());
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let service = Backend::raw(move |stream| {
        let acceptor = acceptor.clone();
        async move {
            // A client that rejects the certificate disconnects.
            let Ok(stream) = acceptor.accept(stream).await else { return };
            let response = service_fn(|_| async { Ok::<_, Infallible>(text("{\"shard\": 7}")) });
            let builder = hyper::server::conn::http1::Builder::new();
            drop(builder.serve_connection(TokioIo::new(stream), response).await);
        }
    })
    .await;
    let by = |name: &str| {
        let authorities = pem("authority.pem");
        let name = Some(name.to_owned());
        let tls =
            UpstreamTls::load(UpstreamTlsFiles { authorities, identity: None, name }).unwrap();
        let url = format!("https://{}/{{key}}", service.address).parse().unwrap();
        let http =
            HttpTable::new(url, Some("/shard".parse().unwrap()), Some(Arc::new(tls))).unwrap();
        LookupTable::Http(Box::new(http)).start("shops", generous_limits()).unwrap()
    };
    assert_eq!(by("first.example").find(b"a.org").await.as_deref(), Ok(&b"7"[..]));
    let Err(LookupError::Unavailable(message)) = by("second.example").find(b"a.org").await else {
        panic!("it was believed");
    };
    assert!(message.contains("cannot be believed"), "{message}");
}
