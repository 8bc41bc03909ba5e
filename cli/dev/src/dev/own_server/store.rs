//! The store of `mandoline dev`: an SQLite file or a PostgreSQL database, which outlasts the
//! cluster. Each start of `dev` founds a new cluster, so it has to take the job's rows over.

use std::fs::{File, TryLockError, remove_file};
use std::path::{Path, absolute};
use std::time::Duration;

use mandoline_core::model::user_error::UserError;
use mandoline_store::{Database, Error};
use tokio::time::{Instant, sleep};

use crate::dev::control_plane::{ControlPlane, wait_for};

/// The file's name, unless the user gives another.
pub(super) const DEFAULT_FILE: &str = "mandoline-dev.sqlite";
/// A `dev` that has not renewed its hold on a job for this long has ended.
const HOLD: Duration = Duration::from_secs(5);
const RENEW_EVERY: Duration = Duration::from_secs(1);

/// A store that no other `dev` can use while this lives.
pub(super) struct DevStore {
    /// The value of the tasks' variable.
    pub(super) url: String,
    database: Database,
    file: Option<LockedFile>,
}

struct LockedFile {
    path: String,
    /// Whether this run has created the file.
    is_new: bool,
    _lock: File,
}

impl DevStore {
    /// Opens a file or a URL, and creates the file or the tables.
    pub(super) async fn open(place: &Path) -> Result<Self, UserError> {
        let is_url = |it: &&str| it.starts_with("postgres://") || it.starts_with("postgresql://");
        let (url, file) = match place.to_str().filter(is_url) {
            Some(url) => (url.to_owned(), None),
            None => {
                let file = LockedFile::new(place)?;
                (format!("sqlite:{}", file.path), Some(file))
            }
        };
        let failure = failure(file.as_ref().map_or("the database", |file| &file.path));
        let database = Database::create(&url).await.map_err(|error| failure.because(error))?;
        Ok(Self { url, database, file })
    }

    /// Returns the store's name for the user. A URL may have a password.
    pub(super) fn name(&self) -> &str {
        let file_name = self.file.as_ref().and_then(|file| file.path.rsplit('/').next());
        file_name.unwrap_or("PostgreSQL")
    }

    /// Gives the job's rows to this cluster. A `dev` that was killed may still hold them.
    pub(super) async fn take_over(&self, plane: &ControlPlane) -> Result<(), UserError> {
        wait_for(plane.newest.exists(), "the job has no assignment yet").await?;
        let deadline = Instant::now() + HOLD;
        loop {
            match self.hold(plane, HOLD).await {
                Err(Error::NotForDev(_)) if Instant::now() < deadline => sleep(RENEW_EVERY).await,
                held => return held.map_err(UserError::new),
            }
        }
    }

    /// Renews the hold on the job, for ever. The tasks report a database that fails.
    pub(super) async fn keep_holding(&self, plane: &ControlPlane) {
        loop {
            sleep(RENEW_EVERY).await;
            drop(self.hold(plane, HOLD).await);
        }
    }

    /// Lets the next `dev` start at once.
    pub(super) async fn release(&self, plane: &ControlPlane) {
        drop(self.hold(plane, Duration::ZERO).await);
    }

    /// Returns the store if the running servers use it. Otherwise it removes a new file, which was
    /// only made in case they would.
    pub(super) fn keep_if_used(self, plane: &ControlPlane) -> Option<Self> {
        let assignment = plane.newest.get()?;
        if assignment.tasks.values().any(|task| task.info.abilities.state.store().is_some()) {
            return Some(self);
        }
        drop(self.database);
        let LockedFile { path, .. } = self.file.as_ref().filter(|file| file.is_new)?;
        for ending in ["", "-wal", "-shm", "-lock"] {
            drop(remove_file(format!("{path}{ending}")));
        }
        None
    }

    async fn hold(&self, plane: &ControlPlane, time: Duration) -> Result<(), Error> {
        let assignment = plane.newest.get().expect("`take_over` has waited for it");
        self.database.bind_for_dev(&plane.job, assignment.generation.incarnation, time).await
    }
}

impl LockedFile {
    fn new(path: &Path) -> Result<Self, UserError> {
        let failure = || failure(&path.to_string_lossy());
        // A server may change its working directory.
        let path = absolute(path).map_err(|error| failure().because(error))?;
        let is_new = !path.exists();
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
        Ok(Self { path: path.to_owned(), is_new, _lock: lock })
    }
}

fn failure(name: &str) -> UserError {
    UserError::new(format!("cannot use {name} as the store"))
}
