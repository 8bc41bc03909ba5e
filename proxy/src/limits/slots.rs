//! Limits on requests in flight, over all proxies.

use std::time::Duration;

use mandoline_shield::slot_table::{SharedClient, SlotAsk, SlotQuestion, SlotState};
use tokio::time::{Instant, sleep};

use crate::limits::tables::{
    ClientDigest, LimitOwner, LimitPeers, LimitQuery, LimitTables, SlotsQuery,
};

/// A client may send its next request to another proxy before the owner hears of the end of the
/// last one. So a request that is refused asks again after these times.
const RETRIES: [Duration; 3] =
    [Duration::from_millis(1), Duration::from_millis(10), Duration::from_millis(30)];

/// Many clients are renewed bit by bit, so that no message is lost.
const RENEWED_AT_ONCE: usize = 256;
const RENEWAL_PAUSE: Duration = Duration::from_millis(5);

/// A request that needs a slot from the owner of its client.
struct PendingSlot<'a> {
    tables: &'a LimitTables,
    peers: &'a LimitPeers,
    id: u64,
    ask: SlotAsk,
}

impl Drop for PendingSlot<'_> {
    fn drop(&mut self) {
        // The client may have left before the answer.
        let update = self.tables.slots.end_ask(&self.ask, self.tables.now());
        self.tables.notify_owner(self.id, update, self.peers);
    }
}

impl LimitTables {
    /// Counts a request, unless the client has this many in flight. The owner of a client may have
    /// to be asked.
    pub(crate) fn take_slot(&self, id: u64, max_slots: u32, now: u64) -> SlotState {
        match self.peers() {
            Some(_) => self.slots.take_lent(id, max_slots, now),
            None if self.slots.take(id, max_slots) => SlotState::Taken,
            None => SlotState::Refused,
        }
    }

    /// Asks the owner of a client for a slot. If it does not answer, the proxy goes on with its
    /// fair share. In a dry run, the request does not wait for a slot.
    pub(crate) async fn borrow_slot(
        &self,
        id: u64,
        client: SharedClient,
        is_dry_run: bool,
        peers: &LimitPeers,
    ) -> bool {
        let ask = self.slots.ask(id, client);
        let mut pending = PendingSlot { tables: self, peers, id, ask };
        let mut retries = RETRIES.iter();
        loop {
            let question = self.slots.question(&mut pending.ask, self.now());
            let query = SlotsQuery { id, client, question };
            let is_answered = match peers.owner_of(&client.digest) {
                LimitOwner::This => {
                    self.lend_own_slots(query);
                    true
                }
                LimitOwner::Other(owner) => {
                    peers.ask(owner, |reply| LimitQuery::Slots(query, Some(reply))).await.is_some()
                }
                LimitOwner::Unknown => false,
            };
            let is_free = self.slots.take_asked(&mut pending.ask, is_answered, self.now());
            match retries.next() {
                Some(pause) if !is_free && is_answered && !is_dry_run => sleep(*pause).await,
                _ => return is_free,
            }
        }
    }

    /// Ends a request.
    pub(crate) fn give_back_slot(&self, id: u64) {
        match self.peers() {
            Some(peers) => self.notify_owner(id, self.slots.give_back(id, self.now()), peers),
            None => {
                // Without peers there is no owner to notify.
                let _update = self.slots.give_back(id, 0);
            }
        }
    }

    /// Lends slots of a client that this proxy owns. Returns those that the asking proxy has from
    /// now on.
    pub(crate) fn lend_slots(
        &self,
        client: &ClientDigest,
        max_slots: u32,
        query: (u64, SlotQuestion),
    ) -> u32 {
        self.leases.lend(self.owned_id(client), max_slots, query, self.now())
    }

    /// Notes the slots that this proxy has of a client, as the owner says.
    pub(crate) fn note_slots(&self, query: SlotsQuery, lent: u32) {
        let SlotsQuery { id, client, question } = query;
        let update = self.slots.note(id, client, question, lent, self.now());
        if let Some(peers) = self.peers() {
            self.notify_owner(id, update, peers);
        }
    }

    /// Tells the owners of clients which slots are still in use. `is_changed` is true if there may
    /// be new owners.
    pub(crate) async fn renew_slots(&self, peers: &LimitPeers, is_changed: bool) {
        self.leases.forget_ended(self.now(), is_changed);
        for batch in self.slots.due(self.now(), is_changed).chunks(RENEWED_AT_ONCE) {
            for id in batch {
                self.notify_owner(*id, self.slots.renew(*id, self.now()), peers);
            }
            sleep(RENEWAL_PAUSE).await;
        }
    }

    /// Waits until all owners know that no request is in flight here.
    pub(crate) async fn slots_given_back(&self) {
        while !self.slots.is_empty() {
            sleep(RENEWAL_PAUSE).await;
        }
    }

    fn notify_owner(
        &self,
        id: u64,
        update: Option<(SharedClient, SlotQuestion)>,
        peers: &LimitPeers,
    ) {
        let Some((client, question)) = update else { return };
        let query = SlotsQuery { id, client, question };
        match peers.owner_of(&client.digest) {
            LimitOwner::This => self.lend_own_slots(query),
            LimitOwner::Other(owner) => peers.notify(owner, query),
            LimitOwner::Unknown => {}
        }
    }

    /// Lends this proxy slots of a client that it owns.
    fn lend_own_slots(&self, query: SlotsQuery) {
        let SlotsQuery { client, question, .. } = query;
        let lent = self.lend_slots(&client.digest, client.most, (self.number, question));
        self.note_slots(query, lent);
    }

    pub(crate) fn now(&self) -> u64 {
        self.nanos(Instant::now())
    }
}
