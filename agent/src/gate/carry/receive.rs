//! The next owner's side: gives offered keys to the server, and admits them if they arrive.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use mandoline::{Generation, Slice, SliceKey};
use mandoline_core::assignment::Assignment;
use mandoline_core::slice::{difference, intersection, union};
use mandoline_distributor::spans::move_span;
use mandoline_proto::carry::{CarriedBatch, CarriedKey, CarryOffer, CarryReceipt, CarryRefusal};
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument as _;

use crate::gate::carry::batch::{BatchMeter, MemoryBudget};
use crate::gate::carry::handlers::{CALL_TIMEOUT, Handlers};
use crate::gate::carry::peers::{Move, Peers};
use crate::gate::carry::pull::pull;
use crate::gate::key_table::{KeyOrigin, MoveEnd, NamedKey, StageError};
use crate::gate::release::KeyUse;
use crate::gate::state::Pressure;

/// The memory for batches on their way to the server: three of the largest.
const BATCHES_MAX_BYTES: usize = 64 << 20;
/// The time between two searches for keys whose move was called off. No request waits for that.
const SWEEP_EVERY: Duration = Duration::from_millis(250);

/// The receiver of other gates' keys. Clones share it.
#[derive(Clone)]
pub(super) struct Receiver {
    handlers: Handlers,
    peers: Arc<Peers>,
    budget: Arc<MemoryBudget>,
    /// The ranges of the running offers. An offer that its owner has given up must not overtake the
    /// next one for the same keys.
    receiving: Arc<Mutex<Vec<Slice>>>,
}

impl Receiver {
    pub(super) fn new(handlers: Handlers, peers: Arc<Peers>) -> Self {
        let budget = Arc::new(MemoryBudget::new(BATCHES_MAX_BYTES));
        Self { handlers, peers, budget, receiving: Arc::default() }
    }

    /// Decides about the staged keys of new slices, before these are served.
    pub(super) fn note_added(&self, slices: &[Slice]) {
        self.settle(|key| slices.iter().any(|slice| slice.contains(key)), None);
    }

    /// Counts the staged keys that may still arrive as lost.
    pub(super) fn note_server_end(&self) {
        self.settle(|_| false, Some(MoveEnd::Lost));
    }

    /// Unloads the keys whose move was called off, for as long as the server runs.
    pub(super) async fn sweep(&self) {
        loop {
            sleep(SWEEP_EVERY).await;
            let slicelet = self.handlers.state.slicelet();
            self.settle(|key| slicelet.as_ref().is_some_and(|it| it.owns_at(key)), None);
        }
    }

    /// Returns the hand-off of the offered keys, if they are on their way here.
    pub(super) fn move_of(&self, offer: &CarryOffer) -> Option<Move> {
        let hand_off = self.peers.move_of(offer.ranges.first()?.first());
        hand_off.filter(|it| it.id.began == offer.batch.began && self.peers.is_me(&it.to))
    }

    /// Gives the server the keys of an offer.
    pub(super) async fn receive(
        self,
        hand_off: Move,
        offer: CarryOffer,
    ) -> Result<CarryReceipt, String> {
        if self.handlers.state.conditions().pressure() != Pressure::None {
            return Err("its server or its lease is ending".to_owned());
        }
        {
            let mut receiving = self.receiving();
            if !intersection(&receiving, &offer.ranges).is_empty() {
                return Err("it is still busy with an earlier attempt".to_owned());
            }
            *receiving = union(receiving.iter().chain(&offer.ranges).copied());
        }
        let span = move_span(&self.peers.job, hand_off.id);
        let receipt = self.take_batch(&hand_off, &offer).instrument(span).await;
        let mut receiving = self.receiving();
        *receiving = difference(&receiving, &offer.ranges);
        receipt
    }

    async fn take_batch(
        &self,
        hand_off: &Move,
        offer: &CarryOffer,
    ) -> Result<CarryReceipt, String> {
        let _budget = self.budget.reserve(offer.bytes.try_into().unwrap_or(usize::MAX)).await?;
        let CarriedBatch { keys } = pull(&self.peers, hand_off, offer).await?;

        let mut receipt = CarryReceipt::default();
        let mut taken = BTreeSet::new();
        let mut meter = BatchMeter::start();
        for CarriedKey { hash, text, state } in keys {
            if !meter.admits(hash) {
                break;
            }
            let key = NamedKey { hash, text };
            match self.take_key(&key, state, hand_off).await {
                Ok(()) => drop(taken.insert(key)),
                Err(why) => receipt.refused.push(CarryRefusal { index: receipt.tried, why }),
            }
            receipt.tried += 1;
        }

        // The memory from earlier attempts is outdated.
        let is_offered = |key| offer.ranges.iter().any(|range| range.contains(key));
        self.handlers.keys.table().settle(Instant::now(), |key, _| {
            (is_offered(key.hash) && !taken.contains(key)).then_some(MoveEnd::Unneeded)
        });
        self.handlers.keys.note_change();
        Ok(receipt)
    }

    async fn take_key(&self, key: &NamedKey, bytes: Bytes, hand_off: &Move) -> Result<(), String> {
        let began = hand_off.id.began;
        let key_use = timeout(CALL_TIMEOUT, self.stage(key, hand_off)).await;
        let key_use = key_use.map_err(|_| "the server has yet to answer a call for the key")??;
        // The call goes on after the timeout, so that the next call for the key cannot overtake it.
        let handlers = self.handlers.clone();
        let put = tokio::spawn(async move { handlers.put(&key_use, bytes, began, began).await });
        let result = match timeout(CALL_TIMEOUT, put).await {
            Ok(Ok(result)) => result,
            _ => Err(format!("the server takes over {CALL_TIMEOUT:?} for the PUT of a key")),
        };
        if let Err(why) = &result {
            self.handlers.state.last_refusal.send_replace(Some((Instant::now(), why.clone())));
        }
        result
    }

    async fn stage(&self, key: &NamedKey, hand_off: &Move) -> Result<KeyUse, &'static str> {
        let is_sibling = hand_off.from.info.name == hand_off.to.info.name;
        let origin = if is_sibling { KeyOrigin::Sibling } else { KeyOrigin::OtherTask };
        loop {
            let changed = self.handlers.keys.changed();
            match self.handlers.keys.stage(key, hand_off.id.began, origin) {
                Ok(key_use) => return Ok(key_use),
                Err(StageError::InUse) => changed.await,
                Err(StageError::Full) => return Err("the server is full: raise --max-keys"),
            }
        }
    }

    /// Loads or unloads the staged keys whose move has ended.
    ///
    /// A key that has come to this task stays staged until the slicelet has announced it, because
    /// the loss of an earlier ownership may be announced first. `if_open` ends the remaining moves.
    fn settle(&self, is_announced: impl Fn(SliceKey) -> bool, if_open: Option<MoveEnd>) {
        let Handlers { keys, state } = &self.handlers;
        let mut table = keys.table();
        let assignment = self.peers.assignment();
        let settled = table.settle(Instant::now(), |key, began| {
            let end = assignment.as_deref().map_or(Some(MoveEnd::Unneeded), |assignment| {
                self.end_of_move(assignment, key.hash, began)
            });
            let end = end.filter(|end| *end == MoveEnd::Unneeded || is_announced(key.hash));
            let arrived = u64::from(end == Some(MoveEnd::Arrived));
            state.counts.carried_keys.fetch_add(arrived, Ordering::Relaxed);
            end.or(if_open)
        });
        drop(table);
        if settled > 0 {
            keys.note_change();
        }
    }

    /// Returns how the hand-off that `began` then has ended for a key. `None` if it goes on.
    ///
    /// Only a key that its owner has released gets `began` as its token. If the owner's session has
    /// ended instead, the owner may have served the key after its offer.
    fn end_of_move(&self, now: &Assignment, key: SliceKey, began: Generation) -> Option<MoveEnd> {
        let (_, assigned) = now.get(key);
        let is_me = |session| now.tasks.get(&session).is_some_and(|it| self.peers.is_me(it));
        let is_here = assigned.replicas.as_slice().iter().any(|owner| is_me(owner.session));
        let is_moving = assigned.transit.as_deref().is_some_and(|it| it.id.began == began);
        match is_here {
            _ if is_moving || now.generation < began => None,
            true if assigned.token == began => Some(MoveEnd::Arrived),
            true => Some(MoveEnd::Lost),
            false => Some(MoveEnd::Unneeded),
        }
    }

    fn receiving(&self) -> MutexGuard<'_, Vec<Slice>> {
        self.receiving.lock().expect("no holder of this lock panics")
    }
}
