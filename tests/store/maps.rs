//! `Keyed<T>` with a store, in a test service. The database is a real SQLite file.

use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use mandoline::Slicelet;
use mandoline::keyed::{Error, Keyed, StartError};
use serde_json::json;
use tokio::sync::oneshot;

use crate::kit::{Link, Place, Scene, add_task, get, service, set, until};

#[tokio::test]
async fn values_and_deletions_outlast_a_crash() {
    let scene = Scene::<u64>::start().await;
    for key in ["kept", "removed"] {
        set(&scene.old, key, 7).await.unwrap();
    }
    assert_eq!(scene.old.entry("removed").await.unwrap().remove().await, Ok(Some(7)));

    let new = scene.replace::<u64>("old", "new").await;
    assert_eq!(get(&new, "kept").await, Ok(7));
    assert_eq!(new.entry("removed").await.unwrap().remove().await, Ok(None));
}

#[tokio::test]
async fn reads_and_unchanged_values_need_no_statement() {
    let Scene { old, link, .. } = &Scene::<u64>::start().await;
    set(old, "ann", 1).await.unwrap();
    assert_eq!(get(old, "absent").await, Ok(0));
    assert_eq!(link.counts(), (2, 1));

    for _ in 0..10 {
        assert_eq!([get(old, "ann").await, get(old, "absent").await], [Ok(1), Ok(0)]);
        set(old, "ann", 1).await.unwrap();
    }
    assert_eq!(link.counts(), (2, 1));
}

#[tokio::test]
async fn writers_share_a_save_and_nobody_sees_a_value_before_it() {
    let Scene { old, link, .. } = &Scene::<u64>::start().await;
    let entry = old.entry("ann").await.unwrap();
    let slow_save = link.state.save_lock.write().await;
    let mut first = pin!(entry.update(|count| *count += 1));
    assert_eq!((&mut first).now_or_never(), None);
    until("the first save", async || link.counts().1 == 1).await;

    // At most 30, because a larger `join_all` would not begin them all in one poll.
    let mut others = pin!(join_all((0..30).map(|_| entry.update(|count| *count += 1))));
    assert_eq!((&mut others).now_or_never(), None);
    let mut read = pin!(entry.read(|count| *count));
    assert_eq!((&mut read).now_or_never(), None);

    drop(slow_save);
    assert_eq!(read.await, Ok(31));
    assert!(first.await.is_ok() && others.await.iter().all(Result::is_ok));
    assert_eq!(link.counts(), (1, 2));
}

#[tokio::test]
async fn a_dropped_update_is_still_saved() {
    let Scene { old, link, .. } = &Scene::<u64>::start().await;
    old.entry("ann").await.unwrap().update(|count| *count = 1).now_or_never();
    until("the save", async || link.counts().1 == 1).await;
}

#[tokio::test]
async fn a_task_serves_more_keys_than_it_may_keep() {
    let place = Place::sqlite();
    let link = Link::to(&place).await;
    let service = service().await;
    let small = |it: mandoline::keyed::Builder<usize>| it.store(link.clone()).max_keys(20);
    let map = service.add_keyed_with("small", small).await.unwrap();
    for key in 0..60 {
        set(&map, &key.to_string(), key).await.unwrap();
        assert!(map.len() <= 20);
    }
    for key in 0..60 {
        assert_eq!(get(&map, &key.to_string()).await, Ok(key));
    }
}

#[tokio::test]
async fn a_drain_writes_nothing_and_loses_nothing_even_if_the_next_task_is_full() {
    let Scene { service, old, link, .. } = &Scene::<usize>::start().await;
    for key in 0..30 {
        set(old, &key.to_string(), key).await.unwrap();
    }
    let small = |it: mandoline::keyed::Builder<usize>| it.store(link.clone()).max_keys(20);
    let new = service.add_keyed_with("new", small).await.unwrap();
    service.drain("old").await.unwrap();
    assert_eq!((old.drain().await, link.counts()), (Ok(()), (30, 30)));
    for key in 0..30 {
        assert_eq!(get(&new, &key.to_string()).await, Ok(key));
    }

    // The last task has nobody to take its keys, and needs nobody.
    service.drain("new").await.unwrap();
    assert_eq!(new.drain().await, Ok(()));
}

#[tokio::test]
async fn a_running_job_adopts_a_store_with_its_quiet_keys() {
    let place = Place::sqlite();
    let link = Link::to(&place).await;
    let service = service().await;
    let plain = service.add_keyed::<usize>("plain").await.unwrap();
    for key in 0..30 {
        set(&plain, &key.to_string(), key).await.unwrap();
    }

    let first: Keyed<usize> = add_task(&service, "first", &link).await;
    service.drain("plain").await.unwrap();
    until("the first saves", async || link.counts().1 == 30).await;
    service.drain("first").await.unwrap();
    assert_eq!([plain.drain().await, first.drain().await], [Ok(()), Ok(())]);

    let second: Keyed<usize> = add_task(&service, "second", &link).await;
    for key in 0..30 {
        assert_eq!(get(&second, &key.to_string()).await, Ok(key));
    }
}

#[tokio::test]
async fn a_change_that_cannot_be_saved_returns_the_key_to_its_saved_value() {
    let Scene { service, old, .. } = &Scene::<(u64, Mutex<String>)>::start().await;
    type Change = fn(&mut (u64, Mutex<String>));
    let changes: [(Change, Error); 2] = [
        (|_| panic!("halfway"), Error::Panicked),
        (|it| it.1 = Mutex::new("x".repeat(17 << 20)), Error::NotSaved),
    ];
    old.entry("ann").await.unwrap().update(|it| it.0 = 1).await.unwrap();
    for (change, error) in changes {
        let entry = old.entry("ann").await.unwrap();
        let spoil = |it: &mut (u64, Mutex<String>)| {
            it.0 = 2;
            change(it);
        };
        assert_eq!(entry.update(spoil).await, Err(error));
        assert!(
            entry
                .read(|_| panic!("the key must not look empty"))
                .await
                .is_err_and(|it| it != Error::Panicked)
        );

        // The entry is still there, as that of a socket would be, and must not block the key. The
        // task takes such entries back by the service's clock.
        service.advance(Duration::from_secs(1)).await;
        assert_eq!(old.entry("ann").await.unwrap().read(|it| it.0).await, Ok(1));
    }
}

#[tokio::test]
async fn a_value_that_could_not_be_loaded_again_is_not_saved() {
    let Scene { old, .. } = &Scene::<serde_json::Value>::start().await;
    set(old, "ann", json!("flat")).await.unwrap();
    let deep = (0..300).fold(json!(0), |inner, _| json!([inner]));
    assert_eq!(set(old, "ann", deep).await, Err(Error::NotSaved));
    assert_eq!(get(old, "ann").await, Ok(json!("flat")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_closure_delays_no_other_key() {
    let Scene { old, .. } = &Scene::<u64>::start().await;
    let (began, has_begun) = oneshot::channel();
    let (finish, may_finish) = std::sync::mpsc::channel::<()>();
    let entry = old.entry("slow").await.unwrap();
    let wait = move |_: &mut u64| began.send(()).is_ok() && may_finish.recv().is_ok();
    let slow = tokio::spawn(async move { entry.update(wait).await });

    has_begun.await.unwrap();
    assert_eq!(set(old, "other", 1).await, Ok(()));
    finish.send(()).unwrap();
    assert_eq!(slow.await.unwrap(), Ok(true));
}

#[tokio::test]
async fn a_row_that_this_version_cannot_read_is_refused_and_left_alone() {
    let scene = Scene::<String>::start().await;
    set(&scene.old, "ann", "text".to_owned()).await.unwrap();

    let bad = scene.replace::<u64>("old", "bad").await;
    assert_eq!(set(&bad, "ann", 1).await, Err(Error::NotLoaded));
    assert_eq!(set(&bad, "bob", 1).await, Ok(()));

    let rolled_back = scene.replace::<String>("bad", "rolled-back").await;
    assert_eq!(get(&rolled_back, "ann").await.unwrap(), "text");
}

#[tokio::test]
async fn a_rollback_keeps_new_fields_in_the_row_or_refuses_it() {
    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Wallet {
        balance: u64,
        parent: Option<Box<Self>>,
    }
    let scene = Scene::<serde_json::Value>::start().await;
    let outer = |balance: u64| json!({"balance": balance, "parent": null, "bonus": 100});
    let inner = json!({"balance": 1, "parent": outer(1)});
    set(&scene.old, "outer", outer(1)).await.unwrap();
    set(&scene.old, "inner", inner.clone()).await.unwrap();

    let older = scene.replace::<Wallet>("old", "older").await;
    let pay = async |key: &str| older.entry(key).await?.update(|it| it.balance += 1).await;
    assert_eq!([pay("outer").await, pay("inner").await], [Ok(()), Err(Error::NotLoaded)]);

    let newer = scene.replace::<serde_json::Value>("older", "newer").await;
    assert_eq!([get(&newer, "outer").await, get(&newer, "inner").await], [Ok(outer(2)), Ok(inner)]);
}

#[tokio::test]
async fn while_the_store_is_away_only_saved_keys_are_served_and_nothing_is_lost() {
    let scene = Scene::<u64>::start().await;
    let Scene { old, link, .. } = &scene;
    for key in ["saved", "changed"] {
        set(old, key, 1).await.unwrap();
    }

    link.set_broken(true);
    let late_request = async {
        until("a second attempt", async || link.counts().1 >= 4).await;
        set(old, "changed", 3).await
    };
    let results = tokio::join!(set(old, "changed", 2), late_request, get(old, "unloaded"));
    assert_eq!(results, (Err(Error::NotSaved), Err(Error::NotLoaded), Err(Error::NotLoaded)));
    assert_eq!(get(old, "saved").await, Ok(1));

    link.set_broken(false);
    assert_eq!(get(old, "changed").await, Ok(2));
    assert_eq!(get(&scene.replace::<u64>("old", "new").await, "changed").await, Ok(2));
}

#[tokio::test]
async fn a_key_that_the_store_cannot_take_is_refused() {
    let Scene { old, .. } = &Scene::<u64>::start().await;
    assert_eq!(set(old, &"k".repeat(1_024), 1).await, Ok(()));
    let error = set(old, &"k".repeat(1_025), 1).await.unwrap_err();
    assert_eq!(error.response(false).status(), 431);
}

#[tokio::test]
async fn tasks_on_several_hosts_cannot_use_sqlite() {
    let place = Place::sqlite();
    let slicelet = Slicelet::builder("kv", "task", "192.0.2.1:80");
    let started = Keyed::<u64>::builder(slicelet).store(Link::to(&place).await).start();
    assert!(matches!(started, Err(StartError::LocalStore)), "{started:?}");
}
