//! `--carry`: a key's memory moves with the key (docs/carry.md).
//!
//! It is a part of the store of a planned move, when the keys are closed and have no work:
//!
//! 1. The owner GETs the bytes of each key, and offers them to the next owner as a batch.
//! 2. The next owner pulls the batch by the library's state transfer, and PUTs each key into its
//!    server. The keys are *staged* there, and get no requests.
//! 3. The owner calls its hook with `moved` for the keys that were taken. It keeps their bytes, and
//!    puts them back if the keys stay after all.
//! 4. The keys move as usual. The next owner admits a staged key if its token shows that the owner
//!    has released it. Otherwise its hook gets `lost`.
//!
//! The owner releases a key only after a store in which the next owner has answered, and does not
//! serve the key in between. So the staged memory of a released key is the newest.

mod batch;
mod handlers;
mod peers;
mod outbox;
mod send;
mod pull;
mod receive;

use std::io;
use std::sync::Arc;

use mandoline::slicelet::Builder;
use mandoline::transfer::serve::Exports;
use mandoline_core::consent::CARRY;
use mandoline_core::name::JobName;
use mandoline_core::slice::union;
use mandoline_distributor::connect::Connector;
use mandoline_proto::carry::{CarryOffer, CarryReceipt};
use tokio::runtime::Handle;

use crate::gate::carry::handlers::Handlers;
use crate::gate::carry::outbox::Outbox;
use crate::gate::carry::peers::{PLAIN, Peers, TLS};
use crate::gate::carry::receive::Receiver;
use crate::gate::carry::send::Sender;
use crate::gate::copies::Copies;
use crate::gate::release::LoadedKeys;
use crate::gate::state::GateState;

/// Both sides of a gate's moves. Clones share it.
#[derive(Clone)]
pub(super) struct Carrier {
    handlers: Handlers,
    peers: Arc<Peers>,
    sender: Arc<Sender>,
    receiver: Receiver,
    has_tls: bool,
}

impl Carrier {
    pub(super) fn new(
        job: &JobName,
        state: Arc<GateState>,
        keys: Arc<LoadedKeys>,
        copies: Arc<Copies>,
        connector: Connector,
        has_tls: bool,
    ) -> Self {
        let peers = Arc::new(Peers::new(job, Arc::clone(&state), connector));
        let handlers = Handlers { keys, state };
        let outbox = Outbox::new(Arc::clone(&peers));
        let sender = Arc::new(Sender::new(handlers.clone(), Arc::clone(&peers), copies, outbox));
        let receiver = Receiver::new(handlers.clone(), Arc::clone(&peers));
        Self { handlers, peers, sender, receiver, has_tls }
    }

    /// Passes an offer to the carrier whose server is the next owner of its keys.
    pub(super) async fn receive_among(
        all: &[Self],
        mut offer: CarryOffer,
    ) -> Result<CarryReceipt, String> {
        offer.ranges = union(offer.ranges);
        let meant = all.iter().find_map(|it| Some((&it.receiver, it.receiver.move_of(&offer)?)));
        let (receiver, hand_off) = meant.ok_or("it knows of no such move")?;
        // It has to run to its end, even if the owner stops waiting.
        let receipt = tokio::spawn(receiver.clone().receive(hand_off, offer)).await;
        receipt.map_err(|error| error.to_string())?
    }

    /// Returns the batches that next owners may pull.
    pub(super) fn exports(&self) -> Exports {
        self.sender.outbox.exports.clone()
    }

    /// Returns the latest reason why a key's memory could not leave.
    pub(super) fn last_problem(&self) -> Option<String> {
        self.sender.last_problem().clone()
    }

    /// Checks that the server has a handler for the bytes of its keys.
    pub(super) async fn try_handlers(&self) -> Result<(), String> {
        self.handlers.probe().await
    }

    /// Lets a slicelet's moves carry memory.
    pub(super) fn configure(&self, builder: Builder) -> Builder {
        let sender = Arc::clone(&self.sender);
        let receiver = self.receiver.clone();
        let runtime = Handle::current();
        builder
            .label(CARRY, if self.has_tls { TLS } else { PLAIN })
            .on_added(move |slices| receiver.note_added(slices))
            .on_carry(self.peers.pull_key, move |ranges| {
                let outcome = runtime.block_on(Box::pin(sender.send(ranges)));
                outcome.ok_or_else(|| io::Error::other("the sender has logged the cause"))
            })
    }

    /// Cleans up after moves, for as long as the server runs.
    pub(super) async fn run(&self) {
        let exports = &self.sender.outbox.exports;
        tokio::join!(self.sender.restore_copies(), self.receiver.sweep(), exports.clear());
    }

    /// Counts the keys on their way to a server that has ended as lost.
    pub(super) fn note_server_end(&self) {
        self.receiver.note_server_end();
    }
}
