//! The start and the stop of a node.

use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use mandoline_plumbing::lock::lock;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{Mutex as AsyncMutex, SetOnce, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::raft::address_book::AddressBook;
use crate::raft::bootstrap::restoring::check_restore;
use crate::raft::bootstrap::{self, RaftStartError};
use crate::raft::config::{Bootstrap, RaftConfig};
use crate::raft::disk::{self, RaftDisk, Storage};
use crate::raft::disk_writer::DiskWriter;
use crate::raft::failure::{FailureReporter, NodeFailure};
use crate::raft::first_entries::write_first_entries;
use crate::raft::foreign_calls::{ForeignCalls, StartKind, check_unmarked};
use crate::raft::leadership::{LEADER_TRANSFER_TIMEOUT, NEXT_LEADER_TIMEOUT, step_down};
use crate::raft::log::RaftLog;
use crate::raft::log_compaction::compact_log;
use crate::raft::membership_change::finish_interrupted_changes;
use crate::raft::node::RaftNode;
use crate::raft::peer::{OwnIdentity, PeerDialer};
use crate::raft::peer_reports::PeerReports;
use crate::raft::role::{RaftRole, publish_role};
use crate::raft::runner::{Raft, RaftRunner, openraft_config};
use crate::raft::state_machine::{ApplyListener, SnapshotStore, StateMachine, StateMachineLender};
use crate::raft::{Consensus, backup, member_poll};

impl Consensus {
    /// Opens a node's file and starts the node.
    ///
    /// Returns once the file is read and valid. A new node becomes a member after that. So serve
    /// [`Consensus::service`] on the peer port, because the other nodes must be able to ask for
    /// this node's identity. Watch [`Consensus::failed`] for a failure.
    ///
    /// `listener` receives every change, in order, beginning with the content of the disk. When
    /// `stop` is cancelled, the node transfers its leadership and stops, like [`Consensus::stop`].
    pub async fn start(
        config: RaftConfig,
        listener: ApplyListener,
        stop: CancellationToken,
    ) -> Result<Self, RaftStartError> {
        let (node, writer) = open_node(config, listener).await?;
        let (publisher, role) = watch::channel(RaftRole::Follower { leader: None });
        let (reporter, failed) = FailureReporter::new();
        let consensus = Self {
            node,
            role,
            failed,
            ending: CancellationToken::new(),
            tasks: TaskTracker::new(),
            writer: Arc::new(Mutex::new(Some(writer))),
            stopping: CancellationToken::new(),
            stopped: Arc::default(),
        };
        consensus.spawn_tasks(publisher, reporter);
        let stopping = consensus.clone();
        // This task ends by itself after `stop`, and has no holder, because it stops all other
        // tasks.
        drop(tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => stopping.stop().await,
                () = stopping.ending.cancelled() => {}
            }
        }));
        Ok(consensus)
    }

    fn spawn_tasks(&self, publisher: watch::Sender<RaftRole>, reporter: FailureReporter) {
        let node = || Arc::clone(&self.node);
        self.spawn(run_bootstrap(node(), reporter.clone()));
        self.spawn(write_first_entries(node(), self.role()));
        self.spawn(poll_members(node(), reporter.clone()));
        self.spawn(finish_interrupted_changes(node()));
        self.spawn(watch_disk(node(), reporter.clone()));
        self.spawn(watch_foreign_calls(node(), reporter.clone()));
        self.spawn(compact_log(node()));
        // This task publishes one more role when the node ends.
        self.tasks.spawn(publish_role(node(), publisher, reporter, self.ending.clone()));
    }

    /// Runs a task until the node ends.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.ending.clone().run_until_cancelled_owned(task));
    }

    /// Transfers the leadership if this node has it, then stops. All acknowledged data is on disk,
    /// and the file is closed.
    pub async fn stop(&self) {
        self.stopped.get_or_init(|| self.shut_down()).await;
    }

    /// Returns how long to wait for the name of the next leader, after this node's leadership has
    /// ended. A node that shuts down learns the name from its transfer. Any other node may be cut
    /// off, so its callers had better ask elsewhere soon.
    pub(crate) fn next_leader_timeout(&self) -> Duration {
        if self.stopping.is_cancelled() { LEADER_TRANSFER_TIMEOUT } else { NEXT_LEADER_TIMEOUT }
    }

    async fn shut_down(&self) {
        self.stopping.cancel();
        if let Some(raft) = self.node.raft.current() {
            step_down(&raft).await;
            if let Err(error) = raft.shutdown().await {
                tracing::warn!(%error, "Raft stopped with an error");
            }
        }
        self.ending.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.node.writer.close();
        let thread = lock(&self.writer).take();
        if let Some(thread) = thread {
            drop(tokio::task::spawn_blocking(move || thread.join()).await);
        }
    }
}

/// Opens the node's file and assembles the node. Returns it with the thread that writes to the
/// file.
async fn open_node(
    config: RaftConfig,
    listener: ApplyListener,
) -> Result<(Arc<RaftNode>, JoinHandle<()>), RaftStartError> {
    let RaftConfig {
        storage,
        member,
        bootstrap,
        timings,
        snapshots,
        transport,
        features,
        access_file,
    } = config;
    let founder = bootstrap::founder_index(&bootstrap, &member)?;
    let dir = match &storage {
        Storage::Dir(dir) => Some(dir.clone()),
        Storage::Backend(..) => None,
    };
    if let Some(dir) = &dir {
        check_unmarked(dir)?;
    }
    let backup = dir.as_deref().map(backup::pending).transpose()?.flatten();
    // Before the node's own file exists, so that another snapshot can be placed after a failure.
    if let (Some(file), Some(dir)) = (&backup, &dir)
        && !dir.join(disk::FILE).exists()
    {
        check_restore(file, &bootstrap, founder)?;
    }
    openraft_config(timings, snapshots).map_err(RaftStartError::Config)?;

    let open_result = tokio::task::spawn_blocking(move || RaftDisk::open(storage)).await;
    let (disk, contents) =
        open_result.map_err(|error| RaftStartError::Raft(error.to_string()))??;
    if contents.identity.is_none() && bootstrap == Bootstrap::Refuse {
        return Err(RaftStartError::Empty);
    }
    // After the founding, the file has no use.
    let is_founded = contents.last.is_some() || contents.snapshot.is_some();
    let backup = if is_founded { None } else { backup };
    if let Some(file) = &backup {
        check_restore(file, &bootstrap, founder)?;
    }
    let start_kind = match (&contents.identity, &bootstrap, &backup) {
        (Some(_), ..) => StartKind::Restart,
        (None, Bootstrap::Alone, None) => StartKind::FoundsAlone,
        (None, ..) => StartKind::Empty,
    };

    let disk = Arc::new(disk);
    let (writer, thread) = DiskWriter::start(disk.clone())?;
    let identity = OwnIdentity::default();
    if let Some(known) = &contents.identity {
        identity.set(known.clone());
    }
    let snapshot_store =
        SnapshotStore::new(disk.clone(), writer.clone(), contents.snapshot.clone());
    let machine = StateMachine::new(listener, snapshot_store);
    let state = machine.shared_state();
    let log = RaftLog::new(disk, writer.clone(), &contents, snapshots.bytes);

    let address_book = AddressBook::new(&bootstrap);
    let relay_dialer =
        PeerDialer::new(transport.clone(), identity.clone(), AddressBook::new(&bootstrap));
    let dialer = Arc::new(PeerDialer::new(transport, identity.clone(), address_book));
    let machine = StateMachineLender::new(machine);
    let peer_reports = Arc::new(PeerReports::default());
    let raft = RaftRunner::new(
        timings,
        snapshots,
        log.clone(),
        dialer.clone(),
        peer_reports.clone(),
        machine,
    );

    let node = Arc::new(RaftNode {
        member,
        bootstrap,
        backup,
        features: features.iter().copied().collect(),
        access_file,
        identity,
        dialer,
        relay_dialer,
        peer_reports,
        foreign_calls: ForeignCalls::new(start_kind, dir),
        state,
        writer,
        log,
        log_verified: SetOnce::new(),
        leader_contact: watch::Sender::new(None),
        raft,
        membership_lock: AsyncMutex::new(()),
    });
    if let Some(identity) = contents.identity {
        node.adopt_identity(identity).await?;
    }
    Ok((node, thread))
}

/// Makes the node a member, and reports the reason if that fails.
async fn run_bootstrap(node: Arc<RaftNode>, reporter: FailureReporter) {
    if let Err(error) = bootstrap::run(node).await {
        tracing::error!(%error, "The node failed to start");
        reporter.report(NodeFailure::Start(Arc::new(error)));
    }
}

/// Polls the other members until the node fails.
async fn poll_members(node: Arc<RaftNode>, reporter: FailureReporter) {
    let Err(error) = member_poll::run(node).await;
    tracing::error!(%error, "The node failed and is stopping");
    reporter.report(NodeFailure::Start(Arc::new(error)));
}

/// Reports that the node has founded a second cluster by mistake.
async fn watch_foreign_calls(node: Arc<RaftNode>, reporter: FailureReporter) {
    let has_others =
        |raft: Raft| raft.metrics().borrow_watched().membership_config.nodes().count() > 1;
    let is_alone = || !node.raft.current().is_some_and(has_others);
    let error = node.foreign_calls.until_second_cluster(is_alone).await;
    reporter.report(NodeFailure::Start(Arc::new(error.into())));
}

/// Reports a failure of the disk.
async fn watch_disk(node: Arc<RaftNode>, reporter: FailureReporter) {
    let mut failed = node.writer.failed();
    let Ok(error) = failed.wait_for(Option::is_some).await.map(|error| error.clone()) else {
        return std::future::pending().await;
    };
    reporter.report(NodeFailure::Disk(error.expect("`wait_for` found a value")));
}
