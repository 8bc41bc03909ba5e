//! The clock of the machine, for people and for the order of clusters. Decisions of the leader use
//! another clock.

use std::time::SystemTime;

use mandoline_core::model::wall_time::WallTime;
use mandoline_proto::flags::millis;

/// Returns the time by the clock of this machine.
pub fn wall_time() -> WallTime {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    WallTime::from_millis(since_1970.map_or(0, millis))
}
