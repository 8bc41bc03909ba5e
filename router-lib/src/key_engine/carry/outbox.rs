//! Offers batches to their next owner, and answers its pulls.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::Task;
use mandoline_core::model::user_error::chain;
use mandoline_distributor::dial::random_seed;
use mandoline_plumbing::lock::lock;
use mandoline_proto::carry::{CarriedBatch, CarriedKey, CarryOffer, CarryReceipt};
use mandoline_proto::pb;
use mandoline_proto::pb::carry_client::CarryClient;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::key_engine::carry::group::PeerGroup;
use crate::key_engine::carry::peers::{Move, Peers, party, peer_address};
use crate::key_engine::carry::receive::BatchSource;
use crate::transfer::serve::{Exports, PendingExport, PendingExports};
use crate::transfer::{HandOff, Pass, Sink, Source, State};

/// The timeout of an offer. Its keys must open again before their requests fail, after 10 s.
const OFFER_TIMEOUT: Duration = Duration::from_secs(8);
/// The time between two checks that the leader has not called an offer's move off.
const CHECK_MOVE_EVERY: Duration = Duration::from_millis(100);

/// The batches on offer.
pub(super) struct Outbox {
    peers: Arc<Peers>,
    group: PeerGroup,
    batches: Arc<OfferedBatches>,
    pending: watch::Sender<PendingExports>,
    pub(super) exports: Exports,
}

#[derive(Default)]
struct OfferedBatches(Mutex<BTreeMap<HandOffId, CarriedBatch>>);

impl Outbox {
    pub(super) fn new(peers: Arc<Peers>, group: PeerGroup) -> Self {
        let batches = Arc::<OfferedBatches>::default();
        let (pending, watched) = watch::channel(PendingExports::default());
        let exports = Exports::new(peers.job.clone(), Some(Arc::clone(&batches) as _), watched);
        Self { peers, group, batches, pending, exports }
    }

    /// Gives the next owner the state of all keys in some ranges.
    pub(super) async fn offer(
        &self,
        hand_off: &Move,
        ranges: Vec<Slice>,
        batch: CarriedBatch,
    ) -> Result<CarryReceipt, String> {
        // With an id of its own, an attempt never resumes the pull of an earlier one.
        let id = HandOffId { began: hand_off.id.began, first: SliceKey(random_seed()) };
        let bytes = batch.keys.iter().map(CarriedKey::wire_bytes).sum::<usize>() as u64;
        let offer = CarryOffer { batch: id, ranges, bytes };
        if let Some(receiver) = self.group.receiver_of(&hand_off.to) {
            let receipt = receiver.receive(offer.clone(), BatchSource::Local(batch));
            return self.await_receipt(&offer, Box::pin(receipt)).await;
        }

        self.publish(hand_off, &offer, batch)?;
        let receipt = self.await_receipt(&offer, self.call(&hand_off.to, &offer)).await;
        self.withdraw(id);
        receipt.inspect_err(|_| self.peers.retire_connection(&hand_off.to))
    }

    /// Lets the next owner pull a batch.
    fn publish(
        &self,
        hand_off: &Move,
        offer: &CarryOffer,
        batch: CarriedBatch,
    ) -> Result<(), String> {
        let Move { id, from, to } = hand_off;
        let key = to.info.pull_key.ok_or("it has no key to sign its pulls: update it")?;
        let export = PendingExport {
            slice: offer.ranges[0],
            to: party(to),
            key: Some(key),
            due: Pass::Bulk,
        };
        lock(&self.batches.0).insert(offer.batch, batch);
        self.pending.send_modify(|pending| {
            pending.me = Some(party(from));
            pending.known = pending.known.max(id.began);
            pending.hand_offs.insert(offer.batch, export);
        });
        Ok(())
    }

    /// Fails later pulls of a batch, so that a delayed offer cannot replace a newer one.
    fn withdraw(&self, id: HandOffId) {
        self.pending.send_modify(|pending| {
            pending.hand_offs.remove(&id);
        });
        lock(&self.batches.0).remove(&id);
    }

    async fn call(&self, to: &Task, offer: &CarryOffer) -> Result<CarryReceipt, String> {
        let mut client = CarryClient::new(self.peers.connection(to)?);
        let status = match client.offer(pb::CarryOffer::from(offer)).await {
            Ok(receipt) => return receipt.into_inner().try_into().map_err(|error| chain(&error)),
            Err(status) => status,
        };
        // Only errors of the transport have a source.
        Err(match status.source() {
            Some(error) => {
                format!(
                    "{}: {}; tasks must be able to call each other",
                    peer_address(to),
                    chain(error)
                )
            }
            None => status.message().to_owned(),
        })
    }

    async fn await_receipt(
        &self,
        offer: &CarryOffer,
        receipt: impl Future<Output = Result<CarryReceipt, String>>,
    ) -> Result<CarryReceipt, String> {
        let is_over = self.until_over(offer.batch.began, offer.ranges[0].first());
        tokio::select! {
            receipt = timeout(OFFER_TIMEOUT, receipt) => {
                receipt.unwrap_or_else(|_| Err(format!("it gave no answer within {OFFER_TIMEOUT:?}")))
            }
            () = is_over => Err("the move is over".to_owned()),
        }
    }

    async fn until_over(&self, began: Generation, key: SliceKey) {
        while self.peers.is_moving(key, began) {
            sleep(CHECK_MOVE_EVERY).await;
        }
    }
}

impl State for OfferedBatches {
    fn export(&self, hand_off: &HandOff, _: Pass, out: &mut Sink) -> io::Result<()> {
        let batch = lock(&self.0).get(&hand_off.id).cloned();
        batch.ok_or_else(|| io::Error::other("the offer is withdrawn"))?.write_to(out)
    }

    fn import(&self, _: &HandOff, _: Pass, _: &mut Source) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn keep(&self, _: &HandOff) {}

    fn discard(&self, _: &HandOff) {}
}
