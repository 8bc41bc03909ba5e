//! The first message of a stream: it registers a task, or attaches to a session.

use mandoline_core::generation::Generation;
use mandoline_core::name::JobName;
use mandoline_core::task::{SecretDigest, SessionId, TaskInfo};
use mandoline_proto::assignment::{job_name, session};
use mandoline_proto::error::{WireError, need};
use mandoline_proto::pb;
use mandoline_proto::pb::session_request::Request as SessionMessage;
use mandoline_proto::task_secret::shown_digest;

use crate::api::task::session::SessionIdentity;

/// The first message of a stream, checked.
pub(super) enum OpeningMessage {
    Register {
        job: JobName,
        info: Box<TaskInfo>,
        stopped: Option<SessionId>,
        /// The digest of the secret that the caller showed.
        shown: Option<SecretDigest>,
        known: Option<Generation>,
        takes_callers: bool,
        has_two_clusters: bool,
    },
    Attach {
        session: SessionIdentity,
        known: Option<Generation>,
        takes_callers: bool,
    },
}

impl OpeningMessage {
    pub(super) fn read(message: pb::SessionRequest) -> Result<Self, WireError> {
        match need(message.request, "request")? {
            SessionMessage::Register(register) => {
                Self::register(register).map_err(|error| error.within("register"))
            }
            SessionMessage::Attach(attach) => {
                Self::attach(&attach).map_err(|error| error.within("attach"))
            }
            _ => Err(WireError::new(
                "request",
                "must be `register` or `attach` in the first message",
            )),
        }
    }

    /// Returns the job of the task.
    pub(super) fn job(&self) -> &JobName {
        match self {
            Self::Register { job, .. }
            | Self::Attach { session: SessionIdentity { job, .. }, .. } => job,
        }
    }

    fn register(register: pb::Register) -> Result<Self, WireError> {
        let info = TaskInfo::try_from(need(register.info, "info")?);
        Ok(Self::Register {
            job: job_name(&register.job)?,
            info: Box::new(info.map_err(|error| error.within("info"))?),
            stopped: (register.stopped != 0).then_some(SessionId(register.stopped)),
            shown: shown_digest(&register.secret),
            known: register.known.map(Generation::from),
            takes_callers: register.takes_callers,
            has_two_clusters: register.has_two_clusters,
        })
    }

    fn attach(attach: &pb::Attach) -> Result<Self, WireError> {
        let session = SessionIdentity {
            job: job_name(&attach.job)?,
            session: session(attach.session, "session")?,
            incarnation: attach.incarnation,
            shown: shown_digest(&attach.secret),
        };
        let known = attach.known.map(Generation::from);
        let takes_callers = attach.takes_callers;
        Ok(Self::Attach { session, known, takes_callers })
    }
}
