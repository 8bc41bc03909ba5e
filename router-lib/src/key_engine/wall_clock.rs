//! The clock of alarms and of expiry.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mandoline_core::model::time::Time;
use mandoline_core::model::wall_time::WallTime;
#[cfg(feature = "keyed-without-drivers")]
use mandoline_core::owner::store::LAST_ALARM;

use crate::boot_clock::LeaseClock;

/// The system's date, or that of a test service.
#[derive(Clone, Debug, Default)]
pub struct WallClock(Option<(SystemTime, LeaseClock)>);

impl WallClock {
    /// Makes a clock that begins at the system's date, and then follows a test's clock.
    #[cfg(all(feature = "testing", feature = "keyed-without-drivers"))]
    pub(crate) fn following(clock: LeaseClock) -> Self {
        // Alarms have whole milliseconds, and a test expects them at their exact time.
        let start = UNIX_EPOCH + Self::default().now().since(WallTime::ZERO);
        Self(Some((start - clock.now().since(Time::ZERO), clock)))
    }

    pub(crate) fn system_time(&self) -> SystemTime {
        let manual =
            |(zero, clock): &(SystemTime, LeaseClock)| *zero + clock.now().since(Time::ZERO);
        self.0.as_ref().map_or_else(SystemTime::now, manual)
    }

    /// Returns the date, rounded down.
    pub fn now(&self) -> WallTime {
        WallTime::ZERO + since_1970(self.system_time())
    }
}

/// Converts the time of an alarm. It rounds up, so that the handler finds its time reached.
#[cfg(feature = "keyed-without-drivers")]
pub(crate) fn alarm_time(time: SystemTime) -> WallTime {
    let rounded_up = since_1970(time).saturating_add(Duration::from_nanos(999_999));
    LAST_ALARM.min(WallTime::ZERO + rounded_up)
}

fn since_1970(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}
