//! The keys that verify an issuer's tokens. Issuers rotate their keys, so a `KeyFetcher` refreshes
//! them periodically, and sooner if a token names an unknown key.

use std::sync::Arc;
use std::time::Duration;

use mandoline_identity::key_set::KeySet;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

/// The keys of an issuer. All clones share them.
#[derive(Clone, Debug)]
pub struct TokenKeys {
    latest: watch::Receiver<FetchedKeys>,
    shared: Arc<FetchRequests>,
}

/// The keys as last fetched.
#[derive(Clone, Debug, Default)]
struct FetchedKeys {
    /// None before the first success. A later failure leaves the keys in force.
    keys: Option<Arc<KeySet>>,
    /// The end of the latest attempt.
    last_attempt: Option<Instant>,
    failures: u64,
}

#[derive(Debug)]
struct FetchRequests {
    min_interval: Duration,
    requested: Notify,
}

/// The side that fetches the keys.
pub struct KeyFetcher {
    latest: watch::Sender<FetchedKeys>,
    shared: Arc<FetchRequests>,
}

/// The shortest time between two fetches. Anyone can send tokens that name unknown keys, and the
/// issuer must not suffer from it.
pub const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// The longest time between two fetches, so that a withdrawn key does not count for longer.
const FETCH_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// The longest time that a request waits for keys.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);

impl TokenKeys {
    /// Creates keys that do not change.
    pub fn fixed(keys: KeySet) -> Self {
        let (fixed, fetcher) = Self::fetched(Duration::MAX);
        fetcher.publish(Some(keys));
        fixed
    }

    /// Creates keys that `KeyFetcher` fetches, at least `min_interval` apart.
    pub fn fetched(min_interval: Duration) -> (Self, KeyFetcher) {
        let (sender, latest) = watch::channel(FetchedKeys::default());
        let shared = Arc::new(FetchRequests { min_interval, requested: Notify::new() });
        (Self { latest, shared: Arc::clone(&shared) }, KeyFetcher { latest: sender, shared })
    }

    /// Returns the keys, if any are known.
    pub fn current(&self) -> Option<Arc<KeySet>> {
        self.latest.borrow().keys.clone()
    }

    /// Marks the current keys as seen by this clone.
    pub fn mark_seen(&mut self) {
        self.latest.mark_unchanged();
    }

    /// Waits for keys that are newer than the marked ones. Returns false if there will be none for
    /// now.
    pub async fn wait_for_newer(&mut self) -> bool {
        let last_attempt = self.latest.borrow().last_attempt;
        if self.latest.has_changed().unwrap_or(false) {
            return true;
        }
        if last_attempt
            .is_some_and(|last_attempt| last_attempt.elapsed() < self.shared.min_interval)
        {
            return false;
        }
        self.shared.requested.notify_one();
        matches!(timeout(WAIT_TIMEOUT, self.latest.changed()).await, Ok(Ok(())))
    }

    /// Returns the number of failed fetches.
    pub fn failures(&self) -> u64 {
        self.latest.borrow().failures
    }
}

impl KeyFetcher {
    /// Publishes the result of a fetch. After a failure the old keys stay in force.
    pub fn publish(&self, keys: Option<KeySet>) {
        self.latest.send_modify(|known| {
            known.last_attempt = Some(Instant::now());
            match keys {
                Some(keys) => known.keys = Some(Arc::new(keys)),
                None => known.failures += 1,
            }
        });
    }

    /// Waits until the next fetch is due. Returns false once all `TokenKeys` are dropped.
    pub async fn wait_until_due(&self) -> bool {
        let min_interval = self.shared.min_interval;
        let interval =
            if self.latest.borrow().keys.is_some() { FETCH_INTERVAL_MAX } else { min_interval };
        let on_request = async {
            tokio::time::sleep(min_interval).await;
            self.shared.requested.notified().await;
        };
        tokio::select! {
            () = self.latest.closed() => false,
            () = tokio::time::sleep(interval) => true,
            () = on_request => true,
        }
    }
}
