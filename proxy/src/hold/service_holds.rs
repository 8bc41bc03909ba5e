//! Holds that tasks ask for: requests for a key wait for some seconds.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

/// The longest hold.
pub(crate) const SERVICE_HOLD_MAX: Duration = Duration::from_secs(60);

/// The most keys on hold.
const KEYS_MAX: usize = 10_000;

/// The keys whose requests wait, of all workers.
#[derive(Debug, Default)]
pub(crate) struct ServiceHolds {
    /// Nearly every request reads only this.
    is_any: AtomicBool,
    keys: Mutex<HeldKeys>,
}

#[derive(Debug, Default)]
struct HeldKeys {
    /// By job or pool, and key. Requests to a pool have none.
    ends: HashMap<(JobName, Option<SliceKey>), Instant>,
    /// The latest of them.
    last_end: Option<Instant>,
}

impl ServiceHolds {
    /// Holds later requests for a key, in place of an earlier hold. Returns false if there are too
    /// many.
    pub(crate) fn set(&self, job: &JobName, key: Option<SliceKey>, length: Duration) -> bool {
        let now = Instant::now();
        let mut keys = lock(&self.keys);
        let hold_key = (job.clone(), key);
        if length.is_zero() {
            keys.ends.remove(&hold_key);
            return true;
        }
        if keys.ends.len() >= KEYS_MAX && !keys.ends.contains_key(&hold_key) {
            keys.ends.retain(|_, end| *end > now);
            if keys.ends.len() >= KEYS_MAX {
                return false;
            }
        }
        let end = now + length.min(SERVICE_HOLD_MAX);
        keys.ends.insert(hold_key, end);
        keys.last_end = keys.last_end.max(Some(end));
        self.is_any.store(true, Relaxed);
        true
    }

    /// Returns how long a request for a key must wait.
    pub(crate) fn left(&self, job: &JobName, key: Option<SliceKey>) -> Option<Duration> {
        if !self.is_any.load(Relaxed) {
            return None;
        }
        let now = Instant::now();
        let mut keys = lock(&self.keys);
        if keys.last_end.is_none_or(|end| end <= now) {
            *keys = HeldKeys::default();
            self.is_any.store(false, Relaxed);
        }
        let end = keys.ends.get(&(job.clone(), key))?;
        Some(end.saturating_duration_since(now)).filter(|left| !left.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hold_ends_by_itself() {
        let holds = ServiceHolds::default();
        let job = "kv".parse().unwrap();
        let second = Duration::from_secs(1);
        let left = |key| holds.left(&job, Some(SliceKey(key)));
        assert!(holds.set(&job, Some(SliceKey(1)), 5 * second));
        assert!(holds.set(&job, Some(SliceKey(2)), 2 * second));
        advance(second).await;
        assert_eq!((left(1), left(2), left(3)), (Some(4 * second), Some(second), None));
        assert!(holds.set(&job, Some(SliceKey(1)), Duration::ZERO));
        assert_eq!(left(1), None);
        for key in 3..=KEYS_MAX as u64 + 1 {
            assert!(holds.set(&job, Some(SliceKey(key)), second), "{key}");
        }
        assert!(!holds.set(&job, Some(SliceKey(0)), second), "there are too many");
        assert!(holds.set(&job, Some(SliceKey(3)), 90 * second), "this one is known");
        assert_eq!(left(3), Some(SERVICE_HOLD_MAX));
        advance(SERVICE_HOLD_MAX).await;
        assert_eq!(left(3), None);
        assert!(!holds.is_any.load(Relaxed) && lock(&holds.keys).ends.is_empty());
    }
}
