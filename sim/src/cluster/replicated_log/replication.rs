//! Replication: the leader sends its entries, and commits those that a majority has on disk.

use std::sync::Arc;

use mandoline_core::log::command::Command;
use mandoline_core::model::time::Time;

use crate::cluster::replicated_log::messages::{LogEnd, LogMessage, SimulatedLogEntry};
use crate::cluster::replicated_log::{HEARTBEAT_EVERY, LogRole, SimulatedLog, reached_by_majority};

impl<Q> SimulatedLog<Q> {
    pub(super) fn push(&mut self, command: Option<Arc<Command>>) -> usize {
        let index = self.memory.entries.len();
        self.memory.entries.push(SimulatedLogEntry { term: self.memory.term, command });
        self.mark_dirty(index);
        index
    }

    pub(super) fn broadcast(&mut self, now: Time) {
        let LogRole::Leader(leading) = &mut self.role else { return };
        leading.round += 1;
        leading.next_heartbeat = now + HEARTBEAT_EVERY;
        let me = self.me;
        for to in (0..self.nodes).filter(|to| *to != me) {
            self.send(to);
        }
    }

    fn send(&mut self, to: usize) {
        let LogRole::Leader(leading) = &self.role else { return };
        let next = leading.nodes[to].next;
        let upto = self.memory.entries.len().min(next + BATCH_ENTRIES_MAX);
        let message = LogMessage::Append {
            term: self.memory.term,
            after: LogEnd::of(&self.memory.entries[..next]),
            entries: self.memory.entries[next..upto].to_vec(),
            committed: self.committed,
            round: leading.round,
        };
        self.outbox.push((to, message));
    }

    /// Appends the leader's entries, and returns the number of entries that match the leader's. If
    /// this log does not contain `after`, the error is the index from which to send again.
    pub(super) fn append(
        &mut self,
        after: LogEnd,
        entries: Vec<SimulatedLogEntry>,
        committed: usize,
    ) -> Result<usize, usize> {
        let LogEnd { term, count } = after;
        if count > 0 && self.memory.entries.get(count - 1).is_none_or(|last| last.term != term) {
            return Err(count.saturating_sub(1).min(self.memory.entries.len()));
        }

        let matched = count + entries.len();
        for (index, entry) in (count..).zip(entries) {
            if self.memory.entries.get(index).is_some_and(|known| known.term == entry.term) {
                continue;
            }
            if index < self.memory.entries.len() {
                assert!(index >= self.committed, "what was agreed on is never taken back");
                self.memory.entries.truncate(index);
            }
            self.memory.entries.push(entry);
            self.mark_dirty(index);
        }
        self.committed = self.committed.max(committed.min(matched));
        Ok(matched)
    }

    pub(super) fn handle_appended(
        &mut self,
        now: Time,
        from: usize,
        matched: Result<usize, usize>,
        round: u64,
    ) {
        let LogRole::Leader(leading) = &mut self.role else { return };
        let node = &mut leading.nodes[from];
        node.acked_round = node.acked_round.max(round);
        node.acked_at = now;
        match matched {
            Ok(matched) => {
                node.matched = node.matched.max(matched);
                node.next = node.next.max(matched);
                let has_full_batch = node.next < self.memory.entries.len()
                    && matched + BATCH_ENTRIES_MAX <= self.memory.entries.len();
                self.advance_commit();
                if has_full_batch {
                    self.send(from);
                }
            }
            Err(upto) => {
                // The refusal may be stale, so do not go back behind entries that match.
                node.next = upto.max(node.matched);
                self.send(from);
            }
        }
    }

    /// Commits the entries on a majority of nodes. Entries of older terms are committed only
    /// through one of this term.
    pub(super) fn advance_commit(&mut self) {
        let LogRole::Leader(leading) = &self.role else { return };
        let replicated =
            reached_by_majority(leading.nodes.iter().map(|node| node.matched).collect());
        if replicated > self.committed
            && self.memory.entries[replicated - 1].term == self.memory.term
        {
            self.committed = replicated;
        }
    }
}

/// The maximum number of entries in one message.
const BATCH_ENTRIES_MAX: usize = 256;
