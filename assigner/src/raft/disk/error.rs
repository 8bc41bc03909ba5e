//! The errors of a node's file. Each names the file and tells the operator what to do.

use std::io;

use crate::raft::record::{self, DiskRecordError};

/// A reason why a node's file cannot be used. The file was not changed.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The directory cannot be created, or the file in it cannot be opened.
    #[error("{file}: {source}: check that the directory exists and belongs to this user")]
    Open {
        /// The file.
        file: String,
        /// The error of the system.
        source: io::Error,
    },
    /// Another process, or another node in this one, has the file open.
    #[error(
        "{file}: another process has the file open: stop that process, or use another --data-dir"
    )]
    InUse {
        /// The file.
        file: String,
    },
    /// A newer version wrote the file, or a part of it.
    #[error(
        "{file}: {what} has format {found}, but this version reads formats up to {known}: start the version that \
         wrote it, or let the node join anew from an empty directory"
    )]
    Newer {
        /// The file.
        file: String,
        /// The part of the file.
        what: String,
        /// The format of that part.
        found: u64,
        /// The newest format that this version reads.
        known: u64,
    },
    /// The file, or a part of it, is damaged.
    #[error(
        "{file}: {what} is damaged: {problem}. Keep a copy of the file, check the disk, and let the node join anew \
         from an empty directory (`mandoline assigner --join`). The other members have everything that was \
         acknowledged. At another address, also remove the old node: `mandoline cluster remove`"
    )]
    Damaged {
        /// The file.
        file: String,
        /// The part of the file, such as `log entry 17`.
        what: String,
        /// The damage.
        problem: String,
    },
    /// Reading or writing failed. The node stops, because the content of the disk is uncertain
    /// after a failed sync.
    #[error("{file}: {source}: free some space or replace the disk, then restart the node")]
    Io {
        /// The file.
        file: String,
        /// The error of the system.
        source: io::Error,
    },
    /// The file was closed, because the node is stopping.
    #[error("{file}: closed, because the node is stopping")]
    Closed {
        /// The file.
        file: String,
    },
}

impl From<DiskError> for io::Error {
    fn from(error: DiskError) -> Self {
        let kind = match &error {
            DiskError::Open { source, .. } | DiskError::Io { source, .. } => source.kind(),
            DiskError::Newer { .. } | DiskError::Damaged { .. } => io::ErrorKind::InvalidData,
            DiskError::InUse { .. } => io::ErrorKind::ResourceBusy,
            DiskError::Closed { .. } => io::ErrorKind::BrokenPipe,
        };
        Self::new(kind, error)
    }
}

/// A problem of the disk, before the name of the file is added.
pub(super) enum DiskProblem {
    InUse,
    Closed,
    Newer(String, u64, u64),
    Damaged(String, String),
    Io(io::Error),
}

impl DiskProblem {
    pub(super) fn damaged(problem: impl Into<String>) -> Self {
        Self::Damaged("the file".to_owned(), problem.into())
    }

    pub(super) fn in_file(self, file: &str) -> DiskError {
        let file = file.to_owned();
        match self {
            Self::InUse => DiskError::InUse { file },
            Self::Closed => DiskError::Closed { file },
            Self::Newer(what, found, known) => DiskError::Newer { file, what, found, known },
            Self::Damaged(what, problem) => DiskError::Damaged { file, what, problem },
            Self::Io(source) => DiskError::Io { file, source },
        }
    }
}

impl<E: Into<redb::Error>> From<E> for DiskProblem {
    fn from(error: E) -> Self {
        match error.into() {
            redb::Error::DatabaseAlreadyOpen => Self::InUse,
            redb::Error::Corrupted(problem) => Self::damaged(problem),
            redb::Error::Io(source)
                if matches!(
                    source.kind(),
                    io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
                ) =>
            {
                Self::damaged(source.to_string())
            }
            redb::Error::Io(source) => Self::Io(source),
            other @ (redb::Error::TableDoesNotExist(_) | redb::Error::TableTypeMismatch { .. }) => {
                Self::damaged(other.to_string())
            }
            other => Self::Io(io::Error::other(other)),
        }
    }
}

/// Returns a function that names the part of the file in the error of a record.
pub(super) fn problem_in(
    what: impl FnOnce() -> String,
) -> impl FnOnce(DiskRecordError) -> DiskProblem {
    move |error| match error {
        DiskRecordError::Newer { found } => {
            DiskProblem::Newer(what(), u64::from(found), u64::from(record::FORMAT))
        }
        DiskRecordError::Damaged(problem) => DiskProblem::Damaged(what(), problem),
    }
}
