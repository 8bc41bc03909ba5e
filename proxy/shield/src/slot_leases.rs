//! The owner's side of a concurrency limit: the slots that it has lent to each proxy.
//!
//! A slot allows one request in flight. `slot_table` has the borrower's side.

use crate::hashed_map::SharedMap;

/// The leases of clients that this proxy owns, by a hash of the limit and the client.
#[derive(Debug, Default)]
pub struct SlotLeases(pub(crate) SharedMap<Vec<Lease>>);

/// The most clients in a part. For those beyond it, each proxy counts for itself. A proxy then also
/// forgets idle clients before their owner has confirmed the return of their slots.
pub(crate) const CLIENTS_MAX: usize = 16_384;

/// A lease ends after 15 seconds, unless the proxy renews it. So the slots of a proxy that was
/// killed come back.
pub(crate) const LEASE: u64 = 15_000_000_000;

/// After a change of owners, leases end after 7 seconds.
const LEASE_AFTER_OWNER_CHANGE: u64 = 7_000_000_000;

/// The slots that one proxy has for a client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    proxy: u64,
    slots: u32,
    /// The number of the latest question.
    number: u64,
    until: u64,
}

/// A proxy's report of the slots that it uses and wants for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotQuestion {
    /// Higher than in each earlier question of the proxy about the client. The owner ignores
    /// questions that arrive out of order.
    pub number: u64,
    /// The requests in flight.
    pub used: u32,
    /// The slots that the proxy wants in all. Any further slots that it had become free.
    pub wanted: u32,
}

impl SlotLeases {
    /// Returns the slots that a proxy has from now on, in answer to its question. `limit` is the
    /// limit of the client.
    pub fn lend(
        &self,
        client: u64,
        limit: u32,
        (proxy, question): (u64, SlotQuestion),
        now: u64,
    ) -> u32 {
        let mut part = self.0.part(client);
        if part.len() >= CLIENTS_MAX && !part.contains_key(&client) {
            return question.wanted;
        }
        let leases = part.entry(client).or_default();
        leases.retain(|lease| lease.until > now);
        let previous = leases.iter().position(|lease| lease.proxy == proxy);
        let previous = previous.map(|index| leases.swap_remove(index));
        if let Some(lease) = previous.filter(|lease| lease.number > question.number) {
            leases.push(lease);
            return lease.slots;
        }
        let others = leases.iter().fold(0_u32, |sum, lease| sum.saturating_add(lease.slots));
        // A request in flight always keeps its slot.
        let slots = question.wanted.min(limit.saturating_sub(others)).max(question.used);
        if slots > 0 {
            leases.push(Lease { proxy, slots, number: question.number, until: now + LEASE });
        } else if leases.is_empty() {
            part.remove(&client);
        }
        slots
    }

    /// Forgets leases that have ended. If clients have new owners, it also shortens all leases. The
    /// proxies then renew theirs soon, and the rest may date from an earlier time as the owner.
    pub fn forget_ended(&self, now: u64, has_new_owners: bool) {
        for mut part in self.0.parts() {
            part.retain(|_, leases| {
                if has_new_owners {
                    for lease in leases.iter_mut() {
                        lease.until = lease.until.min(now + LEASE_AFTER_OWNER_CHANGE);
                    }
                }
                leases.iter().any(|lease| lease.until > now)
            });
        }
    }
}
