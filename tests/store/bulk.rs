//! All keys of a job are listed, read, written and dropped, a page at a time.

use mandoline::key_engine::{ListedAlarm, Store as _, WallTime};
use mandoline_store::{Database, Error, NamedKey, SavedKey, TakeOver};

use crate::kit::{INCARNATION, Place, bound, job, stamp, with_both_databases};
use crate::packing::chat;
use crate::statements::row;

with_both_databases!(
    keys_are_read_as_they_were_put_and_a_drop_spares_other_jobs,
    a_lock_keeps_tasks_out_until_some_command_has_ended,
    keys_are_found_by_their_kinds_and_texts,
    tables_of_both_formats_are_read_and_a_damaged_row_hides_no_other,
);

fn saved(key: &str, state: impl Into<Vec<u8>>, alarm: Option<u64>) -> SavedKey {
    let alarm = alarm.map(WallTime::from_millis);
    SavedKey { key: NamedKey::new(key), state: state.into().into(), alarm }
}

async fn read(database: &Database, prefix: &str) -> Vec<Result<SavedKey, Error>> {
    let (job, mut keys) = (job(), Vec::new());
    let take = |key| {
        keys.push(key);
        Ok::<_, Error>(())
    };
    database.keys(&job, prefix).await.unwrap().read_states(take).await.unwrap();
    keys
}

async fn keys_are_read_as_they_were_put_and_a_drop_spares_other_jobs(place: &Place) {
    let (database, job, other) = (bound(&place.url()).await, job(), "other".parse().unwrap());
    database.bind(&other, INCARNATION, TakeOver::No).await.unwrap();
    for (job, key) in [(&job, "00000"), (&job, "empty"), (&other, "00000")] {
        database.claim(job, key.as_bytes(), stamp(1, 1)).await.unwrap();
    }
    for (job, count) in [(&job, 2), (&job, 3), (&other, 2)] {
        let patched = row(stamp(1, count), &chat(9_000 + count));
        assert_eq!(database.save(job, b"00000", patched).await, Ok(true));
    }

    // More than a page, and more bytes than one statement reads.
    let key = |number: u64| {
        let size = if number % 5_000 == 1 { 3 << 20 } else { 2 };
        saved(
            &format!("{number:05}"),
            vec![number as u8; size],
            (number % 2 == 1).then_some(number),
        )
    };
    let keys: Vec<_> = (0..10_500).map(key).collect();
    let locked = database.lock(&job, INCARNATION).await.unwrap();
    locked.put(stamp(2, u64::MAX), &keys).await.unwrap();
    locked.unlock().await.unwrap();
    assert!(read(&database, "").await.into_iter().eq(keys.iter().cloned().map(Ok)));
    assert_eq!(
        database.save(&job, b"00000", row(stamp(2, 9), "a former owner's")).await,
        Ok(false)
    );

    let mut pages = database.keys(&job, "1000").await.unwrap();
    let page = pages.next().await.unwrap().unwrap();
    let listed = page.iter().map(|it| (&it.key, it.stored_bytes as usize, it.alarm));
    assert!(listed.eq(keys[10_000..10_010].iter().map(|it| (&it.key, it.state.len(), it.alarm))));
    assert_eq!(pages.next().await, Ok(None));

    let mut locked = database.lock(&job, INCARNATION).await.unwrap();
    for dropped in [10_000, 501, 0] {
        assert_eq!(locked.drop_some(stamp(2, u64::MAX)).await, Ok(dropped));
    }
    assert_eq!(place.number("SELECT count(*) FROM mandoline_state"), 1);
}

async fn keys_are_found_by_their_kinds_and_texts(place: &Place) {
    let (database, job) = (bound(&place.url()).await, job());
    let key = |kind: &str, text| NamedKey { kind: kind.parse().ok(), ..NamedKey::new(text) };
    let texts = ["al", "ann", "anna", "bob"];
    let all: Vec<_> =
        ["", "ab", "a"].iter().flat_map(|it| texts.map(|text| key(it, text))).collect();
    let rows = all.iter().cloned().chain([key("z", "zoe")]);
    let rows: Vec<_> = rows.map(|key| SavedKey { key, ..saved("", "x", None) }).collect();
    let locked = database.lock(&job, INCARNATION).await.unwrap();
    locked.put(stamp(1, 1), &rows).await.unwrap();
    locked.unlock().await.unwrap();

    for prefix in ["", "an", "bob", "c", "z"] {
        let wanted = rows.iter().filter(|it| it.key.text.starts_with(prefix));
        let all_kinds: Vec<_> = wanted.clone().cloned().map(Ok).collect();
        assert_eq!(read(&database, prefix).await, all_kinds, "{prefix}");
        for kind in [None, "a".parse().ok(), "ab".parse().ok(), "b".parse().ok()] {
            let mut pages = database.keys(&job, prefix).await.unwrap().of_kind(kind.clone());
            let page = pages.next().await.unwrap().unwrap_or_default();
            let wanted = wanted.clone().map(|it| &it.key).filter(|it| it.kind == kind);
            assert!(page.iter().map(|it| &it.key).eq(wanted), "{prefix} {kind:?}: {page:?}");
            assert_eq!(pages.next().await, Ok(None));
        }
    }
    let anns = ["", "ab", "a"].map(|kind| key(kind, "ann"));
    assert_eq!(database.keys_with_text(&job, "ann").await.unwrap(), anns);
    let zoe = key("z", "zoe");
    assert_eq!(database.key_with_hash(&job, zoe.hash).await, Ok(Some(zoe)));
}

async fn a_lock_keeps_tasks_out_until_some_command_has_ended(place: &Place) {
    let (database, job) = (bound(&place.url()).await, job());
    let refusal = Error::RowsLocked(job.clone());
    let mut failed = database.lock(&job, INCARNATION).await.unwrap();
    failed.put(stamp(1, u64::MAX), &[saved("ann", "first", None)]).await.unwrap();
    assert_eq!(database.claim(&job, b"bob", stamp(2, 1)).await, Err(refusal.to_string()));
    let alarms = database.alarms_after(&job, &ListedAlarm::default()).await;
    assert_eq!(alarms, Err(refusal.to_string()));
    assert_eq!(database.keys(&job, "").await.err(), Some(refusal.clone()));
    let foreign = database.lock(&job, INCARNATION + 1).await;
    assert_eq!(foreign.err(), Some(Error::OtherCluster(job.clone())));

    let _later = database.lock(&job, INCARNATION).await.unwrap();
    failed.put(stamp(1, u64::MAX), &[saved("ann", "late", None)]).await.unwrap();
    failed.drop_some(stamp(1, u64::MAX)).await.unwrap();
    assert!(failed.unlock().await.unwrap_err().to_string().contains("another command"));
    for take_over in [TakeOver::No, TakeOver::Yes, TakeOver::No] {
        assert_eq!(database.bind(&job, INCARNATION, take_over).await, Err(refusal.clone()));
    }

    database.lock(&job, INCARNATION).await.unwrap().unlock().await.unwrap();
    let claimed = database.claim(&job, b"ann", stamp(2, 1)).await;
    assert_eq!(claimed, Ok(Some(row(stamp(1, u64::MAX), "first"))));
}

async fn tables_of_both_formats_are_read_and_a_damaged_row_hides_no_other(place: &Place) {
    place.load_golden(1);
    let ann = Ok(saved("ann", "cart", None));
    assert_eq!(
        read(&Database::open(&place.url()).await.unwrap(), "a").await,
        std::slice::from_ref(&ann)
    );

    place.run("DROP TABLE mandoline_store; DROP TABLE mandoline_jobs; DROP TABLE mandoline_state");
    place.load_golden(2);
    place.run("UPDATE mandoline_state SET state = substr(state, 1, 0) WHERE base = version");
    let damaged = Err(Error::DamagedRow(job(), mandoline::SliceKey::of(b"base")));
    let due = Ok(saved("due", "cart", Some(1_800_000_000_000)));
    let patched = Ok(saved("patched", "a cart with apples and pears", None));
    let database = Database::open(&place.url()).await.unwrap();
    assert_eq!(read(&database, "").await, [ann, damaged, due, patched]);
}
