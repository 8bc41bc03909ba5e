//! Offers batches to their next owner, and answers its pulls.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mandoline::transfer::serve::{Exports, PendingExport, PendingExports};
use mandoline::transfer::{HandOff, Pass, Sink, Source, State};
use mandoline::{Generation, HandOffId, Slice, SliceKey};
use mandoline_core::user_error::chain;
use mandoline_distributor::dial::random_seed;
use mandoline_proto::carry::{CarriedBatch, CarriedKey, CarryOffer, CarryReceipt};
use mandoline_proto::pb;
use mandoline_proto::pb::carry_client::CarryClient;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::gate::carry::peers::{Move, Peers, party};

/// The timeout of an offer. Its keys must open again before their requests fail, after 10 s.
const OFFER_TIMEOUT: Duration = Duration::from_secs(8);
/// The time between two checks that the leader has not called an offer's move off.
const CHECK_MOVE_EVERY: Duration = Duration::from_millis(100);

/// The batches on offer.
pub(super) struct Outbox {
    peers: Arc<Peers>,
    batches: Arc<OfferedBatches>,
    pending: watch::Sender<PendingExports>,
    pub(super) exports: Exports,
    /// The generations of the hand-offs in which a next owner may have got memory.
    offered_in: Mutex<BTreeSet<Generation>>,
}

#[derive(Default)]
struct OfferedBatches(Mutex<BTreeMap<HandOffId, CarriedBatch>>);

impl Outbox {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
        let batches = Arc::<OfferedBatches>::default();
        let (pending, watched) = watch::channel(PendingExports::default());
        let exports = Exports::new(peers.job.clone(), Some(Arc::clone(&batches) as _), watched);
        Self { peers, batches, pending, exports, offered_in: Mutex::default() }
    }

    /// Gives the next owner the memory of all keys in some ranges.
    pub(super) async fn offer(
        &self,
        hand_off: &Move,
        ranges: &[Slice],
        batch: CarriedBatch,
    ) -> Result<CarryReceipt, String> {
        let Move { id: HandOffId { began, .. }, from, to } = hand_off;
        if !self.needs_offer(*began, &batch) {
            return Ok(CarryReceipt::default());
        }
        let key = to.info.pull_key.ok_or("it has too many labels: remove some")?;
        // With an id of its own, an attempt never resumes the pull of an earlier one.
        let id = HandOffId { began: *began, first: SliceKey(random_seed()) };
        let bytes = batch.keys.iter().map(CarriedKey::wire_bytes).sum::<usize>() as u64;
        let export =
            PendingExport { slice: ranges[0], to: party(to), key: Some(key), due: Pass::Bulk };

        self.batches.lock().insert(id, batch);
        self.pending.send_modify(|pending| {
            pending.me = Some(party(from));
            pending.known = pending.known.max(*began);
            pending.hand_offs.insert(id, export);
        });
        let offer = CarryOffer { batch: id, ranges: ranges.to_vec(), bytes };
        let receipt = tokio::select! {
            receipt = timeout(OFFER_TIMEOUT, self.call(hand_off, &offer)) => {
                receipt.unwrap_or_else(|_| Err(format!("it gave no answer within {OFFER_TIMEOUT:?}")))
            }
            () = self.until_over(*began, ranges[0].first()) => Err("the move is over".to_owned()),
        };
        self.pending.send_modify(|pending| {
            pending.hand_offs.remove(&id);
        });
        self.batches.lock().remove(&id);
        receipt
    }

    /// Returns true if a batch has keys, or has to replace an earlier one. Otherwise the next owner
    /// would use the memory of a key that has been served and forgotten since.
    fn needs_offer(&self, began: Generation, batch: &CarriedBatch) -> bool {
        let mut offered_in = self.offered_in.lock().expect("no holder of this lock panics");
        if !batch.keys.is_empty()
            && offered_in.insert(began)
            && let Some(assignment) = self.peers.assignment()
        {
            let transits = assignment.slices.values().filter_map(|it| it.transit.as_deref());
            let running: BTreeSet<Generation> = transits.map(|it| it.id.began).collect();
            offered_in.retain(|it| *it == began || running.contains(it));
        }
        offered_in.contains(&began)
    }

    async fn call(&self, hand_off: &Move, offer: &CarryOffer) -> Result<CarryReceipt, String> {
        let address = &hand_off.to.info.address;
        let channel = self.peers.connector_for(&hand_off.to).connect(address).await;
        let channel = channel.map_err(|error| {
            format!("{address}: {}; gates must be able to call each other", chain(&error))
        })?;
        let receipt = CarryClient::new(channel).offer(pb::CarryOffer::from(offer)).await;
        let receipt = receipt.map_err(|status| status.message().to_owned())?.into_inner();
        receipt.try_into().map_err(|error| chain(&error))
    }

    async fn until_over(&self, began: Generation, key: SliceKey) {
        while self.peers.is_moving(key, began) {
            sleep(CHECK_MOVE_EVERY).await;
        }
    }
}

impl OfferedBatches {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<HandOffId, CarriedBatch>> {
        self.0.lock().expect("no holder of this lock panics")
    }
}

impl State for OfferedBatches {
    fn export(&self, hand_off: &HandOff, _: Pass, out: &mut Sink) -> io::Result<()> {
        let batch = self.lock().get(&hand_off.id).cloned();
        batch.ok_or_else(|| io::Error::other("the offer is withdrawn"))?.write_to(out)
    }

    fn import(&self, _: &HandOff, _: Pass, _: &mut Source) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn keep(&self, _: &HandOff) {}

    fn discard(&self, _: &HandOff) {}
}
