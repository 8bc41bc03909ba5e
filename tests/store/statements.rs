//! What each database has to do for the engine. All cases run with SQLite and with PostgreSQL.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use mandoline::SliceKey;
use mandoline::key_engine::{Row, RowAlarm, STORED_KEY_MAX_BYTES, Stamp, Store as _, WallTime};
use mandoline_store::{BindOutcome, Database, Error, NamedKey, TakeOver};
use tokio::time::timeout;

use crate::kit::{Place, bound, job, stamp, with_both_databases};

with_both_databases!(
    a_row_refuses_lower_stamps,
    keys_and_states_stay_data,
    a_job_belongs_to_one_cluster,
    only_old_empty_rows_are_deleted,
    a_deletion_needs_a_request_and_a_high_stamp,
    a_replacement_writes_the_requested_state_and_loses_no_alarm,
    missing_or_newer_tables_are_refused,
    a_key_is_found_by_its_hash,
);

pub(crate) fn row(version: Stamp, state: &str) -> Row {
    Row {
        version,
        state: Bytes::copy_from_slice(state.as_bytes()),
        alarm: RowAlarm::None,
        saved_at: None,
    }
}

async fn a_row_refuses_lower_stamps(place: &Place) {
    check_stamps(&bound(&place.url()).await).await;
}

pub(crate) async fn check_stamps(database: &Database) {
    let claim = async |stamp| database.claim(&job(), b"key", stamp).await.unwrap();
    let save = async |stamp, state| database.save(&job(), b"key", row(stamp, state)).await.unwrap();
    let version = async || database.version(&job(), b"key").await.unwrap();

    assert!(!save(stamp(1, 1), "unclaimed").await);
    assert_eq!(version().await, Stamp::ZERO);
    assert_eq!(claim(stamp(1, 2)).await, Some(row(Stamp::ZERO, "")));
    assert!(save(stamp(1, 300), "new").await && save(stamp(1, 300), "new").await);
    assert!(!save(stamp(1, 255), "delayed").await);

    // The next owner's count is lower, and its claim leaves the version alone.
    for _ in 0..2 {
        assert_eq!(claim(stamp(2, 1)).await, Some(row(stamp(1, 300), "new")));
    }
    assert!(!save(stamp(1, 301), "former owner").await);
    assert_eq!(claim(stamp(1, 302)).await, None);
    assert_eq!(version().await, stamp(1, 300));

    assert!(save(stamp(2, 2), "").await);
    assert_eq!(claim(stamp(2, 3)).await, Some(row(stamp(2, 2), "")));
}

async fn keys_and_states_stay_data(place: &Place) {
    let database = bound(&place.url()).await;
    let longest = "é".repeat(STORED_KEY_MAX_BYTES / 2);
    let keys =
        ["a", "A", "a ", "a\0", "a\0b", "'; DROP TABLE mandoline_state; --", "\\x61", &longest];
    let state_of = |key: &str| Bytes::from([key.as_bytes(), &[0, 0xff]].concat());
    for key in keys {
        assert!(
            database
                .claim(&job(), key.as_bytes(), stamp(1, 1))
                .await
                .unwrap()
                .unwrap()
                .state
                .is_empty()
        );
        let row = Row {
            version: stamp(1, 2),
            state: state_of(key),
            alarm: RowAlarm::None,
            saved_at: None,
        };
        assert!(database.save(&job(), key.as_bytes(), row).await.unwrap());
    }
    for key in keys {
        let row = database.claim(&job(), key.as_bytes(), stamp(1, 3)).await.unwrap().unwrap();
        assert_eq!(row.state, state_of(key));
    }
}

async fn a_job_belongs_to_one_cluster(place: &Place) {
    let database = Database::create(&place.url()).await.unwrap();
    let claim = async |incarnation| {
        let mut stamp = stamp(1, 1);
        stamp.token.incarnation = incarnation;
        database.claim(&job(), b"key", stamp).await.map(|row| row.is_some())
    };
    let bind = async |incarnation, take_over| database.bind(&job(), incarnation, take_over).await;

    assert_eq!(claim(5).await, Err(Error::Unbound(job()).to_string()));
    assert_eq!(bind(5, TakeOver::No).await, Ok(BindOutcome::Bound));
    assert_eq!(bind(5, TakeOver::No).await, Ok(BindOutcome::Unchanged));
    assert_eq!(claim(6).await, Err(Error::OtherCluster(job()).to_string()));
    assert_eq!(claim(5).await, Ok(true));

    assert_eq!(bind(6, TakeOver::No).await, Err(Error::OtherCluster(job())));
    assert_eq!(bind(4, TakeOver::Yes).await, Err(Error::NewerCluster(job())));
    assert_eq!(bind(6, TakeOver::Yes).await, Ok(BindOutcome::TakenOver));
    assert_eq!(claim(5).await, Err(Error::OtherCluster(job()).to_string()));
    assert_eq!(claim(6).await, Ok(true));

    // Rows without a binding need the same choice. Other jobs need none.
    place.run("DELETE FROM mandoline_jobs");
    assert_eq!(bind(7, TakeOver::No).await, Err(Error::OtherCluster(job())));
    let other = "other".parse().unwrap();
    assert_eq!(database.bind(&other, 1, TakeOver::No).await, Ok(BindOutcome::Bound));
}

async fn only_old_empty_rows_are_deleted(place: &Place) {
    let database = bound(&place.url()).await;
    let write = async |key: &str, state| {
        database.claim(&job(), key.as_bytes(), stamp(1, 1)).await.unwrap();
        database.save(&job(), key.as_bytes(), row(stamp(1, 2), state)).await.unwrap();
    };
    write("old", "state").await;
    write("old and empty", "").await;
    place.run(match place {
        Place::File(_) => "UPDATE mandoline_state SET used_at = used_at - 25 * 3600",
        Place::Server(_) => "UPDATE mandoline_state SET used_at = used_at - interval '25 hours'",
    });
    write("empty", "").await;

    assert_eq!(database.delete_empty_rows(&job()).await, Ok(false));
    for (key, expected) in
        [("old", stamp(1, 2)), ("empty", stamp(1, 2)), ("old and empty", Stamp::ZERO)]
    {
        assert_eq!(database.version(&job(), key.as_bytes()).await, Ok(expected), "{key}");
    }
}

async fn a_deletion_needs_a_request_and_a_high_stamp(place: &Place) {
    let owner = bound(&place.url()).await;
    let operator = Database::open(&place.url()).await.unwrap();
    owner.claim(&job(), b"key", stamp(2, 1)).await.unwrap();
    owner.save(&job(), b"key", row(stamp(2, 2), "state")).await.unwrap();
    let is_deleted_by = async |stamp| {
        owner.carry_out(&job(), b"key", stamp, None).await.unwrap();
        operator.state(&job(), "key").await.unwrap().is_none()
    };
    assert_eq!(owner.poll(&job()).await.unwrap().deletions, [b""; 0]);

    operator.request_change(&job(), "key", b"").await.unwrap();
    assert_eq!(owner.poll(&job()).await.unwrap().deletions, [b"key"]);
    assert_eq!(operator.withdraw_change(&job(), "key").await, Ok(true));
    assert!(!is_deleted_by(stamp(2, 3)).await);

    operator.request_change(&job(), "key", b"").await.unwrap();
    let mut foreign = stamp(2, 3);
    foreign.token.incarnation += 1;
    assert!(!is_deleted_by(stamp(1, 9)).await && !is_deleted_by(foreign).await);
    assert!(is_deleted_by(stamp(2, 3)).await);
    assert_eq!(operator.is_change_pending(&job(), "key").await, Ok(false));
    assert_eq!(owner.save(&job(), b"key", row(stamp(2, 2), "delayed")).await, Ok(false));
}

async fn a_replacement_writes_the_requested_state_and_loses_no_alarm(place: &Place) {
    let (database, job) = (bound(&place.url()).await, job());
    let at = |millis| Some(WallTime::from_millis(millis));
    // The first step creates the row.
    let steps =
        [("one", at(5), at(5)), ("two", None, at(5)), ("3", at(7), at(7)), ("", at(9), None)];
    for (count, (state, given, alarm)) in (1..).zip(steps) {
        let request =
            async |state: &str| database.request_change(&job, "key", state.as_bytes()).await;
        assert_eq!((request(state).await, request(state).await), (Ok(()), Ok(())));
        assert!(request("other").await.unwrap_err().to_string().contains("another command"));

        let version = stamp(count, 1);
        database.carry_out(&job, b"key", version, given).await.unwrap();
        assert_eq!(database.is_change_pending(&job, "key").await, Ok(false));
        let wanted = Row { alarm: alarm.into(), ..row(version, state) };
        assert_eq!(database.claim(&job, b"key", stamp(count, 2)).await, Ok(Some(wanted)));
    }
}

async fn missing_or_newer_tables_are_refused(place: &Place) {
    let url = place.url();
    place.run("CREATE TABLE unrelated (number integer)");
    assert_eq!(Database::open(&url).await.unwrap_err(), Error::NoTables);

    let (one, other) = tokio::join!(Database::create(&url), Database::create(&url));
    assert_eq!(one.unwrap().id(), other.unwrap().id());

    place.run("UPDATE mandoline_store SET format = 3");
    assert_eq!(Database::open(&url).await.unwrap_err(), Error::NewerFormat(3));
    assert_eq!(Database::create(&url).await.unwrap_err(), Error::NewerFormat(3));
}

async fn a_key_is_found_by_its_hash(place: &Place) {
    let database = bound(&place.url()).await;
    // More than one statement lists.
    place.run(match place {
        Place::File(_) => {
            "WITH numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 25000)
            INSERT INTO mandoline_state (job, key, stamp) SELECT 'kv', CAST(n AS BLOB), x'' FROM numbers"
        }
        Place::Server(_) => {
            "INSERT INTO mandoline_state (job, key, stamp)
            SELECT 'kv', n::text::bytea, '' FROM generate_series(1, 25000) AS n"
        }
    });
    for (key, has_row) in [("1", true), ("9999", true), ("none", false)] {
        let found = database.key_with_hash(&job(), SliceKey::of(key.as_bytes())).await;
        assert_eq!(found, Ok(has_row.then(|| NamedKey::new(key))));
    }
}

#[tokio::test]
async fn a_new_sqlite_store_waits_for_another_writer() {
    let place = Place::sqlite();
    let url = place.url();
    let other = rusqlite::Connection::open(url.strip_prefix("sqlite:").unwrap()).unwrap();
    other.execute_batch("CREATE TABLE unrelated (number integer); BEGIN IMMEDIATE").unwrap();

    let mut creation = pin!(Database::create(&url));
    let early = timeout(Duration::from_millis(200), &mut creation).await;
    assert!(early.is_err(), "it has not waited: {early:?}");
    other.execute_batch("ROLLBACK").unwrap();
    creation.await.unwrap();
}
