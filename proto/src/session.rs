//! Converts the messages on a session's stream between their wire form and the types of `core`.
//!
//! A task begins its stream with an *opening*, which either registers a new session or attaches to
//! an existing one. Later messages name no session: the assigner takes it from the stream, so a
//! task cannot speak for another. Messages are checked as they are read, and a load report comes
//! out as a `CheckedReport`, whose order and limits `core` can rely on.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::model::consent::{CUTS_MAX, OwnerAnswer};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::report::Report;
use mandoline_core::model::task::{SecretDigest, SessionId};
use mandoline_core::session::{
    FIRST_HEARTBEAT, FIRST_REPORT_EVERY, LeaderMessage, Opening, OpeningRequest, Refusal,
    RefusalCode, SessionSettings, TaskMessage,
};

use crate::error::{WireError, need};
use crate::field::{Field, read, unknown};
use crate::pb;
use crate::pb::session_reply::Reply;
use crate::pb::session_request::Request;
use crate::task::report;
use crate::task_secret::{TaskSecret, shown_digest};

/// The intervals that a task accepts. An invalid one from an assigner must not make its loop spin.
const INTERVAL_MILLIS: RangeInclusive<u64> = 10..=3_600_000;

/// The first message of a stream, as an assigner reads it.
#[derive(Debug)]
pub struct ReceivedOpening {
    /// What the task asks for.
    pub opening: Opening,
    /// The digest of the secret that the task showed.
    pub shown: Option<SecretDigest>,
    /// Whether the task understands the reply `callers`.
    pub takes_callers: bool,
    /// The version of Mandoline in the task, as it was sent.
    pub version: String,
}

/// Writes the first message of a stream.
pub fn opening_message(opening: &Opening, secret: &TaskSecret) -> pb::SessionRequest {
    let job = opening.job.to_string();
    let known = opening.known.map(Into::into);
    let home_cluster = opening.home_cluster.unwrap_or(0);
    let secret = Bytes::copy_from_slice(secret.expose());
    // Assigners send the reply `callers` only to tasks that say that they understand it.
    let takes_callers = true;
    let version = env!("CARGO_PKG_VERSION").to_owned();

    let request = match opening.request {
        OpeningRequest::Register { ref info, stopped, has_two_clusters } => {
            Request::Register(pb::Register {
                job,
                info: Some(info.as_ref().into()),
                stopped: stopped.to_wire(),
                known,
                secret,
                takes_callers,
                has_two_clusters,
                home_cluster,
                version,
            })
        }
        OpeningRequest::Attach { session: SessionId(session), incarnation } => {
            Request::Attach(pb::Attach {
                job,
                session,
                known,
                incarnation,
                secret,
                takes_callers,
                home_cluster,
                version,
            })
        }
    };
    pb::SessionRequest { request: Some(request) }
}

/// Reads the first message of a stream.
pub fn opening(message: pb::SessionRequest) -> Result<ReceivedOpening, WireError> {
    match need(message.request, "request")? {
        Request::Register(it) => register(it).map_err(|error| error.within("register")),
        Request::Attach(it) => attach(it).map_err(|error| error.within("attach")),
        _ => Err(WireError::new("request", "must be `register` or `attach` in the first message")),
    }
}

fn register(message: pb::Register) -> Result<ReceivedOpening, WireError> {
    let pb::Register {
        job,
        info,
        stopped,
        known,
        secret,
        takes_callers,
        has_two_clusters,
        home_cluster,
        version,
    } = message;
    let info = Box::new(read(need(info, "info")?, "info")?);
    let job = read(job, "job")?;
    let stopped = read(stopped, "stopped")?;
    let request = OpeningRequest::Register { info, stopped, has_two_clusters };
    let home_cluster = (home_cluster != 0).then_some(home_cluster);
    let opening = Opening { job, known: known.map(Generation::from), home_cluster, request };
    Ok(ReceivedOpening { opening, shown: shown_digest(&secret), takes_callers, version })
}

fn attach(message: pb::Attach) -> Result<ReceivedOpening, WireError> {
    let pb::Attach {
        job,
        session,
        known,
        incarnation,
        secret,
        takes_callers,
        home_cluster,
        version,
    } = message;
    let job = read(job, "job")?;
    let request = OpeningRequest::Attach { session: read(session, "session")?, incarnation };
    let home_cluster = (home_cluster != 0).then_some(home_cluster);
    let opening = Opening { job, known: known.map(Generation::from), home_cluster, request };
    Ok(ReceivedOpening { opening, shown: shown_digest(&secret), takes_callers, version })
}

impl From<TaskMessage> for pb::SessionRequest {
    fn from(message: TaskMessage) -> Self {
        let request = match message {
            TaskMessage::Heartbeat(request) => {
                Request::Heartbeat(pb::Heartbeat { request, work: None })
            }
            TaskMessage::Report(report) => Request::Report(<&Report>::into(&report)),
            TaskMessage::Health(report) => Request::Health((&report).into()),
            TaskMessage::ExportProgress => Request::ExportProgress(pb::ExportProgress {}),
            TaskMessage::Ready(id) => Request::Ready(id.into()),
            TaskMessage::Answer(id, answer) => Request::Answer((id, answer).to_wire()),
            TaskMessage::Acknowledge(id) => Request::Acknowledge(id.into()),
            TaskMessage::Resync => Request::Resync(pb::Resync {}),
            TaskMessage::Drain { hurry } => Request::Drain(pb::Drain { hurry }),
            TaskMessage::Leave { crashed } => Request::Leave(pb::Leave { crashed, work: None }),
            TaskMessage::Disconnected => Request::Disconnected(pb::Disconnected {}),
        };
        Self { request: Some(request) }
    }
}

/// Reads a message of a task that has this session.
pub fn task_message(
    session: SessionId,
    message: pb::SessionRequest,
) -> Result<TaskMessage, WireError> {
    // Protobuf decodes a case that this version does not know as no case at all.
    let Some(request) = message.request else {
        return Err(WireError::new("request", "is unknown to this version of the assigner"));
    };

    Ok(match request {
        Request::Heartbeat(pb::Heartbeat { request, .. }) => TaskMessage::Heartbeat(request),
        Request::Report(measured) => TaskMessage::Report(Box::new(report(session, measured)?)),
        Request::Health(health) => TaskMessage::Health(health.try_into()?),
        Request::ExportProgress(pb::ExportProgress {}) => TaskMessage::ExportProgress,
        Request::Ready(id) => TaskMessage::Ready(read(id, "ready")?),
        Request::Answer(answer) => {
            let (id, answer) = read(answer, "answer")?;
            TaskMessage::Answer(id, answer)
        }
        Request::Acknowledge(id) => TaskMessage::Acknowledge(read(id, "acknowledge")?),
        Request::Resync(pb::Resync {}) => TaskMessage::Resync,
        Request::Drain(pb::Drain { hurry }) => TaskMessage::Drain { hurry },
        Request::Leave(pb::Leave { crashed, .. }) => TaskMessage::Leave { crashed },
        Request::Disconnected(pb::Disconnected {}) => TaskMessage::Disconnected,
        Request::Register(_) | Request::Attach(_) => {
            return Err(WireError::new("request", "this stream already has a session"));
        }
    })
}

impl Field<pb::OwnerAnswer> for (HandOffId, OwnerAnswer) {
    fn to_wire(&self) -> pb::OwnerAnswer {
        let (consent, cuts) = match &self.1 {
            OwnerAnswer::Clear => (pb::Consent::Clear, Vec::new()),
            OwnerAnswer::Divide(cuts) => (pb::Consent::Divide, cuts.to_wire()),
            OwnerAnswer::Decline => (pb::Consent::Decline, Vec::new()),
        };
        pb::OwnerAnswer { id: self.0.to_wire(), consent: consent.into(), cuts }
    }

    fn from_wire(message: pb::OwnerAnswer) -> Result<Self, WireError> {
        if message.cuts.len() > CUTS_MAX {
            return Err(WireError::new("cuts", format!("has more than {CUTS_MAX} keys")));
        }

        let answer = match message.consent() {
            pb::Consent::Clear => OwnerAnswer::Clear,
            pb::Consent::Divide => OwnerAnswer::Divide(read(message.cuts, "cuts")?),
            pb::Consent::Decline => OwnerAnswer::Decline,
            pb::Consent::Unspecified => return Err(unknown().within("consent")),
        };
        Ok((read(message.id, "id")?, answer))
    }
}

impl From<LeaderMessage> for Reply {
    fn from(message: LeaderMessage) -> Self {
        match message {
            LeaderMessage::Attached(settings) => Self::Attached(settings.to_wire()),
            LeaderMessage::Grant { request, generation } => {
                Self::Grant(pb::Grant { request, generation: generation.map(Into::into) })
            }
            LeaderMessage::Drained { alone } => Self::Drained(pb::Drained { alone }),
            LeaderMessage::Redirect(None) => Self::Redirect(pb::Redirect::default()),
            LeaderMessage::Redirect(Some((NodeId(node), address))) => {
                Self::Redirect(pb::Redirect { node, address: address.to_string() })
            }
            LeaderMessage::Refused(refusal) => refusal.into(),
        }
    }
}

impl From<Refusal> for Reply {
    fn from(Refusal { code, message }: Refusal) -> Self {
        let code = match code {
            RefusalCode::NoSuchJob => pb::RefusedCode::NoSuchJob,
            RefusalCode::NameTaken => pb::RefusedCode::NameTaken,
            RefusalCode::AddressTaken => pb::RefusedCode::AddressTaken,
            RefusalCode::NoSuchSession => pb::RefusedCode::NoSuchSession,
            RefusalCode::Limit => pb::RefusedCode::Limit,
            RefusalCode::Invalid => pb::RefusedCode::Invalid,
        };
        Self::Refused(pb::Refused { code: code.into(), message })
    }
}

/// Reads a reply of an assigner. Returns `None` if it is invalid, or no [`LeaderMessage`].
pub fn leader_message(reply: Reply) -> Option<LeaderMessage> {
    Some(match reply {
        Reply::Attached(attached) => LeaderMessage::Attached(Field::from_wire(attached).ok()?),
        Reply::Grant(pb::Grant { request, generation }) => {
            LeaderMessage::Grant { request, generation: generation.map(Generation::from) }
        }
        Reply::Drained(pb::Drained { alone }) => LeaderMessage::Drained { alone },
        Reply::Redirect(pb::Redirect { node, address }) => {
            LeaderMessage::Redirect(address.parse().ok().map(|address| (NodeId(node), address)))
        }
        Reply::Refused(refused) => {
            let code = match refused.code() {
                pb::RefusedCode::NoSuchJob => RefusalCode::NoSuchJob,
                pb::RefusedCode::NameTaken => RefusalCode::NameTaken,
                pb::RefusedCode::AddressTaken => RefusalCode::AddressTaken,
                pb::RefusedCode::NoSuchSession => RefusalCode::NoSuchSession,
                pb::RefusedCode::Limit => RefusalCode::Limit,
                // A code from a newer assigner is read as `Unspecified`.
                pb::RefusedCode::Invalid | pb::RefusedCode::Unspecified => RefusalCode::Invalid,
            };
            LeaderMessage::Refused(Refusal { code, message: refused.message })
        }
        // These are for the shell, and not for the state machine of the session.
        Reply::Update(_) | Reply::Warning(_) | Reply::Callers(_) | Reply::StoreOrders(_) => {
            return None;
        }
    })
}

impl Field<pb::Attached> for SessionSettings {
    fn to_wire(&self) -> pb::Attached {
        let node = |id: Option<NodeId>| id.map_or(0, |NodeId(id)| id);
        pb::Attached {
            session: self.session.0,
            heartbeat_ms: self.heartbeat.to_wire(),
            report_every_ms: self.report_every.to_wire(),
            lease_ms: self.lease.to_wire(),
            leader: node(self.leader),
            relay: node(self.relay),
            // Without this, a task of 0.1.1 reports no health checks.
            takes_health: true,
            waits_for_state: self.waits_for_state,
        }
    }

    fn from_wire(attached: pb::Attached) -> Result<Self, WireError> {
        let node = |id| (id != 0).then_some(NodeId(id));
        let interval =
            |millis| INTERVAL_MILLIS.contains(&millis).then(|| Duration::from_millis(millis));

        Ok(Self {
            session: read(attached.session, "session")?,
            heartbeat: interval(attached.heartbeat_ms).unwrap_or(FIRST_HEARTBEAT),
            report_every: interval(attached.report_every_ms).unwrap_or(FIRST_REPORT_EVERY),
            lease: read(attached.lease_ms, "lease_ms")?,
            leader: node(attached.leader),
            relay: node(attached.relay),
            waits_for_state: attached.waits_for_state,
        })
    }
}
