//! The connections to PostgreSQL: how many there are, and what happens if the server stalls.

use futures_util::future::join_all;
use mandoline::key_engine::Store as _;
use mandoline_store::Database;
use mandoline_tests::ports::free_address;
use mandoline_tests::postgres::Postgres;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::kit::{bound, job, stamp, start_postgres, until, url_of};
use crate::statements::{check_stamps, row};

const OF_STORE: &str = "FROM pg_stat_activity WHERE application_name = 'mandoline'";

/// Waits until the store has this many connections that meet a condition.
async fn until_connections(server: &Postgres, condition: &str, count: &str) {
    let query = format!("SELECT count(*) {OF_STORE} AND {condition}");
    until(&query, async || server.run(&query) == count).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_burst_stays_within_the_limit_and_idle_connections_close() {
    let server = start_postgres();
    let job = job();
    for (option, limit) in [("", "2"), ("?connection_limit=3", "3")] {
        let database = bound(&(url_of(server.port()) + option)).await;
        assert!(join_all((0..20).map(|_| database.poll(&job))).await.iter().all(Result::is_ok));
        assert_eq!(server.run(&format!("SELECT count(*) {OF_STORE}")), limit);
        until_connections(&server, "true", "0").await;
        database.poll(&job).await.unwrap();
        server.run(&format!("SELECT pg_terminate_backend(pid) {OF_STORE}"));
        until_connections(&server, "true", "0").await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn a_statement_that_is_given_up_does_not_stay_in_the_server() {
    let mut server = Postgres::create(free_address().port());
    server.start(&["-c", "max_prepared_transactions=1"]);
    let listen = free_address();
    let _pooler = server.start_pooler(listen);
    let job = job();
    for port in [server.port(), listen.port()] {
        let database = bound(&url_of(port)).await;
        server.run("BEGIN; LOCK mandoline_state; PREPARE TRANSACTION 'lock'");
        tokio::select! {
            result = database.state(&job, "key") => panic!("it has not waited: {result:?}"),
            () = until_connections(&server, "wait_event_type = 'Lock'", "1") => {}
        }
        until_connections(&server, "wait_event_type = 'Lock'", "0").await;
        server.run("ROLLBACK PREPARED 'lock'");
        assert_eq!(database.state(&job, "key").await, Ok(None));
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_commit_that_the_standby_may_lack_has_failed() {
    let mut server = Postgres::create(free_address().port());
    server.start(&["-c", "client_min_messages=error"]);
    let database = bound(&url_of(server.port())).await;
    let job = job();
    database.claim(&job, b"key", stamp(1, 1)).await.unwrap();
    server.crash();
    server.start(&["-c", "client_min_messages=error", "-c", "synchronous_standby_names=away"]);
    let database = Database::open(&url_of(server.port())).await.unwrap();

    let cancel = async {
        until_connections(&server, "wait_event = 'SyncRep'", "1").await;
        server.run(&format!("SELECT pg_cancel_backend(pid) {OF_STORE}"));
    };
    let (saved, ()) = tokio::join!(database.save(&job, b"key", row(stamp(1, 2), "local")), cancel);
    assert!(
        saved.as_ref().is_err_and(|it| it.contains("without its synchronous standby")),
        "{saved:?}"
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_url_with_a_dead_or_frozen_host_uses_the_next() {
    // A listener with a full queue drops packets, as a host without power does.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let dead = socket.local_addr().unwrap();
    let _listener = socket.listen(0).unwrap();
    let _queued = TcpStream::connect(dead).await.unwrap();
    // The kernel accepts connections for a frozen server.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let frozen = silent.local_addr().unwrap();

    let server = start_postgres();
    let url = url_of(server.port()).replace('@', &format!("@{dead},{frozen},"));
    check_stamps(&bound(&format!("{url}?standby=async")).await).await;
}
