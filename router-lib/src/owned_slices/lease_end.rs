//! The end of a session's lease, as every check reads it. It can be extended until it has passed,
//! and never after that.

use std::sync::atomic::{AtomicU64, Ordering};

use mandoline_core::model::task::SessionId;
use mandoline_core::model::time::Time;

use crate::boot_clock::LeaseClock;

/// A time in the past on every machine.
const ENDED: u64 = 1;

/// The end of a session's lease, shared by all its views and guards.
#[derive(Debug)]
pub(crate) struct LeaseEnd {
    pub(crate) session: SessionId,
    /// Nanoseconds of the lease clock; 0 before the first grant.
    until: AtomicU64,
    clock: LeaseClock,
}

impl LeaseEnd {
    /// Makes the lease of a new session. It needs a grant first.
    pub(crate) fn leased(session: SessionId) -> Self {
        Self::leased_by(LeaseClock::default(), session)
    }

    /// Makes the lease of a new session, measured by `clock`.
    pub(crate) const fn leased_by(clock: LeaseClock, session: SessionId) -> Self {
        Self { session, until: AtomicU64::new(0), clock }
    }

    /// Returns the time of the lease clock.
    pub(crate) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Extends the lease. Returns false if a check has already found it expired.
    #[must_use]
    pub(crate) fn extend(&self, until: Time) -> bool {
        let later = |old| (old != ENDED).then(|| until.as_nanos().max(old));
        self.until.fetch_update(Ordering::AcqRel, Ordering::Acquire, later).is_ok()
    }

    /// Ends the lease for good. The next session has its own.
    pub(crate) fn end(&self) {
        self.until.store(ENDED, Ordering::Release);
    }

    /// Returns true if the session may serve now, and `limit` has not passed either. The first
    /// check after the end of the lease ends it for good, so that later checks agree.
    pub(crate) fn may_serve(&self, limit: u64) -> bool {
        let mut until = self.until.load(Ordering::Acquire);
        loop {
            let now = self.clock.now().as_nanos();
            if now < until {
                return now < limit;
            }
            if until <= ENDED {
                return false;
            }
            match self.until.compare_exchange(until, ENDED, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => return false,
                // The lease was extended in between.
                Err(newer) => until = newer,
            }
        }
    }

    /// Returns the end of the lease, as far as is known.
    pub(crate) fn time(&self) -> Time {
        Time::from_nanos(self.until.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::boot_clock;

    #[test]
    fn it_holds_from_the_first_grant_to_its_end_and_no_limit_lies_beyond() {
        let lease_end = LeaseEnd::leased(SessionId(1));
        assert!(!lease_end.may_serve(u64::MAX));
        assert!(lease_end.extend(boot_clock::now() + Duration::from_secs(60)));
        assert!(lease_end.may_serve(u64::MAX) && !lease_end.may_serve(0));
        assert!(lease_end.extend(Time::from_nanos(2)));
        assert!(lease_end.may_serve(u64::MAX), "it is never shortened");
        lease_end.end();
        assert!(
            !lease_end.may_serve(u64::MAX)
                && !lease_end.extend(boot_clock::now() + Duration::from_secs(60))
        );
    }

    #[test]
    fn what_was_denied_once_is_never_extended() {
        let lease_end = LeaseEnd::leased(SessionId(1));
        assert!(lease_end.extend(boot_clock::now()));
        assert!(!lease_end.may_serve(u64::MAX));
        assert!(!lease_end.extend(boot_clock::now() + Duration::from_secs(60)));
        assert!(!lease_end.may_serve(u64::MAX));
    }
}
