//! Several kinds of key in one task: their values, lists, lifetimes and calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::TryStreamExt as _;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::user_error::chain;

use super::kit::{SECOND, get, pair_with, service, set, until};
use crate::keyed::{Builder, Entry, Error, Keyed, Kind, Value};
use crate::testing::TestService;

const HOUR: Duration = Duration::from_hours(1);

type Timer = Option<SystemTime>;

fn with_names(builder: Builder<u64>) -> Builder<u64> {
    builder.kind(Kind::<String>::new("name").on_call(append))
}

async fn append(name: Entry<String>, text: String) -> Result<String, Error> {
    assert_ne!(text, "panic", "on purpose");
    name.update(|name| name.push_str(&text)).await?;
    name.read(String::clone).await
}

async fn stored_service() -> TestService {
    TestService::builder("kv").store().start().await.unwrap()
}

async fn keys<T: Value>(map: &Keyed<T>, prefix: &str) -> Vec<String> {
    map.keys(prefix).map_ok(|it| it.key).try_collect().await.unwrap()
}

#[tokio::test]
async fn kinds_have_separate_values_which_stay_until_a_task_knows_their_kind() {
    let (service, old, plain) = pair_with::<u64, u64>(with_names).await;
    set(&old, "ann", 7).await.unwrap();
    set(&old.kind().unwrap(), "ann", "Ann".to_owned()).await.unwrap();
    assert!(matches!(plain.kind::<String>(), Err(Error::Misconfigured(_))));

    service.unfreeze().await.unwrap();
    old.task().begin_drain();
    service.advance(2 * SECOND).await;
    assert!(old.task().last_move_problem().unwrap().contains("no kind of key name"));

    let last = service.add_keyed_with("last", with_names).await.unwrap();
    plain.task().begin_drain();
    until(&service, || old.task().has_ended()).await;
    assert_eq!(old.drain().await, Ok(()));
    until(&service, || plain.task().has_ended()).await;
    assert_eq!(get(&last, "ann").await, Ok(7));
    assert_eq!(get(&last.kind().unwrap(), "ann").await, Ok("Ann".to_owned()));
}

#[tokio::test]
async fn a_store_lists_the_keys_of_each_kind_after_a_crash() {
    let service = stored_service().await;
    let old = service.add_keyed_with("old", with_names).await.unwrap();
    let many: Vec<_> = (0..1_100).map(|number| format!("b{number:04}")).collect();
    let writes =
        many.iter().map(String::as_str).chain(["a", "c", "gone"]).map(|it| set(&old, it, 1));
    futures_util::future::try_join_all(writes).await.unwrap();
    old.entry("gone").await.unwrap().remove().await.unwrap();
    get(&old, "only read").await.unwrap();
    set(&old.kind().unwrap(), "a", "Ann".to_owned()).await.unwrap();

    service.kill("old").await.unwrap();
    let new = service.add_keyed_with("new", with_names).await.unwrap();
    assert_eq!(keys(&new, "b").await, many);
    assert_eq!(keys(&new, "").await.len(), many.len() + 2);
    assert_eq!(keys(&new.kind::<String>().unwrap(), "").await, ["a"]);
    assert!(new.is_empty());
}

#[tokio::test]
async fn a_version_without_a_kinds_alarm_leaves_its_time_in_the_store() {
    let service = stored_service().await;
    let stop = async |timer: Entry<Timer>| timer.update(|it| *it = None).await;
    let timers = || Kind::<Timer>::new("timer");
    let with_alarm = |it: Builder<u64>| it.kind(timers().alarm(|it| *it, stop));
    let old = service.add_keyed_with("old", with_alarm).await.unwrap();
    let due = service.now() + 40 * SECOND;
    set(&old.kind().unwrap(), "a", Some(due)).await.unwrap();

    service.kill("old").await.unwrap();
    let without = |it: Builder<u64>| it.kind(timers().remember_requests(HOUR));
    let between = service.add_keyed_with("between", without).await.unwrap();
    set(&between.kind().unwrap(), "a", Some(UNIX_EPOCH)).await.unwrap();
    service.advance(40 * SECOND).await;

    service.kill("between").await.unwrap();
    let new = service.add_keyed_with("new", with_alarm).await.unwrap();
    service.advance(SECOND).await;
    assert_eq!(get::<Timer>(&new.kind().unwrap(), "a").await, Ok(None));
}

#[tokio::test]
async fn each_kind_has_its_own_lifetime() {
    for service in [service().await, stored_service().await] {
        let describe =
            |it: Builder<u64>| it.kind(Kind::<String>::new("name").expire_after(HOUR / 30));
        let map = service.add_keyed_with("old", describe).await.unwrap();
        let names = map.kind::<String>().unwrap();
        set(&map, "ann", 7).await.unwrap();
        set(&names, "ann", "Ann".to_owned()).await.unwrap();

        service.advance(110 * SECOND).await;
        assert_eq!(get(&names, "ann").await, Ok("Ann".to_owned()));
        service.advance(110 * SECOND).await;
        assert_eq!((get(&map, "ann").await, get(&names, "ann").await), (Ok(7), Ok(String::new())));
    }
}

#[tokio::test]
async fn invalid_kinds_stop_the_start() {
    type Describe = fn(Builder<u64>) -> Builder<u64>;
    let service = service().await;
    let cases: [(Describe, _); 6] = [
        (|it| it.kind(Kind::<u8>::new("a/b")), "'/'"),
        (|it| it.kind(Kind::<u64>::new("a")), "same type"),
        (|it| with_names(it).kind(Kind::<u8>::new("name")), "same name"),
        (|it| it.remember_requests(SECOND), "at least 300s"),
        (|it| it.remember_requests(HOUR).expire_after(HOUR / 2), "at least 3600s"),
        (|it| it.expire_after(Duration::ZERO), "expire_after"),
    ];
    for (describe, cause) in cases {
        let error = chain(&service.add_keyed_with("old", describe).await.unwrap_err());
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn a_call_reaches_its_keys_owner_and_each_failure_names_its_cause() {
    let (service, old, _) = pair_with::<u64, u64>(with_names).await;
    let other = service.add_keyed_with("other", with_names).await.unwrap();
    let names = other.kind::<String>().unwrap();
    for (caller, expected) in [(&names, "a"), (&old.kind().unwrap(), "aa")] {
        assert_eq!(caller.call("ann", &"a".to_owned()).await, Ok(expected.to_owned()));
    }
    assert_eq!((old.kind::<String>().unwrap().len(), names.len()), (1, 0));

    for (result, cause) in [
        (names.call::<_, String>("ann", &7).await, "cannot be read as alloc::string::String"),
        (names.call("ann", &"panic".to_owned()).await, "panicked"),
        (names.call("ann", &"x".repeat(1 << 20)).await, "over 1 MiB"),
        (names.call("", &String::new()).await, "empty"),
        (other.call("ann", &String::new()).await, "on_call"),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    service.set_and_freeze([(Slice::FULL, "other")]).await.unwrap();
    assert_eq!(
        old.kind::<String>().unwrap().call("ann", &"b".to_owned()).await,
        Ok("aab".to_owned())
    );
}

#[tokio::test]
async fn only_a_call_with_an_id_is_repeated_after_it_may_have_had_an_effect() {
    let service = service().await;
    let attempts = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&attempts);
    // Every other reply is lost after the change.
    let add = move |count: Entry<u64>, (): ()| {
        let is_lost = counted.fetch_add(1, Ordering::SeqCst).is_multiple_of(2);
        async move {
            let add = |it: &mut Option<u64>| Ok::<_, Error>(*it.insert(it.unwrap_or(0) + 1));
            let sum = count.once(&(), add).await?;
            if is_lost { Err(Error::KeyLeft) } else { Ok(sum) }
        }
    };
    let describe = |it: Builder<u64>| it.remember_requests(HOUR).on_call(add);
    let map = service.add_keyed_with("old", describe).await.unwrap();

    assert_eq!(map.call_once("a", "id", &()).await, Ok(1));
    assert!(matches!(map.call::<_, u64>("a", &()).await, Err(Error::CallFailed(_))));
    assert_eq!((get(&map, "a").await, attempts.load(Ordering::SeqCst)), (Ok(2), 3));
}
