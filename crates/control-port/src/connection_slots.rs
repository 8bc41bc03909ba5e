//! Chooses the connections that a server keeps when it has more than its limit. A new connection
//! replaces the one that has been idle longest, so idle clients keep nobody out.

use std::collections::BTreeMap;

/// The slots for connections. Each slot stores a handle with which the server can close its
/// connection.
#[derive(Debug)]
pub struct ConnectionSlots<T> {
    most: usize,
    // Counts events, to order idle connections by the start of their idleness.
    last: u64,
    taken: BTreeMap<SlotId, Occupant<T>>,
    idle: BTreeMap<u64, SlotId>,
}

/// The slot of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotId(u64);

#[derive(Debug)]
struct Occupant<T> {
    connection: T,
    requests: usize,
    idle_since: u64,
}

/// Every slot is taken, and no connection is idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("all {0} connections are in use")]
pub struct AllConnectionsBusy(pub usize);

impl<T> ConnectionSlots<T> {
    /// Creates this many slots, and at least one.
    pub fn new(most: usize) -> Self {
        Self { most: most.max(1), last: 0, taken: BTreeMap::new(), idle: BTreeMap::new() }
    }

    /// Gives a new connection a slot. If none is free, also returns the evicted idle connection,
    /// which the server must close.
    pub fn take(&mut self, connection: T) -> Result<(SlotId, Option<T>), AllConnectionsBusy> {
        let gone = if self.taken.len() < self.most {
            None
        } else {
            Some(self.evict_idle().ok_or(AllConnectionsBusy(self.most))?)
        };
        let now = self.next();
        let id = SlotId(now);
        self.taken.insert(id, Occupant { connection, requests: 0, idle_since: now });
        self.idle.insert(now, id);
        Ok((id, gone))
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
        let now = self.next();
        let Some(taken) = self.taken.get_mut(&id) else { return };
        taken.requests = taken.requests.saturating_sub(1);
        if taken.requests == 0 {
            taken.idle_since = now;
            self.idle.insert(now, id);
        }
    }

    /// Frees the slot of a connection that has ended.
    pub fn leave(&mut self, id: SlotId) {
        if let Some(taken) = self.taken.remove(&id) {
            self.idle.remove(&taken.idle_since);
        }
    }

    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_has_been_idle_longest_makes_room() {
        let mut places = ConnectionSlots::new(3);
        let [a, b, _] = ["a", "b", "c"].map(|name| places.take(name).unwrap().0);
        places.begin(a);
        places.begin(b);
        places.end(b);
        let (d, gone) = places.take("d").unwrap();
        assert_eq!(gone, Some("c"), "b was idle later, and a is at work");
        places.begin(d);
        assert_eq!(places.take("e").unwrap().1, Some("b"));
        // Events of an evicted connection are ignored.
        places.end(b);
        places.leave(b);
        assert_eq!(places.take("f").unwrap().1, Some("e"));
    }

    #[test]
    fn who_is_at_work_stays() {
        let mut places = ConnectionSlots::new(1);
        let (a, _) = places.take("a").unwrap();
        places.begin(a);
        places.begin(a);
        places.end(a);
        assert_eq!(places.take("b"), Err(AllConnectionsBusy(1)));
        places.leave(a);
        assert_eq!(places.take("b").unwrap().1, None);
    }
}
