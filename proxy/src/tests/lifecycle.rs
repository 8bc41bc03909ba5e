//! Starts, shutdowns and the admin address.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use super::clock::{Clock, LIMIT, STEP};
use super::harness::{Backend, Fixture, Owners, RawConnection, config, talk, text, until, within};
use crate::listeners::sockets::SocketsError;
use crate::proxy::ProxyStartError;

const GET: &str = "GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";

/// A task that answers when the test tells it to.
async fn waiting() -> (Backend, Arc<Notify>, Arc<Notify>) {
    let request_arrived = Arc::new(Notify::new());
    let go = Arc::new(Notify::new());
    let notifier = Arc::clone(&request_arrived);
    let wait = Arc::clone(&go);
    let backend = Backend::serve(move |_| {
        let notifier = Arc::clone(&notifier);
        let wait = Arc::clone(&wait);
        async move {
            notifier.notify_one();
            wait.notified().await;
            text("done")
        }
    })
    .await;
    (backend, request_arrived, go)
}

#[tokio::test]
async fn a_taken_address_is_named() {
    let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = taken.local_addr().unwrap();
    let owners = Owners::none();
    for config in [
        config(&owners, |config| config.listeners = vec![address.into()]),
        config(&owners, |config| config.admin = Some(address)),
    ] {
        let named = match config.start() {
            Err(ProxyStartError::Sockets(
                SocketsError::Bind(address, _) | SocketsError::BindAdmin(address, _),
            )) => address,
            other => panic!("the address is taken: {:?}", other.err()),
        };
        assert_eq!(named, address);
    }
    // Workers share a port, but two proxies must not.
    let two = config(&owners, |config| config.workers = NonZeroUsize::new(2).unwrap());
    let first = two.start().unwrap();
    let second = config(&owners, |config| config.listeners = vec![first.local_addr().into()]);
    let error = second.start().err().unwrap().to_string();
    let wanted = format!(
        "cannot listen on {}: choose another address, or stop the process that uses it",
        first.local_addr()
    );
    assert_eq!(error, wanted);
}

#[tokio::test]
async fn a_configuration_that_cannot_work_is_refused() {
    let config = config(&Owners::none(), |config| config.limits.connections = 0);
    let refused = config.start();
    assert!(matches!(refused, Err(ProxyStartError::Config(_))));
}

#[tokio::test]
async fn every_worker_serves_and_all_are_added_up() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.workers = NonZeroUsize::new(4).unwrap();
    });
    for _ in 0..64 {
        assert!(fixture.talk(GET).await.starts_with("HTTP/1.1 200"));
    }
    let stats = fixture.stats();
    assert_eq!((stats.requests, stats.answered), (64, 64));
    // The kernel distributes clients by their ports, so it is practically impossible that one of
    // four workers gets them all.
    assert!(stats.connects >= 2, "{stats:?}");
}

#[tokio::test]
async fn a_proxy_that_stops_finishes_what_it_has_begun() {
    let (backend, request_arrived, go) = waiting().await;
    let Fixture { proxy, owners: _owners } = Fixture::new(Owners::all(backend.address).await);
    let address = proxy.local_addr();
    let idle = within("a connection", TcpStream::connect(address)).await.unwrap();
    let request = tokio::spawn(talk(address, b"GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n".as_slice()));
    within("the request to reach the task", request_arrived.notified()).await;
    let tally = proxy.totals();
    let stopping = tokio::spawn(proxy.stop());
    until("the idle connection to be closed", || tally.stats().connections == 1).await;
    within("the port to be closed", async { while TcpStream::connect(address).await.is_ok() {} })
        .await;
    go.notify_one();
    let response = within("the answer", request).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("done"), "{response}");
    assert!(response.contains("connection: close"), "{response}");
    within("the proxy to stop", stopping).await.unwrap();
    assert_eq!(tally.stats().answered, 1);
    drop(idle);
}

#[tokio::test]
async fn a_proxy_that_stops_answers_once_more_on_a_connection_that_is_kept() {
    let backend = Backend::echo("task").await;
    let Fixture { proxy, owners: _owners } = Fixture::new(Owners::all(backend.address).await);
    let address = proxy.local_addr();
    let mut connection = RawConnection::connect(address).await;
    for body in ["", "hello"] {
        let length = body.len();
        connection
            .send(format!(
                "PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}"
            ))
            .await;
        connection.read_to(&format!("[{body}]")).await;
    }
    let stopping = tokio::spawn(proxy.stop());
    within("the port to be closed", async { while TcpStream::connect(address).await.is_ok() {} })
        .await;
    connection.send("GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let response = connection.rest().await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains("connection: close"),
        "{response}"
    );
    within("the proxy to stop", stopping).await.unwrap();
}

#[tokio::test]
async fn a_proxy_that_stops_cuts_off_what_takes_too_long() {
    let (backend, request_arrived, _go) = waiting().await;
    let Fixture { proxy, owners: _owners } =
        Fixture::with(Owners::all(backend.address).await, |config| {
            config.timeouts.grace = Duration::from_millis(100);
        });
    let address = proxy.local_addr();
    let request = tokio::spawn(talk(address, GET.as_bytes()));
    within("the request to reach the task", request_arrived.notified()).await;
    within("the proxy to stop", proxy.stop()).await;
    assert_eq!(within("the client to see it", request).await.unwrap(), "");
}

#[tokio::test]
async fn operators_see_whether_it_lives_is_ready_and_what_it_does() {
    let backend = Backend::echo("task").await;
    let owners = Owners::none();
    let fixture =
        Fixture::with(owners, |config| config.admin = Some("127.0.0.1:0".parse().unwrap()));
    let admin = fixture.proxy.admin_addr().unwrap();
    let ask = |path: &str| {
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
        async move { talk(admin, request.as_bytes()).await }
    };
    assert!(ask("/livez").await.starts_with("HTTP/1.1 200"));
    let response = ask("/readyz").await;
    assert!(
        response.starts_with("HTTP/1.1 503")
            && response.contains("waiting for the first assignment"),
        "{response}"
    );
    fixture.owners.assign(7, &[(0, 3, backend.address)]).await;
    assert!(ask("/readyz").await.starts_with("HTTP/1.1 200"));
    assert!(fixture.talk(GET).await.starts_with("HTTP/1.1 200"));
    let metrics = ask("/metrics").await;
    assert!(metrics.contains("content-type: application/openmetrics-text"), "{metrics}");
    let address = backend.address;
    for line in [
        "mandoline_proxy_requests_total 1".to_owned(),
        "mandoline_proxy_requests_answered_total 1".to_owned(),
        "mandoline_proxy_assignment_generation{job=\"kv\"} 7".to_owned(),
        format!("mandoline_proxy_task_requests_total{{task=\"s3\",address=\"{address}\"}} 1"),
    ] {
        assert!(metrics.contains(&line), "{line}: {metrics}");
    }
    assert!(ask("/else").await.starts_with("HTTP/1.1 404"));
    let post =
        "POST /metrics HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    assert!(talk(admin, post.as_bytes()).await.starts_with("HTTP/1.1 405"));
    // Clients cannot reach the admin address.
    assert!(
        fixture
            .talk("GET /metrics HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
            .await
            .starts_with("HTTP/1.1 400")
    );
}

#[tokio::test]
async fn a_proxy_that_was_told_nothing_yet_says_so() {
    let fixture = Fixture::new(Owners::none());
    let response = fixture.talk("GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    assert!(response.contains("no assigner has answered this proxy yet"), "{response}");
    assert_eq!(fixture.stats().unserved, 1);
}

#[tokio::test]
async fn a_client_is_served_again_after_a_quiet_while_and_closed_when_it_stays_quiet() {
    let backend = Backend::echo("task").await;
    let owners = Owners::all(backend.address).await;
    let (fixture, clock) =
        Clock::fixture(owners, |config| config.timeouts.client_idle = LIMIT).await;
    let mut connection = fixture.connect().await;
    for _ in 0..3 {
        connection.send("GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
        connection.read_to("[]").await;
        // By then the connection has released its resources for requests.
        clock.advance(LIMIT - STEP).await;
        assert_eq!(fixture.stats().connections, 1);
    }
    assert_eq!(clock.run_until(connection.rest()).await, "");
}
