//! A server's part in a reload, as the old one or as the new one.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mandoline::Slicelet;
use mandoline::slicelet::{Health, SessionProblem, State};
use mandoline_core::model::user_error::UserError;
use tokio::time::{Instant, timeout};

use crate::gate::Gate;
use crate::gate::server_address::ServerAddress;
use crate::gate::state::Standing;

impl Gate {
    /// Makes the gate of a further server at the same port.
    pub(crate) fn sibling(&self, server: ServerAddress, reload: u64) -> Result<Self, UserError> {
        let server = ServerAddress { is_grpc: self.server.is_grpc, ..server };
        Self::new(Arc::clone(&self.setup), server, reload)
    }

    /// Returns the number of the reload that has started the server.
    pub(crate) fn reload(&self) -> u64 {
        self.backend.reload
    }

    pub(crate) fn standing(&self) -> Standing {
        self.state().standing()
    }

    pub(crate) fn set_standing(&self, standing: Standing) {
        self.state().set_standing(standing);
        if let (Standing::Rejected, Some(slicelet)) = (standing, self.task().slicelet()) {
            self.judge_live_keys(Health::Unhealthy, None);
            slicelet.report_health(Health::Unhealthy, Instant::now());
        }
    }

    /// Returns the state of the server's session, once the server is healthy.
    pub(crate) fn session(&self) -> Option<State> {
        Some(self.task().slicelet()?.state())
    }

    /// Returns true if the server is registered and healthy.
    pub(crate) fn takes_keys(&self) -> bool {
        matches!(self.session(), Some(State::Attached { .. })) && !self.silence.is_unhealthy()
    }

    pub(crate) fn has_become_unhealthy(&self) -> bool {
        self.state().was_registered.load(Ordering::Relaxed) && self.silence.is_unhealthy()
    }

    /// Returns why the server has last failed to take a key's memory.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.engine()?.carrier()?.last_refusal().map(|(_, why)| why)
    }

    /// Returns true if the leader has left the server no key. One without a leader may get its keys
    /// back.
    pub(crate) fn has_no_keys(&self) -> bool {
        let Some(slicelet) = self.task().slicelet() else { return true };
        match slicelet.state() {
            State::Alone { why, .. } => is_refusal(&why),
            State::Attached { .. } | State::Stopped => is_relieved(&slicelet),
        }
    }

    /// Returns the number of hashes that the server owns.
    pub(crate) fn key_space(&self) -> u128 {
        self.task().slicelet().and_then(|slicelet| slicelet.key_space()).unwrap_or(0)
    }

    /// Describes the work that holds the server's keys up.
    pub(crate) fn waits_for(&self) -> Option<String> {
        let work = self.task().slicelet()?.waits_for();
        match (work, self.engine().and_then(|it| it.carrier()?.last_problem())) {
            (Some(work), Some(why)) => Some(format!("{work}; the last failure: {why}")),
            (None, Some(why)) => Some(format!("keys; the last failure: {why}")),
            (work, None) => work,
        }
    }

    /// Waits until no caller needs the server or its session any more.
    pub(crate) async fn until_answered(&self) {
        if self.state().was_registered.load(Ordering::Relaxed) {
            timeout(self.setup.config.limits.finish_within, self.backend.until_answered())
                .await
                .ok();
            // In an affinity job, answers go on after their key has passed.
            self.task().until_idle().await;
        }
    }
}

/// Returns true if the leader has refused a registration, and another attempt is of no use.
pub(crate) const fn is_refusal(why: &SessionProblem) -> bool {
    use SessionProblem::{AddressTaken, NameTaken, NoSuchJob, Refused};
    matches!(why, NameTaken(_) | AddressTaken(_) | NoSuchJob(_) | Refused(_))
}

/// Returns true if the leader has left a task no slice. A task whose lease has lapsed owns none
/// either, but may get them back.
pub(crate) fn is_relieved(slicelet: &Slicelet) -> bool {
    let State::Attached { session, .. } = slicelet.state() else { return false };
    let assignment = slicelet.assignment();
    assignment.tasks.contains_key(&session) && assignment.has_nothing_for(session)
}
