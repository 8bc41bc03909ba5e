//! The leader's end of a new stream, until it has a session or is refused.
//!
//! Only a confirmed leader may say that a session has ended, because another leader may have begun
//! the session meanwhile. So an unknown session costs a round of the quorum.

use std::collections::VecDeque;

use crate::leader::machine::LeaderEvent;
use crate::log::state::{ClusterState, CommandError, CommandReply, JobStore};
use crate::model::generation::Generation;
use crate::model::name::JobName;
use crate::model::node_id::NodeId;
use crate::model::reload::share_process;
use crate::model::task::{Address, SecretDigest, SessionId, TaskInfo};
use crate::session::attached_session::{AttachedSession, find_task};
use crate::session::messages::{Opening, OpeningRequest, Refusal, RefusalCode};

/// The next step for the shell of a new stream. If a step fails because this node no longer leads,
/// the shell redirects the task.
#[derive(Clone, Debug)]
pub enum AdmissionStep {
    /// Pass an event to the leader.
    Tell(LeaderEvent),
    /// Refuse the task if its caller has no right to this address.
    CheckAddress(Address),
    /// Confirm this node's leadership, and wait until it has applied all that was committed.
    ConfirmLeadership,
    /// Ask the leader which session the task replaces, propose the registration, and pass its
    /// result to [`Admission::registered`].
    Register {
        /// The task.
        info: Box<TaskInfo>,
        /// The session that the task has stopped.
        stopped: Option<SessionId>,
    },
    /// Serve this session. The task has this generation already.
    Attach(AttachedSession, Option<Generation>),
    /// Send this refusal, and end the stream.
    Refuse(Refusal),
}

/// The admission of a task on a new stream.
#[derive(Clone, Debug)]
pub struct Admission {
    opening: Opening,
    /// The digest of the secret that the caller showed.
    secret_digest: Option<SecretDigest>,
    leader: Option<NodeId>,
    relay: Option<NodeId>,
    /// Steps that are decided already.
    queue: VecDeque<AdmissionStep>,
    has_claimed_address: bool,
    is_confirmed: bool,
}

impl Admission {
    /// Begins at the node `leader`. `secret_digest` is the digest of the secret that the caller
    /// showed, and `relay` is the node that carries its messages.
    pub const fn new(
        opening: Opening,
        secret_digest: Option<SecretDigest>,
        leader: Option<NodeId>,
        relay: Option<NodeId>,
    ) -> Self {
        let queue = VecDeque::new();
        Self {
            opening,
            secret_digest,
            leader,
            relay,
            queue,
            has_claimed_address: false,
            is_confirmed: false,
        }
    }

    /// Returns the job of the task.
    pub const fn job(&self) -> &JobName {
        &self.opening.job
    }

    /// Returns the next step. The shell calls this again once that step is done.
    pub fn next_step(&mut self, state: &ClusterState) -> AdmissionStep {
        if let Some(step) = self.queue.pop_front() {
            return step;
        }
        if self.opening.home_cluster.is_some_and(|home| !state.continues(home)) {
            // A node that has only just started may not know its own cluster yet.
            if !self.is_confirmed {
                return self.confirm();
            }
            return AdmissionStep::Refuse(self.refusal_of_foreign_task());
        }

        let step = match self.opening.request.clone() {
            OpeningRequest::Register { info, has_two_clusters, .. }
                if !self.has_claimed_address =>
            {
                self.claim_address(state, &info, has_two_clusters)
            }
            OpeningRequest::Register { info, stopped, .. } => self.register(state, info, stopped),
            OpeningRequest::Attach { session, incarnation } => {
                self.attach(state, session, incarnation)
            }
        };
        step.unwrap_or_else(AdmissionStep::Refuse)
    }

    /// Takes the result of the step [`AdmissionStep::Register`].
    pub fn registered(&mut self, result: Result<CommandReply, CommandError>) {
        let OpeningRequest::Register { info, .. } = &self.opening.request else { return };
        let refusal = match result {
            Ok(CommandReply::Session(session)) => {
                let incarnation = info.incarnation;
                self.opening.request = OpeningRequest::Attach { session, incarnation };
                self.is_confirmed = false;
                return;
            }
            Ok(reply) => invalid(format!("registration returned an unexpected reply: {reply:?}")),
            Err(why) => {
                if let CommandError::NameTaken { session, .. }
                | CommandError::AddressTaken { session, .. } = why
                {
                    let contested = LeaderEvent::NameContested { job: self.job().clone(), session };
                    self.queue.push_back(AdmissionStep::Tell(contested));
                }
                Refusal::from(&why)
            }
        };
        self.queue.push_back(AdmissionStep::Refuse(refusal));
    }

    fn claim_address(
        &mut self,
        state: &ClusterState,
        info: &TaskInfo,
        has_two_clusters: bool,
    ) -> Result<AdmissionStep, Refusal> {
        let job = self.job().clone();
        if has_two_clusters && state.job(&job).is_ok_and(|job| job.assignment.is_exclusive()) {
            return Err(invalid(format!(
                "this task's assigners belong to two clusters, so a key of the exclusive job {job} could have two owners: list the nodes of one cluster. `mandoline check` compares them"
            )));
        }
        self.check_secret(info)?;
        self.check_store(state, info)?;
        self.has_claimed_address = true;
        self.queue.push_back(AdmissionStep::CheckAddress(info.address.clone()));
        Ok(AdmissionStep::Tell(LeaderEvent::AddressClaimed { job, address: info.address.clone() }))
    }

    fn register(
        &mut self,
        state: &ClusterState,
        info: Box<TaskInfo>,
        stopped: Option<SessionId>,
    ) -> Result<AdmissionStep, Refusal> {
        let find = |session| state.job(self.job()).ok()?.assignment.tasks.get(&session);
        match stopped.map(find) {
            Some(Some(task)) => {
                self.check_secret(&task.info)?;
                Ok(AdmissionStep::Register { info, stopped })
            }
            Some(None) if !self.is_confirmed => Ok(self.confirm()),
            // A session that is not there has ended. If it began before the registration is
            // applied, the caller could stop that session without a check of its secret.
            Some(None) | None => Ok(AdmissionStep::Register { info, stopped: None }),
        }
    }

    fn attach(
        &mut self,
        state: &ClusterState,
        session: SessionId,
        incarnation: u64,
    ) -> Result<AdmissionStep, Refusal> {
        match find_task(state, self.job(), session, incarnation) {
            Ok((job, task)) => {
                self.check_secret(&task.info)?;
                let attached = AttachedSession::new(job, task, self.leader, self.relay);
                Ok(AdmissionStep::Attach(attached, self.opening.known))
            }
            Err(_) if !self.is_confirmed => Ok(self.confirm()),
            Err(why) => Err(Refusal::from(&why)),
        }
    }

    const fn confirm(&mut self) -> AdmissionStep {
        self.is_confirmed = true;
        AdmissionStep::ConfirmLeadership
    }

    /// Any other answer would make the task discard its state: a new session has new owners for all
    /// keys, and `NoSuchSession` means that the keys have gone to other tasks.
    fn refusal_of_foreign_task(&self) -> Refusal {
        invalid(format!(
            "this task has the only copy of state of job {} from another cluster, and would lose it by joining this one, so it keeps the state and waits: stop this assigner, and start it with its former --data-dir. If that cluster is gone for good, restart the task, which discards the state",
            self.job()
        ))
    }

    /// Refuses a new process without the job's store. It would serve the saved keys as empty.
    ///
    /// A process that has a session already may go on, because its state would be lost otherwise.
    fn check_store(&self, state: &ClusterState, new: &TaskInfo) -> Result<(), Refusal> {
        let Ok(job) = state.job(self.job()) else { return Ok(()) };
        let tasks = || job.assignment.tasks.values().map(|task| &task.info);
        // A job records its store only once all assigners know how.
        let lacks_store = match &job.store {
            JobStore::Id(id) => new.abilities.state.store() != Some(id),
            JobStore::None | JobStore::New => {
                tasks().any(|known| new.abilities.state.lacks_store_of(&known.abilities.state))
            }
        };
        if !lacks_store || tasks().any(|known| share_process(known, new)) {
            return Ok(());
        }
        let name = self.job();
        Err(invalid(format!(
            "job {name} saves its keys in a store that this task does not use: give this task the same store, by the URL in MANDOLINE_STORE. To go on without the saved state, stop the tasks that use it and run `mandoline store remove {name}`"
        )))
    }

    /// Refuses a caller that speaks for a task without its secret. A task in a stored log may have
    /// none, and so may one of 0.1.1 with many labels.
    fn check_secret(&self, task: &TaskInfo) -> Result<(), Refusal> {
        if task.secret_digest.is_none() || task.secret_digest == self.secret_digest {
            return Ok(());
        }
        Err(invalid(format!(
            "task {} belongs to another process: show the secret of that process, or register under another name",
            task.name
        )))
    }
}

const fn invalid(message: String) -> Refusal {
    Refusal { code: RefusalCode::Invalid, message }
}
