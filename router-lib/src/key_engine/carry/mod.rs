//! A key's state moves with the key.
//!
//! That is a part of the eviction in a planned move, when the keys are closed and have no requests:
//!
//! 1. The owner exports each key, and offers the states to the next owner as a batch.
//! 2. The next owner pulls the batch by the library's state transfer, and imports each key.
//! 3. The owner evicts the keys that were taken, and restores them if they stay after all.
//! 4. The keys move as usual.
//!
//! The rules of both sides are in `core::key_table`. The files here do the I/O.

mod limits;
mod priority;
mod peers;
mod calls;
mod pull;
mod receive;
mod group;
mod outbox;
mod send;
mod restore;
mod probe;
mod snapshot;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::model::abilities::{PeerTransport, TaskState};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Task;
use mandoline_core::owner::key_capacity::MoveSpeed;
use mandoline_core::owner::store::Store;
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb::KeyCall;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::key_engine::carry::calls::{Calls, classify};
use crate::key_engine::carry::group::Member;
use crate::key_engine::carry::outbox::Outbox;
use crate::key_engine::carry::peers::Peers;
use crate::key_engine::carry::priority::WaitingRequest;
use crate::key_engine::carry::probe::probe_keys;
use crate::key_engine::carry::receive::Receiver;
use crate::key_engine::carry::restore::restore_copies;
use crate::key_engine::carry::send::Sender;
use crate::key_engine::carry::snapshot::take_snapshots;
use crate::key_engine::loaded_keys::LoadedKeys;
use crate::key_engine::saver::Saver;
use crate::slicelet::Builder;

pub use crate::key_engine::carry::calls::{AnswerCall, CALL_MAX_BYTES, CallError};
pub use crate::key_engine::carry::group::PeerGroup;

/// The time between two searches for keys whose move was cancelled. No request waits for that.
const SWEEP_EVERY: Duration = Duration::from_millis(250);

/// How a task reaches the other tasks of its job.
pub struct CarryConfig {
    /// The job.
    pub job: JobName,
    /// The connector for tasks that use TLS.
    pub connector: Connector,
    /// Whether other tasks have to use TLS for this one.
    pub has_tls: bool,
    /// The engines that share this one's process.
    pub group: PeerGroup,
    /// The time that each key is assumed to add to a drain, until moves have shown the real one.
    pub time_per_key: Duration,
    /// The database in which the tasks save all state, if they have one.
    pub store: Option<Arc<dyn Store>>,
}

/// Both sides of a task's moves. Clones share it.
#[derive(Clone)]
pub struct Carrier {
    keys: Arc<LoadedKeys>,
    peers: Arc<Peers>,
    sender: Arc<Sender>,
    member: Arc<Member>,
    group: PeerGroup,
    /// What the task tells others about its state.
    state: TaskState,
}

impl Carrier {
    pub(super) fn new(
        keys: &Arc<LoadedKeys>,
        saver: Option<Arc<Saver>>,
        config: CarryConfig,
    ) -> Self {
        let CarryConfig { job, connector, has_tls, group, time_per_key, store } = config;
        let transport = if has_tls { PeerTransport::Tls } else { PeerTransport::Plain };
        let state = store.map_or(TaskState::Carried(transport), |store| TaskState::Stored {
            transport,
            store: store.id().to_owned(),
        });
        let peers = Arc::new(Peers::new(job, Arc::clone(&keys.status), connector));
        let outbox = Outbox::new(Arc::clone(&peers), group.clone());
        let receiver = Arc::new(Receiver::new(Arc::clone(keys), saver, Arc::clone(&peers)));
        let calls = Calls::new(Arc::clone(&peers));
        let member = group.join(Member { receiver, exports: outbox.exports.clone(), calls });
        let speed = MoveSpeed::assuming(time_per_key);
        let sender = Arc::new(Sender::new(Arc::clone(keys), Arc::clone(&peers), outbox, speed));
        Self { keys: Arc::clone(keys), peers, sender, member, group, state }
    }

    /// Lets a slicelet's moves carry state.
    pub(super) fn configure(
        &self,
        mut builder: Builder,
        runtime: Handle,
        keys: Arc<LoadedKeys>,
    ) -> Builder {
        let sender = Arc::clone(&self.sender);
        let receiver = Arc::clone(&self.member.receiver);
        receiver.run_on(&runtime);
        builder.abilities.state = self.state.clone();
        let note_added = move |slices: &[_]| {
            receiver.note_added(slices);
            keys.alarms.get().inspect(|alarms| alarms.note_added(slices));
        };
        builder.on_added(note_added).on_carry(self.peers.pull_key, move |ranges| {
            let outcome = runtime.block_on(Box::pin(sender.send(ranges)));
            outcome.ok_or_else(|| io::Error::other("the sender has logged the cause"))
        })
    }

    /// Cleans up after moves, probes for empty keys and takes snapshots, for ever.
    pub(super) async fn run(&self) {
        let sweep = async {
            loop {
                sleep(SWEEP_EVERY).await;
                self.member.receiver.sweep();
                self.peers.retire_old_connections();
                self.report_capacity();
            }
        };
        let restore = restore_copies(&self.keys, &self.sender.problems);
        tokio::join!(
            sweep,
            restore,
            probe_keys(&self.keys),
            take_snapshots(&self.keys),
            self.member.exports.clear()
        );
    }

    /// Lets the batch of a key go first, for as long as the result lives.
    pub(super) fn note_waiting(&self, key: SliceKey) -> WaitingRequest<'_> {
        self.sender.priority.add_request(key)
    }

    /// Counts the staged keys that may still arrive as lost.
    pub(super) fn lose_staged(&self) {
        self.member.receiver.sweep();
        self.keys.change(|table, now| table.lose_staged(now));
    }

    /// Lets the application answer the calls of the job's tasks. Only its first handler counts.
    pub fn answer_calls(&self, handler: AnswerCall) {
        drop(self.member.calls.handler.set(handler));
    }

    /// Sends a call to a task of the job, which may be this one, and returns the reply.
    pub async fn call(&self, task: &Task, call: KeyCall) -> Result<Bytes, CallError> {
        match self.group.find_member(|member| member.calls.peers.is_me(task)) {
            Some(member) => member.calls.answer(call).await.map_err(classify),
            None => self.member.calls.send(task, call).await,
        }
    }

    /// Returns the latest reason why a key's state could not leave.
    pub fn last_problem(&self) -> Option<String> {
        self.sender.problems.last()
    }

    /// Returns when and why the application has last failed to import another task's key.
    pub fn last_refusal(&self) -> Option<(Instant, String)> {
        self.member.receiver.last_refusal()
    }

    fn report_capacity(&self) {
        let Some(slicelet) = self.keys.status.slicelet() else { return };
        let (keys, max_keys) = self.keys.with(|table, _| (table.keys_at_risk(), table.max_keys()));
        slicelet.report_capacity(max_keys, self.sender.time_for(keys));
    }
}
