//! A table in an SQLite file. Other processes may change the file at any time, which clears the
//! cache.
//!
//! One query runs at a time. In WAL mode the proxy's user needs no write access to the file or its
//! folder, but has to be able to read the files `-wal` and `-shm` while another program writes.
//!
//! If the query returns an integer, its decimal digits are the translation.

use std::path::PathBuf;

/// A table in an SQLite file. The file is opened for the first query, and again after an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SqliteTable {
    /// The path of the file.
    pub file: PathBuf,
    /// A query with one parameter (the key) and one column, such as `select shard from shops where
    /// domain = ?1`.
    pub query: String,
}

#[cfg(feature = "sqlite")]
pub(super) mod reader;
