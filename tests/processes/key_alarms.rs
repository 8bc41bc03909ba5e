//! Operators see the alarms of keys that fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use mandoline::keyed::{Entry, Keyed};
use mandoline::{SliceKey, Slicelet};
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_tests::command::{run, text};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::eventually;

type Due = Option<SystemTime>;

static IS_MENDED: AtomicBool = AtomicBool::new(false);

async fn ring(entry: Entry<Due>) -> anyhow::Result<()> {
    anyhow::ensure!(IS_MENDED.load(Ordering::SeqCst), "the bank is closed");
    Ok(entry.update(|due| *due = None).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_a_failing_alarm_until_it_has_rung() {
    let spec =
        JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new("kv".parse().unwrap()) };
    let cluster = cluster_with_job(1, &(&spec).into()).await;
    let assigner = cluster.nodes[0].client.to_string();
    let task = Slicelet::builder("kv", "a", "127.0.0.1:1").assigners([&assigner]);
    let map = Keyed::<Due>::builder(task).memory_only().alarm(|due| *due, ring).start().unwrap();
    eventually("the key", || map.slicelet().owns(b"secret").then_some(())).await;
    let set = |due: &mut Due| *due = Some(SystemTime::now());
    map.entry("secret").await.unwrap().update(set).await.unwrap();

    let status = || text(&run(&["status", "--assigners", &assigner]).stdout);
    let shown = eventually("the alarm", || Some(status()).filter(|it| it.contains("late alarms")));
    let shown = shown.await;
    assert!(
        shown.contains("1 failing") && shown.contains(&format!("@{}", SliceKey::of(b"secret"))),
        "{shown}"
    );
    assert!(!shown.contains("secret") && !shown.contains("bank"), "{shown}");

    IS_MENDED.store(true, Ordering::SeqCst);
    eventually("its end", || (!status().contains("late alarms")).then_some(())).await;
    assert_eq!(map.entry("secret").await.unwrap().read(|due| *due).await, Ok(None));
}
