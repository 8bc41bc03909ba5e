//! An open SQLite file, which has to stay the one at its path.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, OpenFlags};

use crate::error::Error;

/// How long a statement waits for its turn, in this process and then for the file's lock.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct OpenFile {
    connection: Connection,
    /// The database, its write-ahead log, and the log's index. There are none while the store is
    /// being set up, because the last two come and go until this connection has read the log.
    files: Vec<WatchedFile>,
}

/// SQLite goes on committing to a file that was deleted or replaced, and all of that is then lost.
struct WatchedFile {
    path: PathBuf,
    /// The device and the inode, from when the file was first seen.
    identity: Option<(u64, u64)>,
}

impl OpenFile {
    pub(super) fn open(path: &Path, may_create: bool) -> rusqlite::Result<Self> {
        let mut flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        flags.set(OpenFlags::SQLITE_OPEN_CREATE, may_create);
        let connection = Connection::open_with_flags(path, flags)?;
        connection.busy_timeout(LOCK_TIMEOUT)?;
        connection.pragma_update(None, "synchronous", "full")?;
        // On macOS, a plain sync leaves the data in the disk's cache.
        connection.pragma_update(None, "fullfsync", true)?;
        Ok(Self { connection, files: Vec::new() })
    }

    /// Begins to watch the files. A later call changes nothing.
    pub(super) fn watch_files(&mut self) {
        // SQLite follows symbolic links, and puts the log beside their target.
        let Some(database) = self.connection.path().filter(|_| self.files.is_empty()) else {
            return;
        };
        let paths = ["", "-wal", "-shm"].map(|suffix| PathBuf::from(format!("{database}{suffix}")));
        self.files = paths.map(WatchedFile::new).into();
    }

    /// Checks the files before, so that nothing goes into the log of another database, and
    /// afterwards, so that a result counts only if it is in the right one.
    pub(super) fn run<R>(&mut self, run: impl FnOnce(&mut Connection) -> R) -> Result<R, Error> {
        self.files.iter_mut().try_for_each(WatchedFile::check)?;
        let result = run(&mut self.connection);
        self.files.iter_mut().try_for_each(WatchedFile::check)?;
        Ok(result)
    }
}

impl WatchedFile {
    fn new(path: PathBuf) -> Self {
        Self { identity: file_identity(&path), path }
    }

    fn check(&mut self) -> Result<(), Error> {
        let current = file_identity(&self.path);
        self.identity = self.identity.or(current);
        if self.identity == current {
            return Ok(());
        }
        Err(Error::Database(format!(
            "the SQLite file {} was deleted or replaced while this task used it: move it back, or restart all tasks to go on with the files that are there now",
            self.path.display()
        )))
    }
}

fn file_identity(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|it| (it.dev(), it.ino()))
}
