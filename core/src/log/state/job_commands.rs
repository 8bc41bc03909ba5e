//! Applies the commands that create, change and delete jobs.

use crate::log::feature::Feature;
use crate::log::state::job::Job;
use crate::log::state::{
    Applied, ApplyResult, ClusterState, CommandError, CommandReply, JOBS_MAX, JobStore,
};
use crate::model::generation::Generation;
use crate::model::name::JobName;
use crate::model::origin::EntryOrigin;
use crate::model::spec::JobSpec;

impl ClusterState {
    pub(super) fn apply_job(
        &mut self,
        spec: JobSpec,
        if_version: Option<u64>,
        origin: Option<EntryOrigin>,
    ) -> Applied {
        spec.check()?;

        let known = self.jobs.get(&spec.name);
        if known.is_some_and(|job| job.deleting) {
            return Err(CommandError::JobIsDeleted(spec.name));
        }

        let version = known.map_or(0, |job| job.version);
        if let Some(expected) = if_version.filter(|expected| *expected != version) {
            return Err(CommandError::Version { job: spec.name, version, expected });
        }

        let kind = known.map(|job| job.spec.consistency);
        let asked = spec.consistency;
        if let Some(kind) = kind.filter(|kind| *kind != asked) {
            return Err(CommandError::Consistency { job: spec.name, kind, asked });
        }

        let gets_disks =
            spec.local_disks.is_some() && known.is_some_and(|job| job.spec.local_disks.is_none());
        if gets_disks && known.is_some_and(Job::has_forgotten_owners) {
            return Err(CommandError::DisksUnknown(spec.name));
        }
        if version == 0 && self.jobs.len() >= JOBS_MAX {
            return Err(CommandError::Limit { what: "jobs of a cluster", max: JOBS_MAX });
        }

        let first = Generation { incarnation: self.incarnation, number: self.last_deleted + 1 };
        let store = if self.has(Feature::JobStore) { JobStore::New } else { JobStore::None };
        let new = || Job { store, ..Job::new(spec.clone(), first) };
        let job = self.jobs.entry(spec.name.clone()).or_insert_with(new);
        job.set_spec(spec, origin);

        // A new spec needs a new generation in two cases. Callers learn the settings for spill only
        // from the assignment. And when a job gets local disks, a plan in progress could still move
        // slices, unless a new generation makes it outdated.
        let needs_generation = gets_disks || job.assignment.spill != job.spill();
        let delta = needs_generation.then(|| job.advance_generation(vec![], vec![]));
        Ok(ApplyResult { delta, reply: CommandReply::Version(job.version) })
    }

    pub(super) fn delete_job(&mut self, name: &JobName, force: bool) -> Applied {
        // A stored log may have this command from before the feature, where it was refused.
        if !self.has(Feature::Origins) {
            return Err(CommandError::FeatureOff(Feature::Origins));
        }
        let job = self.job_mut(name)?;
        let tasks = &job.assignment.tasks;
        if !tasks.is_empty() && !force {
            return Err(CommandError::JobHasTasks(name.clone(), tasks.len()));
        }

        // An owner serves until its lease ends. If the job came back before that, a slice could
        // have two owners.
        if tasks.values().any(|task| task.lease.is_some()) {
            job.deleting = true;
            return Ok(CommandReply::Done.into());
        }
        Ok(self.remove_job(name))
    }

    pub(super) fn remove_job(&mut self, name: &JobName) -> ApplyResult {
        if let Some(job) = self.jobs.remove(name) {
            self.last_deleted = self.last_deleted.max(job.assignment.generation.number);
        }
        CommandReply::Done.into()
    }
}
