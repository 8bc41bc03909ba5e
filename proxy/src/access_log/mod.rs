//! The access log: one line for every request, or for a share of them plus all failed and slow
//! ones.
//!
//! The worker formats the line when the request ends and hands it to a writer thread (`writer`). If
//! that thread falls behind, the worker drops the line. No request waits for a disk or a pipe.

pub mod timestamp;
pub mod format;
pub mod writer;

use std::time::{Duration, SystemTime};

use mandoline_core::model::spec::Ratio;
use rand::RngExt;
use rand_xoshiro::SplitMix64;

use crate::access_log::format::LogLineFormat;
use crate::access_log::writer::LogWriter;
use crate::request_record::{RequestInfo, RequestOutcome, RequestRecord};

/// The settings of the access log: requests to log, and format.
#[derive(Clone, Debug)]
pub struct AccessLog {
    /// The format of a line.
    pub format: LogLineFormat,
    /// The share of requests to log. Failed requests are always logged.
    pub share: Ratio,
    /// Requests that take at least this long are always logged.
    pub slow: Option<Duration>,
}

impl AccessLog {
    /// Logs every request.
    pub const fn new(format: LogLineFormat) -> Self {
        Self { format, share: Ratio::percent(100), slow: None }
    }

    /// Logs a request that has ended, if it is selected.
    pub(crate) fn log_request(
        &self,
        writer: &LogWriter,
        record: &RequestRecord,
        request: &RequestInfo,
        prng: &mut SplitMix64,
    ) {
        if self.should_log(record, prng) {
            writer.write(self.format.line(record, request, SystemTime::now()));
        }
    }

    fn should_log(&self, record: &RequestRecord, prng: &mut SplitMix64) -> bool {
        record.outcome == RequestOutcome::Failed
            || self.slow.is_some_and(|slow| record.duration >= slow)
            || prng.random_range(0..1_000_000_u32) < self.share.millionths()
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::generation::Generation;
    use rand::SeedableRng;

    use super::*;

    fn record(outcome: RequestOutcome, duration: Duration) -> RequestRecord {
        RequestRecord {
            route: None,
            key: None,
            generation: Generation::ZERO,
            first: None,
            last: None,
            first_try_right: true,
            tries: 1,
            status: Some(200),
            outcome,
            held: Duration::ZERO,
            upstream: Duration::ZERO,
            duration,
            bytes_out: 0,
        }
    }

    #[test]
    fn a_share_is_told_of_and_all_that_failed_or_were_slow() {
        let mut log = AccessLog::new(LogLineFormat::usual());
        let mut prng = SplitMix64::seed_from_u64(7);
        let quick = record(RequestOutcome::Answered, Duration::from_millis(1));
        let mut count_logged = |log: &AccessLog, record: &RequestRecord| {
            (0..10_000).filter(|_| log.should_log(record, &mut prng)).count()
        };
        assert_eq!(count_logged(&log, &quick), 10_000);
        log.share = Ratio::percent(10);
        let logged = count_logged(&log, &quick);
        assert!((900..1_100).contains(&logged), "{logged}");
        log.share = Ratio::percent(0);
        log.slow = Some(Duration::from_secs(1));
        assert_eq!(count_logged(&log, &quick), 0);
        assert_eq!(count_logged(&log, &record(RequestOutcome::Refused, Duration::ZERO)), 0);
        assert_eq!(count_logged(&log, &record(RequestOutcome::Failed, Duration::ZERO)), 10_000);
        assert_eq!(
            count_logged(&log, &record(RequestOutcome::Answered, Duration::from_secs(1))),
            10_000
        );
    }
}
