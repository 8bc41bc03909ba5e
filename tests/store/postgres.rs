//! A real PostgreSQL that checks passwords, uses TLS, crashes, fails over, or is behind a pooler.

use std::fs;

use mandoline::Slice;
use mandoline::key_engine::{Row, Store as _};
use mandoline::keyed::Keyed;
use mandoline_store::Database;
use mandoline_tests::command::assert_success;
use mandoline_tests::paths::tls_file;
use mandoline_tests::ports::free_address;
use mandoline_tests::postgres::{Postgres, USER};
use tokio::net::{TcpSocket, TcpStream};

use crate::kit::{add_task, bound, get, job, service, set, stamp, start_postgres, until, url_of};
use crate::statements::check_stamps;

/// Opens each URL, and expects an error with this text, or none.
async fn check_urls(cases: &[(String, Option<&str>)]) {
    for (url, cause) in cases {
        match (Database::open(url).await, cause) {
            (Ok(_), None) => {}
            (Err(error), Some(cause)) if error.to_string().contains(cause) => {
                assert!(!error.to_string().contains("s3cret"), "{error}");
            }
            (result, _) => panic!("{url}: {result:?}"),
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_server_that_cannot_be_used_says_why() {
    let mut server = start_postgres();
    let port = server.port();
    bound(&url_of(port)).await;
    server.run(&format!("ALTER ROLE {USER} PASSWORD 's3cret?/@'"));
    server.crash();
    server.write("data/pg_hba.conf", "local all all trust\nhost all all all scram-sha-256\n");
    let url = |password: &str, database: &str| {
        format!("postgres://{USER}:{password}@127.0.0.1:{port}/{database}")
    };
    let right = url("s3cret%3F%2F%40", "postgres");
    check_urls(&[(right.clone(), Some("Connection refused"))]).await;

    server.start(&[]);
    check_urls(&[
        (right.clone(), None),
        (url("s3cret", "postgres"), Some("check the user and the password")),
        (url("s3cret%3F%2F%40", "missing"), Some("create the database")),
        (format!("{right}?sslmode=require"), Some("does not support TLS")),
    ])
    .await;

    server.crash();
    server.write("data/standby.signal", "");
    server.start(&[]);
    check_urls(&[(right, Some("does not allow writes"))]).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_url_with_a_dead_host_uses_the_next() {
    // A listener with a full queue drops packets, as a host without power does.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let dead = socket.local_addr().unwrap();
    let _listener = socket.listen(0).unwrap();
    let _queued = TcpStream::connect(dead).await.unwrap();

    let server = start_postgres();
    check_stamps(&bound(&url_of(server.port()).replace('@', &format!("@{dead},"))).await).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_certificate_is_checked_as_far_as_the_url_asks() {
    let mut server = Postgres::create(free_address().port());
    server.write("data/server.crt", fs::read(tls_file("node.pem")).unwrap());
    server.write("data/server.key", fs::read(tls_file("node.key")).unwrap());
    server.write("data/pg_hba.conf", "local all all trust\nhostssl all all all trust\n");
    server.start(&["-c", "ssl=on"]);
    let url = url_of(server.port());
    bound(&url).await;

    let ours = format!("sslrootcert={}", tls_file("authority.pem"));
    let foreign = format!("sslrootcert={}", tls_file("callers.pem"));
    let other_name = url.replace("127.0.0.1", "other.example") + "?hostaddr=127.0.0.1";
    check_urls(&[
        (format!("{url}?sslmode=disable"), Some("no encryption")),
        (format!("{url}?sslmode=require"), None),
        (format!("{url}?sslmode=verify-full&{ours}"), None),
        (format!("{url}?sslmode=require&{foreign}"), Some("invalid peer certificate")),
        (format!("{other_name}&sslmode=verify-ca&{ours}"), None),
        (format!("{other_name}&sslmode=verify-full&{ours}"), Some("not valid for name")),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_database_on_another_host_has_to_prove_its_name() {
    let mut server = start_postgres();
    bound(&url_of(server.port())).await;
    // Linux connects this address to loopback, but the store takes it for that of another host.
    let url =
        url_of(server.port()).replace("@127.0.0.1", ":s3cret@localhost") + "?hostaddr=0.0.0.0";
    check_urls(&[
        (format!("{url}&sslrootcert={}", tls_file("authority.pem")), Some("give sslmode=disable")),
        (format!("{url}&sslmode=prefer"), Some("could turn TLS off")),
        (format!("{url}&sslmode=disable"), None),
    ])
    .await;

    server.crash();
    server.write("data/server.crt", fs::read(tls_file("node.pem")).unwrap());
    server.write("data/server.key", fs::read(tls_file("node.key")).unwrap());
    server.start(&["-c", "ssl=on"]);
    let ours = format!("sslrootcert={}", tls_file("authority.pem"));
    check_urls(&[
        (url.clone(), Some("sslrootcert")),
        (format!("{url}&sslmode=require"), Some("sslmode=no-verify")),
        (format!("{url}&sslmode=no-verify"), None),
        (format!("{url}&{ours}"), None),
        (format!("{url}&{ours}").replace("localhost", "other.example"), Some("not valid for name")),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn no_other_role_gets_the_tables_and_a_second_service_has_its_own() {
    let server = start_postgres();
    server.run(&format!(
        "CREATE ROLE anon; CREATE ROLE second LOGIN;
        ALTER DEFAULT PRIVILEGES FOR ROLE {USER} GRANT ALL ON TABLES TO anon, PUBLIC"
    ));
    let first = bound(&url_of(server.port())).await;
    first.request_deletion(&job(), "ann").await.unwrap();
    let open = "SELECT count(*) FROM pg_class
        WHERE relname LIKE 'mandoline%' AND has_table_privilege('anon', oid, 'SELECT')";
    assert_eq!(server.run(open), "0");
    assert_eq!(first.revocations().await, Ok(Vec::new()));

    let url = url_of(server.port()).replace(&format!("//{USER}@"), "//second@");
    let refusal = Database::create(&url).await.unwrap_err().to_string();
    assert!(refusal.contains("CREATE SCHEMA AUTHORIZATION"), "{refusal}");
    server.run("CREATE SCHEMA AUTHORIZATION second");
    let second = bound(&url).await;
    assert_ne!(second.id(), first.id());
    assert_eq!(second.is_deletion_pending(&job(), "ann").await, Ok(false));
    second.request_deletion(&job(), "ann").await.unwrap();
    check_stamps(&second).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_crash_of_the_server_fails_no_request_and_loses_no_asynchronous_commit() {
    // With these settings, an ordinary commit stays in the server's memory for ten seconds.
    let lazy = ["-c", "synchronous_commit=off", "-c", "wal_writer_delay=10s"];
    let mut server = Postgres::create(free_address().port());
    server.start(&lazy);
    let database = bound(&url_of(server.port())).await;
    database.claim(&job(), "quiet", stamp(1, 1)).await.unwrap();
    let row = Row { version: stamp(1, 2), state: "state".into() };
    assert_eq!(database.save(&job(), "quiet", row).await, Ok(true));
    server.crash();

    let service = service().await;
    let map: Keyed<u64> = add_task(&service, "task", &database).await;
    let restart = tokio::task::spawn_blocking(move || {
        server.start(&lazy);
        server
    });
    let (written, _server) = tokio::join!(set(&map, "ann", 1), restart);
    assert_eq!(written, Ok(()));
    assert_eq!(database.version(&job(), "quiet").await, Ok(stamp(1, 2)));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn after_a_failover_to_an_older_copy_the_owner_saves_its_keys_again() {
    let mut server = start_postgres();
    let database = bound(&url_of(server.port())).await;
    let service = service().await;
    let old: Keyed<u64> = add_task(&service, "old", &database).await;
    set(&old, "changed", 1).await.unwrap();
    let restart_after = |server: &mut Postgres, script: &str| {
        server.crash();
        assert_success(&server.command("sh").args(["-c", script]).output().unwrap());
        server.start(&[]);
    };
    restart_after(&mut server, "cp -a data replica");
    for key in ["changed", "new"] {
        set(&old, key, 2).await.unwrap();
    }

    restart_after(&mut server, "rm -r data && mv replica data");
    // This is 2 in CBOR.
    let saved = r"SELECT count(*) FROM mandoline_state WHERE state = '\x02'";
    until("both rows, without any request", async || server.run(saved) == "2").await;

    service.kill("old").await.unwrap();
    let new: Keyed<u64> = add_task(&service, "new", &database).await;
    service.set_and_freeze([(Slice::FULL, "new")]).await.unwrap();
    assert_eq!([get(&new, "changed").await, get(&new, "new").await], [Ok(2), Ok(2)]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn the_statements_work_behind_a_pooler_in_transaction_mode() {
    let server = start_postgres();
    let listen = free_address();
    let _pooler = server.start_pooler(listen);

    let database = bound(&url_of(listen.port())).await;
    check_stamps(&database).await;
    let service = service().await;
    let map: Keyed<u64> = add_task(&service, "task", &database).await;
    let keys: Vec<String> = (0..50).map(|key| key.to_string()).collect();
    let writes = futures_util::future::join_all(keys.iter().map(|key| set(&map, key, 2))).await;
    assert!(writes.iter().all(Result::is_ok), "{writes:?}");
    assert_eq!(server.run(r"SELECT count(*) FROM mandoline_state WHERE state = '\x02'"), "50");
}
