//! Health reports of a task that stands for another process, as the agent's tasks do.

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
}
