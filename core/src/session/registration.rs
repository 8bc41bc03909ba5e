//! How the leader knows a task: by its session, by that of the process before it, or not at all.

use std::sync::Arc;

use crate::model::assignment::Assignment;
use crate::model::generation::Generation;
use crate::model::task::{SessionId, TaskInfo};
use crate::session::messages::{Opening, OpeningRequest};

/// How the leader knows this task.
#[derive(Clone, Debug)]
pub(super) enum Registration {
    /// By no session.
    New,
    /// By the session of the process before this one, which had the same name and address.
    Restarted {
        /// That session.
        predecessor: SessionId,
        /// The last assignment that the process before this one knew.
        assignment: Arc<Assignment>,
    },
    /// As in `Restarted`. This process serves the slices of that session, until an assigner
    /// answers.
    StandsIn(SessionId),
    /// By this process's session.
    Registered(SessionId),
    /// By this process's last session, whose lease ran out. The leader may not know yet.
    Lapsed(SessionId),
}

impl Registration {
    /// Finds the session of the process before this one in its last assignment. The job must not be
    /// exclusive.
    pub(super) fn of_restarted(info: &TaskInfo, cached: Option<Arc<Assignment>>) -> Self {
        let Some(assignment) = cached.filter(|cached| !cached.is_exclusive()) else {
            return Self::New;
        };
        let same = |task: &TaskInfo| task.name == info.name && task.address == info.address;
        match assignment.tasks.values().find(|task| same(&task.info)).map(|task| task.session) {
            Some(predecessor) => Self::Restarted { predecessor, assignment },
            None => Self::New,
        }
    }

    /// Returns this process's session.
    pub(super) const fn session(&self) -> Option<SessionId> {
        match self {
            Self::Registered(session) => Some(*session),
            _ => None,
        }
    }

    /// Returns the session whose slices this process serves.
    pub(super) const fn served_session(&self) -> Option<SessionId> {
        match self {
            Self::Registered(session) | Self::StandsIn(session) => Some(*session),
            _ => None,
        }
    }

    /// Returns true if this process serves the slices of the one before it.
    pub(super) const fn stands_in(&self) -> bool {
        matches!(self, Self::StandsIn(_))
    }

    /// Starts to serve the slices of the process before this one, if there are any. Returns its
    /// last assignment.
    pub(super) fn stand_in(&mut self) -> Option<Arc<Assignment>> {
        let Self::Restarted { predecessor, assignment } = self else { return None };
        let predecessor = *predecessor;
        let assignment = Arc::clone(assignment);
        *self = Self::StandsIn(predecessor);
        Some(assignment)
    }

    /// Forgets the session whose slices this process has served.
    pub(super) fn end(&mut self) {
        if self.served_session().is_some() {
            *self = Self::New;
        }
    }

    /// Returns the first message to an assigner: it attaches the session, or registers a new one.
    pub(super) fn opening(
        &self,
        info: &TaskInfo,
        known: &Assignment,
        home_cluster: Option<u64>,
    ) -> Opening {
        let register = |stopped| {
            let info = Box::new(info.clone());
            OpeningRequest::Register { info, stopped, has_two_clusters: false }
        };
        let request = match *self {
            Self::Registered(session) => {
                OpeningRequest::Attach { session, incarnation: info.incarnation }
            }
            Self::Lapsed(session) => register(Some(session)),
            Self::New | Self::Restarted { .. } | Self::StandsIn(_) => register(None),
        };
        // The predecessor's assignment may be from another cluster.
        let is_usable = known.generation > Generation::ZERO && !self.stands_in();
        let job = known.job.clone();
        Opening { job, known: is_usable.then_some(known.generation), home_cluster, request }
    }
}
