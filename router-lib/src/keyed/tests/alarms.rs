//! Alarms of a map without a store. `tests/store` has those with one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::kit::{SECOND, get, pair_with, service, set};
use crate::keyed::{Builder, Entry, Error, Keyed, StartError};
use crate::slicelet::Slicelet;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Timer {
    /// In seconds since 1970.
    due: Option<f64>,
    rings: Vec<SystemTime>,
}

impl Timer {
    fn at(time: SystemTime) -> Self {
        Self { due: Some(time.duration_since(UNIX_EPOCH).unwrap().as_secs_f64()), rings: vec![] }
    }

    /// Panics for a time that is no number.
    fn time(&self) -> Option<SystemTime> {
        let offset = Duration::from_secs_f64(self.due?.abs());
        Some(if self.due? < 0.0 { UNIX_EPOCH - offset } else { UNIX_EPOCH + offset })
    }
}

async fn ring(timer: Entry<Timer>) -> Result<(), Error> {
    let now = timer.now();
    timer.update(|it| it.rings.extend(it.due.take().map(|_| now))).await
}

fn with_alarm(builder: Builder<Timer>) -> Builder<Timer> {
    builder.alarm(Timer::time, ring)
}

async fn rings(map: &Keyed<Timer>, key: &str) -> Vec<SystemTime> {
    get(map, key).await.unwrap().rings
}

#[tokio::test]
async fn an_alarm_rings_once_at_its_newest_time_and_moves_with_its_key() {
    let (service, old, _) = pair_with::<Timer, Timer>(with_alarm).await;
    let start = service.now();
    let due = |seconds| start + seconds * SECOND - SECOND / 100;
    for (key, seconds) in [("soon", 9), ("soon", 1), ("moved", 1), ("moved", 30), ("removed", 1)] {
        set(&old, key, Timer::at(due(seconds))).await.unwrap();
    }
    old.entry("removed").await.unwrap().remove().await.unwrap();
    service.advance(2 * SECOND).await;
    assert_eq!((rings(&old, "soon").await, old.len()), (vec![start + SECOND], 2));

    // The version in between knows no alarms.
    service.drain("old").await.unwrap();
    let last = service.add_keyed_with("last", with_alarm).await.unwrap();
    service.drain("new").await.unwrap();
    service.advance(30 * SECOND).await;
    assert_eq!(rings(&last, "moved").await, [start + 30 * SECOND]);
    assert_eq!(rings(&last, "soon").await, [start + SECOND]);
}

#[tokio::test]
async fn a_past_time_rings_at_once_a_distant_one_waits_and_one_that_is_no_number_is_refused() {
    let service = service().await;
    let map = service.add_keyed_with("old", with_alarm).await.unwrap();
    for (due, result, count) in [
        (-1e9, Ok(()), 1),
        (253_402_300_799.0, Ok(()), 0),
        (1e18, Ok(()), 0),
        (f64::NAN, Err(Error::Panicked), 0),
    ] {
        let key = due.to_string();
        assert_eq!(set(&map, &key, Timer { due: Some(due), rings: vec![] }).await, result);
        service.advance(Duration::ZERO).await;
        assert_eq!(rings(&map, &key).await.len(), count, "{due}");
    }
}

#[tokio::test]
async fn a_failing_alarm_backs_off_while_other_keys_go_on() {
    let service = service().await;
    let calls = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&calls);
    let handle = move |timer: Entry<Timer>| {
        let call = (timer.key() == "bad").then(|| counted.fetch_add(1, Ordering::SeqCst));
        async move {
            match call {
                Some(0) => Err(Error::Busy),
                Some(1) => panic!("on purpose"),
                Some(2) => Ok(()),
                _ => ring(timer).await,
            }
        }
    };
    let map = service.add_keyed_with("old", |it| it.alarm(Timer::time, handle)).await.unwrap();
    let start = service.now();
    for key in ["bad", "good"] {
        set(&map, key, Timer::at(UNIX_EPOCH)).await.unwrap();
    }
    service.advance(Duration::ZERO).await;
    service.advance(20 * SECOND).await;
    assert_eq!(rings(&map, "good").await, [start]);
    assert_eq!(rings(&map, "bad").await, [start + (1 + 2 + 4) * SECOND]);
    assert_eq!(calls.load(Ordering::SeqCst), 4);
}

#[test]
fn a_map_with_alarms_needs_a_runtime() {
    let builder = with_alarm(Keyed::builder(Slicelet::builder("kv", "a", "127.0.0.1:9000")));
    assert!(matches!(builder.start(), Err(StartError::NoRuntime)));
}
