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
use mandoline_control_port::access_config::AccessConfig;
use mandoline_core::consent::CARRY;
use mandoline_core::name::JobName;
use mandoline_proto::pb::carry_server::CarryServer;
use tokio::runtime::Handle;
use tonic::service::Routes;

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
        access: &AccessConfig,
        has_tls: bool,
    ) -> Self {
        let peers = Arc::new(Peers::new(job, Arc::clone(&state), access));
        let handlers = Handlers { keys, state };
        let outbox = Outbox::new(Arc::clone(&peers));
        let sender = Arc::new(Sender::new(handlers.clone(), Arc::clone(&peers), copies, outbox));
        let receiver = Receiver::new(handlers.clone(), Arc::clone(&peers));
        Self { handlers, peers, sender, receiver, has_tls }
    }

    /// Returns the services that other gates call.
    pub(super) fn services(&self) -> Routes {
        let offers = CarryServer::new(self.receiver.clone());
        Routes::new(offers).add_service(self.sender.outbox.exports.service()).prepare()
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
