//! The state machine in the form that openraft needs. It applies committed commands to
//! `core::log::state::ClusterState` in order, and reports each change to one listener.
//!
//! The state is an `Arc` behind a lock that is held while one command is applied. Readers clone the
//! `Arc`. The next command copies the state only if a reader still holds it (`Arc::make_mut`). So a
//! state of many jobs is not copied for every command.
//!
//! The listener is a function, called in the order of the log, from the one task that applies
//! commands. It must be quick and must not wait. It publishes the change to the distributor's hub,
//! which never waits for a watcher. So no queue can grow between Raft and the hub.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use mandoline_core::log::command::{Command, LogEntry};
use mandoline_core::log::state::{ApplyResult, ClusterState, CommandError};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::delta::Delta;
use mandoline_core::model::name::JobName;
use mandoline_core::proxies::document_store::DocumentStore;
use mandoline_core::proxies::pause_flags::Flags;
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use prost::Message;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, watch};
use tokio::time::timeout;

use crate::incidents::{IncidentLog, SessionEnd};
use crate::raft::disk::{DiskWrite, PART_BYTES, RaftDisk, SNAPSHOT_FORMAT, check_snapshot};
use crate::raft::disk_writer::DiskWriter;
use crate::raft::record::{self, RecordKind};
use crate::raft::types::{LogId, Payload, RaftSnapshot, SnapshotMeta, StoredMembership, Types};
use crate::raft::wire::{self, SnapshotHeader};
use crate::wall_clock::wall_time;

/// The timeout for a Raft that has ended to finish its work. A command takes milliseconds, a
/// snapshot a second or two.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);

/// A committed change, in the order of the log.
#[derive(Clone, Debug)]
pub enum ApplyEvent {
    /// A command that concerns a job was applied.
    JobChanged {
        /// The index of the command in the log.
        index: u64,
        /// The change for watchers. `None` if only the spec or the stored loads changed.
        delta: Option<Delta>,
        /// The job's new assignment.
        assignment: Arc<Assignment>,
    },
    /// A job was deleted.
    JobDeleted {
        /// Its name.
        job: JobName,
    },
    /// The flags have changed.
    FlagsChanged {
        /// The new flags.
        flags: Arc<Flags>,
    },
    /// The documents have changed.
    DocumentsChanged {
        /// The new documents, with their earlier versions.
        documents: Arc<DocumentStore>,
    },
    /// The whole state was replaced. The node started from a snapshot, or received one because it
    /// was far behind.
    SnapshotInstalled {
        /// The new state.
        state: Arc<ClusterState>,
    },
}

/// Receives every event, in order. Called where commands are applied: it must be quick and must not
/// wait.
pub type ApplyListener = Box<dyn FnMut(ApplyEvent) + Send>;

/// The state as of the newest entry that this node has applied, and the position of that entry in
/// the log. Clones are cheap, and share the state with the state machine.
#[derive(Clone, Debug)]
pub(crate) struct AppliedState {
    state: Arc<Mutex<Arc<ClusterState>>>,
    newest: watch::Receiver<Option<LogId>>,
    pub(super) incidents: IncidentLog,
}

impl AppliedState {
    pub(crate) fn get(&self) -> Arc<ClusterState> {
        self.lock().clone()
    }

    /// Returns the newest entry that was applied.
    pub(crate) fn newest(&self) -> Option<LogId> {
        *self.newest.borrow()
    }

    /// Waits until the entry at `index` is applied. Returns false if the node stops first.
    pub(crate) async fn wait(&self, index: u64) -> bool {
        let mut newest = self.newest.clone();
        newest.wait_for(|newest| newest.is_some_and(|newest| newest.index >= index)).await.is_ok()
    }

    fn lock(&self) -> MutexGuard<'_, Arc<ClusterState>> {
        lock(&self.state)
    }
}

/// The state machine of one node.
pub(crate) struct StateMachine {
    state: AppliedState,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// This lock is never taken. It is here because openraft requires a state machine that is
    /// `Sync`.
    listener: Mutex<ApplyListener>,
    progress: watch::Sender<Option<LogId>>,
    snapshots: SnapshotStore,
}

/// Stores snapshots on disk, and reads them.
#[derive(Clone)]
pub(crate) struct SnapshotStore {
    disk: Arc<RaftDisk>,
    writer: DiskWriter,
    /// The header of the newest snapshot on disk. Its lock also keeps an older snapshot from
    /// replacing a newer one.
    head: Arc<AsyncMutex<Option<SnapshotHeader>>>,
}

impl StateMachine {
    /// Starts empty. openraft installs the snapshot and applies the committed entries after it.
    pub(crate) fn new(listener: ApplyListener, snapshots: SnapshotStore) -> Self {
        let (progress, newest) = watch::channel(None);
        let incidents = IncidentLog::new(wall_time());
        Self {
            state: AppliedState { state: Arc::default(), newest, incidents },
            applied: None,
            membership: StoredMembership::default(),
            listener: Mutex::new(listener),
            progress,
            snapshots,
        }
    }

    /// Returns the state for readers.
    pub(crate) fn shared_state(&self) -> AppliedState {
        self.state.clone()
    }

    fn notify(&mut self, event: ApplyEvent) {
        (self.listener.get_mut().unwrap_or_else(PoisonError::into_inner))(event);
    }

    fn apply_command(
        &mut self,
        index: u64,
        entry: Arc<LogEntry>,
    ) -> Result<ApplyResult, CommandError> {
        let job = job_of(&entry.command).cloned();
        let entry = Arc::unwrap_or_clone(entry);

        // The lock is released before the listener is called, so that readers never wait for it.
        let (result, assignment, flags, documents) = {
            let mut state = self.state.lock();
            let version = state.flags.version;
            let documents_version = state.documents.version;

            // An incident describes a session that the command removes, so we read it first.
            let incident = SessionEnd::of(&entry, &state);
            self.state.incidents.record_last_report(&entry, &state);
            let result = Arc::make_mut(&mut state).apply(entry);
            if let Some(incident) = incident {
                self.state.incidents.record(incident, &state);
            }

            let assignment =
                job.as_ref().and_then(|job| state.jobs.get(job).map(|job| job.assignment.clone()));
            let flags = (state.flags.version != version).then(|| Arc::clone(&state.flags));
            let documents = (state.documents.version != documents_version)
                .then(|| Arc::clone(&state.documents));
            (result, assignment, flags, documents)
        };

        if let Some(documents) = documents {
            self.notify(ApplyEvent::DocumentsChanged { documents });
        }
        if let Some(flags) = flags {
            self.notify(ApplyEvent::FlagsChanged { flags });
        }
        match (&result, assignment, job) {
            (Ok(ApplyResult { delta, .. }), Some(assignment), _) => {
                self.notify(ApplyEvent::JobChanged { index, delta: delta.clone(), assignment });
            }
            (Ok(_), None, Some(job)) => {
                self.state.incidents.retain_jobs(&self.state.get());
                self.notify(ApplyEvent::JobDeleted { job });
            }
            (Ok(_), None, None) | (Err(_), ..) => {}
        }
        result
    }
}

fn job_of(command: &Command) -> Option<&JobName> {
    match command {
        Command::FoundCluster { .. }
        | Command::MintNode
        | Command::EndHoldOff { .. }
        | Command::AddPause { .. }
        | Command::EndPause { .. }
        | Command::ClearPause { .. }
        | Command::EditDocument { .. }
        | Command::NoteChange { .. }
        | Command::NoteLastReport { .. }
        | Command::EnableFeature { .. } => None,
        Command::ApplyJob { spec, .. } => Some(&spec.name),
        Command::DeleteJob { job, .. }
        | Command::RemoveJob { job }
        | Command::Register { job, .. }
        | Command::Drain { job, .. }
        | Command::Undrain { job, .. }
        | Command::ReleaseReserved { job, .. }
        | Command::EndSession { job, .. }
        | Command::ApplyPlan { job, .. }
        | Command::ApplyTogether { job, .. }
        | Command::HandOff { job, .. }
        | Command::StoreLoads { job, .. }
        | Command::SetStore { job, .. }
        | Command::RecordDatabase { job, .. }
        | Command::Freeze { job }
        | Command::Unfreeze { job }
        | Command::Pin { job, .. }
        | Command::Unpin { job, .. }
        | Command::DeclareLost { job, .. }
        | Command::Quarantine { job, .. }
        | Command::EndQuarantine { job, .. } => Some(job),
    }
}

/// The state machine on loan to a Raft. It returns to its lender when the Raft ends.
pub(crate) type BorrowedStateMachine = OwnedMutexGuard<StateMachine>;

impl RaftStateMachine<Types> for BorrowedStateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let response = match entry.payload {
                Payload::Blank => None,
                Payload::Normal(command) => Some(self.apply_command(entry.log_id.index, command)),
                Payload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    None
                }
            };

            // The proposer is told last, so that it finds its change in the state and in the hub.
            self.applied = Some(entry.log_id);
            self.progress.send_replace(self.applied);
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let meta =
            SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        SnapshotBuilder { meta, state: self.state.get(), snapshots: self.snapshots.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let state = tokio::task::spawn_blocking({
            let bytes = snapshot.clone();
            move || decode(&bytes)
        });
        let state = Arc::new(state.await.map_err(io::Error::other)??);

        // The snapshot must be on disk before we use it, because Raft then discards the log that it
        // replaces.
        self.snapshots.save(meta, snapshot).await?;

        *self.state.lock() = state.clone();
        self.state.incidents.retain_jobs(&state);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.progress.send_replace(self.applied);
        self.notify(ApplyEvent::SnapshotInstalled { state });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        let disk = self.snapshots.disk.clone();
        let found = tokio::task::spawn_blocking(move || disk.snapshot())
            .await
            .map_err(io::Error::other)??;
        Ok(found.map(|(head, snapshot)| RaftSnapshot { meta: head.meta, snapshot }))
    }
}

/// Holds the state machine while no Raft has it.
pub(crate) struct StateMachineLender(Arc<AsyncMutex<StateMachine>>);

impl StateMachineLender {
    pub(crate) fn new(machine: StateMachine) -> Self {
        Self(Arc::new(AsyncMutex::new(machine)))
    }

    /// Lends the state machine to a new Raft, once the previous one has finished its work. Returns
    /// `None` after a timeout.
    pub(crate) async fn lend(&mut self) -> Option<BorrowedStateMachine> {
        timeout(RETURN_TIMEOUT, Arc::clone(&self.0).lock_owned()).await.ok()
    }
}

/// Makes a snapshot of the state at the time of the request.
pub(crate) struct SnapshotBuilder {
    meta: SnapshotMeta,
    state: Arc<ClusterState>,
    snapshots: SnapshotStore,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let state = self.state.clone();
        let encode = move || Bytes::from(pb::State::from(&*state).encode_to_vec());
        let snapshot = tokio::task::spawn_blocking(encode).await.map_err(io::Error::other)?;
        self.snapshots.save(&self.meta, snapshot.clone()).await?;
        Ok(RaftSnapshot { meta: self.meta.clone(), snapshot })
    }
}

impl SnapshotStore {
    pub(crate) fn new(
        disk: Arc<RaftDisk>,
        writer: DiskWriter,
        head: Option<SnapshotHeader>,
    ) -> Self {
        Self { disk, writer, head: Arc::new(AsyncMutex::new(head)) }
    }

    /// Writes a snapshot to disk and replaces the previous one, unless that is at least as new.
    async fn save(&self, meta: &SnapshotMeta, bytes: Bytes) -> io::Result<()> {
        let mut newest = self.head.lock().await;
        if newest.as_ref().is_some_and(|head| head.meta.last_log_id >= meta.last_log_id) {
            return Ok(());
        }
        let head = snapshot_header(meta.clone(), &bytes);
        self.writer.write_durably(snapshot_write(&head, &bytes)).await?;
        *newest = Some(head);
        Ok(())
    }
}

/// Returns the header of a snapshot.
pub(crate) fn snapshot_header(meta: SnapshotMeta, bytes: &[u8]) -> SnapshotHeader {
    let format = snapshot_format(bytes);
    let length = bytes.len() as u64;
    SnapshotHeader { format, meta, length, checksum: record::snapshot_checksum(bytes) }
}

/// Returns the format of a state. A stored state from before the first feature keeps the format 1.
fn snapshot_format(bytes: &[u8]) -> u32 {
    let features = pb::StateFeatures::decode(bytes).map_or_else(|_| Vec::new(), |it| it.features);
    if features.is_empty() { 1 } else { SNAPSHOT_FORMAT }
}

/// Returns the disk write for a snapshot.
pub(crate) fn snapshot_write(head: &SnapshotHeader, bytes: &[u8]) -> DiskWrite {
    let part = |(number, part)| record::seal_bytes(RecordKind::SnapshotPart, number, part);
    let parts = (0_u64..).zip(bytes.chunks(PART_BYTES)).map(part).collect();
    DiskWrite::Snapshot {
        head: record::seal(RecordKind::SnapshotHead, 0, &wire::pb_head(head, None)),
        parts,
    }
}

/// Checks a snapshot from a peer, so that a bad one is rejected before it reaches Raft.
pub(crate) fn check_received_snapshot(head: &SnapshotHeader, bytes: &[u8]) -> Result<(), String> {
    if head.format > SNAPSHOT_FORMAT {
        return Err(format!(
            "it has format {}, but this version reads formats up to {SNAPSHOT_FORMAT}",
            head.format
        ));
    }
    check_snapshot(head, bytes)?;
    decode(bytes).map(drop).map_err(|error| error.to_string())
}

fn decode(bytes: &[u8]) -> io::Result<ClusterState> {
    let bad = |error: String| {
        io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot: {error}"))
    };
    let wire = pb::State::decode(bytes).map_err(|error| bad(error.to_string()))?;
    ClusterState::try_from(wire).map_err(|error| bad(error.to_string()))
}
