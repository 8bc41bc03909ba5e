//! Polling with a timeout.

use std::time::Duration;

use tokio::time::Instant;

/// After this time something hangs. Nothing here takes that long, even if all tests share two slow
/// cores.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The interval at which async code polls another process. A bench's times are at most this much
/// too high.
pub(crate) const POLL_EVERY: Duration = Duration::from_millis(5);

/// Waits until `poll` returns something.
pub fn until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "waited {TEST_TIMEOUT:?} for {what}");
        pause();
    }
}

/// Pauses between two polls of another process.
pub(crate) fn pause() {
    std::thread::park_timeout(Duration::from_millis(20));
}

/// Pauses between two polls of state in this process. A busy loop would take a core from the
/// threads that it waits for.
pub async fn next_poll() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

/// Polls until `poll` returns something, for state in this process without a notification.
pub async fn eventually<T>(what: &str, poll: impl Fn() -> Option<T>) -> T {
    let found = async {
        loop {
            if let Some(found) = poll() {
                return found;
            }
            next_poll().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, found)
        .await
        .unwrap_or_else(|_| panic!("there never was {what}"))
}
