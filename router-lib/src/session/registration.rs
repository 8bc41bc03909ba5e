//! How the leader knows a task: by its session, by that of the process before it, or not at all.

use std::sync::Arc;

use bytes::Bytes;
use mandoline_core::assignment::Assignment;
use mandoline_core::generation::Generation;
use mandoline_core::name::JobName;
use mandoline_core::task::{SessionId, TaskInfo};
use mandoline_proto::pb;
use mandoline_proto::pb::session_request::Request;
use mandoline_proto::task_secret::TaskSecret;

/// How the leader knows this task.
#[derive(Debug)]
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

    /// Forgets this process's session after its end.
    pub(super) fn end(&mut self) {
        if self.session().is_some() {
            *self = Self::New;
        }
    }

    /// Returns the first message to an assigner: it attaches the session, or registers a new one.
    pub(super) fn request(
        &self,
        job: &JobName,
        (info, secret): (&TaskInfo, &TaskSecret),
        known: Generation,
    ) -> Request {
        let job = job.to_string();
        let secret = Bytes::copy_from_slice(secret.expose());
        let known = (known > Generation::ZERO && !self.stands_in()).then(|| known.into());
        let takes_callers = true;
        let stopped = match self {
            Self::Registered(SessionId(session)) => {
                let session = *session;
                let incarnation = info.incarnation;
                return Request::Attach(pb::Attach {
                    job,
                    session,
                    known,
                    incarnation,
                    secret,
                    takes_callers,
                });
            }
            Self::Lapsed(session) => session.0,
            Self::New | Self::Restarted { .. } | Self::StandsIn(_) => 0,
        };
        let info = Some(info.into());
        Request::Register(pb::Register {
            job,
            info,
            stopped,
            known,
            secret,
            takes_callers,
            has_two_clusters: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::task::Task;

    use super::*;

    fn info(address: &str) -> TaskInfo {
        TaskInfo::new("kv-0".parse().unwrap(), 5, address.parse().unwrap())
    }

    /// Returns the last assignment of a process at `h:1` with session 7.
    fn cached() -> Arc<Assignment> {
        let generation = Generation { incarnation: 1, number: 3 };
        let mut made = Assignment::new("kv".parse().unwrap(), generation);
        let task = Task::new(SessionId(7), info("h:1"));
        made.tasks.insert(task.session, Arc::new(task));
        Arc::new(made)
    }

    /// Returns the session that an assigner hears of, whether it has stopped, and the known
    /// generation.
    fn first_request(registration: &Registration) -> (u64, bool, bool) {
        let known = Generation { incarnation: 1, number: 3 };
        let process = (&info("h:1"), &TaskSecret::random());
        match registration.request(&"kv".parse().unwrap(), process, known) {
            Request::Attach(attach) => (attach.session, false, attach.known.is_some()),
            Request::Register(register) => (register.stopped, true, register.known.is_some()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_restarted_process_stands_in_for_its_predecessor_until_it_is_registered() {
        let moved = Registration::of_restarted(&info("h:2"), Some(cached())).stand_in();
        assert!(moved.is_none(), "callers send nothing to its address");
        let mut registration = Registration::of_restarted(&info("h:1"), Some(cached()));
        assert_eq!(registration.served_session(), None);
        assert_eq!(registration.stand_in(), Some(cached()));
        assert_eq!(registration.served_session(), Some(SessionId(7)));
        assert_eq!(registration.session(), None);
        assert_eq!(registration.stand_in(), None, "it does so already");
    }

    #[test]
    fn an_assigner_hears_which_session_goes_on_or_has_stopped() {
        for (registration, expected) in [
            (Registration::New, (0, true, true)),
            // What it knows may be from another cluster.
            (Registration::StandsIn(SessionId(7)), (0, true, false)),
            (Registration::Registered(SessionId(8)), (8, false, true)),
            (Registration::Lapsed(SessionId(8)), (8, true, true)),
        ] {
            assert_eq!(first_request(&registration), expected, "{registration:?}");
        }
    }
}
