//! The statements that find old rows and empty them.
//!
//! No index has `used_at`, because each save would have to change it. So a task reads all rows of
//! its job in the order of their keys, a page at a time.

use mandoline_core::owner::named_key::NamedKey;
use mandoline_core::owner::store::{OldRow, OldRows, RowExpiry};

use crate::error::Error;
use crate::row_statement::{read_stamp, read_time};

/// A row's key and version, the date of its save if it is old, and whether it ends a full page.
pub(crate) type PageRow = (Vec<u8>, Vec<u8>, Option<i64>, bool);

#[async_trait::async_trait]
pub(crate) trait ExpiryStatements: Sync {
    /// Reads a page of rows from `first` on. Returns its last row, and those with state and without
    /// an alarm that were last saved before `cutoff`.
    async fn old_rows(&self, job: &str, first: &[u8], cutoff: i64) -> Result<Vec<PageRow>, Error>;

    /// See `Store::expire`.
    async fn expire(&self, job: &str, rows: &[RowExpiry]) -> Result<u64, Error>;
}

/// Reads the result of [`ExpiryStatements::old_rows`]. A damaged row must not stop the others.
pub(crate) fn read_page(page: &[PageRow]) -> OldRows {
    let read = |(key, version, saved_at, _): &PageRow| {
        Some(OldRow {
            key: NamedKey::from_row_key(key)?,
            version: read_stamp(version).ok()?,
            saved_at: read_time((*saved_at)?),
        })
    };
    let last = page.iter().find(|(.., is_last)| *is_last);
    let next = last.map(|(key, ..)| [&key[..], &[0]].concat());
    OldRows { rows: page.iter().filter_map(read).collect(), next }
}
