//! The admission of a task to its session, with the parts of this node that it needs.

use std::sync::Arc;
use std::time::Duration;

use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_control_port::guard::AccessGuard;
use mandoline_core::log::command::Command;
use mandoline_core::log::state::{CommandError, CommandReply};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::internal_jobs::internal_spec;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{Address, SessionId, Task, TaskInfo};
use mandoline_core::session::{Admission, AdmissionStep, AttachedSession, Refusal, RefusalCode};
use mandoline_distributor::hub::Hub;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::api::task::redirect::redirect;
use crate::leader_loop::LeaderHandle;
use crate::raft::{Consensus, ProposeError};
use crate::sessions::Sessions;

/// The timeout for a registration. In the worst case an election is needed first; the task then
/// asks again.
pub(super) const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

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
}

impl SessionContext {
    /// Finds or creates the session of a new stream. Returns it with the generation that its task
    /// has, or else the final reply.
    pub(super) async fn admit(
        &self,
        mut admission: Admission,
        caller: &Caller,
    ) -> Result<(AttachedSession, Option<Generation>), Reply> {
        let job = admission.job().clone();
        loop {
            let step = admission.next_step(&self.consensus.state());
            match step {
                AdmissionStep::Tell(event) => self.leader.send_event(event).await,
                AdmissionStep::CheckAddress(address) => {
                    self.check_address(&job, &address, caller)?;
                }
                AdmissionStep::ConfirmLeadership => {
                    self.consensus.confirm_leadership().await.map_err(|_| self.redirect())?;
                }
                AdmissionStep::Register { info, stopped } => {
                    admission.registered(self.register(job.clone(), *info, stopped).await?);
                }
                AdmissionStep::Attach(session, known) => return Ok((session, known)),
                AdmissionStep::Refuse(refusal) => return Err(refusal.into()),
            }
        }
    }

    /// Puts a registration into the log, and returns its result. If it is not committed, returns a
    /// redirect: the task asks again, and reaches the new leader if there is one.
    async fn register(
        &self,
        job: JobName,
        info: TaskInfo,
        stopped: Option<SessionId>,
    ) -> Result<Result<CommandReply, CommandError>, Reply> {
        self.create_internal_job(&job).await;
        let stopped = self.leader.replaced_session(job.clone(), info.clone(), stopped).await;
        let register = Command::Register { job, info, stopped };
        if let Some(report) = self.leader.work.last_report_for(&register) {
            drop(timeout(REGISTER_TIMEOUT, self.consensus.propose(report)).await);
        }
        match timeout(REGISTER_TIMEOUT, self.consensus.propose(register)).await {
            Ok(Ok(applied)) => Ok(Ok(applied.reply)),
            Ok(Err(ProposeError::Refused(why))) => Ok(Err(why)),
            Ok(Err(error)) => {
                tracing::info!(%error, "Registration not committed: redirecting the task");
                Err(self.redirect())
            }
            Err(_) => Err(Reply::Redirect(pb::Redirect::default())),
        }
    }

    /// Refuses the address of a task of another job, unless the caller may serve that job, too.
    /// Otherwise requests for this job would reach the data of the other one.
    fn check_address(
        &self,
        job: &JobName,
        address: &Address,
        caller: &Caller,
    ) -> Result<(), Refusal> {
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
            "address {address} belongs to a task of job {owner}: give this task its own; if {owner} has the wrong address, stop that task; if one process serves both jobs, add the permission `serve {owner}` to this caller"
        );
        Err(Refusal { code: RefusalCode::AddressTaken, message })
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

    fn redirect(&self) -> Reply {
        redirect(&self.consensus.role().borrow())
    }
}
