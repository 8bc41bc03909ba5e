//! A task's session in the log: its registration, and its settings.

use std::sync::Arc;
use std::time::Duration;

use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_core::command::Command;
use mandoline_core::internal_jobs::internal_spec;
use mandoline_core::leader::LeaderEvent;
use mandoline_core::name::JobName;
use mandoline_core::sockets::asks_to_close;
use mandoline_core::spec::JobSpec;
use mandoline_core::state::{ApplyResult, CommandError, CommandReply};
use mandoline_core::task::{Address, SecretDigest, SessionId, Task, TaskInfo};
use mandoline_distributor::hub::Hub;
use mandoline_distributor::log_throttle::LogThrottle;
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_server::guard::AccessGuard;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::api::task::replies::{redirect, refused, refused_by_state};
use crate::leader_loop::LeaderHandle;
use crate::raft::{Consensus, ProposeError};
use crate::sessions::Sessions;

/// The timeout for a registration. In the worst case an election is needed first; the task then
/// asks again.
pub(super) const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// A session, and the process that it belongs to.
#[derive(Clone)]
pub(super) struct SessionIdentity {
    pub(super) job: JobName,
    pub(super) session: SessionId,
    pub(super) incarnation: u64,
    /// The digest of the secret that the process showed.
    pub(super) shown: Option<SecretDigest>,
}

/// The settings that a task receives with its session.
pub(super) struct SessionSettings {
    pub(super) spec: JobSpec,
    /// The task, with the lease from its registration.
    task: Arc<Task>,
}

impl SessionSettings {
    /// Returns the message with the settings.
    pub(super) fn attached(&self, session: SessionId) -> pb::Attached {
        pb::Attached {
            session: session.0,
            heartbeat_ms: millis(self.spec.heartbeat),
            report_every_ms: millis(self.spec.report_every),
            lease_ms: self.task.lease.map_or(0, millis),
            takes_health: true,
            ..pb::Attached::default()
        }
    }

    /// Returns true if the task has the label that agents of all versions set by default.
    pub(super) fn looks_like_agent(&self) -> bool {
        asks_to_close(&self.task)
    }
}

/// The parts of this node that sessions need.
pub(super) struct SessionContext {
    pub(super) consensus: Consensus,
    pub(super) hub: Hub,
    pub(super) leader: LeaderHandle,
    pub(super) sessions: Sessions,
    /// Knows the callers that may follow a job.
    pub(super) guard: AccessGuard,
    /// Ends all connections.
    pub(super) stop: CancellationToken,
    /// The timeout for a task to read a waiting reply.
    pub(super) read_timeout: Duration,
    pub(super) old_agent_log: LogThrottle,
}

impl SessionContext {
    /// Registers a task in the log. Returns its new session, or the final reply with the reason.
    /// `shown` is the digest of the secret that the caller showed.
    pub(super) async fn register(
        &self,
        job: JobName,
        info: TaskInfo,
        stopped: Option<SessionId>,
        shown: Option<SecretDigest>,
        caller: &Caller,
    ) -> Result<SessionIdentity, Reply> {
        check_secret(&info, shown)?;
        let address = info.address.clone();
        self.leader.tell(LeaderEvent::AddressClaimed { job: job.clone(), address }).await;
        self.check_address(&job, &info.address, caller)?;
        let incarnation = info.incarnation;
        self.create_internal_job(&job).await;
        let stopped = match stopped {
            Some(session) => self.stopped_session(&job, session, shown).await?,
            None => None,
        };
        let stopped = self.leader.replaced_session(job.clone(), info.clone(), stopped).await;
        let register = Command::Register { job: job.clone(), info, stopped };
        match timeout(REGISTER_TIMEOUT, self.consensus.propose(register)).await {
            Ok(Ok(ApplyResult { reply: CommandReply::Session(session), .. })) => {
                Ok(SessionIdentity { job, session, incarnation, shown })
            }
            Ok(Ok(applied)) => {
                let message =
                    format!("registration returned an unexpected reply: {:?}", applied.reply);
                Err(refused(pb::RefusedCode::Invalid, message))
            }
            Ok(Err(ProposeError::Refused(why))) => {
                if let CommandError::NameTaken { session, .. }
                | CommandError::AddressTaken { session, .. } = why
                {
                    self.leader.tell(LeaderEvent::NameContested { job, session }).await;
                }
                Err(refused_by_state(&why))
            }
            // The task asks again, and reaches the new leader if there is one.
            Ok(Err(error)) => {
                tracing::info!(%error, "Registration not committed: redirecting the task");
                Err(redirect(&self.consensus.role().borrow()))
            }
            Err(_) => Err(Reply::Redirect(pb::Redirect::default())),
        }
    }

    /// Refuses a task with the assigners of two clusters, if its job is exclusive.
    pub(super) fn check_not_exclusive(&self, job: &JobName) -> Result<(), Reply> {
        if !self.consensus.state().job(job).is_ok_and(|job| job.assignment.is_exclusive()) {
            return Ok(());
        }
        let message = format!(
            "this task's assigners belong to two clusters, so a key of the exclusive job {job} could have two owners: list the nodes of one cluster. `mandoline check` compares them"
        );
        Err(refused(pb::RefusedCode::Invalid, message))
    }

    /// Refuses the address of a task of another job, unless the caller may serve that job, too.
    /// Otherwise requests for this job would reach the data of the other one.
    fn check_address(
        &self,
        job: &JobName,
        address: &Address,
        caller: &Caller,
    ) -> Result<(), Reply> {
        let state = self.consensus.state();
        let is_same = |task: &Arc<Task>| task.info.address.is_same(address);
        let owner = state.jobs.iter().find(|(name, other)| {
            *name != job
                && !caller.may(Need::Serve(name.as_str()))
                && other.assignment.tasks.values().any(is_same)
        });
        let Some((owner, _)) = owner else { return Ok(()) };
        // Operators see it, because the other task may be the one with a wrong address.
        caller.count_refusal(&format!(
            "the address {address} of its task for {job} belongs to a task of {owner}"
        ));
        let message = format!(
            "address {address} belongs to a task of job {owner}: give this task its own; if {owner} has the wrong address, stop that task; if one process serves both jobs, add the right `serve {owner}` to this caller"
        );
        Err(refused(pb::RefusedCode::AddressTaken, message))
    }

    /// Creates a job of Mandoline itself, if this is one and it is missing.
    async fn create_internal_job(&self, job: &JobName) {
        if self.consensus.state().jobs.contains_key(job) {
            return;
        }
        let Some(spec) = internal_spec(job) else { return };
        // Another task may be faster. If anything else fails, the registration says why.
        let create = Command::ApplyJob { spec, if_version: Some(0) };
        drop(timeout(REGISTER_TIMEOUT, self.consensus.propose(create)).await);
    }

    /// Returns the session that the caller declares stopped, if it has not ended. Refuses a caller
    /// without the secret of its task.
    async fn stopped_session(
        &self,
        job: &JobName,
        session: SessionId,
        shown: Option<SecretDigest>,
    ) -> Result<Option<SessionId>, Reply> {
        let find = || {
            let state = self.consensus.state();
            state.job(job).ok()?.assignment.tasks.get(&session).cloned()
        };
        let mut task = find();
        if task.is_none() {
            self.confirm_leadership().await?;
            task = find();
        }
        // A session that is not there has ended. It cannot begin before the registration is
        // applied: the caller would speak for a session whose secret nobody has compared.
        let Some(task) = task else { return Ok(None) };
        check_secret(&task.info, shown)?;
        Ok(Some(session))
    }

    /// Returns the settings of a session that has not ended. Refuses a caller without the secret of
    /// its task.
    pub(super) async fn find(&self, who: &SessionIdentity) -> Result<SessionSettings, Reply> {
        let mut known = self.settings(who);
        if known.is_err() {
            self.confirm_leadership().await?;
            known = self.settings(who);
        }
        let known = known.map_err(|why| refused_by_state(&why))?;
        check_secret(&known.task.info, who.shown)?;
        Ok(known)
    }

    /// Waits until this node has applied all that was committed. Only then it can say that a
    /// session has ended: another leader may have started it meanwhile.
    async fn confirm_leadership(&self) -> Result<(), Reply> {
        let confirmed = self.consensus.confirm_leadership().await;
        confirmed.map(drop).map_err(|_| redirect(&self.consensus.role().borrow()))
    }

    /// Returns the settings of a session, as of the entries that this node has applied.
    pub(super) fn settings(&self, who: &SessionIdentity) -> Result<SessionSettings, CommandError> {
        let state = self.consensus.state();
        let known = state.job(&who.job)?;
        match known.assignment.tasks.get(&who.session) {
            Some(task) if task.info.incarnation == who.incarnation => {
                Ok(SessionSettings { spec: known.spec.clone(), task: Arc::clone(task) })
            }
            _ => {
                let job = who.job.clone();
                let session = who.session;
                Err(CommandError::NoSuchSession { job, session })
            }
        }
    }
}

/// Refuses a caller that speaks for a task without its secret. Tasks of earlier versions have none.
fn check_secret(task: &TaskInfo, shown: Option<SecretDigest>) -> Result<(), Reply> {
    if task.secret_digest.is_none() || task.secret_digest == shown {
        return Ok(());
    }
    let message = format!(
        "task {} belongs to another process: show the secret of that process, or register under another name",
        task.name
    );
    Err(refused(pb::RefusedCode::Invalid, message))
}
