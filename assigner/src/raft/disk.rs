//! The one file of a node: identity, vote, log and snapshot in one redb database.
//!
//! With one file, data that is written together is on disk together. Each commit has two phases, so
//! redb knows for certain which of its two roots is whole. A damaged file is therefore an error,
//! and never a silent step back to the previous commit. The price is a second fsync, a tenth of a
//! millisecond. On opening, redb checks every page. Then each record is read, its checksum is
//! compared, and the log is checked for holes. Any problem is a [`DiskError`] that names the file
//! and the affected part. No repair ever leaves data out.

mod error;
mod decode;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{Bytes, BytesMut};
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use redb::{Builder, Database, DatabaseError, ReadableDatabase, TableDefinition};

use crate::raft::data_dir;
use crate::raft::disk::decode::{
    format_log_id, read_entry, read_head, read_identity, read_log, read_vote,
};
use crate::raft::disk::error::{DiskProblem, problem_in};
use crate::raft::record::{self, RecordKind};
use crate::raft::types::{LogId, RaftEntry, Vote};
use crate::raft::wire::{self, NodeIdentity, SnapshotHeader};

pub use crate::raft::disk::error::DiskError;

/// The file in the data directory.
pub(crate) const FILE: &str = "raft.redb";
/// The name of the file until it is complete. So a file under the final name is always whole.
const UNFINISHED: &str = "raft.redb.new";
/// The layout of the tables. Records have a format of their own.
const LAYOUT: u64 = 1;
/// The newest format of a snapshot: `mandoline.v1.State` with features. A state without features is
/// written in format 1, which every version reads.
pub(crate) const SNAPSHOT_FORMAT: u32 = 2;
/// The size of a snapshot's parts, on disk and between nodes. It bounds the size of messages and of
/// page runs.
pub(crate) const PART_BYTES: usize = 1 << 20;
/// The cache of redb. It is small because the log's tail is in memory anyway, and older entries are
/// rarely read.
const CACHE_BYTES: usize = 16 << 20;

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const PARTS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("snapshot");

const LAYOUT_KEY: &str = "layout";
const IDENTITY_KEY: &str = "identity";
const VOTE_KEY: &str = "vote";
const COMMITTED_KEY: &str = "committed";
const PURGED_KEY: &str = "purged";
const SNAPSHOT_KEY: &str = "snapshot";

/// The location of a node's file.
pub enum Storage {
    /// In a directory. It is created if it is missing.
    Dir(PathBuf),
    /// In a database that the caller opens, such as one on a disk of tests that loses power. The
    /// name is for messages.
    Backend(String, OpenDatabase),
}

type OpenDatabase = Box<dyn FnOnce(&Builder) -> Result<Database, DatabaseError> + Send>;

/// The content of the file when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskContents {
    pub(crate) identity: Option<NodeIdentity>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// The last entry. If there is none, the last purged entry.
    pub(crate) last: Option<LogId>,
    pub(crate) snapshot: Option<SnapshotHeader>,
}

/// One change to the file. Changes in one commit are written together, in order.
#[derive(Clone, Debug)]
pub(crate) enum DiskWrite {
    Identity(Bytes),
    Vote(Bytes),
    Committed(Bytes),
    /// Sealed entries, each under its index.
    Append(Vec<(u64, Bytes)>),
    /// Removes all entries from this index on.
    Truncate(u64),
    /// Removes all entries up to this index, itself included.
    Purge(u64, Bytes),
    Snapshot {
        head: Bytes,
        parts: Vec<Bytes>,
    },
}

/// The file of a node.
#[derive(Debug)]
pub(crate) struct RaftDisk {
    file: String,
    /// Taken out when the node stops. So the file is free even if a reader still has a handle.
    db: Mutex<Option<Arc<Database>>>,
    snapshot_bytes: AtomicU64,
}

impl RaftDisk {
    /// Opens the file, or creates it, and reads all of it once.
    pub(crate) fn open(storage: Storage) -> Result<(Self, DiskContents), DiskError> {
        let (file, db) = match storage {
            Storage::Dir(dir) => open_in(&dir)?,
            Storage::Backend(name, open) => {
                let db = open(&builder());
                (name.clone(), db.map_err(|error| DiskProblem::from(error).in_file(&name))?)
            }
        };
        let disk = Self { file, db: Mutex::new(Some(Arc::new(db))), snapshot_bytes: 0.into() };
        disk.check_layout()?;
        let contents = disk.load()?;
        let snapshot_bytes = contents.snapshot.as_ref().map_or(0, |head| head.length).into();
        Ok((Self { snapshot_bytes, ..disk }, contents))
    }

    /// Returns about the size of the newest snapshot, or zero if there is none.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes.load(Ordering::Relaxed)
    }

    /// Writes changes, all or none, and returns once they are on disk.
    pub(crate) fn commit<'a>(
        &self,
        changes: impl IntoIterator<Item = &'a DiskWrite>,
    ) -> Result<(), DiskError> {
        let write = || -> Result<(), DiskProblem> {
            let mut transaction = self.db()?.begin_write()?;
            transaction.set_two_phase_commit(true);
            {
                let mut meta = transaction.open_table(META)?;
                let mut log = transaction.open_table(LOG)?;
                let mut parts = transaction.open_table(PARTS)?;
                for change in changes {
                    match change {
                        DiskWrite::Identity(record) => {
                            meta.insert(IDENTITY_KEY, &record[..])?;
                        }
                        DiskWrite::Vote(record) => {
                            meta.insert(VOTE_KEY, &record[..])?;
                        }
                        DiskWrite::Committed(record) => {
                            meta.insert(COMMITTED_KEY, &record[..])?;
                        }
                        DiskWrite::Append(entries) => {
                            for (index, record) in entries {
                                log.insert(index, &record[..])?;
                            }
                        }
                        DiskWrite::Truncate(from) => {
                            log.retain_in::<u64, _>(*from.., |_, _| false)?;
                        }
                        DiskWrite::Purge(upto, record) => {
                            log.retain_in::<u64, _>(..=*upto, |_, _| false)?;
                            meta.insert(PURGED_KEY, &record[..])?;
                        }
                        DiskWrite::Snapshot { head, parts: new } => {
                            parts.retain(|_, _| false)?;
                            for (number, part) in (0_u64..).zip(new) {
                                parts.insert(number, &part[..])?;
                            }
                            meta.insert(SNAPSHOT_KEY, &head[..])?;
                            let bytes = new.iter().map(|part| part.len() as u64).sum();
                            self.snapshot_bytes.store(bytes, Ordering::Relaxed);
                        }
                    }
                }
            }
            transaction.commit()?;
            Ok(())
        };
        write().map_err(|trouble| trouble.in_file(&self.file))
    }

    /// Reads entries. Returns fewer if the log has fewer, or once the entries weigh `budget` bytes.
    pub(crate) fn entries(
        &self,
        range: Range<u64>,
        mut budget: usize,
    ) -> Result<Vec<RaftEntry>, DiskError> {
        let mut read = || -> Result<Vec<RaftEntry>, DiskProblem> {
            let log = self.db()?.begin_read()?.open_table(LOG)?;
            let mut entries = Vec::new();
            for row in log.range(range.clone())? {
                let (index, record) = row?;
                if !entries.is_empty() && budget < record.value().len() {
                    break;
                }
                budget = budget.saturating_sub(record.value().len());
                entries.push(read_entry(index.value(), record.value())?);
            }
            Ok(entries)
        };
        read().map_err(|trouble| trouble.in_file(&self.file))
    }

    /// Reads the snapshot, if there is one.
    pub(crate) fn snapshot(&self) -> Result<Option<(SnapshotHeader, Bytes)>, DiskError> {
        let read = || -> Result<Option<(SnapshotHeader, Bytes)>, DiskProblem> {
            let transaction = self.db()?.begin_read()?;
            let Some(record) = transaction.open_table(META)?.get(SNAPSHOT_KEY)? else {
                return Ok(None);
            };
            let head = read_head(record.value())?;
            let mut bytes =
                BytesMut::with_capacity(usize::try_from(head.length).unwrap_or(0).min(1 << 30));
            for row in transaction.open_table(PARTS)?.range::<u64>(..)? {
                let (number, part) = row?;
                let what = || format!("snapshot part {}", number.value());
                let part = record::open(RecordKind::SnapshotPart, number.value(), part.value())
                    .map_err(problem_in(what))?;
                bytes.extend_from_slice(part);
            }
            check_snapshot(&head, &bytes)
                .map_err(|problem| DiskProblem::Damaged("the snapshot".to_owned(), problem))?;
            Ok(Some((head, bytes.freeze())))
        };
        read().map_err(|trouble| trouble.in_file(&self.file))
    }

    /// Closes the file, once the current reads are done.
    pub(crate) fn close(&self) {
        drop(lock(&self.db).take());
    }

    fn db(&self) -> Result<Arc<Database>, DiskProblem> {
        lock(&self.db).clone().ok_or(DiskProblem::Closed)
    }

    /// Creates the tables of a new file, or rejects a file with another layout.
    fn check_layout(&self) -> Result<(), DiskError> {
        let check = || -> Result<(), DiskProblem> {
            let db = self.db()?;
            let tables = db.begin_read()?.list_tables()?.count();
            if tables > 0 {
                let meta = db.begin_read()?.open_table(META)?;
                let found = meta
                    .get(LAYOUT_KEY)?
                    .and_then(|bytes| bytes.value().try_into().ok().map(u64::from_le_bytes));
                return match found {
                    Some(LAYOUT) => Ok(()),
                    Some(found) if found > LAYOUT => {
                        Err(DiskProblem::Newer("the file".to_owned(), found, LAYOUT))
                    }
                    _ => Err(DiskProblem::Damaged(
                        "the file".to_owned(),
                        "it has no valid layout number".to_owned(),
                    )),
                };
            }

            let mut transaction = db.begin_write()?;
            transaction.set_two_phase_commit(true);
            transaction.open_table(META)?.insert(LAYOUT_KEY, &LAYOUT.to_le_bytes()[..])?;
            drop(transaction.open_table(LOG)?);
            drop(transaction.open_table(PARTS)?);
            transaction.commit()?;
            Ok(())
        };
        check().map_err(|trouble| trouble.in_file(&self.file))
    }

    fn load(&self) -> Result<DiskContents, DiskError> {
        let snapshot = self.snapshot()?.map(|(head, _)| head);
        let read = || -> Result<DiskContents, DiskProblem> {
            let transaction = self.db()?.begin_read()?;
            let meta = transaction.open_table(META)?;
            let record = |key| {
                meta.get(key)
                    .map(|found| found.map(|record| Bytes::copy_from_slice(record.value())))
            };
            let log_id = |kind, what: &'static str, record: Bytes| {
                let wire: pb::RaftLogId =
                    record::open_as(kind, 0, &record).map_err(problem_in(|| what.to_owned()))?;
                Ok::<_, DiskProblem>(wire::log_id(wire))
            };
            let purged = record(PURGED_KEY)?
                .map(|r| log_id(RecordKind::Purged, "the purged mark", r))
                .transpose()?;
            let committed = record(COMMITTED_KEY)?
                .map(|r| log_id(RecordKind::Committed, "the committed mark", r))
                .transpose()?;

            let last = read_log(&transaction.open_table(LOG)?, purged)?;
            let known = last.max(snapshot.as_ref().and_then(|head| head.meta.last_log_id));
            if committed.map(|id| id.index) > known.map(|id| id.index) {
                let problem = format!(
                    "it ends at {}, but entries up to {} were committed",
                    format_log_id(known),
                    format_log_id(committed)
                );
                return Err(DiskProblem::Damaged("the log".to_owned(), problem));
            }
            Ok(DiskContents {
                identity: record(IDENTITY_KEY)?.map(|r| read_identity(&r)).transpose()?,
                vote: record(VOTE_KEY)?.map(|r| read_vote(&r)).transpose()?,
                committed,
                purged,
                last,
                snapshot: snapshot.clone(),
            })
        };
        read().map_err(|trouble| trouble.in_file(&self.file))
    }
}

/// Estimates the bytes that a record of the log takes in the file. redb gives a large record a page
/// of its own, and the size of each page is a power of two.
pub(crate) fn space_for(record: &[u8]) -> u64 {
    /// The key, and the head of a page.
    const OVERHEAD_BYTES: u64 = 16;
    (record.len() as u64 + OVERHEAD_BYTES).next_power_of_two()
}

/// Checks the length and the checksum of a snapshot against its header.
pub(crate) fn check_snapshot(head: &SnapshotHeader, bytes: &[u8]) -> Result<(), String> {
    if head.length != bytes.len() as u64 {
        return Err(format!("it has {} bytes, but its header says {}", bytes.len(), head.length));
    }
    if head.checksum != record::snapshot_checksum(bytes) {
        return Err("its checksum does not match its bytes".to_owned());
    }
    Ok(())
}

fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}

fn open_in(dir: &Path) -> Result<(String, Database), DiskError> {
    let path = dir.join(FILE);
    let file = path.display().to_string();
    let failed = |source| DiskError::Open { file: file.clone(), source };
    let trouble = |trouble: DiskProblem| match trouble {
        DiskProblem::Io(source) => failed(source),
        other => other.in_file(&file),
    };
    data_dir::make(dir).map_err(failed)?;
    if path.try_exists().map_err(failed)? {
        // redb would take an empty file for a new one, and the loss would go unnoticed.
        if path.metadata().map_err(failed)?.len() == 0 {
            return Err(trouble(DiskProblem::damaged("it is empty")));
        }
        let db = builder().open(&path).map_err(|error| trouble(error.into()))?;
        return Ok((file, db));
    }

    // The file has another name until it is complete. So an unfinished file is not mistaken for a
    // damaged one. If two nodes start in one new directory, one of them gets an error, because redb
    // locks the file.
    let unfinished = dir.join(UNFINISHED);
    let created = match builder().create(&unfinished).map_err(DiskProblem::from) {
        Err(DiskProblem::Damaged(..)) => {
            std::fs::remove_file(&unfinished).map_err(failed)?;
            builder().create(&unfinished).map_err(DiskProblem::from)
        }
        created => created,
    };
    let db = created.map_err(trouble)?;
    if path.try_exists().map_err(failed)? {
        return Err(DiskError::InUse { file });
    }
    data_dir::make_private(&unfinished).map_err(failed)?;
    std::fs::rename(&unfinished, &path).map_err(failed)?;
    data_dir::sync(dir).map_err(failed)?;
    Ok((file, db))
}
