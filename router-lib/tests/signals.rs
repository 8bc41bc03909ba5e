//! Stops a task by signals. The test has a process of its own, since a signal goes to the whole
//! process.

use std::pin::pin;
use std::time::Duration;

use futures_util::poll;
use mandoline::SliceKey;
use mandoline::slicelet::Shutdown;
use mandoline::testing::TestService;
use mandoline_core::model::slice::Slice;
use rustix::process::{Signal, getpid, kill_process};
use tokio::time::timeout;

#[tokio::test]
async fn a_second_signal_ends_the_wait_for_other_tasks() {
    let service = TestService::builder("kv").exclusive().tasks(2).start().await.unwrap();
    service.set_and_freeze([(Slice::FULL, "kv-0")]).await.unwrap();
    let task = service.slicelet("kv-0").unwrap();
    // The slice cannot move while a request uses it.
    let guard = task.acquire_at(SliceKey(7), 1.0).unwrap();
    let mut shutdown = pin!(task.shutdown_on_signal());
    assert!(poll!(&mut shutdown).is_pending());
    kill_process(getpid(), Signal::TERM).unwrap();
    let within = Duration::from_millis(100);
    assert!(timeout(within, &mut shutdown).await.is_err(), "it waits for the other task");
    kill_process(getpid(), Signal::INT).unwrap();
    let ended = timeout(Duration::from_secs(10), shutdown).await.expect("it waits no longer");
    assert!(matches!(ended.unwrap(), Shutdown::GraceOver { slices: 1.. }));
    drop(guard);
}
