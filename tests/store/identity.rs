//! A job's statements reach only its own database, or a replica that has taken its place.

use mandoline::key_engine::Store as _;
use mandoline_store::{BindOutcome, Database, Error, TakeOver};
use mandoline_tests::command::assert_success;
use mandoline_tests::ports::free_address;
use mandoline_tests::postgres::{Postgres, USER};

use crate::kit::{INCARNATION, bound, job, stamp, start_postgres, until, url_of};
use crate::statements::{check_stamps, row};

fn run_script(server: &Postgres, script: &str) {
    assert_success(&server.command("sh").args(["-c", script]).output().unwrap());
}

/// Promotes a server as if it were a replica, and leaves the former primary's data in `former`.
fn promote(server: &mut Postgres) {
    server.crash();
    run_script(server, "cp -a data former && touch data/standby.signal");
    server.start(&[]);
    server.run("SELECT pg_promote()");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_copy_in_another_server_or_in_the_same_is_refused() {
    let [server, other] = [start_postgres(), start_postgres()];
    let recorded = bound(&url_of(server.port())).await.identity();
    assert!(recorded.is_some_and(|it| it.system.is_some() && it.timeline == Some(1)));
    server.run("CREATE DATABASE copy");

    for url in [url_of(other.port()), url_of(server.port()) + "?dbname=copy"] {
        let copy = bound(&url).await;
        let refusal = Database::open_recorded(&url, recorded).await.unwrap_err();
        assert!(matches!(refusal, Error::WrongDatabase(_)), "{refusal}");

        // A task may learn of the record only after it has connected.
        copy.expect_database(recorded.unwrap());
        assert_eq!(copy.claim(&job(), b"key", stamp(1, 1)).await, Err(refusal.to_string()));
        assert_eq!(copy.unrecorded_database(), None);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_failover_needs_no_operator_and_the_former_primary_is_passed_over() {
    let mut server = start_postgres();
    let mut former = Postgres::create(free_address().port());
    let url = url_of(former.port())
        .replace("/postgres", &format!(",127.0.0.1:{}/postgres?standby=async", server.port()));
    let database = bound(&url).await;
    database.expect_database(database.identity().unwrap());
    assert_eq!(database.unrecorded_database(), None);

    promote(&mut server);
    until("the new primary", async || database.poll(&job()).await.is_ok()).await;
    let recorded = database.unrecorded_database();
    assert_eq!(recorded.unwrap().timeline, Some(2));

    let folder = server.write("mark", "").with_file_name("former");
    run_script(&former, &format!("rm -r data && cp -a {} data", folder.display()));
    former.start(&[]);
    check_stamps(&Database::open_recorded(&url, recorded).await.unwrap()).await;
    assert_eq!(former.run("SELECT count(*) FROM mandoline_state"), "0");

    server.crash();
    let refusal = Database::open_recorded(&url, recorded).await.unwrap_err().to_string();
    assert!(refusal.contains("former primary, with timeline 1 in place of 2"), "{refusal}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_new_job_refuses_a_failover_that_would_lose_saves() {
    let mut server = start_postgres();
    bound(&url_of(server.port())).await;
    let url = url_of(server.port()).replace("/postgres", ",127.0.0.1:1/postgres");
    let bind = async |options: &str, job: &str| {
        let database = Database::open(&format!("{url}{options}")).await?;
        database.bind(&job.parse().unwrap(), INCARNATION, TakeOver::No).await
    };
    assert_eq!(bind("", "new").await, Err(Error::AsynchronousStandby));
    assert_eq!(bind("", job().as_str()).await, Ok(BindOutcome::Unchanged));
    assert_eq!(bind("?standby=async", "new").await, Ok(BindOutcome::Bound));

    // Without a sender for the log, no commit waits for the standby, so this test needs none.
    server.crash();
    server.start(&["-c", "synchronous_standby_names=second", "-c", "max_wal_senders=0"]);
    let local = "?options=-c%20synchronous_commit%3Dlocal";
    assert_eq!(bind(local, "safe").await, Err(Error::AsynchronousStandby));
    assert_eq!(bind("", "safe").await, Ok(BindOutcome::Bound));
}

#[tokio::test]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn a_pooler_cannot_pass_a_save_to_the_former_primary_unnoticed() {
    let mut server = start_postgres();
    let listen = free_address();
    let _pooler = server.start_pooler(listen);
    let database = bound(&url_of(listen.port())).await;
    database.claim(&job(), b"key", stamp(1, 1)).await.unwrap();
    promote(&mut server);
    until("the new primary", async || database.poll(&job()).await.is_ok()).await;
    assert_eq!(database.identity().unwrap().timeline, Some(2));

    server.crash();
    run_script(&server, "rm -r data && mv former data");
    server.start(&[]);
    let is_refused = async || {
        let save = database.save(&job(), b"key", row(stamp(1, 2), "lost")).await;
        save.unwrap_err().contains("former primary")
    };
    until("the refusal", is_refused).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_check_that_the_provider_denies_is_left_out() {
    let server = start_postgres();
    server.run("CREATE ROLE app LOGIN; CREATE SCHEMA AUTHORIZATION app");
    let url = url_of(server.port()).replace(&format!("//{USER}@"), "//app@");
    let recorded = bound(&url).await.identity().unwrap();
    assert!(recorded.system.is_some() && recorded.timeline.is_some());

    for (function, timeline) in
        [("pg_control_system", recorded.timeline), ("pg_walfile_name", None)]
    {
        server.run(&format!("REVOKE EXECUTE ON FUNCTION {function} FROM PUBLIC"));
        let found = bound(&url).await.identity().unwrap();
        assert_eq!((found.system, found.timeline), (None, timeline));
    }
    check_stamps(&Database::open_recorded(&url, Some(recorded)).await.unwrap()).await;
}
