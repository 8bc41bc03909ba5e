//! Alarms in the rows of both databases, and `Keyed<T>` with them.

use std::pin::pin;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _};
use mandoline::key_engine::{ListedAlarm, Row, RowAlarm, Store, WallTime};
use mandoline::keyed::{Entry, Error, Keyed, StartError};
use mandoline::testing::TestService;
use mandoline::{Slice, Slicelet};
use mandoline_store::Database;
use serde::{Deserialize, Serialize};

use crate::kit::{
    Link, Place, Scene, add_task, bound, get, job, service, set, stamp, until, with_both_databases,
};
use crate::statements::row;

with_both_databases!(
    a_save_sets_keeps_or_clears_the_alarm_of_its_row,
    alarms_are_refused_until_the_tables_are_upgraded,
    alarms_ring_once_at_their_time_after_a_crash_without_any_request,
);

const SECOND: Duration = Duration::from_secs(1);
const ROWS_WITH_ALARMS: &str = "SELECT count(alarm) FROM mandoline_state";

#[derive(Clone, Default, Serialize, Deserialize)]
struct Timer {
    due: Option<SystemTime>,
    rings: Vec<SystemTime>,
}

const fn timer(due: SystemTime) -> Timer {
    Timer { due: Some(due), rings: Vec::new() }
}

async fn ring(timer: Entry<Timer>) -> Result<(), Error> {
    let now = timer.now();
    let ring = |it: &mut Timer| {
        it.due = None;
        it.rings.push(now);
    };
    timer.update(ring).await
}

async fn add_ringing(service: &TestService, name: &str, link: &Link) -> Keyed<Timer> {
    let map =
        service.add_keyed_with(name, |it| it.store(link.clone()).alarm(|it: &Timer| it.due, ring));
    map.await.unwrap()
}

async fn all_alarms(store: &impl Store) -> Vec<ListedAlarm> {
    let mut alarms = Vec::new();
    loop {
        let after = alarms.last().cloned().unwrap_or_default();
        match store.alarms_after(&job(), &after).await.unwrap() {
            page if page.is_empty() => return alarms,
            page => alarms.extend(page),
        }
    }
}

async fn a_save_sets_keeps_or_clears_the_alarm_of_its_row(place: &Place) {
    let (database, job) = (bound(&place.url()).await, job());
    let time = WallTime::from_millis(i64::MAX as u64);
    let at = RowAlarm::At(time);
    // One key goes alone. The others go in batches, and fill more than a page.
    for (token, count) in [(1, 1), (2, 1_500)] {
        let keys: Vec<_> = (0..count).map(|number| format!("{number:04}")).collect();
        let steps = [(at, at), (RowAlarm::Kept, at), (RowAlarm::None, RowAlarm::None)];
        for (step, (alarm, expected)) in (0..).step_by(3).zip(steps) {
            let change = async |key: &String| {
                database.claim(&job, key.as_bytes(), stamp(token, step)).await.unwrap();
                let saved = Row { alarm, ..row(stamp(token, step + 1), "state") };
                assert_eq!(database.save(&job, key.as_bytes(), saved).await, Ok(true));
                let claimed = database.claim(&job, key.as_bytes(), stamp(token, step + 2)).await;
                assert_eq!(claimed.unwrap().unwrap().alarm, expected);
            };
            for chunk in keys.chunks(200) {
                join_all(chunk.iter().map(change)).await;
            }
            let listed = keys.iter().map(|key| ListedAlarm { time, key: key.clone().into() });
            assert!(all_alarms(&database).await.into_iter().eq(listed.filter(|_| expected == at)));
        }
    }

    database.save(&job, b"0000", Row { alarm: at, ..row(stamp(3, 1), "state") }).await.unwrap();
    database.request_change(&job, "0000", b"").await.unwrap();
    database.carry_out(&job, b"0000", stamp(3, 2), None).await.unwrap();
    assert_eq!(place.number(ROWS_WITH_ALARMS), 0);
}

async fn alarms_are_refused_until_the_tables_are_upgraded(place: &Place) {
    place.load_golden(1);
    let database = Database::open(&place.url()).await.unwrap();
    let map = Keyed::<Timer>::builder(Slicelet::builder("kv", "a", "127.0.0.1:9000"));
    let started = map.store(database.clone()).alarm(|it| it.due, ring).start();
    assert!(matches!(started, Err(StartError::OldStore)));
    let due = Row { alarm: RowAlarm::At(WallTime::ZERO), ..row(stamp(3, 1), "state") };
    assert!(
        database.save(&job(), b"ann", due.clone()).await.unwrap_err().contains("store upgrade")
    );

    database.upgrade().await.unwrap();
    assert_eq!(database.save(&job(), b"ann", due).await, Ok(true));
    assert_eq!(all_alarms(&database).await.len(), 1);
    place.run("DROP INDEX mandoline_state_alarms");
}

async fn alarms_ring_once_at_their_time_after_a_crash_without_any_request(place: &Place) {
    let (service, link) = (service().await, Link::to(place).await);
    let old = add_ringing(&service, "old", &link).await;
    let due = service.now() + 40 * SECOND;
    // More than a page.
    let keys: Vec<_> = (0..1_200).map(|number| number.to_string()).collect();
    for chunk in keys.chunks(100) {
        let results = join_all(chunk.iter().map(|key| set(&old, key, timer(due)))).await;
        assert!(results.iter().all(Result::is_ok));
    }
    service.kill("old").await.unwrap();
    let maps = [add_ringing(&service, "a", &link).await, add_ringing(&service, "b", &link).await];
    let (low, high) = Slice::FULL.split_at(mandoline::SliceKey(1 << 63)).unwrap();
    service.set_and_freeze([(low, "a"), (high, "b")]).await.unwrap();

    service.advance(due.duration_since(service.now()).unwrap() - SECOND).await;
    assert!(maps.iter().all(Keyed::is_empty));
    service.advance(2 * SECOND).await;
    assert_eq!(place.number(ROWS_WITH_ALARMS), 0);
    for key in &keys {
        let owner = maps.iter().find(|map| map.slicelet().owns(key.as_bytes())).unwrap();
        assert_eq!(get(owner, key).await.unwrap().rings, [due]);
    }
}

#[tokio::test]
async fn a_version_without_alarms_erases_none_and_a_later_load_adds_the_missing_ones() {
    let (service, place) = (service().await, Place::sqlite());
    let link = Link::to(&place).await;
    let due = service.now() + 60 * SECOND;
    set(&add_ringing(&service, "first", &link).await, "kept", timer(due)).await.unwrap();

    let rolled_back = add_task::<Timer>(&service, "second", &link).await;
    service.drain("first").await.unwrap();
    for key in ["kept", "missing"] {
        set(&rolled_back, key, timer(due + SECOND)).await.unwrap();
    }
    assert_eq!(place.number(ROWS_WITH_ALARMS), 1);

    service.kill("second").await.unwrap();
    let last = add_ringing(&service, "third", &link).await;
    service.set_and_freeze([(Slice::FULL, "third")]).await.unwrap();
    get(&last, "missing").await.unwrap();
    service.advance(Duration::ZERO).await;
    assert_eq!(place.number(ROWS_WITH_ALARMS), 2);
    service.advance(61 * SECOND).await;
    for key in ["kept", "missing"] {
        assert_eq!(get(&last, key).await.unwrap().rings, [due + SECOND], "{key}");
    }
}

#[tokio::test]
async fn a_former_owners_late_save_and_an_outage_of_the_store_lose_no_alarm() {
    let (service, place) = (service().await, Place::sqlite());
    let link = Link::to(&place).await;
    link.claim(&job(), b"late", stamp(0, 1)).await.unwrap();
    let map = add_ringing(&service, "old", &link).await;
    service.advance(SECOND).await;

    let mut state = Vec::new();
    ciborium::into_writer(&timer(SystemTime::UNIX_EPOCH), &mut state).unwrap();
    let alarm = RowAlarm::At(WallTime::ZERO);
    let late = Row { version: stamp(0, 2), state: state.into(), alarm, saved_at: None };
    assert_eq!(link.save(&job(), b"late", late).await, Ok(true));
    link.set_broken(true);
    service.advance(16 * SECOND).await;
    assert_eq!(place.number(ROWS_WITH_ALARMS), 1);

    link.set_broken(false);
    service.advance(2 * SECOND).await;
    assert_eq!(place.number(ROWS_WITH_ALARMS), 0);
    assert_eq!(get(&map, "late").await.unwrap().rings.len(), 1);
}

#[tokio::test]
async fn a_watcher_sees_no_change_before_its_save_and_a_refusal_saves_nothing() {
    let Scene { old, link, .. } = &Scene::<u64>::start().await;
    let entry = old.entry("ann").await.unwrap();
    let mut views = pin!(entry.clone().watch(|count| *count));
    assert_eq!(views.next().await, Some(0));
    let refuse = |value: &mut Option<u64>| value.replace(7).ok_or(Error::Busy);
    assert_eq!((entry.try_update(refuse).await, link.counts().1), (Err(Error::Busy), 0));

    let slow_save = link.state.save_lock.write().await;
    assert_eq!(entry.update(|count| *count = 1).now_or_never(), None);
    until("the save", async || link.counts().1 == 1).await;
    assert_eq!(views.next().now_or_never(), None);
    drop(slow_save);
    assert_eq!(views.next().await, Some(1));
}
