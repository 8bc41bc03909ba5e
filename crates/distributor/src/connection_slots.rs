//! Chooses the connections that a server keeps when it has more than its limit. A new connection
//! replaces the one that has been idle longest, so idle clients keep nobody out.

use std::collections::BTreeMap;

/// The slots for connections. Each slot stores a handle with which the server can close its
/// connection.
#[derive(Debug)]
pub struct ConnectionSlots<T> {
    capacity: usize,
    /// Counts events, to order idle connections by the start of their idleness.
    sequence: u64,
    taken: BTreeMap<SlotId, Occupant<T>>,
    /// The connections without a request, by their `idle_since`.
    idle: BTreeMap<u64, SlotId>,
}

/// The slot of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotId(u64);

#[derive(Debug)]
struct Occupant<T> {
    connection: T,
    requests: usize,
    /// The value of `sequence` when the connection last became idle.
    idle_since: u64,
}

/// Every slot is taken, and no connection is idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("all {0} connections are in use")]
pub struct AllConnectionsBusy(pub usize);

impl<T> ConnectionSlots<T> {
    /// Creates this many slots, and at least one.
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity: capacity.max(1),
            sequence: 0,
            taken: BTreeMap::new(),
            idle: BTreeMap::new(),
        }
    }

    /// Gives a new connection a slot. If none is free, also returns the evicted idle connection,
    /// which the server must close.
    pub fn take(&mut self, connection: T) -> Result<(SlotId, Option<T>), AllConnectionsBusy> {
        let evicted = if self.taken.len() < self.capacity {
            None
        } else {
            Some(self.evict_idle().ok_or(AllConnectionsBusy(self.capacity))?)
        };
        let sequence = self.next_sequence();
        let id = SlotId(sequence);
        self.taken.insert(id, Occupant { connection, requests: 0, idle_since: sequence });
        self.idle.insert(sequence, id);
        Ok((id, evicted))
    }

    /// Evicts the connection that has been idle longest, and returns it.
    pub fn evict_idle(&mut self) -> Option<T> {
        let (_, id) = self.idle.pop_first()?;
        self.taken.remove(&id).map(|taken| taken.connection)
    }

    /// Records the start of a request.
    pub fn begin(&mut self, id: SlotId) {
        let Some(taken) = self.taken.get_mut(&id) else { return };
        taken.requests += 1;
        self.idle.remove(&taken.idle_since);
    }

    /// Records the end of a request.
    pub fn end(&mut self, id: SlotId) {
        let sequence = self.next_sequence();
        let Some(taken) = self.taken.get_mut(&id) else { return };
        taken.requests = taken.requests.saturating_sub(1);
        if taken.requests == 0 {
            taken.idle_since = sequence;
            self.idle.insert(sequence, id);
        }
    }

    /// Frees the slot of a connection that has ended.
    pub fn leave(&mut self, id: SlotId) {
        if let Some(taken) = self.taken.remove(&id) {
            self.idle.remove(&taken.idle_since);
        }
    }

    fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_has_been_idle_longest_makes_room() {
        let mut slots = ConnectionSlots::new(3);
        let [a, b, _] = ["a", "b", "c"].map(|name| slots.take(name).unwrap().0);
        slots.begin(a);
        slots.begin(b);
        slots.end(b);
        let (d, evicted) = slots.take("d").unwrap();
        assert_eq!(evicted, Some("c"), "b was idle later, and a is at work");
        slots.begin(d);
        assert_eq!(slots.take("e").unwrap().1, Some("b"));
        // Events of an evicted connection are ignored.
        slots.end(b);
        slots.leave(b);
        assert_eq!(slots.take("f").unwrap().1, Some("e"));
    }

    #[test]
    fn who_is_at_work_stays() {
        let mut slots = ConnectionSlots::new(1);
        let (a, _) = slots.take("a").unwrap();
        slots.begin(a);
        slots.begin(a);
        slots.end(a);
        assert_eq!(slots.take("b"), Err(AllConnectionsBusy(1)));
        slots.leave(a);
        assert_eq!(slots.take("b").unwrap().1, None);
    }
}
