//! Checks that a task's assigners are of one cluster, before it registers.
//!
//! Tasks with a list of two clusters would spread over both, and each cluster would give the same key an owner. The task
//! does not know yet whether its job is exclusive. So it tells the leader, which then refuses it.

use std::time::Duration;

use futures_util::future::join_all;
use mandoline_core::task::Address;
use mandoline_distributor::connect::Connector;
use tokio::time::{Instant, timeout};

/// The timeout for the answers. A registration waits this long for a node whose machine is down.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a result counts. A registration takes a few attempts.
const VALID_FOR: Duration = Duration::from_secs(5);

/// The result of the latest check.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterCheck {
    at: Option<Instant>,
    /// Two assigners of different clusters.
    pub(super) conflict: Option<(Address, Address)>,
}

impl ClusterCheck {
    /// Asks all assigners for their cluster. Only those with a leader count, since no other can give out keys.
    pub(super) async fn run(connector: Connector, assigners: Vec<Address>) -> Self {
        let ask = async |address: &Address| {
            let cluster = async { connector.share(address).await.ok()?.cluster().await };
            Some((address.clone(), timeout(ANSWER_TIMEOUT, cluster).await.ok()??))
        };
        let mut answers = join_all(assigners.iter().map(ask)).await.into_iter().flatten();
        let conflict = answers.next().and_then(|(first, cluster)| {
            answers.find(|(_, other)| *other != cluster).map(|(second, _)| (first, second))
        });
        Self { at: Some(Instant::now()), conflict }
    }

    /// Returns true if a registration needs a new check.
    pub(super) fn is_due(&self) -> bool {
        self.at.is_none_or(|at| at.elapsed() >= VALID_FOR)
    }
}
