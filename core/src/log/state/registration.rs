//! Admits a task to a job: decides whether it gets a new session, and which old session that
//! replaces.

use crate::log::feature::Feature;
use crate::log::state::{Applied, ApplyResult, ClusterState, CommandError, CommandReply};
use crate::model::name::JobName;
use crate::model::origin::EntryOrigin;
use crate::model::reload::{SIBLINGS_MAX, may_join};
use crate::model::task::{SessionId, TASKS_MAX, Task, TaskInfo};

impl ClusterState {
    pub(super) fn register(
        &mut self,
        job: &JobName,
        info: TaskInfo,
        stopped: Option<SessionId>,
        origin: Option<&EntryOrigin>,
    ) -> Applied {
        info.check()?;
        let new_session = SessionId(self.last_session + 1);
        // A stored log has registrations from before each of these features.
        let may_resume = self.has(Feature::Resume);
        let may_reload = self.has(Feature::Reload);
        let records_store = self.has(Feature::JobStore) && info.abilities.state.store().is_some();
        let job = self.job_mut(job)?;
        if job.deleting {
            return Err(CommandError::JobIsDeleted(job.spec.name.clone()));
        }

        let same_process =
            |task: &Task| task.info.name == info.name && task.info.incarnation == info.incarnation;

        // A process that registers twice, for instance because the reply was lost, gets the same
        // session again. But if it declares that session stopped, it has lost its lease and needs a
        // new one.
        let is_still_running = |task: &Task| same_process(task) && Some(task.session) != stopped;
        if let Some(same) = job.find(is_still_running) {
            return Ok(CommandReply::Session(same.session).into());
        }

        // Only a session of the same name can be declared stopped. An owner's session can only be
        // declared stopped by its own process, because nobody else knows that it has stopped
        // serving.
        let may_declare_stopped = |task: &Task| match task.lease {
            None => task.info.name == info.name,
            Some(_) => same_process(task),
        };
        let stopped = stopped.filter(|session| job.task(*session).is_ok_and(may_declare_stopped));

        // Names and addresses are unique within a job, except among the sessions of a task that
        // reloads.
        let is_sibling = |task: &Task| may_reload && may_join(&task.info, &info);
        let conflicts = |task: &Task| Some(task.session) != stopped && !is_sibling(task);
        if let Some(other) = job.find(|task| task.info.name == info.name && conflicts(task)) {
            let session = other.session;
            let address = other.info.address.clone();
            return Err(CommandError::NameTaken { name: info.name, session, address });
        }
        if let Some(other) = job.find(|task| task.info.address == info.address && conflicts(task)) {
            let session = other.session;
            let name = other.info.name.clone();
            return Err(CommandError::AddressTaken { address: info.address, session, name });
        }

        if job.assignment.tasks.len() >= TASKS_MAX {
            return Err(CommandError::Limit { what: "tasks of a job", max: TASKS_MAX });
        }
        let siblings = job.assignment.tasks.values().filter(|task| is_sibling(task));
        if siblings.count() >= SIBLINGS_MAX {
            return Err(CommandError::Limit { what: "servers of a task", max: SIBLINGS_MAX });
        }

        let task = Task { lease: job.spec.owner_lease(), ..Task::new(new_session, info) };
        let delta = match stopped {
            Some(stopped) if may_resume && task.lease.is_some() => {
                job.resume_session(task, stopped)
            }
            _ => job.begin_session(task, stopped),
        };

        if records_store {
            job.record_store();
        }
        if let Some(origin) = origin {
            job.began.insert(new_session, origin.at);
        }
        self.last_session = new_session.0;
        Ok(ApplyResult { delta: Some(delta), reply: CommandReply::Session(new_session) })
    }
}
