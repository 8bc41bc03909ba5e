//! The replicated state of the cluster. Commands are applied in the order of the log, and result in
//! changed assignments.
//!
//! Every node applies the same commands and gets the same state. Only this module mints generations
//! and sessions. A command that does not fit the state is refused, and changes nothing.
//!
//! The state may have changed between the proposal of a command and its turn in the log, so each
//! command is checked here, whatever its sender has checked. During an upgrade, nodes of different
//! versions must still reach the same state. That is why a new rule applies only once its
//! [`Feature`] is on. The check stays for good, because a stored log must replay to the same state.

mod command_error;
mod records;
mod job_store;
mod job;
mod sessions;
mod pins;
mod plans;
mod hand_off_steps;
mod registration;
mod job_commands;
mod proxy_commands;
mod describe;
mod exemptions;
mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::log::command::{ClusterId, Command, LogEntry};
use crate::log::feature::Feature;
use crate::model::assignment::Assignment;
use crate::model::closest::closest;
use crate::model::delta::{Delta, TaskChange};
use crate::model::generation::Generation;
use crate::model::name::JobName;
use crate::model::node_id::NodeId;
use crate::model::origin::EntryOrigin;
use crate::model::task::{SessionId, Task, TaskPhase};
use crate::proxies::document_store::DocumentStore;
use crate::proxies::pause_flags::{Flags, PauseId};

pub use command_error::CommandError;
pub use job::{Churn, Job};
pub use job_store::JobStore;
pub use records::{
    CHANGES_MAX, ChangeLog, HISTORY_MAX, MoveHistory, NewestRecords, OperatorChange, PastMove,
    SPECS_MAX, SpecHistory, SpecVersion,
};

/// The most jobs of a cluster. For more, run another cluster.
pub const JOBS_MAX: usize = 1_000;
/// The incarnation of every cluster until it is founded.
const FIRST_INCARNATION: u64 = 1;

/// The replicated state of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterState {
    /// The identity of the cluster, once it is founded.
    pub cluster: Option<ClusterId>,
    /// Raised when a backup is restored.
    pub incarnation: u64,
    /// The newest session.
    pub last_session: u64,
    /// The newest node id.
    pub last_node: u64,
    /// Whether the hold-off after a restore is on. Tasks of the old cluster may still believe that
    /// they own slices, so no exclusive slice gets an owner until a leader has waited for their
    /// leases to end.
    pub hold_off: bool,
    /// The jobs by name.
    pub jobs: BTreeMap<JobName, Job>,
    /// The flags for all proxies. Their version has this incarnation.
    pub flags: Arc<Flags>,
    /// The newest pause id.
    pub last_pause: u64,
    /// The documents for all proxies. Their version has this incarnation.
    pub documents: Arc<DocumentStore>,
    /// The features that are on.
    pub features: BTreeSet<Feature>,
    /// The greatest generation number of a deleted job. New jobs begin above it, so a job that is
    /// made again is newer than all that callers and storage remember of the deleted one.
    pub last_deleted: u64,
    /// The newest changes by operators.
    pub changes: Arc<ChangeLog>,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyResult {
    /// The change for watchers, if an assignment changed.
    pub delta: Option<Delta>,
    /// The reply to the sender of the command.
    pub reply: CommandReply,
}

type Applied = Result<ApplyResult, CommandError>;

/// The reply to the sender of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandReply {
    /// The command was applied.
    Done,
    /// The new node id.
    Node(NodeId),
    /// The session of the task, new or existing.
    Session(SessionId),
    /// The new version of the job's spec, or of a document.
    Version(u64),
    /// The id of the new pause.
    Pause(PauseId),
}

impl Default for ClusterState {
    fn default() -> Self {
        Self {
            cluster: None,
            incarnation: FIRST_INCARNATION,
            last_session: 0,
            last_node: 0,
            hold_off: false,
            jobs: BTreeMap::new(),
            flags: Arc::new(no_flags(FIRST_INCARNATION)),
            last_pause: 0,
            documents: Arc::new(no_documents(FIRST_INCARNATION)),
            features: BTreeSet::new(),
            last_deleted: 0,
            changes: Arc::default(),
        }
    }
}

impl ClusterState {
    /// Looks up a job.
    pub fn job(&self, name: &JobName) -> Result<&Job, CommandError> {
        self.jobs.get(name).ok_or_else(|| self.no_such_job(name))
    }

    /// Returns true if a feature is on. Then every node that applies the log from here on knows it.
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Applies a command, or refuses it without changing anything.
    pub fn apply(&mut self, entry: impl Into<LogEntry>) -> Result<ApplyResult, CommandError> {
        let LogEntry { command, origin } = entry.into();

        // The record for the audit log is made first, because it refers to the state before the
        // command. It is kept only if the command succeeds.
        let change = origin.as_ref().and_then(|origin| {
            let at = origin.at;
            let by = origin.by.clone()?;
            Some(OperatorChange { at, by, what: self.describe(&command).into() })
        });
        let before = self.assignment_before_cancellations(&command);

        let result = self.apply_and_exempt(command, origin)?;

        // A move enters the history when it is planned, so it has to leave the history again if its
        // hand-off is aborted.
        if let Some((before, delta)) = before.zip(result.delta.as_ref())
            && let Some(job) = self.jobs.get_mut(&delta.job)
        {
            job.forget_cancelled_moves(&before, delta.slices.iter().map(|(slice, _)| *slice));
        }

        if let Some(change) = change {
            Arc::make_mut(&mut self.changes).push(change);
        }
        Ok(result)
    }

    /// Returns the assignment in which a command may cancel hand-offs, if their moves then have to
    /// leave the history.
    fn assignment_before_cancellations(&self, command: &Command) -> Option<Arc<Assignment>> {
        let (Command::Register { job, .. }
        | Command::EndSession { job, .. }
        | Command::HandOff { job, .. }) = command
        else {
            return None;
        };
        // A stored log has entries from before this feature, which left the history as it was.
        if !self.has(Feature::CancelledMoves) {
            return None;
        }
        let job = self.jobs.get(job)?;
        Some(Arc::clone(&job.assignment))
    }

    fn apply_command(&mut self, command: Command, origin: Option<EntryOrigin>) -> Applied {
        match command {
            Command::FoundCluster { id, nodes, incarnation } => {
                self.found_cluster(id, nodes, incarnation)
            }
            Command::MintNode => {
                self.last_node += 1;
                Ok(CommandReply::Node(NodeId(self.last_node)).into())
            }
            Command::ApplyJob { spec, if_version } => self.apply_job(spec, if_version, origin),
            Command::DeleteJob { job, force } => self.delete_job(&job, force),
            Command::RemoveJob { job } => {
                if self.job(&job)?.deleting {
                    Ok(self.remove_job(&job))
                } else {
                    Err(CommandError::JobStays(job))
                }
            }
            Command::Register { job, info, stopped } => {
                self.register(&job, info, stopped, origin.as_ref())
            }
            Command::Drain { job, session } => self.set_phase(&job, session, TaskPhase::Draining),
            Command::Undrain { job, session } => self.set_phase(&job, session, TaskPhase::Serving),
            Command::ReleaseReserved { job, task, session } => {
                self.job_mut(&job)?.release_reserved(&task, session)
            }
            Command::EndSession { job, session, reason } => {
                let job = self.job_mut(&job)?;
                job.task(session)?;
                let delta = job.end_session(session, reason);
                Ok(ApplyResult { delta: Some(delta), reply: CommandReply::Done })
            }
            Command::ApplyPlan { job, plan } => {
                let hold_off = self.hold_off;
                self.job_mut(&job)?.apply_plan(&plan, hold_off, origin.as_ref())
            }
            Command::ApplyTogether { job, base, version, commands } => {
                self.apply_together(&job, (base, version), commands, origin.as_ref())
            }
            Command::HandOff { job, steps } => {
                // A stored log has hand-offs from before this feature, which asked for no consent.
                let allows_consent = self.has(Feature::Consent);
                self.job_mut(&job)?.hand_off(&steps, allows_consent)
            }
            Command::EndHoldOff { incarnation } => self.end_hold_off(incarnation),
            Command::StoreLoads { job, base, loads } => {
                self.job_mut(&job)?.store_loads(base, &loads)
            }
            Command::SetStore { job, id, database } => self.set_store(&job, id, database),
            Command::RecordDatabase { job, database } => self.record_database(&job, database),
            Command::Freeze { job } => self.set_frozen(&job, true),
            Command::Unfreeze { job } => self.set_frozen(&job, false),
            Command::Pin { job, slice, task } => self.job_mut(&job)?.pin(slice, task),
            Command::Unpin { job, slice } => self.job_mut(&job)?.unpin(slice),
            Command::DeclareLost { job, sessions } => self.job_mut(&job)?.declare_lost(sessions),
            Command::Quarantine { job, slices, task, crashes } => {
                self.job_mut(&job)?.quarantine(&slices, &task, &crashes)
            }
            Command::EndQuarantine { job, slice } => self.job_mut(&job)?.end_quarantine(slice),
            Command::AddPause { order } => self.add_pause(order),
            Command::EndPause { id, over } => self.end_pause(id, over),
            Command::ClearPause { id } => self.clear_pause(id),
            Command::EditDocument { edit } => self.edit_document(edit),
            Command::NoteChange { .. } | Command::NoteLastReport { .. } => {
                Ok(CommandReply::Done.into())
            }
            Command::EnableFeature { feature } => {
                self.features.insert(feature);
                if feature == Feature::JobStore {
                    self.jobs.values_mut().for_each(Job::record_store);
                }
                Ok(CommandReply::Done.into())
            }
        }
    }

    fn found_cluster(&mut self, id: ClusterId, nodes: u64, incarnation: u64) -> Applied {
        if let Some(known) = self.cluster {
            return Err(CommandError::AlreadyFounded(known));
        }

        self.cluster = Some(id);
        self.last_node = self.last_node.max(nodes);
        self.incarnation = self.incarnation.max(incarnation);

        // The flags must be newer than those of an earlier cluster whose proxies are still running.
        Arc::make_mut(&mut self.flags).version.incarnation = self.incarnation;
        Arc::make_mut(&mut self.documents).version.incarnation = self.incarnation;
        Ok(CommandReply::Done.into())
    }

    fn end_hold_off(&mut self, incarnation: u64) -> Applied {
        if !self.hold_off || incarnation != self.incarnation {
            return Err(CommandError::NoHoldOff(incarnation));
        }
        self.hold_off = false;
        Ok(CommandReply::Done.into())
    }

    fn job_mut(&mut self, name: &JobName) -> Result<&mut Job, CommandError> {
        if !self.jobs.contains_key(name) {
            return Err(self.no_such_job(name));
        }
        Ok(self.jobs.get_mut(name).expect("the job is there"))
    }

    fn no_such_job(&self, name: &JobName) -> CommandError {
        let known: Vec<&str> = self.jobs.keys().map(JobName::as_str).collect();
        let meant = closest(name.as_str(), &known).and_then(|meant| meant.parse().ok());
        CommandError::NoSuchJob { job: name.clone(), meant }
    }

    fn apply_together(
        &mut self,
        name: &JobName,
        base: (Generation, u64),
        commands: Vec<Command>,
        origin: Option<&EntryOrigin>,
    ) -> Applied {
        // A stored log may have this command from before the feature, where it was refused.
        if !self.has(Feature::Together) {
            return Err(CommandError::FeatureOff(Feature::Together));
        }
        let before = self.job(name)?;
        if (before.assignment.generation, before.version) != base {
            return Err(CommandError::PlanOutdated(name.clone()));
        }

        // The commands are applied to a copy, so that nothing changes if one of them is refused.
        let before = Arc::clone(&before.assignment);
        let mut next = self.clone();
        for command in commands {
            next.apply_and_exempt(command, origin.cloned())?;
        }

        // The commands may have made several generations, but watchers get a single delta.
        let job = next.job(name)?;
        let after = Arc::clone(&job.assignment);
        let version = job.version;
        debug_assert!(after.generation >= before.generation, "generations grow");
        let delta =
            (before.generation != after.generation).then(|| Delta::between(&before, &after));
        *self = next;
        Ok(ApplyResult { delta, reply: CommandReply::Version(version) })
    }

    fn set_frozen(&mut self, job: &JobName, frozen: bool) -> Applied {
        self.job_mut(job)?.frozen = frozen;
        Ok(CommandReply::Done.into())
    }

    fn set_phase(&mut self, job: &JobName, session: SessionId, phase: TaskPhase) -> Applied {
        let job = self.job_mut(job)?;
        let task = job.task(session)?;
        if task.phase == phase {
            return Ok(CommandReply::Done.into());
        }

        let task = Arc::new(Task { phase, ..task.clone() });
        let delta = job.advance_generation(vec![TaskChange::Set(task)], vec![]);
        Ok(ApplyResult { delta: Some(delta), reply: CommandReply::Done })
    }
}

impl From<CommandReply> for ApplyResult {
    fn from(outcome: CommandReply) -> Self {
        Self { delta: None, reply: outcome }
    }
}

/// Returns the flags of a new cluster.
pub fn no_flags(incarnation: u64) -> Flags {
    Flags { version: Generation { incarnation, number: 0 }, ..Flags::default() }
}

/// Returns the documents of a new cluster.
pub fn no_documents(incarnation: u64) -> DocumentStore {
    DocumentStore { version: Generation { incarnation, number: 0 }, ..DocumentStore::default() }
}

#[cfg(test)]
mod tests;
