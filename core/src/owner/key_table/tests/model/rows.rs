//! The model's rows, and the batches that claim and save them.
//!
//! The real `row_layout` judges each save. What a batch adds is in the databases' statements, so it
//! is repeated here: each key has its own stamp and result, and a locked row is left out.

use super::Version;
use crate::owner::row_layout::{ColumnChange, RowColumns, RowContent, RowLayout, SaveVerdict};
use crate::owner::stamp::Stamp;

#[derive(Clone, Copy, Default)]
pub(super) struct Row {
    stamp: Stamp,
    pub(super) version: Stamp,
    columns: RowColumns<Packed>,
}

/// The bytes of a write, as a column has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Packed {
    Plain(Version),
    Compressed(Version),
    Patch { from: Version, to: Version },
}

/// One key's part of a batch.
#[derive(Clone, Copy)]
pub(super) struct RowRequest {
    pub(super) key: usize,
    pub(super) stamp: Stamp,
    /// `None` in a claim.
    pub(super) content: Option<RowContent<Packed>>,
    /// Whether another transaction has the row when the batch runs.
    pub(super) is_locked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowOutcome {
    /// The row's version and write.
    Claimed(Stamp, Version),
    Done(SaveVerdict),
    Locked,
}

/// Runs a batch as one transaction.
pub(super) fn run_batch(rows: &mut [Row], batch: &[RowRequest]) -> Vec<RowOutcome> {
    let run = |request: &RowRequest| {
        let stamp = request.stamp;
        let row = &mut rows[request.key];
        match request.content {
            _ if request.is_locked => RowOutcome::Locked,
            Some(content) => RowOutcome::Done(row.save(stamp, content)),
            None if stamp < row.stamp => RowOutcome::Done(SaveVerdict::Refused),
            None => {
                row.stamp = stamp;
                RowOutcome::Claimed(row.version, row.write())
            }
        }
    };
    batch.iter().map(run).collect()
}

impl Row {
    /// Returns the write that a load would get. Nothing damages a row here, so each can be read.
    pub(super) fn write(&self) -> Version {
        match self.columns.into_layout(self.version) {
            Some(
                RowLayout::Plain(Packed::Plain(write)) | RowLayout::Base(Packed::Compressed(write)),
            ) => write,
            Some(RowLayout::Patched(Packed::Compressed(base), Packed::Patch { from, to }))
                if base == from =>
            {
                to
            }
            _ => panic!("a row cannot be read: {:?}", self.columns),
        }
    }

    pub(super) fn save(&mut self, stamp: Stamp, content: RowContent<Packed>) -> SaveVerdict {
        let verdict = content.judge(stamp, self.stamp, self.columns.base);
        if verdict == SaveVerdict::Saved {
            let ColumnChange { state, base, patch } = content.into_change(stamp);
            let columns = RowColumns { state: state.unwrap_or(self.columns.state), base, patch };
            *self = Self { stamp, version: stamp, columns };
        }
        verdict
    }
}

impl Default for Packed {
    fn default() -> Self {
        Self::Plain(0)
    }
}

#[test]
fn a_row_that_has_lost_its_patch_or_the_name_of_its_base_is_damaged() {
    let stamp = |count| Stamp { count, ..Stamp::ZERO };
    let layout = |base, patch| RowColumns { state: 'b', base, patch }.into_layout(stamp(2));
    assert_eq!(layout(Some(stamp(1)), Some('p')), Some(RowLayout::Patched('b', 'p')));
    assert_eq!([layout(Some(stamp(1)), None), layout(None, Some('p'))], [None; 2]);
}
