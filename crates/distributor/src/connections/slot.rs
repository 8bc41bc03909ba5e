//! The slot that each connection holds at its port. It also has the client's address and names.
//!
//! `connection_slots` chooses the connection to evict. These handles share that table, and update
//! it when a request or a connection ends.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use mandoline_plumbing::lock::lock;
use tokio_util::sync::CancellationToken;

use crate::client_certificate::ClientNames;
use crate::connection_slots::{AllConnectionsBusy, ConnectionSlots, SlotId};

/// The connection slots of a port.
#[derive(Clone)]
pub struct PortConnections(Arc<Mutex<ConnectionSlots<CancellationToken>>>);

impl PortConnections {
    /// Allows this many connections at a time.
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(ConnectionSlots::new(capacity))))
    }

    /// Takes a slot for a connection from `peer`, if need be that of the connection with the
    /// longest idle time.
    pub fn acquire(&self, peer: IpAddr) -> Result<ConnectionSlot, AllConnectionsBusy> {
        let eviction = CancellationToken::new();
        let (id, displaced) = self.lock().take(eviction.clone())?;
        if let Some(connection) = displaced {
            connection.cancel();
        }
        let client_names = OnceLock::new();
        let slot = ConnectionSlotInner { slots: self.clone(), id, eviction, peer, client_names };
        Ok(ConnectionSlot(Arc::new(slot)))
    }

    pub(super) fn evict_idle(&self) {
        let displaced = self.lock().evict_idle();
        if let Some(connection) = displaced {
            connection.cancel();
        }
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionSlots<CancellationToken>> {
        lock(&self.0)
    }
}

/// The slot of a connection. The requests of the connection share it.
#[derive(Clone)]
pub struct ConnectionSlot(pub(super) Arc<ConnectionSlotInner>);

pub(super) struct ConnectionSlotInner {
    slots: PortConnections,
    id: SlotId,
    pub(super) eviction: CancellationToken,
    peer: IpAddr,
    pub(super) client_names: OnceLock<ClientNames>,
}

impl ConnectionSlot {
    /// Returns the address of the client.
    pub fn peer(&self) -> IpAddr {
        self.0.peer
    }

    /// Returns the names in the client's certificate, if it showed one.
    pub fn client_names(&self) -> Option<&ClientNames> {
        self.0.client_names.get()
    }

    /// Waits until another connection needs the slot.
    pub async fn displaced(&self) {
        self.0.eviction.cancelled().await;
    }

    /// Protects the connection from eviction until the result is dropped.
    pub fn begin_request(&self) -> RequestInProgress {
        self.0.slots.lock().begin(self.0.id);
        RequestInProgress(self.clone())
    }
}

impl Drop for ConnectionSlotInner {
    fn drop(&mut self) {
        self.slots.lock().leave(self.id);
    }
}

/// A request in progress.
pub struct RequestInProgress(ConnectionSlot);

impl Drop for RequestInProgress {
    fn drop(&mut self) {
        self.0.0.slots.lock().end(self.0.0.id);
    }
}
