//! The lines in the log about a session's connection.

use std::time::Duration;

use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::Address;
use mandoline_core::session::{SessionProblem, SessionSettings};
use tokio::time::Instant;

/// The shortest time between two warnings that an assigner refuses this process.
const DENIAL_WARNING_EVERY: Duration = Duration::from_secs(30);

/// The log of one task's session.
pub(super) struct SessionLog {
    job: JobName,
    task: TaskName,
    has_attached: bool,
    denial_warned_at: Option<Instant>,
}

impl SessionLog {
    pub(super) const fn new(job: JobName, task: TaskName) -> Self {
        Self { job, task, has_attached: false, denial_warned_at: None }
    }

    pub(super) fn attached(&mut self, assigner: &Address, settings: &SessionSettings) {
        self.has_attached = true;
        let Self { job, task, .. } = self;
        let session = settings.session;
        if settings.relay.is_none() {
            tracing::info!(%job, %task, %session, leader = %assigner, "Attached");
        } else {
            let leader = settings.leader.map(tracing::field::display);
            tracing::warn!(%job, %task, %session, leader, relay = %assigner, "Attached through another node, because the leader is out of reach");
        }
    }

    /// Logs a problem. `stays` is false for a task that registers no new session.
    pub(super) fn detached(&self, why: &SessionProblem, stays: bool) {
        let job = &self.job;
        match why {
            SessionProblem::Hung => {
                tracing::error!("The application's runtime hangs: no heartbeats until it recovers");
            }
            SessionProblem::Silent(leader) => {
                tracing::warn!(%leader, "The leader does not answer heartbeats; asking another assigner");
            }
            SessionProblem::Lapsed(session) if stays => {
                tracing::warn!(%job, %session, "The lease has expired; registering a new session");
            }
            SessionProblem::Lapsed(session) => {
                tracing::warn!(%job, %session, "The lease has expired during the drain");
            }
            SessionProblem::Ended(session) if stays => {
                tracing::warn!(%job, %session, "The session has ended; registering a new one");
            }
            // A task that is starting has a warning of its own.
            SessionProblem::NoSuchJob(_)
            | SessionProblem::NameTaken(_)
            | SessionProblem::AddressTaken(_)
            | SessionProblem::Refused(_)
                if self.has_attached =>
            {
                tracing::warn!(%job, %why, "The leader refused the task");
            }
            _ => tracing::debug!(%job, %why, "The task is not attached"),
        }
    }

    /// Warns that an assigner refuses this process, now and then: the task tries again many times a
    /// minute. The reason says what to do.
    pub(super) fn denied(&mut self, assigner: &Address, why: &str) {
        if self.denial_warned_at.is_some_and(|at| at.elapsed() < DENIAL_WARNING_EVERY) {
            return;
        }
        self.denial_warned_at = Some(Instant::now());
        let Self { job, task, .. } = self;
        tracing::warn!(
            %job, %task, %assigner, why,
            "The assigner refuses this task's token, certificate or rights: the task tries again until it is admitted"
        );
    }

    pub(super) fn stands_in(&self) {
        let Self { job, task, .. } = self;
        tracing::warn!(%job, %task, "No assigner answers: serving the slices from before the restart");
    }
}
