//! The values of a single task, and its start.

use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;

use futures_util::FutureExt as _;

use super::kit::{assert_drain_loses, get, pair_with, service, set, until};
use crate::http::rejection::Rejection;
use crate::keyed::{Builder, DrainError, Error, Keyed, StartError};
use crate::slicelet::Slicelet;
use crate::testing::TestService;

#[tokio::test]
async fn only_values_count_for_the_limit_and_none_is_evicted() {
    let service = service().await;
    let map = service.add_keyed_with::<u64>("old", |it| it.max_keys(1)).await.unwrap();
    for key in ["x", "y", "z"] {
        assert_eq!(get(&map, key).await, Ok(0));
        assert_eq!(map.entry(key).await.unwrap().remove().await, Ok(None));
    }
    assert!(map.is_empty());

    set(&map, "ann", 1).await.unwrap();
    assert_eq!(set(&map, "bob", 2).await, Err(Error::Full { max_keys: 1 }));
    assert_eq!(get(&map, "bob").await, Ok(0));
    set(&map, "ann", 3).await.unwrap();
    assert_eq!(map.entry("ann").await.unwrap().remove().await, Ok(Some(3)));
    set(&map, "bob", 2).await.unwrap();
    assert_drain_loses(&service, &map, (1, 0), "no other task").await;
}

#[tokio::test]
async fn a_panic_leaves_the_value_as_it_was() {
    let service = service().await;
    let map = service.add_keyed::<u64>("old").await.unwrap();
    let ann = map.entry("ann").await.unwrap();
    assert_eq!(ann.update(change_and_panic).await, Err(Error::Panicked));
    assert!(map.is_empty());

    set(&map, "ann", 1).await.unwrap();
    assert_eq!(ann.read::<()>(|_| panic!("on purpose")).await, Err(Error::Panicked));
    for _ in 0..2 {
        assert_eq!(ann.update(change_and_panic).await, Err(Error::Panicked));
        assert_eq!(get(&map, "ann").await, Ok(1));
    }
    assert_eq!(map.task().losses(), (0, 0));
}

#[tokio::test]
async fn a_panic_in_an_unchecked_update_locks_its_key_until_the_value_is_removed() {
    let (service, old, new) = pair_with::<u64, u64>(Builder::unchecked_updates).await;
    for key in ["ann", "bob"] {
        set(&old, key, 1).await.unwrap();
    }
    let panicked = old.entry("ann").await.unwrap().update(change_and_panic).await;
    assert_eq!((panicked, old.task().losses()), (Err(Error::ValueLost), (1, 0)));

    old.task().begin_drain();
    let problem = || old.task().last_move_problem().unwrap_or_default();
    until(&service, || problem().contains("half changed")).await;
    until(&service, || new.slicelet().owns(b"bob") && old.slicelet().owns(b"ann")).await;
    assert_eq!(get(&new, "bob").await, Ok(1));

    let ann = old.entry("ann").await.unwrap();
    assert_eq!(ann.read(|_| ()).await, Err(Error::Damaged));
    assert_eq!(ann.update(|_| ()).await, Err(Error::Damaged));
    assert_eq!(ann.remove().await, Ok(Some(2)));
    assert_eq!(ann.update(|count| *count).await, Ok(0));
}

fn change_and_panic(count: &mut u64) {
    *count += 1;
    panic!("on purpose");
}

#[tokio::test]
async fn threads_that_update_and_remove_one_key_lose_no_update() {
    let service = service().await;
    let map = service.add_keyed_with::<u64>("old", |it| it.max_keys(1)).await.unwrap();
    let entry = map.entry("ann").await.unwrap();
    let add_and_take = |_| {
        entry.update(|count| *count += 1).now_or_never().unwrap().unwrap();
        entry.remove().now_or_never().unwrap().unwrap().unwrap_or(0)
    };
    let taken = std::thread::scope(|scope| {
        let threads = [(); 4].map(|()| scope.spawn(|| (0..1_000).map(add_and_take).sum::<u64>()));
        threads.map(|thread| thread.join().unwrap())
    });
    assert_eq!(taken.iter().sum::<u64>(), 4_000);
    set(&map, "bob", 1).await.expect("the removed key takes no room");
}

#[tokio::test]
async fn an_empty_or_overlong_key_is_rejected() {
    let service = service().await;
    let map = service.add_keyed::<u64>("old").await.unwrap();
    for key in [String::new(), "x".repeat(8_193)] {
        assert!(matches!(get(&map, &key).await, Err(Error::Rejected(Rejection::NoKey(_)))));
    }
}

#[tokio::test]
async fn a_task_of_an_affinity_job_stops() {
    let service = TestService::builder("kv").start().await.unwrap();
    let map = service.add_keyed::<u64>("old").await.unwrap();
    assert_eq!(set(&map, "ann", 1).await, Err(Error::NotExclusive));
    assert!(matches!(map.ready().await, Err(StartError::NotExclusive)));
    until(&service, || map.task().has_ended()).await;
    map.drained_on(std::future::pending::<()>()).await;
    assert_eq!(map.drain().await, Err(DrainError::NotExclusive));
}

#[test]
fn a_task_that_cannot_work_does_not_start() {
    for (address, advice) in
        [("0.0.0.0:9000", "set watch_address"), ("127.0.0.1:9000", "assigners")]
    {
        let error =
            Keyed::<u64>::builder(Slicelet::builder("kv", "a", address)).start().unwrap_err();
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[tokio::test]
async fn a_dropped_map_ends_its_task_even_without_a_leader() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let builder = Slicelet::builder("kv", "a", &address).assigners([&address]);
    let map = Keyed::<u64>::builder(builder).memory_only().start().unwrap();
    assert!(matches!(get(&map, "ann").await, Err(Error::Rejected(_))));

    let task = Arc::clone(map.task());
    drop(map);
    task.steps.ended.cancelled().await;
    assert_eq!(task.outcome.get(), Some(&Ok(())));
}

#[tokio::test]
async fn a_second_map_for_one_task_starts_only_after_the_first_has_ended() {
    let silent = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [ours, theirs] = silent.each_ref().map(|it| it.local_addr().unwrap().to_string());
    let task =
        |job, name, assigner: &str| Slicelet::builder(job, name, &ours).assigners([assigner]);
    let start = |builder| Keyed::<u64>::builder(builder).memory_only().start();

    let first = start(task("shop", "a", &ours)).unwrap();
    let error =
        Keyed::<String>::builder(task("shop", "a", &ours)).memory_only().start().unwrap_err();
    assert!(error.to_string().contains("already has a map for task a of job shop"), "{error}");
    for other in [task("shop", "b", &ours), task("bank", "a", &ours), task("shop", "a", &theirs)] {
        start(other).unwrap();
    }

    first.drain().await.unwrap();
    let after_drain = start(task("shop", "a", &ours)).unwrap();
    assert!(matches!(start(task("shop", "a", &ours)), Err(StartError::SecondMap { .. })));
    drop(after_drain);
    start(task("shop", "a", &ours)).unwrap();
}

#[test]
fn a_program_without_a_log_prints_the_causes() {
    let tests = ["a_task_of_an_affinity_job_stops", "only_values_count", "cannot_read_the_old"];
    let mut program = Command::new(std::env::current_exe().unwrap());
    let output = program.arg("--nocapture").args(tests).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    for cause in ["needs an exclusive job", "raise max_keys", "drain lost work", "cannot move here"]
    {
        assert!(printed.contains(cause), "{printed}");
    }
}
