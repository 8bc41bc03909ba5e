//! The tasks of a test service that hold a [`Keyed`] map.
//!
//! Their sessions, leases and drains follow the service's clock. Their values move in real time on
//! other threads, so the clock waits for that. Otherwise a slow machine would miss deadlines.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mandoline_plumbing::lock::lock;
use tokio::task::JoinHandle;

use crate::keyed::task::MapTask;
use crate::keyed::{self, Keyed, Value};
use crate::slicelet::State;
use crate::testing::{Error, TestService};

/// The map of a task. Dropping this ends the map's thread.
pub(super) struct TestMap {
    task: Arc<MapTask>,
    process: JoinHandle<()>,
    /// Keeps the task running if the test drops its own handle.
    _map: Box<dyn Send>,
}

impl TestService {
    /// Adds a task with a map, and waits until it serves its keys. Needs the feature `keyed`, and
    /// an exclusive service whose tasks are all added like this.
    ///
    /// ```
    /// # use mandoline::testing::TestService;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let service = TestService::builder("visits").exclusive().start().await?;
    /// let old = service.add_keyed::<u64>("old").await?;
    /// old.entry("ann").await?.update(|visits| *visits += 1).await?;
    ///
    /// let new = service.add_keyed::<u64>("new").await?;
    /// service.drain("old").await?;
    /// assert_eq!(new.entry("ann").await?.read(|visits| *visits).await?, 1);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn add_keyed<T: Value>(&self, name: &str) -> Result<Keyed<T>, Error> {
        self.add_keyed_with(name, |builder| builder).await
    }

    /// Does the same with settings of your own, such as `max_keys`.
    pub async fn add_keyed_with<T: Value>(
        &self,
        name: &str,
        describe: impl FnOnce(keyed::Builder<T>) -> keyed::Builder<T>,
    ) -> Result<Keyed<T>, Error> {
        let parts = describe(Keyed::builder(self.task_builder(name)?)).into_parts();
        let (mut settings, kinds) = parts.map_err(|why| Error::Map(name.to_owned(), why))?;
        settings.clock = self.wall_clock.clone();
        #[cfg(feature = "keyed")]
        if let Some(store) = &self.store {
            settings.offer_store(store.database.clone());
        }
        let start = |builder| self.start_task(name, builder, self.runtime.callbacks.clone());
        let started = settings.assemble(&kinds, self.peers.clone(), self.clerk()?, start);
        let map = started.map_err(|why| Error::Task(name.to_owned(), why))?;

        let task = Arc::clone(map.task());
        let process = self.runtime.run(Arc::clone(&task).run());
        let test_map = TestMap { task, process, _map: Box::new(map.clone()) };
        lock(&self.maps).insert(name.to_owned(), test_map);

        let has_registered = || !matches!(map.slicelet().state(), State::Alone { .. });
        self.advance_until(&format!("task {name} is attached"), has_registered).await?;
        // A key whose value cannot move keeps its slice in transit, so the job may never settle.
        let deadline = self.control_plane.now() + SETTLE_WITHIN;
        let has_waited = || self.is_settled() || self.control_plane.now() >= deadline;
        self.advance_until("every key is served", has_waited).await?;
        Ok(map)
    }

    /// Returns the date by the service's clock, as `Entry::now` does. It begins at the system's.
    pub fn now(&self) -> SystemTime {
        self.wall_clock.system_time()
    }

    /// Waits for the handlers of the alarms that are due, so that each sees its own time.
    pub(super) async fn ring_alarms(&self) {
        let tasks: Vec<_> = lock(&self.maps).values().map(|map| Arc::clone(&map.task)).collect();
        for task in tasks {
            task.until_alarms_have_rung().await;
        }
    }

    /// Drains the map of a task, if it has one.
    pub(super) async fn drain_map(&self, name: &str) -> Result<(), Error> {
        let task = lock(&self.maps).get(name).map(|map| Arc::clone(&map.task));
        let Some(task) = task else { return Ok(()) };
        task.begin_drain();
        self.advance_until(&format!("task {name} has left"), || task.has_ended()).await?;
        lock(&self.maps).remove(name);
        Ok(())
    }
}

impl Drop for TestMap {
    fn drop(&mut self) {
        self.process.abort();
        self.task.end();
    }
}

/// How long a new task waits for keys that do not come. All others need a few steps.
const SETTLE_WITHIN: Duration = Duration::from_secs(10);
