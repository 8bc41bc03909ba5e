//! Replication: the leader sends its entries, and commits those that a majority has on disk.

use std::sync::Arc;

use mandoline_core::command::Command;
use mandoline_core::time::Time;

use crate::cluster::replicated_log::messages::{LogMessage, SimulatedLogEntry};
use crate::cluster::replicated_log::{BEAT, LogRole, SimulatedLog};

impl<Q> SimulatedLog<Q> {
    pub(super) fn push(&mut self, command: Option<Arc<Command>>) -> usize {
        let at = self.memory.entries.len();
        self.memory.entries.push(SimulatedLogEntry { term: self.memory.term, command });
        self.mark_dirty(at);
        at
    }

    pub(super) fn broadcast(&mut self, now: Time) {
        let LogRole::Leader(leading) = &mut self.role else { return };
        leading.round += 1;
        leading.beat = now + BEAT;
        let me = self.me;
        for to in (0..self.nodes).filter(|to| *to != me) {
            self.send(to);
        }
    }

    fn send(&mut self, to: usize) {
        let LogRole::Leader(leading) = &self.role else { return };
        let next = leading.next[to];
        let upto = self.memory.entries.len().min(next + BATCH);
        let packet = LogMessage::Append {
            term: self.memory.term,
            after: (next, next.checked_sub(1).map_or(0, |last| self.memory.entries[last].term)),
            entries: self.memory.entries[next..upto].to_vec(),
            agreed: self.agreed,
            round: leading.round,
        };
        self.out.push((to, packet));
    }

    pub(super) fn append(
        &mut self,
        after: (usize, u64),
        entries: Vec<SimulatedLogEntry>,
        agreed: usize,
    ) -> Result<usize, usize> {
        let (count, term) = after;
        let known = count.checked_sub(1).map(|last| self.memory.entries.get(last).map(|e| e.term));
        if known.is_some_and(|known| known != Some(term)) {
            return Err(count.saturating_sub(1).min(self.memory.entries.len()));
        }
        let held = count + entries.len();
        for (at, entry) in (count..).zip(entries) {
            if self.memory.entries.get(at).is_some_and(|known| known.term == entry.term) {
                continue;
            }
            if at < self.memory.entries.len() {
                assert!(at >= self.agreed, "what was agreed on is never taken back");
                self.memory.entries.truncate(at);
            }
            self.memory.entries.push(entry);
            self.mark_dirty(at);
        }
        self.agreed = self.agreed.max(agreed.min(held));
        Ok(held)
    }

    pub(super) fn appended(
        &mut self,
        now: Time,
        from: usize,
        held: Result<usize, usize>,
        round: u64,
    ) {
        let LogRole::Leader(leading) = &mut self.role else { return };
        let (newest, heard) = &mut leading.answered[from];
        *newest = (*newest).max(round);
        *heard = now;
        match held {
            Ok(held) => {
                leading.held[from] = leading.held[from].max(held);
                leading.next[from] = leading.next[from].max(held);
                let more = leading.next[from] < self.memory.entries.len()
                    && held + BATCH <= self.memory.entries.len();
                self.update_agreed();
                if more {
                    self.send(from);
                }
            }
            Err(upto) => {
                // An older message may be long overtaken.
                leading.next[from] = upto.max(leading.held[from]);
                self.send(from);
            }
        }
    }

    /// Commits the entries on a majority of nodes. Entries of older terms are committed only
    /// through one of this term.
    pub(super) fn update_agreed(&mut self) {
        let LogRole::Leader(leading) = &self.role else { return };
        let mut held = leading.held.clone();
        held.sort_unstable();
        let by_most = held[self.nodes - (self.nodes / 2 + 1)];
        if by_most > self.agreed && self.memory.entries[by_most - 1].term == self.memory.term {
            self.agreed = by_most;
        }
    }
}

/// The most entries in one message.
const BATCH: usize = 256;
