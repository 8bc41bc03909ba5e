//! One interface to both kinds of task whose state moves, so that `carry.rs` tests them alike.

use mandoline_tests::process::Process;
use mandoline_tests::wait::until;

use crate::gate::CARRY;
use crate::gate::keyed_server::{self, KeyedServer};
use crate::gate::scene::{Scene, Task};
use crate::gate::server::{CarryMode, HookMode, Server};

/// A server behind a gate with `--carry`, or a server with a `Keyed<T>`.
pub(super) trait Carrier: Sized {
    /// The cause that the old owner logs for [`CarryMode::ExportFails`].
    const EXPORT_FAILED: &str;
    /// The cause that it logs if task `b` has [`CarryMode::Refuses`].
    const IMPORT_FAILED: &str;
    /// The cause that it logs if task `b` has [`CarryMode::Hangs`].
    const IMPORT_HANGS: &str;
    /// The error of a task in an affinity job.
    const NOT_EXCLUSIVE: &str;

    /// Starts a task, with the default grace period unless one is given.
    fn start_task(scene: &Scene, name: &'static str, grace_seconds: Option<u32>) -> Task<Self>;

    /// Starts a task that is expected to exit, and so waits for nothing.
    fn spawn_process(scene: &Scene) -> Process;

    fn set_carry(&self, mode: CarryMode);

    /// A `Keyed<T>` cannot fail to drop a value, so it only works or hangs.
    fn set_hook(&self, mode: HookMode);

    fn finish_slow_request(&self);

    fn until_seen(&self, event: &str);

    /// Counts the keys whose state is in the server's memory.
    fn key_count(&self) -> usize;

    /// Returns the server if it has a gate, for checks of the calls that only a gate makes.
    fn behind_gate(&self) -> Option<&Server>;
}

impl Carrier for Server {
    const EXPORT_FAILED: &str = "GET /_unload?key=KEY got 500";
    const IMPORT_FAILED: &str = "at task b, PUT /_unload?key=KEY got 422";
    const IMPORT_HANGS: &str = "takes over 5s to import a key";
    const NOT_EXCLUSIVE: &str = "job rooms: carrying state needs an exclusive job";

    fn start_task(scene: &Scene, name: &'static str, grace_seconds: Option<u32>) -> Task {
        let grace = grace_seconds.map(|seconds| format!("--grace={seconds}s"));
        scene.start_gate(name, HookMode::Works, &[CARRY, grace.as_deref().as_slice()].concat())
    }

    fn spawn_process(scene: &Scene) -> Process {
        let gate = ["--gate", "127.0.0.1:0", "--key", "path:0", "--hook", "/h"];
        scene.process("agent", &[&gate, CARRY, &["--", "sleep", "600"]].concat())
    }

    fn set_carry(&self, mode: CarryMode) {
        self.set_carry(mode);
    }

    fn set_hook(&self, mode: HookMode) {
        self.set_hook(mode);
    }

    fn finish_slow_request(&self) {
        self.finish_slow_request();
    }

    fn until_seen(&self, event: &str) {
        self.until_seen(event);
    }

    fn key_count(&self) -> usize {
        self.memory().len()
    }

    fn behind_gate(&self) -> Option<&Server> {
        Some(self)
    }
}

impl Carrier for KeyedServer {
    const EXPORT_FAILED: &str = keyed_server::EXPORT_ERROR;
    const IMPORT_FAILED: &str = keyed_server::IMPORT_ERROR;
    const IMPORT_HANGS: &str = "8s";
    const NOT_EXCLUSIVE: &str = "consistency: exclusive";

    fn start_task(scene: &Scene, name: &'static str, grace_seconds: Option<u32>) -> Task<Self> {
        let mut variables = vec![("MANDOLINE_ASSIGNERS".to_owned(), scene.assigner.clone())];
        if let Some(seconds) = grace_seconds {
            variables.push((keyed_server::GRACE_SECONDS.to_owned(), seconds.to_string()));
        }
        Self::spawn(name, &variables)
    }

    fn spawn_process(scene: &Scene) -> Process {
        Self::start_task(scene, "a", None).agent
    }

    fn set_carry(&self, mode: CarryMode) {
        self.call("/carry", mode);
    }

    fn set_hook(&self, mode: HookMode) {
        self.call("/hook", mode);
    }

    fn finish_slow_request(&self) {
        self.call("/finish", ());
    }

    fn until_seen(&self, event: &str) {
        until(event, || self.call("/events", ()).lines().any(|seen| seen == event).then_some(()));
    }

    fn key_count(&self) -> usize {
        self.call("/keys", ()).parse().unwrap()
    }

    fn behind_gate(&self) -> Option<&Server> {
        None
    }
}
