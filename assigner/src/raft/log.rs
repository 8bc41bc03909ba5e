//! The log in the form that openraft needs: readable at once, durable once the writer reports it.
//!
//! The newest entries stay in memory, because Raft reads an entry right after the append, to send
//! and to apply it. Older entries are read from disk. Without that bound, a node would hold every
//! command since the last snapshot in memory.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use mandoline_plumbing::lock::lock;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::{LogState, OptionalSend};
use tokio::sync::Notify;

use crate::raft::disk::{self, DiskContents, DiskWrite, RaftDisk};
use crate::raft::disk_writer::DiskWriter;
use crate::raft::record::{self, RecordKind};
use crate::raft::types::{LogId, RaftEntry, Types, Vote};
use crate::raft::wire;

/// The most entries, and the most bytes, that stay in memory once they are on disk. A follower a
/// few seconds behind reads from memory.
const CACHED_ENTRIES_MAX: usize = 1_024;
const CACHED_BYTES_MAX: usize = 8 << 20;
/// The most bytes of entries in one request to a peer. They travel in parts, but must all be in
/// memory.
const REQUEST_MAX_BYTES: usize = 1 << 20;
/// The log grows to this many times the snapshot. Snapshots then cause a fifth of all writes
/// (Ongaro's thesis, 5.1.2).
const LOG_PER_SNAPSHOT: u64 = 4;
/// A smaller log is not worth a snapshot.
const DUE_BYTES_MIN: u64 = 8 << 20;

/// The log of one node.
#[derive(Clone, Debug)]
pub(crate) struct RaftLog {
    disk: Arc<RaftDisk>,
    writer: DiskWriter,
    tail: Arc<Mutex<LogTail>>,
    snapshot_trigger: SnapshotTrigger,
}

/// Notifies when the log has grown enough for a snapshot.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotTrigger {
    max_bytes: u64,
    notify: Arc<Notify>,
    bytes: Arc<AtomicU64>,
}

impl SnapshotTrigger {
    fn new(max_bytes: u64) -> Self {
        Self { max_bytes, notify: Arc::default(), bytes: Arc::default() }
    }

    /// Waits until a snapshot is due.
    pub(crate) async fn wait(&self) {
        self.notify.notified().await;
    }

    /// Counts new records. The log of a small state is due early, since its snapshot is cheap.
    fn add_records(&self, records: &[(u64, Bytes)], snapshot_bytes: u64) {
        let limit = (snapshot_bytes * LOG_PER_SNAPSHOT).max(DUE_BYTES_MIN).min(self.max_bytes);
        let bytes = records.iter().map(|(_, record)| disk::space_for(record)).sum();
        if self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= limit {
            self.bytes.store(0, Ordering::Relaxed);
            self.notify.notify_one();
        }
    }
}

/// The state of the log that needs no read from disk.
#[derive(Debug, Default)]
struct LogTail {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// The newest entries, with the bytes of their records. Invariant: there is no hole up to
    /// `last`, and all entries that are not on disk yet are here.
    entries: VecDeque<(RaftEntry, usize)>,
    bytes: usize,
    /// Entries below this index are on disk.
    flushed: u64,
    /// Counts truncations. A sync that was requested before a truncation proves nothing about
    /// entries after it.
    truncations: u64,
}

impl RaftLog {
    /// Continues with the loaded log. The snapshot trigger fires at the latest when the log has
    /// grown by `max_growth_bytes`.
    pub(crate) fn new(
        disk: Arc<RaftDisk>,
        writer: DiskWriter,
        contents: &DiskContents,
        max_growth_bytes: u64,
    ) -> Self {
        let tail = LogTail {
            vote: contents.vote,
            committed: contents.committed,
            purged: contents.purged,
            last: contents.last,
            flushed: next(contents.last),
            ..LogTail::default()
        };
        Self {
            disk,
            writer,
            tail: Arc::new(Mutex::new(tail)),
            snapshot_trigger: SnapshotTrigger::new(max_growth_bytes),
        }
    }

    /// Returns the trigger for snapshots that are due by size.
    pub(crate) fn snapshot_trigger(&self) -> SnapshotTrigger {
        self.snapshot_trigger.clone()
    }

    /// Returns the queue of the disk.
    pub(crate) const fn writer(&self) -> &DiskWriter {
        &self.writer
    }

    /// Returns the index of the newest entry, or zero if there is none.
    pub(crate) fn newest(&self) -> u64 {
        self.tail().last.map_or(0, |last| last.index)
    }

    fn tail(&self) -> MutexGuard<'_, LogTail> {
        lock(&self.tail)
    }

    fn read(&self, range: Range<u64>, mut budget: usize) -> io::Result<Vec<RaftEntry>> {
        let (older, newer) = {
            let tail = self.tail();
            let range = range.start.max(tail.purged.map_or(0, |id| id.index + 1))
                ..range.end.min(next(tail.last));
            let first = tail.first();
            let newer: Vec<_> = tail.within(range.start.max(first)..range.end).cloned().collect();
            (range.start..range.end.min(first), newer)
        };
        let mut entries = Vec::new();
        if !older.is_empty() {
            let end = older.end;
            entries = self.disk.entries(older, budget)?;
            if entries.last().is_some_and(|entry| entry.log_id.index + 1 < end) {
                return Ok(entries);
            }
        }
        for (entry, record_bytes) in newer {
            if !entries.is_empty() && budget < record_bytes {
                break;
            }
            budget = budget.saturating_sub(record_bytes);
            entries.push(entry);
        }
        Ok(entries)
    }
}

impl LogTail {
    fn first(&self) -> u64 {
        self.entries.front().map_or_else(|| next(self.last), |(entry, _)| entry.log_id.index)
    }

    fn within(&self, range: Range<u64>) -> impl Iterator<Item = &(RaftEntry, usize)> {
        let skipped =
            usize::try_from(range.start.saturating_sub(self.first())).unwrap_or(usize::MAX);
        self.entries
            .iter()
            .skip(skipped)
            .take_while(move |(entry, _)| entry.log_id.index < range.end)
    }

    fn push(&mut self, entry: RaftEntry, record_bytes: usize) {
        self.last = Some(entry.log_id);
        self.bytes += record_bytes;
        self.entries.push_back((entry, record_bytes));
    }

    fn drop_first(&mut self) {
        if let Some((_, record_bytes)) = self.entries.pop_front() {
            self.bytes -= record_bytes;
        }
    }

    /// Drops the oldest entries that are on disk, down to the limits of the cache.
    fn trim(&mut self) {
        while (self.entries.len() > CACHED_ENTRIES_MAX || self.bytes > CACHED_BYTES_MAX)
            && self.first() < self.flushed
        {
            self.drop_first();
        }
    }

    fn truncate(&mut self, last: Option<LogId>) {
        if self.last <= last {
            return;
        }
        while self.entries.back().is_some_and(|(entry, _)| entry.log_id.index >= next(last)) {
            let (_, record_bytes) = self.entries.pop_back().expect("the log has a last entry");
            self.bytes -= record_bytes;
        }
        self.last = last;
        self.flushed = self.flushed.min(next(last));
        self.truncations += 1;
    }

    fn purge(&mut self, upto: LogId) {
        while !self.entries.is_empty() && self.first() <= upto.index {
            self.drop_first();
        }
        self.purged = self.purged.max(Some(upto));
        self.last = self.last.max(Some(upto));
        self.flushed = self.flushed.max(upto.index + 1);
    }
}

impl RaftLogReader<Types> for RaftLog {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<RaftEntry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let start = match range.start_bound() {
            Bound::Included(at) => *at,
            Bound::Excluded(at) => at + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(at) => at + 1,
            Bound::Excluded(at) => *at,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start..end, usize::MAX)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<RaftEntry>> {
        self.read(start..end, REQUEST_MAX_BYTES)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.tail().vote)
    }
}

impl RaftLogStorage<Types> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let tail = self.tail();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.writer
            .write_durably(DiskWrite::Vote(record::seal(RecordKind::Vote, 0, &wire::pb_vote(vote))))
            .await?;
        self.tail().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(committed) = committed {
            self.writer.write_committed_mark(record::seal(
                RecordKind::Committed,
                0,
                &wire::pb_log_id(&committed),
            ));
        }
        self.tail().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.tail().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let sealed = |entry: RaftEntry| (seal_entry(&entry), entry);
        let entries: Vec<(Bytes, RaftEntry)> = entries.into_iter().map(sealed).collect();
        let records: Vec<(u64, Bytes)> =
            entries.iter().map(|(record, entry)| (entry.log_id.index, record.clone())).collect();
        let truncations = {
            let mut tail = self.tail();
            for (record, entry) in entries {
                let expected = tail.last.map_or(entry.log_id.index, |last| last.index + 1);
                assert_eq!(entry.log_id.index, expected, "Raft appends without a hole");
                tail.push(entry, record.len());
            }
            tail.truncations
        };
        self.snapshot_trigger.add_records(&records, self.disk.snapshot_bytes());
        let end = next(self.tail().last);
        let tail = self.tail.clone();
        self.writer.write(DiskWrite::Append(records), move |result| {
            if result.is_ok() {
                let mut tail = lock(&tail);
                if tail.truncations == truncations {
                    tail.flushed = tail.flushed.max(end);
                }
                tail.trim();
            }
            callback.io_completed(result);
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.tail().truncate(last);
        self.writer.write_durably(DiskWrite::Truncate(next(last))).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.tail().purge(upto);
        let record = record::seal(RecordKind::Purged, 0, &wire::pb_log_id(&upto));
        self.writer.write_durably(DiskWrite::Purge(upto.index, record)).await
    }
}

/// Encodes an entry as its record on disk.
pub(crate) fn seal_entry(entry: &RaftEntry) -> Bytes {
    record::seal(RecordKind::Entry, entry.log_id.index, &wire::pb_entry(entry))
}

fn next(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index + 1)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_snapshot_is_due_by_the_size_of_the_last_one_and_the_space_of_the_records() {
        // Each record takes 1 MiB in the file.
        let record = [(0, Bytes::from(vec![0; 600_000]))];
        for (snapshot_mib, due_after) in [(0, 8), (2, 8), (5, 20), (16, 64), (100, 64)] {
            let trigger = SnapshotTrigger::new(64 << 20);
            for _round in 0..2 {
                let records = (1..100).find(|_| {
                    trigger.add_records(&record, snapshot_mib << 20);
                    trigger.wait().now_or_never().is_some()
                });
                assert_eq!(records, Some(due_after), "a snapshot of {snapshot_mib} MiB");
            }
        }
    }
}
