//! The `Date` header of responses, which has a resolution of one second.

use std::cell::RefCell;
use std::time::{Duration, UNIX_EPOCH};

use http::header::HeaderValue;
use httpdate::fmt_http_date;
use rustix::time::{ClockId, clock_gettime};

/// The date, formatted once a second.
#[derive(Default)]
pub(crate) struct DateHeader(RefCell<Option<(i64, HeaderValue)>>);

impl DateHeader {
    pub(crate) fn now(&self) -> HeaderValue {
        let second = clock_gettime(CLOCK).tv_sec;
        let mut latest = self.0.borrow_mut();
        match &*latest {
            Some((of, date)) if *of == second => date.clone(),
            _ => {
                let since = Duration::from_secs(u64::try_from(second).unwrap_or(0));
                let date = fmt_http_date(UNIX_EPOCH + since);
                let date = HeaderValue::try_from(date).expect("a date fits a header");
                *latest = Some((second, date.clone()));
                date
            }
        }
    }
}

/// Linux's coarse clock lags by some milliseconds, and costs a tenth of an exact one.
#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::RealtimeCoarse;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::Realtime;
