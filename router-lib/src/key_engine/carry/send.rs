//! The old owner's side: exports closed keys, and evicts them once the next owner has them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use mandoline_core::model::slice::Slice;
use mandoline_core::owner::finishing::EvictionOutcome;
use mandoline_core::owner::key_capacity::MoveSpeed;
use mandoline_core::owner::key_table::{Batch, CallPace, Export, NamedKey};
use mandoline_distributor::spans::move_span;
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::problem_log::ProblemLog;
use mandoline_proto::carry::{CarriedBatch, CarriedKey, CarryReceipt};
use tokio::time::Instant;
use tracing::{Instrument as _, debug, warn};

use crate::key_engine::carry::limits::{BATCH_MAX_BYTES, BatchMeter, BatchSize, MemoryBudget};
use crate::key_engine::carry::outbox::Outbox;
use crate::key_engine::carry::peers::{Move, Peers};
use crate::key_engine::carry::priority::{BatchPriority, RunningBatch};
use crate::key_engine::loaded_keys::{ExportedState, LoadedKeys};

/// The memory for copies. Eight slices are closed at a time, and each may need the largest batch.
const COPIES_MAX_BYTES: usize = 192 << 20;

/// The sender of a task's keys.
pub(super) struct Sender {
    keys: Arc<LoadedKeys>,
    peers: Arc<Peers>,
    outbox: Outbox,
    budget: MemoryBudget,
    pace: Mutex<CallPace>,
    batch_size: Mutex<BatchSize>,
    speed: Mutex<MoveSpeed>,
    pub(super) priority: BatchPriority,
    pub(super) problems: ProblemLog,
}

impl Sender {
    pub(super) fn new(
        keys: Arc<LoadedKeys>,
        peers: Arc<Peers>,
        outbox: Outbox,
        speed: MoveSpeed,
    ) -> Self {
        Self {
            keys,
            peers,
            outbox,
            budget: MemoryBudget::new(COPIES_MAX_BYTES),
            pace: Mutex::default(),
            batch_size: Mutex::new(BatchSize::FULL),
            speed: Mutex::new(speed),
            priority: BatchPriority::default(),
            problems: ProblemLog::default(),
        }
    }

    /// Carries the keys of closed ranges to their next owner. Returns `None` if all have to stay.
    pub(super) async fn send(&self, ranges: &[Slice]) -> Option<EvictionOutcome> {
        let hand_off = self.peers.move_of(ranges[0].first())?;
        if !self.peers.is_me(&hand_off.from) {
            return None;
        }
        let span = move_span(&self.peers.job, hand_off.id);
        let sent = self.attempt(&hand_off, ranges).instrument(span.clone()).await;
        if let Err(why) = &sent
            && self.peers.is_moving(ranges[0].first(), hand_off.id.began)
        {
            span.in_scope(|| self.log(why));
        }
        sent.ok()
    }

    /// Estimates how long a drain of this many keys takes.
    pub(super) fn time_for(&self, keys: usize) -> Duration {
        lock(&self.speed).time_for(keys)
    }

    async fn attempt(&self, hand_off: &Move, ranges: &[Slice]) -> Result<EvictionOutcome, String> {
        let began = Instant::now();
        let running = self.priority.add_batch(ranges);
        let mut batch = self.export(ranges, &running).await?;
        if self.needs_offer(hand_off, &batch) {
            running.give_way().await;
            self.deliver(hand_off, &mut batch).await?;
        }

        let leaving =
            self.keys.with(|table, _| table.end_batch(&batch, self.keys.status.conditions()));
        let mut staying = self.keys.evict(&leaving.map_err(|error| error.to_string())?).await;
        staying.extend(batch.staying().iter().map(|(key, why)| self.keys.staying(key, *why)));
        lock(&self.speed).note_batch(batch.key_count(), began.elapsed());
        Ok(EvictionOutcome { staying, rest: batch.rest() })
    }

    /// Exports as many keys as fit into a batch.
    async fn export(
        &self,
        ranges: &[Slice],
        running: &RunningBatch<'_>,
    ) -> Result<Batch<ExportedState>, String> {
        let mut reservation = self.budget.reserve(BATCH_MAX_BYTES).await?;
        let conditions = self.keys.status.conditions();
        let (mut batch, keys) = self.keys.with(|table, _| table.begin_batch(ranges, conditions));

        let mut meter = BatchMeter::start(*lock(&self.batch_size));
        let mut round = Vec::new().into_iter();
        for (index, key) in keys.iter().enumerate() {
            // An export changes nothing, so the rest of a round can be dropped.
            if !meter.admits(key.hash) {
                batch.end_before(key.hash);
                break;
            }
            if round.as_slice().is_empty() {
                running.give_way().await;
                round = self.export_round(&keys[index..]).await.into_iter();
            }
            match round.next().expect("a round has at least one key") {
                Ok(Export::State(state)) => {
                    let bytes = carried(key, &state).wire_bytes();
                    meter.bytes += bytes;
                    batch.add(key.clone(), Export::State(reservation.charge(state, bytes)));
                }
                Ok(export) => batch.add(key.clone(), export),
                Err(why) => {
                    self.log(&why);
                    batch.add_failure(key.clone());
                }
            }
        }
        Ok(batch)
    }

    /// Exports the first few of these keys at once.
    async fn export_round(&self, keys: &[NamedKey]) -> Vec<Result<Export<ExportedState>, String>> {
        let width = lock(&self.pace).width();
        let began = Instant::now();
        let exports = join_all(keys.iter().take(width).map(|key| self.export_key(key))).await;
        let sizes = exports.iter().map(|export| match export {
            Ok(Export::State(state)) => state.bytes.len(),
            _ => 0,
        });
        lock(&self.pace).note_round(exports.len(), sizes.sum(), began.elapsed());
        exports
    }

    async fn export_key(&self, key: &NamedKey) -> Result<Export<ExportedState>, String> {
        let kept = self.keys.with(|table, _| {
            table.copy(key).or_else(|| table.spare(key).cloned().map(Export::State))
        });
        match kept {
            Some(copy) => Ok(copy),
            None => self.keys.export_for_move(key).await,
        }
    }

    fn needs_offer(&self, hand_off: &Move, batch: &Batch<ExportedState>) -> bool {
        self.keys.with(|table, _| {
            // Read under the table's lock, so that it has the hand-offs of all offers so far.
            if let Some(assignment) = self.peers.assignment() {
                let transits = assignment.slices.values().filter_map(|it| it.transit.as_deref());
                table.retain_offers(&transits.map(|transit| transit.id.began).collect());
            }
            table.needs_offer(hand_off.id.began, batch)
        })
    }

    /// Offers a batch, and records the keys that the next owner has not taken.
    async fn deliver(
        &self,
        hand_off: &Move,
        batch: &mut Batch<ExportedState>,
    ) -> Result<(), String> {
        let task = &hand_off.to.info.name;
        let keys: Vec<_> = batch.states().map(|(key, state)| carried(key, state)).collect();
        let bytes = keys.iter().map(CarriedKey::wire_bytes).sum();
        let began = Instant::now();
        let receipt = self.outbox.offer(hand_off, batch.ranges(), CarriedBatch { keys }).await;
        lock(&self.batch_size).note_offer(bytes, began.elapsed(), receipt.is_ok());

        let CarryReceipt { tried, refused } =
            receipt.map_err(|why| format!("task {task} accepts no state: {why}"))?;
        debug!(%task, keys = tried, refused = refused.len(), "Next owner has answered an offer");

        // The causes may all differ, and a batch can have thousands of keys.
        if let Some(refusal) = refused.first() {
            self.log(&format!("at task {task}, {}", refusal.why));
        }
        let refused: Vec<usize> = refused.iter().map(|refusal| refusal.index as usize).collect();
        batch.note_receipt(tried as usize, &refused).map_err(|error| error.to_string())
    }

    fn log(&self, why: &str) {
        if let Some(slicelet) = self.keys.status.slicelet() {
            slicelet.report_move_problem(why);
        }
        if self.problems.is_new(why) {
            warn!(why, "Keys stay, because their state cannot be carried");
        }
    }
}

fn carried(key: &NamedKey, state: &ExportedState) -> CarriedKey {
    let ExportedState { bytes: state, version, is_unflushed, changed_at } = state.clone();
    let row_key = key.row_key().into_owned().into();
    CarriedKey { hash: key.hash, row_key, state, version, is_unflushed, changed_at }
}
