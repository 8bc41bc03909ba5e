//! The proxy's report about its pauses, for the assigners.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::proxies::pause_flags::{PauseCounts, PauseReport};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::hold::pause_registry::PauseRegistry;
use crate::metrics::stats::PauseStats;

/// The proxy's report about its pauses. It is available to any thread at any time, even after the
/// proxy has stopped.
#[derive(Clone)]
pub struct PauseReporter {
    registry: Arc<PauseRegistry>,
    changes: watch::Receiver<()>,
}

impl PauseReporter {
    pub(crate) fn new(registry: Arc<PauseRegistry>) -> Self {
        let changes = registry.changes();
        Self { registry, changes }
    }

    /// Returns the version of the flags that every worker has applied. No request that one of its
    /// pauses covers begins any more, and all earlier ones are counted.
    pub fn version(&self) -> Generation {
        self.registry.version()
    }

    /// Returns the report for the assigners: the version in force in the whole proxy, and the
    /// requests of each pause.
    pub fn report(&self) -> PauseReport {
        // Read the version first: its requests are counted from then on.
        let version = self.version();
        let in_force = self.stats().into_iter().filter(|pause| pause.in_force && !pause.ended);
        let count =
            |pause: &PauseStats| PauseCounts { in_flight: pause.in_flight, held: pause.held };
        let counts = in_force.map(|pause| (pause.id, count(&pause))).collect();
        PauseReport { version, counts }
    }

    /// Sends each new report to a channel. It never returns; dropping the future ends it.
    pub async fn report_to(mut self, reports: watch::Sender<PauseReport>) {
        loop {
            let current = self.report();
            reports.send_if_modified(|previous| {
                let is_new = *previous != current;
                *previous = current;
                is_new
            });
            tokio::select! {
                () = self.changed() => {}
                () = sleep(REPORT_INTERVAL) => {}
            }
        }
    }

    /// Returns the statistics of the pauses in force and of the latest finished ones.
    pub fn stats(&self) -> Vec<PauseStats> {
        self.registry.stats()
    }

    /// Waits for an urgent change: a new version, or a pause without earlier requests in flight.
    pub async fn changed(&mut self) {
        self.changes.changed().await.expect("the registry holds the sender");
    }
}

/// The interval for less urgent changes. People who watch a pause look about as often.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
