//! Checks that a task's assigners are of one cluster, before it registers.
//!
//! Tasks with a list of two clusters would spread over both, and each cluster would give the same
//! key an owner. The task does not know yet whether its job is exclusive. So it tells the leader,
//! which then refuses it.
//!
//! The check cannot find a second cluster that does not answer at that moment.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mandoline_core::model::task::Address;
use mandoline_distributor::connect::Connector;
use tokio::time::{Instant, timeout};

/// The timeout for the answers. A registration waits this long for a node whose machine is down.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a result counts. A registration takes a few attempts.
const VALID_FOR: Duration = Duration::from_secs(5);
/// How long an answer counts. A node names no cluster during an election or a restart.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// The cluster that each assigner has named.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterCheck {
    at: Option<Instant>,
    /// The latest answer of each assigner, and its time.
    answers: BTreeMap<Address, (String, Instant)>,
}

impl ClusterCheck {
    /// Asks all assigners for their cluster. Only those with a leader answer, since no other can
    /// give out keys.
    pub(super) async fn run(mut self, connector: Connector, assigners: Vec<Address>) -> Self {
        let ask = async |address: &Address| {
            let cluster = async { connector.share(address).await.ok()?.cluster().await };
            Some((address.clone(), timeout(ANSWER_TIMEOUT, cluster).await.ok()??))
        };
        let answers = join_all(assigners.iter().map(ask)).await;
        self.note(Instant::now(), answers.into_iter().flatten());
        self
    }

    fn note(&mut self, now: Instant, answers: impl Iterator<Item = (Address, String)>) {
        self.at = Some(now);
        self.answers.retain(|_, (_, at)| now.duration_since(*at) < REMEMBERED_FOR);
        self.answers.extend(answers.map(|(address, cluster)| (address, (cluster, now))));
    }

    /// Returns two assigners of different clusters.
    pub(super) fn conflict(&self) -> Option<(&Address, &Address)> {
        let (first, (cluster, _)) = self.answers.first_key_value()?;
        let (second, _) = self.answers.iter().find(|(_, (other, _))| other != cluster)?;
        Some((first, second))
    }

    /// Warns of a conflict that the check before this one did not find.
    pub(super) fn warn_of_new_conflict(&self, before: &Self) {
        if let Some((one, other)) = self.conflict()
            && before.conflict().is_none()
        {
            tracing::warn!(
                %one, %other,
                "These assigners belong to different clusters: give all tasks and callers the addresses of one cluster"
            );
        }
    }

    /// Returns true if a registration needs a new check.
    pub(super) fn is_due(&self) -> bool {
        self.at.is_none_or(|at| at.elapsed() >= VALID_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conflict_outlasts_an_election_and_ends_with_another_answer_or_a_long_silence() {
        let start = Instant::now();
        let mut check = ClusterCheck::default();
        for (seconds, clusters, conflicts) in [
            (0, &["x", "y"][..], true),
            (5, &["x"], true),
            (10, &["x", "x"], false),
            (15, &["x", "y"], true),
            (75, &["x"], false),
        ] {
            let answers = ["a:1", "b:1"].iter().zip(clusters);
            let answers = answers.map(|(at, cluster)| (at.parse().unwrap(), (*cluster).to_owned()));
            check.note(start + Duration::from_secs(seconds), answers);
            assert_eq!(check.conflict().is_some(), conflicts, "after {seconds} s");
        }
    }
}
