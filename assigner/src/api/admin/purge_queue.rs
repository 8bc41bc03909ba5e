//! Batches cache purges into the document that carries them to all proxies. Each change of the
//! document goes to all nodes and proxies, so purges that come within a short time are one change.

use std::time::Duration;

use mandoline_core::log::command::Command;
use mandoline_core::log::state::{ClusterState, CommandError, CommandReply};
use mandoline_core::proxies::document_store::{DocumentEdit, DocumentError};
use mandoline_core::proxies::documents::DocumentName;
use mandoline_core::proxies::purges::{
    PURGES_DOCUMENT, PURGES_MAX_BYTES, Purge, PurgeError, PurgeLog,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::api::admin::statuses::LeaderCallError;
use crate::raft::{Consensus, ProposeError};
use crate::wall_clock::wall_time;

/// The shortest time between two changes. Purges that come meanwhile wait for the next one, and
/// share it.
const CHANGE_EVERY: Duration = Duration::from_millis(100);
/// The most callers in one change. It also bounds the queue: if that is full, further callers wait.
const CALLERS_MAX: usize = 1_024;

/// The most bytes of several callers in one change. The document keeps or drops the purges of a
/// change together, and a proxy that misses some forgets all responses. So the document must hold
/// the purges of the last few changes.
const CHANGE_MAX_BYTES: usize = PURGES_MAX_BYTES / 4;

/// The purges that wait for the next change of the document.
pub(super) struct PurgeQueue {
    waiting: mpsc::Sender<WaitingPurges>,
    _writer: AbortOnDropHandle<()>,
}

/// The purges of one caller.
struct WaitingPurges {
    purges: Vec<Purge>,
    result_sender: oneshot::Sender<StoredPurges>,
}

/// The version of the document that has the purges. The outer error: they do not fit into it.
type StoredPurges = Result<Result<u64, ProposeError>, PurgeError>;

impl PurgeQueue {
    /// Starts to store purges. Ends with the queue.
    pub(super) fn new(consensus: Consensus) -> Self {
        let (waiting, queue) = mpsc::channel(CALLERS_MAX);
        Self { waiting, _writer: AbortOnDropHandle::new(tokio::spawn(run(consensus, queue))) }
    }

    /// Stores purges, and returns the version of the document that has them.
    pub(super) async fn store(&self, purges: Vec<Purge>) -> Result<u64, LeaderCallError> {
        let (result_sender, result_receiver) = oneshot::channel();
        // If the writer has ended, it drops the sender.
        drop(self.waiting.send(WaitingPurges { purges, result_sender }).await);
        let stored = result_receiver.await.unwrap_or(Ok(Err(ProposeError::Stopped)));
        Ok(stored.map_err(|error| Status::invalid_argument(error.to_string()))??)
    }
}

/// Stores the first purges at once, and all that come within the next moment together.
async fn run(consensus: Consensus, mut queue: mpsc::Receiver<WaitingPurges>) {
    let mut waiting = Vec::new();
    while !waiting.is_empty() || queue.recv_many(&mut waiting, CALLERS_MAX).await > 0 {
        let next = Instant::now() + CHANGE_EVERY;
        let batch_len = next_batch_len(&waiting);
        let purges = waiting[..batch_len].iter().flat_map(|caller| &caller.purges);
        let stored = store(&consensus, &purges.cloned().collect::<Vec<_>>()).await;
        for caller in waiting.drain(..batch_len) {
            // If the caller has gone, the purges hold all the same.
            drop(caller.result_sender.send(stored.clone()));
        }
        sleep_until(next).await;
    }
}

/// Returns how many callers share the next change.
fn next_batch_len(waiting: &[WaitingPurges]) -> usize {
    let mut budget_bytes = CHANGE_MAX_BYTES;
    let fits = |caller: &&WaitingPurges| {
        let length: usize = caller.purges.iter().map(|purge| purge.to_string().len()).sum();
        budget_bytes = budget_bytes.saturating_sub(length);
        budget_bytes > 0
    };
    waiting.iter().take_while(fits).count().max(1)
}

/// Stores purges in one change of the document.
async fn store(consensus: &Consensus, purges: &[Purge]) -> StoredPurges {
    loop {
        let edit = edit(&consensus.state(), purges.to_vec())?;
        return Ok(match consensus.propose(Command::EditDocument { edit }).await {
            Ok(applied) => match applied.reply {
                CommandReply::Version(version) => Ok(version),
                other => unreachable!("a document is answered by its version, not {other:?}"),
            },
            // Somebody has changed the document by hand.
            Err(ProposeError::Refused(CommandError::Document(DocumentError::Version {
                ..
            }))) => continue,
            Err(error) => Err(error),
        });
    }
}

/// Returns the change that adds purges to the document.
fn edit(state: &ClusterState, purges: Vec<Purge>) -> Result<DocumentEdit, PurgeError> {
    let name: DocumentName = PURGES_DOCUMENT.parse().expect("the name is valid");
    let newest = state.documents.newest(&name);
    let last = state.documents.histories.get(&name).and_then(|versions| versions.last());
    let last = last.map_or(0, |last| last.number);
    let log = newest.and_then(|newest| newest.text.as_ref()?.parse::<PurgeLog>().ok());
    // Somebody else may have changed the document. Without the earlier purges, proxies forget all
    // responses.
    let log = log.filter(|log| log.newest() == Some(last)).unwrap_or_default();
    Ok(DocumentEdit {
        name,
        text: Some(log.with(last + 1, purges)?.to_string().into()),
        if_version: Some(newest.map_or(0, |newest| newest.number)),
        set_at_ms: wall_time().as_millis(),
        why: "".into(),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::{Arc, Mutex};

    use futures_util::future::join_all;
    use mandoline_core::log::feature::Feature;
    use mandoline_core::model::node_id::NodeId;
    use mandoline_core::proxies::purges::PurgedResponses;
    use tokio::task::JoinSet;

    use super::*;
    use crate::raft::config::SnapshotSchedule;
    use crate::raft::tests::kit::{RaftTestCluster, until};

    fn purge(group: &str) -> Purge {
        Purge::new(None, PurgedResponses::Group(group.into())).unwrap()
    }

    /// Starts nodes that know documents, and a queue on each of them.
    async fn start(nodes: usize) -> (RaftTestCluster, Vec<Arc<PurgeQueue>>) {
        let mut cluster = RaftTestCluster::prepare(nodes, SnapshotSchedule::default());
        cluster.features = Feature::ALL;
        cluster.keep_disks_in_memory();
        cluster.all_up().await;
        let mut queues = Vec::new();
        for (_, node) in cluster.running() {
            let supports = |feature: &Feature| node.consensus.supports(*feature);
            until("all features", || Feature::ALL.iter().all(supports)).await;
            let consensus = node.consensus.clone();
            queues.push(Arc::new(node.spawn(async { PurgeQueue::new(consensus) }).await));
        }
        (cluster, queues)
    }

    /// Returns the versions and the purges of the document, as a node has it.
    fn stored(consensus: &Consensus) -> Vec<(u64, String)> {
        let state = consensus.state();
        let text = state.documents.newest(&PURGES_DOCUMENT.parse().unwrap()).unwrap().text.clone();
        let entry = |line: &str| {
            let (version, purge) = line.split_once(' ').unwrap();
            (version.parse().unwrap(), purge.to_owned())
        };
        text.unwrap().lines().map(entry).collect()
    }

    #[tokio::test]
    async fn many_purges_at_the_same_time_are_few_changes() {
        let (cluster, queues) = start(1).await;
        let consensus = &cluster.node(0).consensus;
        let applied = || consensus.status().applied.unwrap();
        let before = applied();
        let groups: Vec<String> = (0..200).map(|n| format!("g{n}")).collect();
        let answers = join_all(groups.iter().map(|group| queues[0].store(vec![purge(group)])));
        let versions = answers.await.into_iter().map(|version| version.ok().unwrap());
        let purges = groups.iter().map(|group| format!("* group {group}"));
        let expected: BTreeSet<_> = versions.zip(purges).collect();
        assert_eq!(stored(consensus).into_iter().collect::<BTreeSet<_>>(), expected);
        // On a busy machine, some of them come late.
        assert!(applied() - before <= 5, "{} changes", applied() - before);
    }

    #[tokio::test]
    async fn purges_that_do_not_fit_together_are_several_changes() {
        let (_cluster, queues) = start(1).await;
        let long = |bytes: usize| queues[0].store(vec![purge(&"x".repeat(bytes))]);
        let sizes = [20_000, 30_000, PURGES_MAX_BYTES, 30_000, 20_000];
        let fit: Vec<bool> = join_all(sizes.map(long)).await.iter().map(Result::is_ok).collect();
        assert_eq!(fit, [true, true, false, true, true]);
    }

    #[tokio::test]
    async fn the_document_has_the_purges_of_the_last_changes() {
        let (cluster, queues) = start(1).await;
        let long =
            |number: usize| queues[0].store(vec![purge(&format!("{number}{}", "x".repeat(5_000)))]);
        let answers = join_all((0..20).map(long)).await;
        assert!(answers.iter().all(Result::is_ok));
        let versions = stored(&cluster.node(0).consensus).into_iter().map(|(version, _)| version);
        assert!(versions.collect::<BTreeSet<_>>().len() >= 3);
    }

    #[tokio::test]
    async fn answered_purges_survive_changes_of_the_leader() {
        let (mut cluster, queues) = start(3).await;
        let result_receiver = Arc::new(Mutex::new(Vec::new()));
        let mut callers = JoinSet::new();
        for caller in 0..8 {
            let queues = queues.clone();
            let result_receiver = Arc::clone(&result_receiver);
            callers.spawn(async move {
                // All of them fit into the document.
                for group in (0..200).map(|number| format!("c{caller}-{number}")) {
                    for queue in queues.iter().cycle() {
                        if let Ok(version) = queue.store(vec![purge(&group)]).await {
                            result_receiver
                                .lock()
                                .unwrap()
                                .push((version, format!("* group {group}")));
                            break;
                        }
                    }
                }
            });
        }
        let more_answers = async || {
            let known = result_receiver.lock().unwrap().len();
            until("more answers", || result_receiver.lock().unwrap().len() > known + 10).await;
        };
        for _ in 0..3 {
            more_answers().await;
            let leader = cluster.leader().await;
            let consensus = cluster.node(leader).consensus.clone();
            let successor = NodeId((leader as u64 + 1) % 3 + 1);
            let transfer = async move { consensus.transfer_leader(successor).await };
            drop(cluster.node(leader).spawn(transfer).await);
        }
        more_answers().await;
        cluster.kill(cluster.leader().await);
        more_answers().await;
        callers.shutdown().await;
        let leader = cluster.node(cluster.leader().await);
        let consensus = leader.consensus.clone();
        leader.spawn(async move { consensus.confirm_leadership().await }).await.unwrap();
        let stored = stored(&leader.consensus);
        for purge in &*result_receiver.lock().unwrap() {
            assert!(stored.contains(purge), "{purge:?} was answered and is lost");
        }
    }
}
