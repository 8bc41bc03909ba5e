//! The old owner's side: packs closed keys, and lets them go once the next server has them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mandoline::slicelet::{StayReason, StayingKey};
use mandoline::{Slice, SliceKey};
use mandoline_core::finishing::StoreOutcome;
use mandoline_core::slice::{difference, union};
use mandoline_distributor::spans::move_span;
use mandoline_proto::carry::{CarriedBatch, CarriedKey, CarryReceipt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;
use tracing::{Instrument as _, debug, warn};

use crate::gate::carry::batch::{BATCH_MAX_BYTES, BatchMeter, MemoryBudget};
use crate::gate::carry::handlers::{Handlers, Packed};
use crate::gate::carry::outbox::Outbox;
use crate::gate::carry::peers::{Move, Peers};
use crate::gate::copies::{Copies, KeyMemory};
use crate::gate::key_table::NamedKey;
use crate::gate::state::Pressure;
use crate::problems::is_new;

/// The memory for copies. Eight slices are closed at a time, and each may need the largest batch.
const COPIES_MAX_BYTES: usize = 192 << 20;
/// The time between two searches for copies whose keys are open again. Their requests wait.
const RESTORE_EVERY: Duration = Duration::from_millis(50);
/// The pause after the server has refused its own bytes.
const RESTORE_RETRY_AFTER: Duration = Duration::from_millis(500);
/// The most copies that are put back at once.
const RESTORES_MAX: usize = 8;

/// The sender of a gate's keys.
pub(super) struct Sender {
    handlers: Handlers,
    peers: Arc<Peers>,
    copies: Arc<Copies>,
    pub(super) outbox: Outbox,
    budget: MemoryBudget,
    last_problem: Mutex<Option<String>>,
}

/// The keys of one attempt.
struct Packing {
    packed: Vec<(NamedKey, KeyMemory)>,
    outcome: StoreOutcome,
    budget: Arc<OwnedSemaphorePermit>,
}

impl Sender {
    pub(super) fn new(
        handlers: Handlers,
        peers: Arc<Peers>,
        copies: Arc<Copies>,
        outbox: Outbox,
    ) -> Self {
        let budget = MemoryBudget::new(COPIES_MAX_BYTES);
        Self { handlers, peers, copies, outbox, budget, last_problem: Mutex::default() }
    }

    /// Carries the keys of closed ranges to their next owner. Returns `None` if all have to stay.
    pub(super) async fn send(&self, ranges: &[Slice]) -> Option<StoreOutcome> {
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

    /// Puts copies back whose keys stay after all, for as long as the server runs.
    pub(super) async fn restore_copies(&self) {
        loop {
            self.copies.until_any().await;
            sleep(RESTORE_EVERY).await;
            let keys = stream::iter(self.copies.within(&[Slice::FULL]));
            let failures = keys.map(|key| self.restore(key)).buffer_unordered(RESTORES_MAX);
            let failures: Vec<String> = failures.filter_map(async |it| it.err()).collect().await;
            if let Some(why) = failures.first() {
                if self.is_new(why) {
                    warn!(
                        why,
                        keys = failures.len(),
                        "Server does not take back keys that stay, so they are not served; the gate keeps their bytes, and tries again"
                    );
                }
                sleep(RESTORE_RETRY_AFTER).await;
            }
        }
    }

    async fn attempt(&self, hand_off: &Move, ranges: &[Slice]) -> Result<StoreOutcome, String> {
        let was_given_up = self.handlers.keys.is_given_up();
        let mut packing = self.pack(ranges).await?;
        self.deliver(hand_off, ranges, &mut packing).await?;
        if was_given_up && !self.handlers.keys.is_given_up() {
            return Err("the server answers again, so it has to be asked for its keys".to_owned());
        }
        Ok(self.let_go(ranges, packing).await)
    }

    /// Gets the memory of as many keys as fit into a batch.
    async fn pack(&self, ranges: &[Slice]) -> Result<Packing, String> {
        let mut budget = self.budget.reserve(BATCH_MAX_BYTES).await?;
        let mut packed = Vec::new();
        let mut outcome = StoreOutcome::default();
        let mut meter = BatchMeter::start();
        for key in self.keys_within(ranges) {
            if !meter.admits(key.hash) {
                outcome.rest = Some(key.hash);
                break;
            }
            let answer = match self.copies.get(&key) {
                Some(memory) => Ok(Packed::Memory(memory)),
                None => self.handlers.get(&key.text).await,
            };
            match answer {
                Ok(Packed::Memory(memory)) => {
                    meter.bytes += carried(&key, &memory).map_or(0, |it| it.wire_bytes());
                    packed.push((key, memory));
                }
                Ok(Packed::Busy) => outcome.staying.push(self.staying(&key, StayReason::Busy)),
                Err(why) => outcome.staying.push(self.failed(&key, &why)),
            }
        }
        drop(budget.split(BATCH_MAX_BYTES.saturating_sub(meter.bytes)));
        Ok(Packing { packed, outcome, budget: Arc::new(budget) })
    }

    /// Returns the keys that may have memory. A server that was given up is not asked.
    fn keys_within(&self, ranges: &[Slice]) -> BTreeSet<NamedKey> {
        let mut keys = BTreeSet::from_iter(self.copies.within(ranges));
        if !self.handlers.keys.is_given_up() {
            let table = self.handlers.keys.table();
            let loaded = ranges.iter().flat_map(|range| table.unstored(*range));
            keys.extend(loaded.map(|(key, _)| key.clone()));
        }
        keys
    }

    /// Offers the packed keys, and records those that the next server has not taken.
    async fn deliver(
        &self,
        hand_off: &Move,
        ranges: &[Slice],
        Packing { packed, outcome, .. }: &mut Packing,
    ) -> Result<(), String> {
        let keys = packed.iter().filter_map(|(key, memory)| carried(key, memory));
        let batch = CarriedBatch { keys: keys.collect() };
        let task = &hand_off.to.info.name;
        let ranges = before(ranges, outcome.rest);
        let receipt = self.outbox.offer(hand_off, &ranges, batch.clone()).await;
        let CarryReceipt { tried, refused } =
            receipt.map_err(|why| format!("task {task} takes no memory: {why}"))?;
        debug!(%task, keys = tried, refused = refused.len(), "Next owner has answered an offer");

        if let Some(untried) = batch.keys.get(tried as usize) {
            outcome.rest = Some(untried.hash);
        }
        for refusal in refused {
            let key = batch.keys.get(refusal.index as usize).ok_or("a receipt is invalid")?;
            let key = NamedKey { hash: key.hash, text: Arc::clone(&key.text) };
            outcome.staying.push(self.failed(&key, &format!("at task {task}, {}", refusal.why)));
        }
        Ok(())
    }

    /// Lets the server forget the keys that the next server has taken.
    async fn let_go(&self, ranges: &[Slice], packing: Packing) -> StoreOutcome {
        let Packing { packed, mut outcome, budget } = packing;
        let staying = union(outcome.staying.iter().filter_map(|it| Slice::new(it.key, it.key)));
        let leaving = difference(&before(ranges, outcome.rest), &staying);
        for (key, memory) in packed {
            if leaving.iter().any(|range| range.contains(key.hash)) {
                self.copies.keep(key, memory, Arc::clone(&budget));
            }
        }
        if !leaving.is_empty() {
            outcome.staying.extend(self.handlers.keys.store(&leaving).await);
        }
        outcome
    }

    /// Puts a copy back if its key is open. The guard keeps the key from closing meanwhile.
    async fn restore(&self, key: NamedKey) -> Result<(), String> {
        let Handlers { keys, state } = &self.handlers;
        let is_serving = state.conditions().pressure() == Pressure::None;
        let slicelet = state.slicelet().filter(|it| is_serving && it.owns_at(key.hash));
        let Some(guard) = slicelet.and_then(|it| it.acquire_at(key.hash, 0.0).ok()) else {
            return Ok(());
        };
        if let Some(Some(bytes)) = self.copies.get(&key) {
            let Some(key_use) = keys.enter_to_restore(&key).filter(|_| guard.still_owned()) else {
                return Ok(());
            };
            self.handlers.put(&key_use, bytes, guard.since(), guard.fencing_token()).await?;
        }
        self.copies.remove(&key);
        keys.note_change();
        Ok(())
    }

    fn failed(&self, key: &NamedKey, why: &str) -> StayingKey {
        self.log(why);
        self.staying(key, StayReason::Unstored)
    }

    fn staying(&self, key: &NamedKey, reason: StayReason) -> StayingKey {
        self.handlers.keys.staying(key, reason)
    }

    fn log(&self, why: &str) {
        if self.is_new(why) {
            warn!(why, "Keys stay, because their memory cannot be carried");
        }
    }

    fn is_new(&self, problem: &str) -> bool {
        is_new(&mut self.last_problem(), problem)
    }

    pub(super) fn last_problem(&self) -> MutexGuard<'_, Option<String>> {
        self.last_problem.lock().expect("no holder of this lock panics")
    }
}

/// Returns a key as the next owner gets it, if it has memory.
fn carried(key: &NamedKey, memory: &KeyMemory) -> Option<CarriedKey> {
    Some(CarriedKey { hash: key.hash, text: Arc::clone(&key.text), state: memory.clone()? })
}

/// Returns the keys of some ranges that come before `rest`.
fn before(ranges: &[Slice], rest: Option<SliceKey>) -> Vec<Slice> {
    difference(ranges, rest.and_then(|rest| Slice::new(rest, SliceKey::MAX)).as_slice())
}
