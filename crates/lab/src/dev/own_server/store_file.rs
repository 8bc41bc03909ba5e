//! The store of `mandoline dev --store`: an SQLite file that outlasts the cluster.

use std::fs::{File, TryLockError};
use std::path::{Path, absolute};

use mandoline_core::user_error::UserError;
use mandoline_store::{Database, TakeOver};

use crate::dev::control_plane::{ControlPlane, wait_for};

/// The file's name, unless the user gives another.
pub(super) const DEFAULT_FILE: &str = "mandoline-dev.sqlite";

/// A file that no other `dev` can use while this lives.
pub(super) struct StoreFile {
    /// The value of the tasks' variable.
    pub(super) url: String,
    database: Database,
    _lock: File,
}

impl StoreFile {
    /// Opens the file, or creates it.
    pub(super) async fn open(path: &Path) -> Result<Self, UserError> {
        let failure = || UserError::new(format!("cannot use {} as the store", path.display()));
        // A server may change its working directory.
        let path = absolute(path).map_err(|error| failure().because(error))?;
        let path = path.to_str().ok_or_else(|| failure().because("its path is not UTF-8"))?;

        // This is a file of its own, because SQLite has its own locks on the database.
        let lock =
            File::create(format!("{path}-lock")).map_err(|error| failure().because(error))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => failure()
                .because("another `mandoline dev` is using it")
                .try_this("stop that one, or give --store=OTHER_FILE"),
            TryLockError::Error(error) => failure().because(error),
        })?;
        let url = format!("sqlite:{path}");
        let database = Database::create(&url).await.map_err(|error| failure().because(error))?;
        Ok(Self { url, database, _lock: lock })
    }

    /// Gives the job's rows to this cluster. Each start of `dev` founds a new one, and the lock
    /// proves that the one before has ended.
    pub(super) async fn take_over(&self, plane: &ControlPlane) -> Result<(), UserError> {
        wait_for(plane.newest.exists(), "the job has no assignment yet").await?;
        let incarnation = plane.newest.get().expect("it exists").generation.incarnation;
        let bound = self.database.bind(&plane.job, incarnation, TakeOver::Yes).await;
        bound.map(drop).map_err(UserError::new)
    }
}
