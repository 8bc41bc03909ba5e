//! The tables of each format open whole, and those of format 1 can be upgraded while they are used.

use mandoline::key_engine::{ListedAlarm, Store as _, WallTime};
use mandoline_store::{BindOutcome, Database, Error, Format, TakeOver};

use crate::kit::{INCARNATION, Place, job, stamp, with_both_databases};
use crate::packing::{chat, patch_bytes};
use crate::statements::{check_stamps, row};

with_both_databases!(
    tables_of_format_1_are_read_and_stay_as_they_are,
    tables_of_format_2_are_read,
    format_1_takes_deletions_and_needs_an_upgrade_for_replacements,
    running_tasks_follow_an_upgrade_and_those_of_0_1_1_are_locked_out,
);

/// The bindings that 0.1.1 accepts in a claim.
const RELEASED_BINDINGS: &str = "SELECT count(*) FROM mandoline_jobs WHERE length(incarnation) = 8";

async fn open_golden(place: &Place, format: u32) -> Database {
    place.load_golden(format);
    let database = Database::open(&place.url()).await.unwrap();
    assert_eq!(database.bind(&job(), INCARNATION, TakeOver::No).await, Ok(BindOutcome::Unchanged));
    assert_eq!(database.claim(&job(), b"ann", stamp(2, 2)).await, Ok(None));
    assert_eq!(
        database.claim(&job(), b"ann", stamp(3, 1)).await,
        Ok(Some(row(stamp(1, 7), "cart")))
    );
    database
}

async fn tables_of_format_1_are_read_and_stay_as_they_are(place: &Place) {
    let database = open_golden(place, 1).await;
    check_stamps(&database).await;
    let large = chat(9_000);
    assert_eq!(database.save(&job(), b"ann", row(stamp(3, 2), &large)).await, Ok(true));
    assert_eq!(place.number("SELECT max(length(state)) FROM mandoline_state"), large.len() as u32);

    database.bind(&"other".parse().unwrap(), INCARNATION, TakeOver::No).await.unwrap();
    assert_eq!(place.number(RELEASED_BINDINGS), 2);
    assert_eq!(place.number("SELECT format FROM mandoline_store"), 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn format_1_needs_no_functions_and_uses_lz4_with_them() {
    let place = Place::postgres();
    let database = open_golden(&place, 1).await;
    database.save(&job(), b"ann", row(stamp(3, 2), &chat(9_000))).await.unwrap();
    let with_lz4 =
        "SELECT count(*) FROM mandoline_state WHERE pg_column_compression(state) = 'lz4'";
    assert_eq!(place.number(with_lz4), 1);

    place.run("DROP FUNCTION mandoline_1_save, mandoline_1_lone_save, mandoline_1_claim");
    check_stamps(&database).await;
}

async fn tables_of_format_2_are_read(place: &Place) {
    let database = open_golden(place, 2).await;
    let due = ListedAlarm { time: WallTime::from_millis(1_800_000_000_000), key: "due".into() };
    assert_eq!(database.alarms_after(&job(), &ListedAlarm::default()).await, Ok(vec![due]));
    for (key, count, state) in
        [("base", 8, "a cart with apples"), ("patched", 9, "a cart with apples and pears")]
    {
        assert_eq!(
            database.claim(&job(), key.as_bytes(), stamp(3, 1)).await,
            Ok(Some(row(stamp(1, count), state)))
        );
    }
    check_stamps(&database).await;
}

async fn format_1_takes_deletions_and_needs_an_upgrade_for_replacements(place: &Place) {
    let (database, job) = (open_golden(place, 1).await, job());
    // Mandoline 0.1.1 creates the table with these columns.
    place.run(match place {
        Place::Server(_) => {
            "CREATE TABLE mandoline_deletions
            (job text, key bytea, expires timestamptz NOT NULL, PRIMARY KEY (job, key))"
        }
        Place::File(_) => {
            "CREATE TABLE mandoline_deletions (job, key, expires, PRIMARY KEY (job, key))"
        }
    });
    let change = async |state: &[u8], count| {
        database.request_change(&job, "ann", state).await?;
        database.carry_out(&job, b"ann", stamp(3, count), None).await.unwrap();
        database.state(&job, "ann").await
    };
    assert_eq!(change(b"new", 2).await, Err(Error::NeedsUpgrade));
    assert_eq!(change(b"", 3).await, Ok(None));
    database.upgrade().await.unwrap();
    assert_eq!(change(b"new", 4).await, Ok(Some(b"new".to_vec())));
}

async fn running_tasks_follow_an_upgrade_and_those_of_0_1_1_are_locked_out(place: &Place) {
    let polling = open_golden(place, 1).await;
    let url = place.url();
    let [sleeping, operator] =
        [Database::open(&url).await.unwrap(), Database::open(&url).await.unwrap()];
    polling.claim(&job(), b"key", stamp(3, 1)).await.unwrap();
    for _ in 0..2 {
        operator.upgrade().await.unwrap();
    }
    operator.bind(&"other".parse().unwrap(), INCARNATION, TakeOver::No).await.unwrap();
    assert_eq!((operator.format(), place.number(RELEASED_BINDINGS)), (Format::Two, 0));

    polling.poll(&job()).await.unwrap();
    for (count, lines) in [(2, 9_000), (3, 9_001)] {
        assert_eq!(
            polling.save(&job(), b"key", row(stamp(3, count), &chat(lines))).await,
            Ok(true)
        );
    }
    assert_ne!(patch_bytes(place), 0);

    // Neither of its statements may take the row for one of format 1.
    assert_eq!(sleeping.format(), Format::One);
    let is_saved = sleeping.save(&job(), b"key", row(stamp(3, 4), "plain")).await.unwrap();
    let expected =
        if is_saved { row(stamp(3, 4), "plain") } else { row(stamp(3, 3), &chat(9_001)) };
    assert!(sleeping.claim(&job(), b"key", stamp(4, 1)).await == Ok(Some(expected)));
    assert_eq!(sleeping.state(&job(), "ann").await, Ok(Some(b"cart".to_vec())));
}
