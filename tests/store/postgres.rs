//! A real PostgreSQL that has other users, crashes, fails over, or is behind a pooler.

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use mandoline::Slice;
use mandoline::key_engine::{Row, RowAlarm, Store as _};
use mandoline::keyed::{Error, Keyed};
use mandoline_store::Database;
use mandoline_tests::command::assert_success;
use mandoline_tests::ports::free_address;
use mandoline_tests::postgres::{Postgres, USER};
use mandoline_tests::wait::TEST_TIMEOUT;
use tokio::time::timeout;

use crate::kit::{add_task, bound, get, job, service, set, stamp, start_postgres, until, url_of};
use crate::statements::check_stamps;

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn no_other_role_gets_the_tables_and_a_second_service_has_its_own() {
    let server = start_postgres();
    server.run(&format!(
        "CREATE ROLE anon; CREATE ROLE second LOGIN;
        ALTER DEFAULT PRIVILEGES FOR ROLE {USER} GRANT ALL ON TABLES TO anon, PUBLIC"
    ));
    let first = bound(&url_of(server.port())).await;
    first.request_change(&job(), "ann", b"").await.unwrap();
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
    assert_eq!(second.is_change_pending(&job(), "ann").await, Ok(false));
    second.request_change(&job(), "ann", b"").await.unwrap();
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
    database.claim(&job(), b"quiet", stamp(1, 1)).await.unwrap();
    let row =
        Row { version: stamp(1, 2), state: "state".into(), alarm: RowAlarm::None, saved_at: None };
    assert_eq!(database.save(&job(), b"quiet", row).await, Ok(true));
    server.crash();

    let service = service().await;
    let map: Keyed<u64> = add_task(&service, "task", &database).await;
    let restart = tokio::task::spawn_blocking(move || {
        server.start(&lazy);
        server
    });
    let (written, _server) = tokio::join!(set(&map, "ann", 1), restart);
    assert_eq!(written, Ok(()));
    assert_eq!(database.version(&job(), b"quiet").await, Ok(stamp(1, 2)));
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

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn an_overloaded_map_refuses_writes_without_an_effect_and_serves_reads() {
    let server = start_postgres();
    let database = bound(&url_of(server.port())).await;
    let service = service().await;
    let map = add_task::<u64>(&service, "task", &database).await;
    let keys: Vec<_> = (0..70).map(|number| number.to_string()).collect();
    for key in keys.iter().map(String::as_str).chain(["quiet"]) {
        set(&map, key, 0).await.unwrap();
    }
    let begun = map.entry("begun").await.unwrap();
    begun.update(|count| *count += 1).await.unwrap();

    // Each row costs time, so the database writes ten of them a second.
    server.run(
        "CREATE FUNCTION nap() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_sleep(0.1); RETURN NULL; END';
        CREATE TRIGGER nap AFTER UPDATE ON mandoline_state FOR EACH ROW EXECUTE FUNCTION nap()",
    );
    let write_until_refused = async |key: &String| {
        let mut changes = 0;
        loop {
            let update = async { map.entry(key).await?.update(|it| *it += 1).await };
            match update.await {
                Err(Error::Overloaded) => return (key.clone(), changes),
                Err(Error::NotLoaded) => {}
                Ok(()) | Err(Error::NotSaved) => changes += 1,
                Err(error) => panic!("{error}"),
            }
        }
    };
    let mut writers: FuturesUnordered<_> = keys.iter().map(write_until_refused).collect();
    let (key, changes) = timeout(TEST_TIMEOUT, writers.next()).await.unwrap().unwrap();
    drop(writers);

    assert_eq!(get(&map, "quiet").await, Ok(0));
    // Its request has had an effect already.
    let second = begun.update(|count| *count += 1).now_or_never();
    assert_ne!(second, Some(Err(Error::Overloaded)));

    server.run("DROP TRIGGER nap ON mandoline_state");
    until("the saved count", async || get(&map, &key).await == Ok(changes)).await;
    until("a write", async || set(&map, "new", 1).await.is_ok()).await;
}
