//! Follows a subject of all proxies, such as the flags: one source after the other, and never back
//! to an older version.
//!
//! Unlike for assignments, there is no state machine here. A source that ends or fails is replaced
//! by the next one. So is a source that has lagged behind the leader for a while.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::time::Duration;

use mandoline_access::tls_advice::describe;
use mandoline_core::model::backoff::Backoff;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::task::Address;
use mandoline_core::model::time::jitter;
use mandoline_proto::error::WireError;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use tracing::{debug, info};

use crate::connect::{Connector, SourceChannel, is_access_refusal};

/// The timeout for a source to send its first message. A source that does not know the subject
/// stays silent.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest and the longest wait after a round without an answer.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// Versioned state that all proxies share.
pub trait Subject {
    /// The message that brings a new version, or a part of it.
    type Message;
    /// The longest time that a source may lag behind the leader. Each message must arrive within
    /// this time.
    const LAG_TIMEOUT: Duration;
    /// The consequence if servers refuse this process, for its log.
    const IF_REFUSED: &str;

    /// Begins to watch at a source, as this watcher.
    fn watch(
        &mut self,
        source: SourceChannel,
        watcher: String,
    ) -> impl Future<Output = Result<Streaming<Self::Message>, Status>> + Send;

    /// Applies a message, unless its version is not newer.
    fn take(&mut self, message: Self::Message) -> Result<(), WireError>;

    /// Returns the version that is known.
    fn version(&self) -> Option<Generation>;
}

/// Follows a subject.
#[derive(Debug)]
pub struct SubjectFollower<S> {
    /// Assigner nodes or distributors, all equally good.
    pub sources: Vec<Address>,
    /// The TLS and the token for the connections.
    pub connector: Connector,
    /// The name of this watcher, for the logs of the servers.
    pub watcher: String,
    /// The subject.
    pub subject: S,
    /// The leader's version, if it is known.
    pub newest: watch::Receiver<Generation>,
}

impl<S: Subject> SubjectFollower<S> {
    /// Follows until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.follow() => {}
        }
    }

    async fn follow(&mut self) {
        let mut prng = SplitMix64::seed_from_u64(RandomState::new().hash_one(&self.watcher));
        // A random start spreads watchers with the same list over its sources.
        let mut source_index = prng.random_range(0..self.sources.len().max(1) as u64) as usize;
        let mut backoff = BACKOFF;
        loop {
            let mut has_received = false;
            for _ in 0..self.sources.len() {
                let source = self.sources[source_index].clone();
                let why = self.listen(&source, &mut has_received).await;
                debug!(%source, error = why, "Stopped following this source");
                source_index = (source_index + 1) % self.sources.len();
                if has_received {
                    break;
                }
            }
            if has_received {
                backoff.reset();
            }
            sleep(jitter(&mut prng, backoff.pause())).await;
        }
    }

    /// Follows one source until it fails or lags, and returns the reason.
    async fn listen(&mut self, source: &Address, has_received: &mut bool) -> String {
        let connection = match self.connector.share(source).await {
            Ok(connection) => connection,
            Err(error) => return describe(&error),
        };
        let record_failure = |mut status: Status| {
            if is_access_refusal(&status) {
                let why = format!("{}; until then, {}", status.message(), S::IF_REFUSED);
                status = Status::new(status.code(), why);
            }
            connection.note_failure(&status);
            status.message().to_owned()
        };
        let watching = self.subject.watch(connection.channel.clone(), self.watcher.clone());
        let mut messages = match timeout(FIRST_MESSAGE_TIMEOUT, watching).await {
            Ok(Ok(messages)) => messages,
            Ok(Err(status)) => return record_failure(status),
            Err(_) => return format!("no answer within {FIRST_MESSAGE_TIMEOUT:?}"),
        };
        let mut is_first_message = true;
        loop {
            let message = tokio::select! {
                message = messages.message() => message,
                () = sleep(FIRST_MESSAGE_TIMEOUT), if is_first_message => {
                    return format!("it sent nothing within {FIRST_MESSAGE_TIMEOUT:?}");
                }
                () = wait_until_lagging(&mut self.newest, self.subject.version(), S::LAG_TIMEOUT) => {
                    info!(%source, "This source is behind the leader: trying another one");
                    return "it lags behind the leader".to_owned();
                }
            };
            let message = match message {
                Ok(Some(message)) => message,
                Ok(None) => {
                    connection.retire();
                    return "it ended the stream".to_owned();
                }
                Err(status) => return record_failure(status),
            };
            if let Err(error) = self.subject.take(message) {
                return format!("it sent an invalid message: {error}");
            }
            is_first_message = false;
            *has_received = true;
        }
    }
}

/// Waits until the leader has had a newer version for a while. Waits forever if the leader's
/// version is not updated.
async fn wait_until_lagging(
    newest: &mut watch::Receiver<Generation>,
    known: Option<Generation>,
    within: Duration,
) {
    if newest.wait_for(|newest| known.is_none_or(|known| known < *newest)).await.is_err() {
        std::future::pending::<()>().await;
    }
    sleep(within).await;
}
