//! A drain of a linked task in an exclusive job moves its state, keeps it, or reports its loss.

use std::io;
use std::process::Output;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline::slicelet::{Builder, Shutdown};
use mandoline::transfer::{HandOff, Pass, Sink, Source, State};
use mandoline::{Slice, Slicelet};
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_proto::task_labels::abilities;
use mandoline_tests::cluster::Cluster;
use mandoline_tests::command::{assert_success, run, text};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::{TEST_TIMEOUT, eventually, until};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    SlowExports,
    ImportFails,
    LastExportFails,
    KeepPanics,
}

/// The application of both tasks.
struct App {
    fault: Mutex<Fault>,
    /// The total width of the slices whose state has arrived. A drain may split them.
    kept: Mutex<u128>,
}

impl App {
    fn fault(&self) -> Fault {
        *self.fault.lock().unwrap()
    }
}

impl State for App {
    fn export(&self, hand_off: &HandOff, pass: Pass, _: &mut Sink) -> io::Result<()> {
        match (self.fault(), pass) {
            // Eight at a time, the bulk passes take 12 s, which is more than `prepare_within`.
            (Fault::SlowExports, Pass::Bulk) => {
                let share = hand_off.slice.width() as f64 / Slice::FULL.width() as f64;
                std::thread::sleep(Duration::from_secs(8 * 12).mul_f64(share));
            }
            (Fault::SlowExports, Pass::Last) => std::thread::sleep(Duration::from_secs(3)),
            (Fault::LastExportFails, Pass::Last) => return Err(io::Error::other("disk failed")),
            _ => {}
        }
        Ok(())
    }

    fn import(&self, _: &HandOff, _: Pass, _: &mut Source) -> io::Result<()> {
        match self.fault() {
            Fault::ImportFails => Err(io::Error::other("unknown format")),
            _ => Ok(()),
        }
    }

    fn keep(&self, hand_off: &HandOff) {
        if self.fault() == Fault::KeepPanics {
            // Unlike `panic!`, this prints no backtrace.
            std::panic::resume_unwind(Box::new(()));
        }
        *self.kept.lock().unwrap() += hand_off.slice.width();
    }

    fn discard(&self, _: &HandOff) {}
}

/// A frozen job whose slices all belong to the task `old`.
struct Scene {
    app: Arc<App>,
    old: Slicelet,
    new: Slicelet,
    cluster: Cluster,
}

impl Scene {
    async fn start(spec: JobSpec, fault: Fault, configure: fn(Builder) -> Builder) -> Self {
        let cluster = cluster_with_job(1, &(&spec).into()).await;
        let app = Arc::new(App { fault: fault.into(), kept: Mutex::default() });
        let start = |name, address| {
            let builder = Slicelet::builder("kv", name, address)
                .assigners([assigner(&cluster)])
                .state(Arc::clone(&app));
            configure(builder).start().unwrap()
        };

        let old = start("old", "127.0.0.1:1");
        eventually("a slice", || (old.owned() > 0).then_some(())).await;
        assert_success(&command(&cluster, "assignment freeze kv"));
        let new = start("new", "127.0.0.1:2");
        eventually("a lease", || new.lease()).await;
        Self { app, old, new, cluster }
    }

    fn drain(&self) -> Output {
        command(&self.cluster, "task drain old --job kv --wait")
    }

    async fn assert_drain_moves_all_state(&self) {
        let drain = self.drain();
        assert!(drain.status.success(), "{}", text(&drain.stdout));
        let kept = || *self.app.kept.lock().unwrap();
        eventually("all state", || (kept() == Slice::FULL.width()).then_some(())).await;
        assert_eq!((self.old.lost_slices(), self.new.lost_slices()), (0, 0));
    }

    fn until_shown(&self, line: &str, expected: &str) {
        let output = || text(&command(&self.cluster, line).stdout);
        until(expected, || output().contains(expected).then_some(()));
    }
}

fn assigner(cluster: &Cluster) -> String {
    cluster.nodes[0].client.to_string()
}

fn command(cluster: &Cluster, line: &str) -> Output {
    let line = format!("{line} --assigners {}", assigner(cluster));
    run(&line.split(' ').collect::<Vec<_>>())
}

/// The lease is long because slow last passes use it. No test here waits for its end.
fn job() -> JobSpec {
    JobSpec {
        consistency: Consistency::Exclusive,
        lease: Duration::from_secs(30),
        ..JobSpec::new("kv".parse().unwrap())
    }
}

#[tokio::test]
async fn slow_and_queued_transfers_lose_nothing() {
    let scene = Scene::start(job(), Fault::SlowExports, |builder| builder).await;
    scene.assert_drain_moves_all_state().await;

    // The last task has nowhere to send its state.
    scene.new.shutdown().await;
    scene.until_shown("status", "new lost the state of");
}

#[tokio::test]
async fn a_failed_bulk_pass_cancels_the_move_until_the_import_works() {
    let scene = Scene::start(job(), Fault::ImportFails, |it| it).await;
    assert_success(&command(&scene.cluster, "task drain old --job kv"));
    let waits_for = eventually("a cancelled move", || {
        assert_eq!(scene.old.lost_slices(), 0);
        scene.old.waits_for()
    });
    assert!(waits_for.await.ends_with("whose transfer has failed"));

    *scene.app.fault.lock().unwrap() = Fault::None;
    scene.assert_drain_moves_all_state().await;
}

#[tokio::test]
async fn a_shutdown_cancels_no_move_if_a_callback_can_store_the_state() {
    let storing = |it: Builder| it.on_finish(|_| Ok(Vec::new())).grace(TEST_TIMEOUT);
    let scene = Scene::start(job(), Fault::ImportFails, storing).await;
    assert_eq!(scene.old.shutdown().await, Shutdown::Drained);
}

async fn assert_drain_reports_loss(scene: Scene) {
    let drain = scene.drain();
    let printed = text(&drain.stdout);
    assert!(printed.contains("is drained, but it lost the state of"), "{printed}");
    assert_eq!(drain.status.code(), Some(1));
    scene.until_shown("check", "work_lost");
}

#[tokio::test]
async fn a_failed_last_pass_fails_the_drain() {
    assert_drain_reports_loss(Scene::start(job(), Fault::LastExportFails, |it| it).await).await;
}

#[tokio::test]
async fn a_job_without_time_to_prepare_cancels_no_move() {
    let spec = JobSpec { prepare_within: Duration::ZERO, ..job() };
    assert_drain_reports_loss(Scene::start(spec, Fault::ImportFails, |it| it).await).await;
}

#[tokio::test]
async fn the_new_owner_reports_state_that_it_cannot_use() {
    let scene = Scene::start(job(), Fault::KeepPanics, |it| it).await;
    scene.drain();
    scene.until_shown("check", "new lost the state of");
    assert_eq!(scene.old.lost_slices(), 0);
}

#[tokio::test]
async fn the_leader_learns_that_a_task_has_the_only_copy_unless_its_state_is_a_cache() {
    let Scene { app, cluster, old: _old, new: _new } =
        Scene::start(job(), Fault::None, |it| it).await;
    let cache = Slicelet::builder("kv", "cache", "127.0.0.1:3").assigners([assigner(&cluster)]);
    let cache = cache.cached_state(app).start().unwrap();
    eventually("a lease", || cache.lease()).await;

    let job = cluster.served("kv", 3, TEST_TIMEOUT).await.unwrap();
    let tasks = job.tasks.into_iter().filter_map(|task| task.task?.info);
    let awaited = tasks.map(|info| (abilities(&info).state.is_only_copy(), info.name));
    let expected = [(true, "old"), (true, "new"), (false, "cache")];
    assert_eq!(awaited.collect::<Vec<_>>(), expected.map(|(is, name)| (is, name.to_owned())));
}

#[test]
fn a_task_with_state_needs_a_port_with_tls_off_loopback() {
    let app = Arc::new(App { fault: Fault::None.into(), kept: Mutex::default() });
    let builder = || {
        let builder = Slicelet::builder("kv", "far", "192.0.2.1:1").assigners(["127.0.0.1:1"]);
        builder.state(Arc::clone(&app))
    };
    let error = builder().start().unwrap_err().to_string();
    assert!(error.contains("set watch_address"), "{error}");

    let with_port = || builder().watch_address("0.0.0.0:0").watch_host("192.0.2.1");
    let error = with_port().start().unwrap_err().to_string();
    assert!(error.contains("set peer_tls"), "{error}");
    assert!(with_port().peer_plain().start().is_ok());
}
