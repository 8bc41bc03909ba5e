//! Health reports of a task that stands for another process, as the agent's tasks do.

use std::sync::atomic::Ordering;

pub use mandoline_core::leader::health::Health;
use tokio::time::Instant;

use crate::slicelet::Slicelet;

#[doc(hidden)]
impl Slicelet {
    /// Reports the result of a health check that `began` at this time. Call this after every check.
    /// The leader moves the slices of an unhealthy task only to tasks that pass their checks
    /// meanwhile. So if all tasks are unhealthy, all keep their slices.
    pub fn report_health(&self, health: Health, began: Instant) {
        self.control.health.send_replace(Some((health, began)));
    }

    /// Returns true if the leader runs a version that takes no health reports. An unhealthy task
    /// then keeps its slices until it shuts down.
    pub fn leader_ignores_health(&self) -> bool {
        self.control.leader_ignores_health.load(Ordering::Relaxed)
    }
}
