//! Values in moves that succeed or fail, and in outages.

use std::pin::pin;

use futures_util::FutureExt as _;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::JobSpec;
use serde::{Deserialize, Serialize, Serializer};

use super::kit::{SECOND, assert_drain_loses, get, pair, pair_with, service, set, until};
use crate::http::rejection::Rejection;
use crate::key_engine::STATE_MAX_BYTES;
use crate::keyed::{Builder, Error};
use crate::testing::TestService;

/// A value whose text says how its serialisation goes wrong.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "String")]
struct Faulty(String);

impl Serialize for Faulty {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0.as_str() {
            "fails" => Err(serde::ser::Error::custom("it has an open file")),
            "panics" => panic!("on purpose"),
            "huge" => out.serialize_bytes(&vec![0; STATE_MAX_BYTES]),
            text => out.serialize_str(text),
        }
    }
}

impl From<String> for Faulty {
    fn from(text: String) -> Self {
        assert_ne!(text, "unreadable", "on purpose");
        Self(text)
    }
}

#[tokio::test]
async fn values_outlast_a_rolling_restart() {
    let service = service().await;
    let first = service.add_keyed::<u64>("a").await.unwrap();
    for n in 1..=100 {
        set(&first, &n.to_string(), n).await.unwrap();
    }
    let second = service.add_keyed::<u64>("b").await.unwrap();
    service.drain("a").await.unwrap();
    let third = service.add_keyed::<u64>("a").await.unwrap();
    service.drain("b").await.unwrap();

    assert_eq!((first.drain().await, second.drain().await), (Ok(()), Ok(())));
    assert_eq!([first.len(), second.len(), third.len()], [0, 0, 100]);
    for n in 1..=100 {
        assert_eq!(get(&third, &n.to_string()).await, Ok(n));
    }
}

#[tokio::test]
async fn a_move_waits_for_an_entry_and_interrupts_one_that_listens() {
    let (service, old, new) = pair::<u64, u64>().await;
    let request = old.entry("ann").await.unwrap();
    let socket = old.entry("bob").await.unwrap();
    assert!(socket.leaving().now_or_never().is_none());
    old.task().begin_drain();
    until(&service, || socket.leaving().now_or_never().is_some()).await;
    socket.update(|it| *it = 2).await.unwrap();

    // Its timeout is in real time, so it is not polled again before the key has moved.
    let mut waiting = pin!(old.entry("bob"));
    assert!(waiting.as_mut().now_or_never().is_none());
    drop(socket);
    until(&service, || new.slicelet().owns(b"bob")).await;
    assert!(matches!(waiting.await, Err(Error::Rejected(Rejection::NotOwner { .. }))));

    service.advance(10 * SECOND).await;
    request.update(|it| *it = 1).await.unwrap();
    drop(request);
    service.drain("old").await.unwrap();
    assert_eq!(old.drain().await, Ok(()));
    assert_eq!((get(&new, "ann").await, get(&new, "bob").await), (Ok(1), Ok(2)));
}

#[tokio::test]
async fn an_update_is_undone_if_its_value_could_not_move() {
    let (service, old, new) = pair::<Faulty, Faulty>().await;
    let good = Faulty("good".into());
    set(&old, "ann", good.clone()).await.unwrap();
    for fault in ["fails", "panics", "huge", "unreadable"] {
        for key in ["ann", "absent"] {
            assert_eq!(set(&old, key, Faulty(fault.into())).await, Err(Error::InvalidValue));
        }
        assert_eq!((get(&old, "ann").await, old.len()), (Ok(good.clone()), 1));
    }

    service.drain("old").await.unwrap();
    assert_eq!(old.drain().await, Ok(()));
    assert_eq!(set(&new, "ann", Faulty("fails".into())).await, Err(Error::InvalidValue));
    assert_eq!(get(&new, "ann").await, Ok(good));
}

#[tokio::test]
async fn a_value_that_cannot_move_is_served_until_it_can() {
    for (fault, cause) in [
        ("fails", "it has an open file"),
        ("panics", "its Serialize panicked"),
        ("huge", "over 16 MiB"),
        ("unreadable", "its Deserialize panicked"),
    ] {
        let (service, old, new) = pair_with::<Faulty, Faulty>(Builder::unchecked_updates).await;
        let good = Faulty("good".into());
        set(&old, "ann", Faulty(fault.into())).await.unwrap();
        set(&old, "bob", good.clone()).await.unwrap();
        old.task().begin_drain();
        let problem = || old.task().last_move_problem().unwrap_or_default();
        until(&service, || problem().contains(cause)).await;
        until(&service, || new.slicelet().owns(b"bob") && old.slicelet().owns(b"ann")).await;
        assert_eq!(get(&new, "bob").await.unwrap(), good);
        assert_eq!(get(&old, "ann").await.unwrap().0, fault);

        set(&old, "ann", good.clone()).await.unwrap();
        service.drain("old").await.unwrap();
        assert_eq!((old.drain().await, get(&new, "ann").await), (Ok(()), Ok(good)));
    }
}

#[tokio::test]
async fn a_stop_saves_the_good_values_of_a_slice_with_many_bad_ones() {
    let (service, old, new) = pair_with::<Faulty, Faulty>(Builder::unchecked_updates).await;
    for n in 0..40 {
        let value = if n % 2 == 0 { "good" } else { "unreadable" };
        set(&old, &n.to_string(), Faulty(value.into())).await.unwrap();
    }
    assert_drain_loses(&service, &old, (20, 0), "its Deserialize panicked").await;
    assert_eq!(new.len(), 20);
}

#[tokio::test]
async fn a_version_that_cannot_read_the_old_bytes_gets_no_such_key() {
    let (service, old, new) = pair::<String, u64>().await;
    set(&old, "ann", "one".into()).await.unwrap();
    old.task().begin_drain();
    service.advance(10 * SECOND).await;
    until(&service, || old.slicelet().owns(b"ann")).await;
    assert_eq!(get(&old, "ann").await.unwrap(), "one");
    assert_eq!(get(&new, "bob").await, Ok(0));
    assert_drain_loses(&service, &old, (1, 0), "cannot read a value as u64").await;
}

#[tokio::test]
async fn a_full_task_takes_no_further_value() {
    let service = service().await;
    let old = service.add_keyed::<u64>("old").await.unwrap();
    for key in ["ann", "bob", "cy"] {
        set(&old, key, 1).await.unwrap();
    }
    let new = service.add_keyed_with::<u64>("new", |it| it.max_keys(2)).await.unwrap();
    assert_drain_loses(&service, &old, (1, 0), "max_keys").await;
    assert_eq!(new.len(), 2);
}

#[tokio::test]
async fn values_outlast_a_lapsed_lease() {
    // A real job has a brake, so its leader keeps the sessions if all tasks fall silent.
    let spec = JobSpec::new("kv".parse().unwrap());
    let service = TestService::builder("kv").spec(spec).exclusive().start().await.unwrap();
    let map = service.add_keyed::<u64>("old").await.unwrap();
    set(&map, "ann", 1).await.unwrap();
    service.pause("old").unwrap();
    service.advance(15 * SECOND).await;
    assert!(matches!(get(&map, "ann").await, Err(Error::Rejected(_))));

    service.resume("old").await.unwrap();
    until(&service, || map.slicelet().owns(b"ann")).await;
    assert_eq!(get(&map, "ann").await, Ok(1));
    assert_eq!(map.task().losses(), (0, 0));
}

#[tokio::test]
async fn a_drain_goes_on_after_a_lapsed_lease() {
    let spec = JobSpec::new("kv".parse().unwrap());
    let service = TestService::builder("kv").spec(spec).exclusive().start().await.unwrap();
    let old = service.add_keyed::<u64>("old").await.unwrap();
    service.set_and_freeze([(Slice::FULL, "old")]).await.unwrap();
    let new = service.add_keyed::<u64>("new").await.unwrap();
    set(&old, "ann", 1).await.unwrap();

    // Both fall silent, as they do for a leader whose own network has failed.
    service.pause("old").unwrap();
    service.pause("new").unwrap();
    old.task().begin_drain();
    service.advance(12 * SECOND).await;
    service.resume("new").await.unwrap();
    service.resume("old").await.unwrap();

    service.drain("old").await.unwrap();
    assert_eq!((old.drain().await, get(&new, "ann").await), (Ok(()), Ok(1)));
}

#[tokio::test]
async fn a_value_is_lost_and_never_stale_once_another_task_had_its_key() {
    let (service, old, new) = pair::<u64, u64>().await;
    set(&old, "ann", 1).await.unwrap();
    service.pause("old").unwrap();
    until(&service, || new.slicelet().owns(b"ann")).await;
    service.resume("old").await.unwrap();
    until(&service, || service.assignment().tasks.len() == 2).await;
    service.set_and_freeze([(Slice::FULL, "old")]).await.unwrap();
    assert_eq!(get(&old, "ann").await, Ok(0));
    assert_eq!(old.task().losses(), (1, 0));
}

#[tokio::test]
async fn a_killed_task_loses_its_values() {
    let (service, old, new) = pair::<u64, u64>().await;
    set(&old, "ann", 1).await.unwrap();
    service.kill("old").await.unwrap();
    assert!(get(&old, "ann").await.is_err() && old.drain().await.is_err());
    until(&service, || new.slicelet().owns(b"ann")).await;
    assert_eq!(get(&new, "ann").await, Ok(0));
}
