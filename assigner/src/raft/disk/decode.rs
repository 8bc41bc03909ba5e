//! Decodes and checks the records of a node's file.

use mandoline_core::log::feature::Feature;
use mandoline_proto::pb;
use redb::ReadableTable;

use crate::raft::disk::SNAPSHOT_FORMAT;
use crate::raft::disk::error::{DiskProblem, problem_in};
use crate::raft::record::{self, RecordKind};
use crate::raft::types::{LogId, RaftEntry, Vote};
use crate::raft::wire::{self, NodeIdentity, SnapshotHeader};

/// Checks that the log is in order and has no hole. Returns its last id, or `purged` if it is
/// empty.
pub(super) fn read_log(
    log: &impl ReadableTable<u64, &'static [u8]>,
    purged: Option<LogId>,
) -> Result<Option<LogId>, DiskProblem> {
    let mut last = purged;
    for row in log.iter()? {
        let (index, record) = row?;
        let index = index.value();
        let expected = last.map_or(index, |last| last.index + 1);
        let entry = read_entry(index, record.value())?;
        if index != expected {
            let problem = format!("entry {expected} is missing: the next one is {index}");
            return Err(DiskProblem::Damaged("the log".to_owned(), problem));
        }
        if last.is_some_and(|last| entry.log_id <= last) {
            let problem = format!("{} comes after {}", entry.log_id, format_log_id(last));
            return Err(DiskProblem::Damaged(format!("log entry {index}"), problem));
        }
        last = Some(entry.log_id);
    }
    Ok(last)
}

pub(super) fn read_entry(index: u64, record: &[u8]) -> Result<RaftEntry, DiskProblem> {
    let what = || format!("log entry {index}");
    let wire: pb::RaftEntry =
        record::open_as(RecordKind::Entry, index, record).map_err(problem_in(what))?;
    if let Some(feature) = wire::unknown_feature(&wire) {
        let known = Feature::ALL.iter().map(|known| known.number()).max().unwrap_or_default();
        return Err(DiskProblem::Newer(what(), u64::from(feature), u64::from(known)));
    }
    let entry =
        wire::entry(wire).map_err(|error| DiskProblem::Damaged(what(), error.to_string()))?;
    if entry.log_id.index == index {
        Ok(entry)
    } else {
        Err(DiskProblem::Damaged(what(), format!("its own index is {}", entry.log_id.index)))
    }
}

pub(super) fn read_identity(record: &[u8]) -> Result<NodeIdentity, DiskProblem> {
    let what = || "the node's identity".to_owned();
    let wire = record::open_as(RecordKind::Identity, 0, record).map_err(problem_in(what))?;
    wire::identity(wire).map_err(|error| DiskProblem::Damaged(what(), error.to_string()))
}

pub(super) fn read_vote(record: &[u8]) -> Result<Vote, DiskProblem> {
    record::open_as(RecordKind::Vote, 0, record)
        .map(wire::vote)
        .map_err(problem_in(|| "the vote".to_owned()))
}

pub(super) fn read_head(record: &[u8]) -> Result<SnapshotHeader, DiskProblem> {
    let what = || "the snapshot".to_owned();
    let wire = record::open_as(RecordKind::SnapshotHead, 0, record).map_err(problem_in(what))?;
    let head = wire::head(wire).map_err(|error| DiskProblem::Damaged(what(), error.to_string()))?;
    if head.format > SNAPSHOT_FORMAT {
        return Err(DiskProblem::Newer(what(), u64::from(head.format), u64::from(SNAPSHOT_FORMAT)));
    }
    Ok(head)
}

pub(super) fn format_log_id(id: Option<LogId>) -> String {
    id.map_or_else(|| "nothing".to_owned(), |id| id.to_string())
}
