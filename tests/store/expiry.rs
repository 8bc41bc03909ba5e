//! Expiry in the rows of both databases.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use mandoline::key_engine::{OldRow, Row, RowAlarm, RowExpiry, Stamp, Store, WallTime};
use mandoline_store::Database;

use crate::kit::{Place, bound, job, stamp, with_both_databases};
use crate::statements::row;

with_both_databases!(
    only_a_save_renews_a_row_and_a_slow_clock_does_not_age_it,
    pages_have_each_old_row_that_has_state_and_no_alarm,
    an_expiry_needs_the_listed_version_a_high_stamp_and_the_binding,
    rows_of_format_1_expire_too,
);

const HOUR: Duration = Duration::from_secs(3_600);

fn now() -> WallTime {
    WallTime::ZERO + SystemTime::UNIX_EPOCH.elapsed().unwrap()
}

async fn write(database: &Database, key: &str, row: Row) {
    let claim = Stamp { count: row.version.count - 1, ..row.version };
    database.claim(&job(), key.as_bytes(), claim).await.unwrap().unwrap();
    assert_eq!(database.save(&job(), key.as_bytes(), row).await, Ok(true));
}

async fn old_rows(database: &Database, cutoff: WallTime) -> Vec<OldRow> {
    let (mut rows, mut next) = (Vec::new(), Some(Vec::new()));
    while let Some(first) = next {
        let page = database.old_rows(&job(), &first, cutoff).await.unwrap();
        rows.extend(page.rows);
        next = page.next;
    }
    rows.sort_by(|one, other| one.key.text.cmp(&other.key.text));
    rows
}

async fn old_keys(database: &Database, cutoff: WallTime) -> Vec<String> {
    old_rows(database, cutoff).await.iter().map(|row| row.key.text.to_string()).collect()
}

async fn only_a_save_renews_a_row_and_a_slow_clock_does_not_age_it(place: &Place) {
    let database = bound(&place.url()).await;
    let began = now();
    for key in ["claimed", "saved", "slow"] {
        write(&database, key, row(stamp(1, 2), "state")).await;
    }
    assert!(old_keys(&database, began).await.is_empty());
    place.run(match place {
        Place::File(_) => "UPDATE mandoline_state SET used_at = used_at - 3600",
        Place::Server(_) => "UPDATE mandoline_state SET used_at = used_at - interval '1 hour'",
    });

    let dated = |date| Row { saved_at: Some(date), ..row(stamp(2, 2), "state") };
    database.claim(&job(), b"claimed", stamp(2, 1)).await.unwrap();
    write(&database, "saved", row(stamp(2, 2), "state")).await;
    write(&database, "slow", dated(WallTime::ZERO + HOUR)).await;
    write(&database, "fast", dated(began + 2 * HOUR)).await;
    assert_eq!(old_keys(&database, began).await, ["claimed"]);
    assert_eq!(old_keys(&database, began + 2 * HOUR).await, ["claimed", "saved", "slow"]);
    assert_eq!(old_keys(&database, began + 3 * HOUR).await.len(), 4);
}

async fn pages_have_each_old_row_that_has_state_and_no_alarm(place: &Place) {
    let database = bound(&place.url()).await;
    // The first page ends with a row that is not listed, and the second with one that is.
    let row_of = |number| match number % 3 {
        0 => Row { alarm: RowAlarm::At(WallTime::ZERO), ..row(stamp(1, 2), "state") },
        1 => row(stamp(1, 2), "state"),
        _ => row(stamp(1, 2), ""),
    };
    let write =
        async |number: &u32| write(&database, &format!("{number:04}"), row_of(*number)).await;
    let numbers: Vec<_> = (0..2_100).collect();
    for chunk in numbers.chunks(200) {
        join_all(chunk.iter().map(write)).await;
    }

    let expected: Vec<_> = (1..2_100).step_by(3).map(|number| format!("{number:04}")).collect();
    assert_eq!(old_keys(&database, now() + HOUR).await, expected);
    let young = database.old_rows(&job(), b"", WallTime::ZERO).await.unwrap();
    assert_eq!((young.rows, young.next), (Vec::new(), Some(b"0999\0".to_vec())));
}

async fn an_expiry_needs_the_listed_version_a_high_stamp_and_the_binding(place: &Place) {
    let database = bound(&place.url()).await;
    let keys = ["claimed", "foreign", "old", "saved"];
    // A state of this size has a base.
    let state = "state".repeat(10_000);
    for key in keys {
        write(&database, key, row(stamp(1, 2), &state)).await;
    }
    let expiry = |OldRow { key, version, .. }| {
        let mut stamp = stamp(2, 1);
        stamp.token.incarnation += u64::from(&*key.text == "foreign");
        RowExpiry { key, version, stamp }
    };
    let rows: Vec<_> = old_rows(&database, now() + HOUR).await.into_iter().map(expiry).collect();

    database.claim(&job(), b"claimed", stamp(3, 1)).await.unwrap();
    write(&database, "saved", row(stamp(1, 4), "newer")).await;
    assert_eq!(database.expire(&job(), &rows).await, Ok(1));
    for key in keys {
        assert_eq!(database.state(&job(), key).await.unwrap().is_none(), key == "old", "{key}");
    }
    // The former owner's late save must not bring the state back.
    assert_eq!(database.save(&job(), b"old", row(stamp(1, 3), "late")).await, Ok(false));
}

async fn rows_of_format_1_expire_too(place: &Place) {
    place.load_golden(1);
    let database = Database::open(&place.url()).await.unwrap();
    write(&database, "bob", Row { saved_at: Some(now() + 2 * HOUR), ..row(stamp(3, 2), "cart") })
        .await;
    let [OldRow { key, version, .. }] = old_rows(&database, now() + HOUR).await.try_into().unwrap();
    let expiry = RowExpiry { key, version, stamp: stamp(3, 3) };
    assert_eq!(database.expire(&job(), &[expiry]).await, Ok(1));
    assert_eq!(database.state(&job(), "ann").await, Ok(None));
}
