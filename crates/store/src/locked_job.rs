//! Changes all rows of a job, while no task can load a key.
//!
//! The lock is in the job's binding, so it outlasts a command that fails or is killed. Tasks then
//! refuse requests, rather than serve half of the keys as empty.

use std::hash::{BuildHasher as _, RandomState};

use mandoline_core::model::name::JobName;
use mandoline_core::owner::stamp::Stamp;

use crate::backend::LOCKED;
use crate::bulk_statements::SavedKey;
use crate::database::Database;
use crate::error::Error;
use crate::format::Format;

/// A job whose rows no task can claim. That lasts until [`Self::unlock`], even if this is dropped.
#[derive(Debug)]
#[must_use = "the job's tasks can load no key before `unlock`"]
pub struct LockedJob<'a> {
    database: &'a Database,
    job: &'a JobName,
    incarnation: u64,
    /// The beginning of the job's binding. It ends with a random number, so that a command notices
    /// if a later one has taken its lock.
    lock: Vec<u8>,
    /// See `StoreNews::epoch`.
    epoch: i64,
    /// The lowest key that was not dropped.
    first_kept: Vec<u8>,
}

impl Database {
    /// Locks a job that is bound to the cluster with this incarnation, or takes over the lock of an
    /// earlier command. Tasks can still save the keys in their memory, so make sure afterwards that
    /// the job has none.
    pub async fn lock<'a>(
        &'a self,
        job: &'a JobName,
        incarnation: u64,
    ) -> Result<LockedJob<'a>, Error> {
        let [open, locked] = [incarnation, incarnation | LOCKED].map(u64::to_be_bytes);
        let lock = [locked, RandomState::new().hash_one(job).to_be_bytes()].concat();
        let epoch = self.backend.poll(job.as_str()).await?.epoch;
        if self.change_binding(job, &open, &lock).await?
            || self.change_binding(job, &locked, &lock).await?
        {
            return Ok(LockedJob {
                database: self,
                job,
                incarnation,
                lock,
                epoch,
                first_kept: Vec::new(),
            });
        }
        let is_bound = self.backend.binding(job.as_str()).await?.is_some();
        Err(if is_bound { Error::OtherCluster(job.clone()) } else { Error::Unbound(job.clone()) })
    }

    /// Returns false unless the job's binding begins with `from`.
    async fn change_binding(&self, job: &JobName, from: &[u8], to: &[u8]) -> Result<bool, Error> {
        match self.backend.binding(job.as_str()).await?.filter(|it| it.starts_with(from)) {
            Some(before) => self.backend.rebind(job.as_str(), Some(&before), to).await,
            None => Ok(false),
        }
    }
}

/// A `stamp` has to be above those of all former owners, and below those of all later ones.
impl LockedJob<'_> {
    /// Creates or replaces the rows of different keys.
    pub async fn put(&self, stamp: Stamp, keys: &[SavedKey]) -> Result<(), Error> {
        if self.database.format() == Format::One {
            return Err(Error::NeedsUpgrade);
        }
        self.database.backend.put_rows(self.job.as_str(), &self.lock, stamp, keys).await
    }

    /// Deletes the next rows, and returns their number. That is zero after the last.
    pub async fn drop_some(&mut self, stamp: Stamp) -> Result<usize, Error> {
        let (backend, job) = (&self.database.backend, self.job.as_str());
        let Some((last, rows)) = backend.page_end(job, &self.first_kept).await? else {
            return Ok(0);
        };
        backend.drop_rows(job, &self.lock, stamp, [&self.first_kept, &last]).await?;
        self.first_kept = [&last, &[0][..]].concat();
        Ok(rows as usize)
    }

    /// Lets the tasks in, unless some of the changes may be missing.
    pub async fn unlock(self) -> Result<(), Error> {
        let Self { database, job, incarnation, lock, epoch, .. } = self;
        database.backend.update_statistics().await;
        let why = if database.backend.poll(job.as_str()).await?.epoch != epoch {
            "the database has restarted or failed over meanwhile, so changes may be missing"
        } else if !database.change_binding(job, &lock, &incarnation.to_be_bytes()).await? {
            "another command has taken over the job's rows meanwhile, so changes may be missing"
        } else {
            return Ok(());
        };
        Err(Error::Database(why.to_owned()))
    }
}
