//! Pulls one batch from its owner.

use std::io::{self, Read as _};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::model::user_error::chain;
use mandoline_plumbing::lock::lock;
use mandoline_proto::carry::{CarriedBatch, CarryOffer};
use tokio::time::Instant;

use crate::key_engine::carry::peers::{Move, Peers, party, peer_address};
use crate::transfer::pull::{Origin, Puller};
use crate::transfer::{HandOff, Pass, Sink, Source, State};

/// The timeout of a pull. It is below that of an offer, so that the owner learns the cause.
const PULL_TIMEOUT: Duration = Duration::from_secs(6);

/// The bytes of a batch, as they arrive.
struct PullBuffer {
    max_bytes: usize,
    bytes: Mutex<Vec<u8>>,
}

/// Pulls the batch of an offer. This fails for a forged offer, because the owner has no such batch.
pub(super) async fn pull(
    peers: &Peers,
    hand_off: &Move,
    offer: &CarryOffer,
) -> Result<CarriedBatch, String> {
    let Move { from, to, .. } = hand_off;
    let buffer = Arc::new(PullBuffer { max_bytes: offer.bytes as usize, bytes: Mutex::default() });
    let puller =
        Puller::new(peers.job.clone(), Arc::clone(&buffer) as _, peers.connector_for(from));
    let address = peer_address(from);
    let origin = Origin { address: address.clone(), party: party(from) };
    let batch = HandOff { id: offer.batch, slice: offer.ranges[0] };
    let import = puller.with_key(peers.key_pair()).begin(party(to), Some(origin), batch);
    let import = import.over(peers.connection(from)?);

    let pulled = Box::pin(import.take_offered(Instant::now() + PULL_TIMEOUT)).await;
    if let Err(error) = pulled {
        peers.retire_connection(from);
        return Err(format!("it cannot pull from {address}: {}", chain(&error)));
    }
    let bytes = std::mem::take(&mut *lock(&buffer.bytes));
    CarriedBatch::read(bytes.into()).map_err(|error| chain(&error))
}

impl State for PullBuffer {
    fn export(&self, _: &HandOff, _: Pass, _: &mut Sink) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Further bytes stay unread, and that fails the transfer.
    fn import(&self, _: &HandOff, _: Pass, source: &mut Source) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(self.max_bytes);
        source.take(self.max_bytes as u64).read_to_end(&mut bytes)?;
        *lock(&self.bytes) = bytes;
        Ok(())
    }

    fn keep(&self, _: &HandOff) {}

    fn discard(&self, _: &HandOff) {}
}
