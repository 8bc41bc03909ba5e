//! The requests that clients have in flight, for limits on concurrency.
//!
//! A *slot* allows one request in flight. A single proxy just counts its requests. With several
//! proxies, each client has an owner among the proxies, which lends them slots for a while. A low
//! limit has no slots to spare: then a proxy asks for each request, and gives the slot back after
//! it. If the owner does not answer, a proxy goes on with its fair share.
//!
//! Each *question* to the owner states all slots that the proxy uses and wants. So a later question
//! makes up for one that was lost.

use std::collections::hash_map::Entry;

use crate::hashed_map::SharedMap;
use crate::slot_leases::{CLIENTS_MAX, LEASE};

pub use crate::slot_leases::{SlotLeases, SlotQuestion};

/// What a proxy knows of its clients, by a hash of the limit and the client. Clients without a
/// request or a slot take no memory.
#[derive(Debug, Default)]
pub struct SlotTable(SharedMap<ClientSlots>);

/// The requests and slots of a client at this proxy. Times are nanoseconds on its clock.
#[derive(Debug, Default)]
struct ClientSlots {
    /// The requests in flight.
    used: u32,
    /// The requests that need a slot from the owner, also between two questions.
    pending: u32,
    /// The unanswered questions of the pending requests.
    open_questions: u32,
    /// The slots that the owner has lent, with those in use.
    lent: u32,
    /// The slots that the latest question asked for. After its answer, the slots that were granted.
    claimed: u32,
    /// The number of the latest question, which is also its time.
    last_question: u64,
    /// The number of the latest question that wanted less than the one before. Older answers lend
    /// nothing any more.
    last_reduction: u64,
    /// The number of the latest question that the owner has answered.
    last_answered: u64,
    /// The time at which the latest request ended.
    last_request_end: u64,
    /// Until then few requests ask, since the owner had no slot.
    refused_until: u64,
    /// The client's identity at the owner. Set by the first question.
    shared: Option<SharedClient>,
}

/// A client whose limit holds over several proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedClient {
    /// The client's id, which is the same at all proxies.
    pub digest: [u8; 16],
    /// The limit.
    pub most: u32,
    /// The number of proxies.
    pub proxies: u32,
}

impl SharedClient {
    /// The slots that a proxy keeps for the next requests. All proxies together keep at most 4 % of
    /// the limit.
    fn spare(&self) -> u32 {
        self.most / self.proxies.max(1).saturating_mul(50)
    }

    /// The slots of a proxy whose owner does not answer.
    fn share(&self) -> u32 {
        (self.most / self.proxies.max(1)).max(1).min(self.most)
    }
}

/// Whether a new request has a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotState {
    /// The request counts, and may pass.
    Taken,
    /// No slot is free.
    Refused,
    /// Ask the owner.
    Unknown,
}

/// A request that needs a slot from the owner. It counts until [`SlotTable::end_ask`].
#[must_use]
#[derive(Debug)]
pub struct SlotAsk {
    id: u64,
    client: SharedClient,
    /// True while this request counts in `open_questions`.
    is_asking: bool,
    /// True if the latest attempt found no free slot.
    is_refused: bool,
}

/// After the owner has refused a request, only a few ask for this long, and others are refused at
/// once.
const REFUSAL_BACKOFF: u64 = 20_000_000;
const PENDING_MAX: u32 = 8;
/// A proxy tells the owner this often which slots it still uses.
const RENEW_EVERY: u64 = 5_000_000_000;

impl ClientSlots {
    /// Returns the slots of a lease that has not ended.
    fn lent(&self, now: u64) -> u32 {
        if now < self.last_answered.saturating_add(LEASE) { self.lent } else { 0 }
    }

    /// Returns the slots in use and those that requests ask for, with some more.
    fn needed(&self, more: u32) -> u32 {
        self.used.saturating_add(self.open_questions).saturating_add(more)
    }

    fn question(&mut self, client: &SharedClient, spare: u32, now: u64) -> SlotQuestion {
        let wanted = self.needed(spare).min(client.most).max(self.used);
        self.last_question = now.max(self.last_question + 1);
        if wanted < self.claimed {
            self.last_reduction = self.last_question;
        }
        self.claimed = wanted;
        self.lent = self.lent.min(wanted);
        SlotQuestion { number: self.last_question, used: self.used, wanted }
    }

    /// Returns an update for the owner if the client has more slots than it needs.
    fn release_surplus(&mut self, now: u64) -> Option<(SharedClient, SlotQuestion)> {
        let client = self.shared?;
        let spare = client.spare();
        // With less, each request would need a message.
        let is_surplus = self.claimed > self.needed(spare.saturating_mul(2));
        is_surplus.then(|| (client, self.question(&client, spare, now)))
    }

    const fn is_idle(&self) -> bool {
        self.used == 0 && self.pending == 0
    }

    /// Returns true if there is nothing to remember.
    const fn is_settled(&self, now: u64) -> bool {
        let is_known = self.claimed == 0 && self.last_answered == self.last_question;
        self.is_idle() && is_known && self.refused_until <= now
    }
}

impl SlotTable {
    /// Counts a request, unless the client has this many in flight.
    pub fn take(&self, id: u64, limit: u32) -> bool {
        if limit == 0 {
            return false;
        }
        let mut part = self.0.part(id);
        let slots = part.entry(id).or_default();
        let is_free = slots.used < limit;
        if is_free {
            slots.used += 1;
        }
        is_free
    }

    /// Counts a request if the owner has lent a slot for it.
    pub fn take_lent(&self, id: u64, limit: u32, now: u64) -> SlotState {
        if limit == 0 {
            return SlotState::Refused;
        }
        let mut part = self.0.part(id);
        let Some(slots) = part.get_mut(&id) else { return SlotState::Unknown };
        if slots.used < slots.lent(now).min(limit) {
            slots.used += 1;
            return SlotState::Taken;
        }
        // The owner has no more than the limit. It may not know of requests from before it was
        // asked.
        let is_full = slots.used.saturating_add(slots.pending) >= limit && slots.shared.is_some();
        if is_full || (now < slots.refused_until && slots.pending >= PENDING_MAX) {
            SlotState::Refused
        } else {
            SlotState::Unknown
        }
    }

    /// Begins to ask the owner for a slot.
    pub fn ask(&self, id: u64, client: SharedClient) -> SlotAsk {
        let mut part = self.0.part(id);
        let slots = part.entry(id).or_default();
        slots.shared = Some(client);
        slots.pending += 1;
        SlotAsk { id, client, is_asking: false, is_refused: false }
    }

    /// Returns what to ask the owner.
    pub fn question(&self, ask: &mut SlotAsk, now: u64) -> SlotQuestion {
        let mut part = self.0.part(ask.id);
        let slots = part.entry(ask.id).or_default();
        if !ask.is_asking {
            ask.is_asking = true;
            slots.open_questions += 1;
        }
        slots.question(&ask.client, ask.client.spare(), now)
    }

    /// Counts the request if a slot is free, once the answer is [noted](Self::note). If there is
    /// none, the proxy's fair share decides.
    pub fn take_asked(&self, ask: &mut SlotAsk, is_answered: bool, now: u64) -> bool {
        let mut part = self.0.part(ask.id);
        let slots = part.entry(ask.id).or_default();
        if ask.is_asking {
            ask.is_asking = false;
            slots.open_questions -= 1;
        }
        let share = if is_answered { 0 } else { ask.client.share() };
        let is_free = slots.used < slots.lent(now).max(share);
        if is_free {
            slots.used += 1;
        }
        ask.is_refused = !is_free;
        is_free
    }

    /// Ends the question, also if the client has left. Returns an update for the owner, if a slot
    /// is free for other proxies.
    pub fn end_ask(&self, ask: &SlotAsk, now: u64) -> Option<(SharedClient, SlotQuestion)> {
        self.end(ask.id, now, |slots| {
            if ask.is_asking {
                slots.open_questions -= 1;
            }
            slots.pending -= 1;
            if ask.is_refused {
                slots.refused_until = now + REFUSAL_BACKOFF;
            }
        })
    }

    /// Records the number of slots that the owner has lent. Returns an update for the owner if they
    /// are too many.
    pub fn note(
        &self,
        id: u64,
        client: SharedClient,
        question: SlotQuestion,
        lent: u32,
        now: u64,
    ) -> Option<(SharedClient, SlotQuestion)> {
        let mut part = self.0.part(id);
        let slots = part.entry(id).or_default();
        if question.number > slots.last_answered {
            slots.last_answered = question.number;
            if question.number >= slots.last_question {
                slots.last_question = question.number;
                slots.claimed = lent;
            }
            if question.number >= slots.last_reduction {
                slots.lent = lent;
            }
            slots.shared.get_or_insert(client);
        }
        let update = slots.release_surplus(now);
        if slots.is_settled(now) {
            part.remove(&id);
        }
        update
    }

    /// Returns the number of requests in flight at this proxy.
    pub fn count(&self, id: u64) -> u32 {
        self.0.part(id).get(&id).map_or(0, |slots| slots.used)
    }

    /// Ends a request. Returns an update for the owner, if a slot is free for other proxies.
    pub fn give_back(&self, id: u64, now: u64) -> Option<(SharedClient, SlotQuestion)> {
        self.end(id, now, |slots| slots.used = slots.used.saturating_sub(1))
    }

    fn end(
        &self,
        id: u64,
        now: u64,
        change: impl FnOnce(&mut ClientSlots),
    ) -> Option<(SharedClient, SlotQuestion)> {
        let mut part = self.0.part(id);
        let is_crowded = part.len() > CLIENTS_MAX;
        let Entry::Occupied(mut entry) = part.entry(id) else { return None };
        let slots = entry.get_mut();
        change(slots);
        slots.last_request_end = now;
        let update = slots.release_surplus(now);
        if slots.is_settled(now) || (slots.is_idle() && is_crowded) {
            entry.remove();
        }
        update
    }

    /// Returns the clients whose owners should learn which slots are still in use. With
    /// `has_new_owners` it returns all shared clients, because a new owner knows nothing.
    pub fn due(&self, now: u64, has_new_owners: bool) -> Vec<u64> {
        let mut due = Vec::new();
        for mut part in self.0.parts() {
            part.retain(|id, slots| {
                if slots.is_settled(now)
                    || (slots.is_idle() && now >= slots.last_request_end.saturating_add(LEASE))
                {
                    return false;
                }
                // Without an answer, the owner may not have received the latest question.
                let is_due = has_new_owners
                    || slots.is_idle()
                    || slots.last_answered < slots.last_question
                    || now >= slots.last_question.saturating_add(RENEW_EVERY);
                if is_due && slots.shared.is_some() {
                    due.push(*id);
                }
                true
            });
        }
        due
    }

    /// Returns an update for the owner of a client that [`Self::due`] has listed.
    pub fn renew(&self, id: u64, now: u64) -> Option<(SharedClient, SlotQuestion)> {
        let mut part = self.0.part(id);
        let slots = part.get_mut(&id)?;
        let client = slots.shared?;
        // Slots to spare are for a client that comes again soon.
        let spare = if slots.is_idle() { 0 } else { client.spare() };
        Some((client, slots.question(&client, spare, now)))
    }

    /// Returns true if no client has a request or a slot, as far as the owners know.
    pub fn is_empty(&self) -> bool {
        self.0.parts().all(|part| part.is_empty())
    }
}

#[cfg(test)]
mod tests;
