//! The backoff between connections to the API server.

use std::time::Duration;

use mandoline_core::model::backoff::Backoff;
use tokio::time::{Instant, sleep};

/// The pauses between connections. They grow until a connection is stable.
pub(super) struct ReconnectDelay {
    /// The beginning of the last connection.
    began: Instant,
    /// `None` if the next connection may begin at once.
    backoff: Option<Backoff>,
}

impl ReconnectDelay {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), backoff: None }
    }

    /// Waits until the next connection may begin.
    pub(super) async fn wait(&mut self) {
        if self.was_stable() {
            self.backoff = None;
        }
        match &mut self.backoff {
            Some(backoff) => sleep(backoff.pause()).await,
            None => self.backoff = Some(Backoff::new(PAUSE_MIN, PAUSE_MAX)),
        }
        self.began = Instant::now();
    }

    /// Returns true if the last connection has outlasted the longest pause.
    pub(super) fn was_stable(&self) -> bool {
        self.began.elapsed() > PAUSE_MAX
    }
}

const PAUSE_MIN: Duration = Duration::from_millis(500);
/// Short enough that a new pod soon gets keys once the API server is back.
const PAUSE_MAX: Duration = Duration::from_secs(30);
