//! Calls from the nodes of another cluster. They are refused, and operators get an alarm.
//!
//! One case is worse. A node that has lost its disk starts with `--init` again, and founds a second
//! cluster at a member's address. Tasks of both clusters would own the same keys. So such a node
//! stops as soon as its old leader calls, and marks its data directory.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::data_dir;

/// How long after the founding a call shows that it was a mistake. A leader calls its members many
/// times a second. An older cluster may have data of its own, and the caller may be the one that is
/// wrong.
const MISTAKE_WITHIN: Duration = Duration::from_secs(60);
/// The file that marks a data directory. It has the id of the other cluster, only for the error.
const MARK: &str = "second-cluster";
/// The empty file whose age is that of a cluster that this node founded alone.
const FOUNDED: &str = "founded-alone";

/// How a node begins.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StartKind {
    /// It founds a cluster alone and without a snapshot.
    FoundsAlone,
    /// It has an empty disk, and joins, restores or founds with others.
    Empty,
    /// It has the data of an earlier run.
    Restart,
}

/// A call from a node of another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignCall {
    /// The caller's cluster, as it names it.
    pub cluster: String,
    /// The caller's address.
    pub from: Option<IpAddr>,
    /// When it came.
    pub at: Instant,
    /// Whether it came from a proven node that leads, and that takes this node for its member.
    pub claims_member: bool,
}

/// The latest foreign call, and what makes one fatal.
#[derive(Debug)]
pub(crate) struct ForeignCalls {
    latest: watch::Sender<Option<ForeignCall>>,
    /// Until when a call may show that the founding was a mistake.
    fatal_until: Option<Instant>,
    dir: Option<PathBuf>,
}

/// This node has founded a second cluster by mistake.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "this node has founded a second cluster by --init: the leader of cluster {cluster} calls it as a member, so it has \
     probably lost its disk. Empty its data directory, and start it with `--join PEER_ADDRESS` of a running node in place \
     of --init. If you do want a new cluster here, first remove this node from the other one: `mandoline cluster remove`"
)]
pub struct SecondCluster {
    /// The cluster that the node belongs to.
    cluster: String,
}

impl ForeignCalls {
    /// Starts without calls.
    pub(crate) fn new(start_kind: StartKind, dir: Option<PathBuf>) -> Self {
        // Without the file, only a restart within the first minute goes unnoticed.
        let file = dir.as_ref().map(|dir| dir.join(FOUNDED));
        let age = match start_kind {
            StartKind::FoundsAlone => {
                if let Some(file) = file {
                    drop(File::create(file));
                }
                Some(Duration::ZERO)
            }
            StartKind::Empty => {
                if let Some(file) = file {
                    drop(std::fs::remove_file(file));
                }
                None
            }
            StartKind::Restart => {
                file.and_then(|file| file.metadata().ok()?.modified().ok()?.elapsed().ok())
            }
        };
        let fatal_until = age.map(|age| Instant::now() + MISTAKE_WITHIN.saturating_sub(age));
        Self { latest: watch::Sender::new(None), fatal_until, dir }
    }

    /// Records a call.
    pub(crate) fn note(&self, call: ForeignCall) {
        self.latest.send_replace(Some(call));
    }

    /// Returns the latest call.
    pub(crate) fn latest(&self) -> Option<ForeignCall> {
        self.latest.borrow().clone()
    }

    /// Waits for a call that shows this cluster to be a second one, and marks the data directory.
    /// Usually waits forever.
    pub(crate) async fn until_second_cluster(&self, is_alone: impl Fn() -> bool) -> SecondCluster {
        let is_fatal = |call: &ForeignCall| {
            call.claims_member && self.fatal_until.is_some_and(|end| call.at < end) && is_alone()
        };
        let mut latest = self.latest.subscribe();
        let call = latest.wait_for(|call| call.as_ref().is_some_and(is_fatal)).await;
        let call = call.expect("the sender is a field").clone().expect("`wait_for` found a call");
        if let Some(Err(error)) = self.dir.as_deref().map(|dir| mark(dir, &call.cluster)) {
            tracing::error!(%error, "Could not mark the data directory: do not start this node with it again");
        }
        SecondCluster { cluster: call.cluster }
    }
}

fn mark(dir: &Path, cluster: &str) -> io::Result<()> {
    std::fs::write(dir.join(MARK), format!("{cluster}\n"))?;
    data_dir::sync(dir)
}

/// Refuses the data directory of a second cluster.
pub(crate) fn check_unmarked(dir: &Path) -> Result<(), SecondCluster> {
    match std::fs::read_to_string(dir.join(MARK)) {
        Ok(cluster) => Err(SecondCluster { cluster: cluster.trim().to_owned() }),
        // If the directory cannot be read, opening its database says why.
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_young_and_lone_founder_stops_for_a_leader_that_claims_it() {
        use StartKind::{Empty, FoundsAlone, Restart};
        for (runs, seconds, is_alone, claims_member, stops) in [
            (&[FoundsAlone][..], 59, true, true, true),
            (&[FoundsAlone, Restart], 1, true, true, true),
            (&[FoundsAlone, Restart], 61, true, true, false),
            (&[FoundsAlone, Empty, Restart], 1, true, true, false),
            (&[Empty], 1, true, true, false),
            (&[FoundsAlone], 61, true, true, false),
            (&[FoundsAlone], 1, false, true, false),
            (&[FoundsAlone], 1, true, false, false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let run = |start_kind: &StartKind| {
                ForeignCalls::new(*start_kind, Some(dir.path().to_owned()))
            };
            let calls = runs.iter().map(run).collect::<Vec<_>>().pop().unwrap();
            let at = Instant::now() + Duration::from_secs(seconds);
            calls.note(ForeignCall { cluster: "c0ffee".to_owned(), from: None, at, claims_member });
            let ended = calls.until_second_cluster(|| is_alone).now_or_never();
            assert_eq!((ended.is_some(), check_unmarked(dir.path()).is_err()), (stops, stops));
        }
    }
}
