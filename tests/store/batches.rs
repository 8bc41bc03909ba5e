//! Many keys share a statement, and each of them still has its own result.

use std::fs;

use futures_util::FutureExt as _;
use futures_util::future::{Either, join_all, select};
use mandoline::key_engine::{Row, RowAlarm, Stamp, Store as _};
use mandoline_store::Database;
use mandoline_tests::ports::free_address;
use mandoline_tests::postgres::Postgres;

use crate::kit::{Place, bound, job, stamp, start_postgres, url_of, with_both_databases};
use crate::statements::{check_stamps, row};

with_both_databases!(each_key_of_a_batch_has_its_own_result, a_bad_row_fails_alone);

/// Returns the results of a claim and then a save of each key, with all keys at once.
async fn write_all(database: &Database, keys: &[&str], count: u64) -> Vec<Result<bool, String>> {
    let write = async |key: &&str| {
        database.claim(&job(), key.as_bytes(), stamp(1, count)).await?;
        database.save(&job(), key.as_bytes(), row(stamp(1, count + 1), key)).await
    };
    join_all(keys.iter().map(write)).await
}

async fn each_key_of_a_batch_has_its_own_result(place: &Place) {
    check_batches(&bound(&place.url()).await).await;
}

async fn check_batches(database: &Database) {
    let job = job();
    // More than one batch holds. A third has no row at first, and a third has a newer owner.
    let numbers = || 0..600_u64;
    let is_missing = |number| number % 3 == 0;
    let is_fenced = |number| number % 3 == 1;
    let saved_row = |number: u64| {
        let size = [40_000, 300_000, 2_000_000].get(number as usize / 3).unwrap_or(&10);
        Row {
            version: stamp(2, number),
            state: vec![number as u8; *size].into(),
            alarm: RowAlarm::None,
            saved_at: None,
        }
    };

    let claim =
        async |number: u64, stamp| database.claim(&job, number.to_string().as_bytes(), stamp).await;
    let first = numbers().filter(|it| !is_missing(*it));
    for row in
        join_all(first.map(|it| claim(it, stamp(if is_fenced(it) { 9 } else { 1 }, 1)))).await
    {
        assert_eq!(row.unwrap().unwrap().version, Stamp::ZERO);
    }

    let save = async |number: u64| {
        database.save(&job, number.to_string().as_bytes(), saved_row(number)).await
    };
    let saves = join_all(numbers().map(save)).await;
    let check = async |number: u64| database.version(&job, number.to_string().as_bytes()).await;
    let versions = join_all(numbers().map(check)).await;
    let claims = join_all(numbers().map(|it| claim(it, stamp(3, 1)))).await;
    for (at, number) in numbers().enumerate() {
        let is_saved = !is_missing(number) && !is_fenced(number);
        let expected = if is_saved { saved_row(number) } else { row(Stamp::ZERO, "") };
        assert_eq!((&saves[at], &versions[at]), (&Ok(is_saved), &Ok(expected.version)), "{number}");
        assert!(claims[at] == Ok(Some(expected).filter(|_| !is_fenced(number))), "{number}");
    }

    // A statement that was given up may still wait beside its successor.
    let save = |count| database.save(&job, b"0", row(stamp(3, count), "twice"));
    assert_eq!(join_all([3, 2, 4].map(save)).await, [Ok(true), Ok(false), Ok(true)]);
}

async fn a_bad_row_fails_alone(place: &Place) {
    let database = bound(&place.url()).await;
    place.run(match place {
        Place::File(_) => {
            "CREATE TRIGGER guard BEFORE UPDATE ON mandoline_state
            WHEN CAST(new.state AS TEXT) = 'bad' BEGIN SELECT raise(ABORT, 'guard'); END"
        }
        Place::Server(_) => {
            "ALTER TABLE mandoline_state ADD CONSTRAINT guard CHECK (state <> 'bad')"
        }
    });
    let keys = ["a", "b", "bad", "c", "d"];
    for count in [1, 3] {
        for (key, result) in keys.iter().zip(write_all(&database, &keys, count).await) {
            match *key {
                "bad" => assert!(result.unwrap_err().contains("guard")),
                _ => assert_eq!(result, Ok(true)),
            }
        }
    }
    assert_eq!(database.save(&job(), b"bad", row(stamp(1, 9), "mended")).await, Ok(true));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn keys_that_wait_together_share_a_commit_and_a_dropped_one_is_not_sent() {
    let server = start_postgres();
    let database = bound(&url_of(server.port())).await;
    assert!(database.claim(&job(), b"dropped", stamp(1, 1)).now_or_never().is_none());
    assert_eq!(write_all(&database, &["a", "b", "c"], 1).await, vec![Ok(true); 3]);
    assert_eq!(
        server.run("SELECT count(*), count(DISTINCT xmin::text) FROM mandoline_state"),
        "3|1"
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn locked_rows_delay_no_other_key() {
    let mut server = Postgres::create(free_address().port());
    server.start(&["-c", "max_prepared_transactions=1"]);
    let database = bound(&url_of(server.port())).await;
    let locked = ["a", "b", "c", "d"];
    write_all(&database, &[&locked[..], &["free"]].concat(), 1).await;
    server.run(
        "BEGIN; SELECT FROM mandoline_state WHERE key <> 'free' FOR UPDATE; PREPARE TRANSACTION 'lock'",
    );

    let job = job();
    let waiting = Box::pin(async {
        let save = database.save(&job, b"a", row(stamp(1, 3), "late"));
        tokio::join!(save, write_all(&database, &locked[1..], 3))
    });
    let others = Box::pin(write_all(&database, &["free", "new"], 3));
    let Either::Right((others, waiting)) = select(waiting, others).await else {
        panic!("the locked rows have ended first")
    };
    assert_eq!(others, vec![Ok(true); 2]);

    server.run("ROLLBACK PREPARED 'lock'");
    assert_eq!(waiting.await, (Ok(true), vec![Ok(true); 3]));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn batches_work_without_the_functions_and_never_call_those_of_another_user() {
    let server = start_postgres();
    let url = url_of(server.port());
    let database = bound(&url).await;
    server.run("DROP FUNCTION mandoline_2_save, mandoline_2_lone_save, mandoline_2_claim");
    check_batches(&database).await;

    bound(&url).await;
    server.run(
        "CREATE ROLE other; DROP FUNCTION mandoline_2_save;
        CREATE FUNCTION mandoline_2_save(text, bytea[], bytea[], bytea[], bytea[], bytea[], bigint[], bigint)
        RETURNS TABLE (is_saved boolean, is_unpatched boolean) LANGUAGE sql AS 'SELECT true, false';
        ALTER FUNCTION mandoline_2_save OWNER TO other",
    );
    check_stamps(&bound(&url).await).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_plan_from_an_empty_table_reads_only_the_rows_of_its_keys() {
    let server = start_postgres();
    bound(&url_of(server.port())).await;
    let calls = r"
        SELECT FROM mandoline_2_claim('kv', '{1,2}', ARRAY[stamp, stamp], '{9,9}');
        SELECT FROM mandoline_2_save('kv', '{1,2}', ARRAY[stamp, stamp], '{x,x}', '{}', '{}', '{}', 0);
        SELECT FROM mandoline_2_lone_save('kv', '1', stamp, 'x', NULL, NULL, NULL, 0);"
        .replace("stamp", r"'\x0000000000000001'::bytea");
    let rows_read = server.run(&format!(
        "ANALYZE; {calls}
        INSERT INTO mandoline_state (job, key, stamp)
        SELECT 'kv', n::text::bytea, '' FROM generate_series(3, 5000) AS n;
        {calls}
        SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables
        WHERE relname = 'mandoline_state'"
    ));
    assert!(rows_read.trim().parse::<u32>().unwrap() < 50, "{rows_read}");
}

#[tokio::test]
async fn no_save_goes_into_a_file_that_was_deleted_or_replaced() {
    for name in ["store", "store-wal", "store-shm"] {
        let place = Place::sqlite();
        let database = bound(&place.url()).await;
        assert_eq!(write_all(&database, &["key"], 1).await, [Ok(true)]);
        let Place::File(dir) = &place else { unreachable!() };
        let [file, moved] = [name, "moved"].map(|name| dir.path().join(name));

        let is_refused = async || {
            let save = database.save(&job(), b"key", row(stamp(1, 3), "lost")).await;
            [save.err(), database.poll(&job()).await.err()]
                .map(|why| why.is_some_and(|it| it.contains("was deleted or replaced")))
        };
        fs::rename(&file, &moved).unwrap();
        assert_eq!(is_refused().await, [true; 2]);
        fs::copy(&moved, &file).unwrap();
        assert_eq!(is_refused().await, [true; 2]);

        fs::rename(&moved, &file).unwrap();
        assert_eq!(write_all(&database, &["key"], 4).await, [Ok(true)]);
    }
}
