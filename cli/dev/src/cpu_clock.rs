//! This thread's CPU time, so that other processes do not disturb measurements.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns this thread's CPU time so far.
pub fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    // Neither part is negative on this clock.
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}
