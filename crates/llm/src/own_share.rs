//! Guesses whether a router is the only one, by its share of the requests that the servers report.

/// The recent reports of busy servers, and the sum of this router's shares of their requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OwnShare {
    reports: f64,
    shares: f64,
}

impl OwnShare {
    /// Records that a server has `all` requests, while this router has `own` there.
    pub(crate) fn record(&mut self, own: u64, all: u64) {
        if all > 0 {
            // Each report has one vote, so one wrong server does not decide.
            self.reports = self.reports * DECAY + 1.0;
            self.shares = self.shares * DECAY + own.min(all) as f64 / all as f64;
        }
    }

    pub(crate) fn is_alone(self) -> bool {
        self.reports >= REPORTS_MIN && self.shares >= ALONE_SHARE * self.reports
    }
}

/// A router with this share of all requests is alone. With two routers, each has about half.
const ALONE_SHARE: f64 = 0.75;
/// The minimum number of reports for a guess.
const REPORTS_MIN: f64 = 30.0;
/// The last two hundred reports count.
const DECAY: f64 = 0.995;
