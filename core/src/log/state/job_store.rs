//! The store that a job has recorded.
//!
//! A task without that store would serve the saved keys as empty. The labels of the running tasks
//! cannot prevent that after a full stop, so the job keeps the id of its first task's store. A copy
//! of the database has that id too, so the job also keeps the identity of the database.

use crate::log::feature::Feature;
use crate::log::state::{Applied, ClusterState, CommandError, CommandReply, Job};
use crate::model::database_identity::DatabaseIdentity;
use crate::model::name::JobName;

/// What a job knows about its store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum JobStore {
    /// The job has none, but some database may have its rows: its store was removed, or the job is
    /// older than `Feature::JobStore`. So only an operator may bind it to a database.
    #[default]
    None,
    /// The job has never had a store, so its first task may bind it.
    New,
    /// Each new task needs the store with this id.
    Id(String),
}

impl JobStore {
    /// Returns the id of the store that new tasks need.
    pub fn id(&self) -> Option<&str> {
        match self {
            Self::Id(id) => Some(id),
            Self::None | Self::New => None,
        }
    }
}

impl Job {
    /// Records the store of the running tasks, if they have one.
    pub(super) fn record_store(&mut self) {
        if let Some(id) = self.store_of_tasks() {
            self.store = JobStore::Id(id.to_owned());
        }
    }

    /// Returns the job's next record of its database, if a task that uses `seen` changes it.
    pub(crate) fn database_after(&self, seen: DatabaseIdentity) -> Option<DatabaseIdentity> {
        self.store.id().and_then(|_| seen.update(self.database))
    }

    fn store_of_tasks(&self) -> Option<&str> {
        self.assignment.tasks.values().find_map(|task| task.info.abilities.state.store())
    }
}

impl ClusterState {
    /// Sets or removes a job's store on behalf of an operator.
    pub(super) fn set_store(
        &mut self,
        name: &JobName,
        id: Option<String>,
        database: Option<DatabaseIdentity>,
    ) -> Applied {
        if !self.has(Feature::JobStore) {
            return Err(CommandError::JobStoreUnsupported);
        }
        let job = self.job_mut(name)?;
        if job.store_of_tasks().is_some_and(|used| Some(used) != id.as_deref()) {
            return Err(CommandError::StoreInUse(name.clone()));
        }
        job.database = database.filter(|_| id.is_some());
        job.store = id.map_or(JobStore::None, JobStore::Id);
        Ok(CommandReply::Done.into())
    }

    /// Several tasks report the same database, so one that is no news changes nothing.
    pub(super) fn record_database(&mut self, name: &JobName, seen: DatabaseIdentity) -> Applied {
        let job = self.job_mut(name)?;
        job.database = job.database_after(seen).or(job.database);
        Ok(CommandReply::Done.into())
    }
}
