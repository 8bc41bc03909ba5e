//! The next owner's side: imports offered keys, and tells the table how their moves end.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use futures_util::future::join_all;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::{Task, TaskPhase};
use mandoline_core::owner::key_table::{CallPace, KeyOrigin, NamedKey, Placement, StageError};
use mandoline_distributor::spans::move_span;
use mandoline_plumbing::lock::lock;
use mandoline_proto::carry::{CarriedBatch, CarriedKey, CarryOffer, CarryReceipt, CarryRefusal};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};
use tracing::Instrument as _;

use crate::key_engine::application::{CALL_TIMEOUT, Ownership};
use crate::key_engine::carry::limits::{BatchMeter, BatchSize, MemoryBudget};
use crate::key_engine::carry::peers::{Move, Peers};
use crate::key_engine::carry::pull::pull;
use crate::key_engine::loaded_keys::{ExportedState, KeyUse, LoadedKeys};
use crate::key_engine::saver::Saver;

/// The memory for batches on their way to the application: three of the largest.
const BATCHES_MAX_BYTES: usize = 64 << 20;
/// Further refusals of a receipt have no text, so that it stays below gRPC's limit of 4 MiB.
const EXPLAINED_REFUSALS_MAX: usize = 1_000;
pub(super) const NO_SUCH_MOVE: &str = "it knows of no such move";

/// The receiver of other tasks' keys.
pub(super) struct Receiver {
    keys: Arc<LoadedKeys>,
    saver: Option<Arc<Saver>>,
    peers: Arc<Peers>,
    /// The engine's runtime. Offers come from other threads, which imports must not hold up.
    runtime: OnceLock<Handle>,
    budget: MemoryBudget,
    pace: Mutex<CallPace>,
    last_refusal: Mutex<Option<(Instant, String)>>,
}

/// Where the batch of an offer is.
pub(super) enum BatchSource {
    Pull,
    /// Its owner is in this process, and has passed it along.
    Local(CarriedBatch),
}

/// What the application has done with a batch.
#[derive(Default)]
struct Imports {
    receipt: CarryReceipt,
    taken: BTreeSet<NamedKey>,
}

impl Receiver {
    pub(super) fn new(keys: Arc<LoadedKeys>, saver: Option<Arc<Saver>>, peers: Arc<Peers>) -> Self {
        let budget = MemoryBudget::new(BATCHES_MAX_BYTES);
        Self {
            keys,
            saver,
            peers,
            runtime: OnceLock::new(),
            budget,
            pace: Mutex::default(),
            last_refusal: Mutex::default(),
        }
    }

    pub(super) fn run_on(&self, runtime: &Handle) {
        self.runtime.get_or_init(|| runtime.clone());
    }

    pub(super) fn is_of(&self, task: &Task) -> bool {
        self.peers.is_me(task)
    }

    pub(super) fn last_refusal(&self) -> Option<(Instant, String)> {
        lock(&self.last_refusal).clone()
    }

    /// Settles the staged keys of new slices, before these are served.
    pub(super) fn note_added(&self, slices: &[Slice]) {
        self.settle(slices, |_| true);
    }

    /// Settles the other staged keys. No callback tells a next owner of a cancelled move.
    pub(super) fn sweep(&self) {
        let slicelet = self.keys.status.slicelet();
        self.settle(&[Slice::FULL], |key| slicelet.as_ref().is_some_and(|it| it.owns_at(key)));
    }

    /// Returns the hand-off of the offered keys, if they are on their way here.
    pub(super) fn move_of(&self, offer: &CarryOffer) -> Option<Move> {
        let hand_off = self.peers.move_of(offer.ranges.first()?.first());
        hand_off.filter(|it| it.id.began == offer.batch.began && self.peers.is_me(&it.to))
    }

    /// Gives the application the keys of an offer.
    pub(super) async fn receive(
        self: Arc<Self>,
        offer: CarryOffer,
        source: BatchSource,
    ) -> Result<CarryReceipt, String> {
        let hand_off = self.move_of(&offer).ok_or(NO_SUCH_MOVE)?;
        let runtime = self.runtime.get().expect("a task with a move is configured").clone();
        let conditions = self.keys.status.conditions();
        let begun = self.keys.with(|table, _| table.begin_offer(&offer.ranges, conditions));
        begun.map_err(|error| error.to_string())?;

        let span = move_span(&self.peers.job, hand_off.id);
        let work = async move {
            let imports = self.take_batch(&hand_off, &offer, source).await;
            let taken = imports.as_ref().ok().map(|imports| &imports.taken);
            self.keys.change(|table, now| table.end_offer(now, &offer.ranges, taken));
            Ok(imports?.receipt)
        };
        // The offer has to run to its end, even if the owner stops waiting.
        runtime.spawn(work.instrument(span)).await.map_err(|error| error.to_string())?
    }

    async fn take_batch(
        &self,
        hand_off: &Move,
        offer: &CarryOffer,
        source: BatchSource,
    ) -> Result<Imports, String> {
        let _budget = self.budget.reserve(offer.bytes.try_into().unwrap_or(usize::MAX)).await?;
        let CarriedBatch { keys } = match source {
            BatchSource::Pull => pull(&self.peers, hand_off, offer).await?,
            BatchSource::Local(batch) => batch,
        };

        // The owner still serves the reads of these keys. A task that cannot claim them would not.
        if let Some(saver) = self.saver.as_ref().filter(|_| keys.iter().any(|it| it.is_unflushed)) {
            saver.probe().await.map_err(|why| format!("it cannot use the store either: {why}"))?;
        }

        let mut imports = Imports::default();
        let mut meter = BatchMeter::start(BatchSize::FULL);
        loop {
            let rest = &keys[imports.receipt.tried as usize..];
            let width = lock(&self.pace).width();
            let count = rest.iter().take(width).take_while(|key| meter.admits(key.hash)).count();
            if count == 0 {
                return Ok(imports);
            }
            for result in self.take_round(&rest[..count], hand_off).await {
                imports.add(result);
            }
        }
    }

    async fn take_round(
        &self,
        keys: &[CarriedKey],
        hand_off: &Move,
    ) -> Vec<Result<Option<NamedKey>, String>> {
        let began = Instant::now();
        let results = join_all(keys.iter().map(|key| self.take_key(key.clone(), hand_off))).await;
        let bytes = keys.iter().map(|key| key.state.len()).sum();
        lock(&self.pace).note_round(keys.len(), bytes, began.elapsed());
        results
    }

    /// Returns the key if the application has imported it, and `None` if it is not needed.
    async fn take_key(
        &self,
        carried: CarriedKey,
        hand_off: &Move,
    ) -> Result<Option<NamedKey>, String> {
        let CarriedKey { hash, row_key, state, version, is_unflushed, changed_at } = carried;
        let key = NamedKey::from_row_key(&row_key).ok_or("this version cannot read the key")?;
        let key = NamedKey { hash, ..key };
        let key_use = timeout(CALL_TIMEOUT, self.stage(&key, hand_off, is_unflushed)).await;
        let key_use = match key_use
            .map_err(|_| "the server has yet to answer a call for the key")?
        {
            Some(key_use) => key_use,
            // The store has this state, so the key can be loaded at its next request.
            None if version.is_some() && !is_unflushed && self.keys.has_store() => return Ok(None),
            None => return Err(format!("the server is full: raise {}", self.keys.limit_name)),
        };

        // The call goes on after the timeout, so that the next call for the key cannot overtake it.
        let ownership = Ownership { since: hand_off.id.began, token: hand_off.id.began };
        // The bytes count against the old owner's budget for moves, so a spare must not share them.
        let spare = is_reload(hand_off).then(|| Bytes::copy_from_slice(&state));
        let state = ExportedState { bytes: state, version, is_unflushed, changed_at };
        let import = tokio::spawn(async move { key_use.import(state, ownership).await });
        let why = match timeout(CALL_TIMEOUT, import).await {
            Ok(Ok(Ok(()))) => {
                if let Some(spare) = spare {
                    let bytes = spare.len() + key.text.len();
                    let spare = ExportedState { bytes: spare, version, is_unflushed, changed_at };
                    self.keys.with(|table, _| table.keep_spare(&key, spare, bytes));
                }
                return Ok(Some(key));
            }
            Ok(Ok(Err(why))) => why,
            _ => format!("the server takes over {CALL_TIMEOUT:?} to import a key"),
        };
        *lock(&self.last_refusal) = Some((Instant::now(), why.clone()));
        Err(why)
    }

    /// Returns `None` if the table has no room.
    async fn stage(&self, key: &NamedKey, hand_off: &Move, is_cut_off: bool) -> Option<KeyUse> {
        let is_leaving =
            is_cut_off || is_reload(hand_off) || hand_off.from.phase == TaskPhase::Draining;
        let origin = if is_leaving { KeyOrigin::LeavingTask } else { KeyOrigin::StayingTask };
        loop {
            let changed = self.keys.changed();
            match self.keys.with(|table, now| table.stage(now, key, hand_off.id.began, origin)) {
                Ok(()) => return Some(KeyUse::new(&self.keys, key)),
                Err(StageError::InUse) => changed.await,
                Err(StageError::Full) => return None,
            }
        }
    }

    fn settle(&self, slices: &[Slice], is_announced: impl Fn(SliceKey) -> bool) {
        self.keys.change(|table, now| {
            // Read under the table's lock, so that it is not older than any staged key.
            let assignment = self.peers.assignment();
            for slice in slices {
                table.settle(now, *slice, |key| {
                    Some(self.placement(assignment.as_deref()?, key, is_announced(key)))
                });
            }
        });
    }

    fn placement(&self, assignment: &Assignment, key: SliceKey, is_announced: bool) -> Placement {
        let (_, assigned) = assignment.get(key);
        let is_me = |session| assignment.tasks.get(&session).is_some_and(|it| self.is_of(it));
        let is_here = assigned.replicas.as_slice().iter().any(|owner| is_me(owner.session));
        Placement {
            generation: assignment.generation,
            moving_since: assigned.transit.as_deref().map(|transit| transit.id.began),
            own_token: is_here.then_some(assigned.token),
            is_announced,
        }
    }
}

impl Imports {
    fn add(&mut self, result: Result<Option<NamedKey>, String>) {
        match result {
            Ok(key) => self.taken.extend(key),
            Err(why) => {
                let refused = &mut self.receipt.refused;
                let why = if refused.len() < EXPLAINED_REFUSALS_MAX { why } else { String::new() };
                refused.push(CarryRefusal { index: self.receipt.tried, why });
            }
        }
        self.receipt.tried += 1;
    }
}

fn is_reload(hand_off: &Move) -> bool {
    hand_off.from.info.name == hand_off.to.info.name
}
