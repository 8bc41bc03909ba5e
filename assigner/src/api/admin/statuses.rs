//! Errors as gRPC statuses.

use std::time::Duration;

use mandoline_core::log::state::CommandError;
use mandoline_core::proxies::document_store::DocumentError;
use mandoline_proto::metadata::NOT_LEADER;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::raft::{MemberError, ProposeError};

/// A reason why the leader did not carry out a call.
pub(super) enum LeaderCallError {
    /// The call had no effect: another node leads.
    NotLeader(String),
    /// The final answer to the caller.
    Final(Status),
}

impl LeaderCallError {
    pub(super) fn lost_leadership() -> Self {
        Self::NotLeader("this node has lost its leadership".to_owned())
    }
}

impl From<Status> for LeaderCallError {
    /// Classifies the answer of another node. A call is retried only if it certainly had no effect.
    fn from(status: Status) -> Self {
        if status.metadata().contains_key(NOT_LEADER) || is_connection_refused(&status) {
            Self::NotLeader(status.message().to_owned())
        } else {
            Self::Final(status)
        }
    }
}

impl From<ProposeError> for LeaderCallError {
    fn from(error: ProposeError) -> Self {
        let text = error.to_string();
        Self::Final(match error {
            ProposeError::NotLeader { .. } => return Self::NotLeader(text),
            ProposeError::Refused(refusal) => refused(&refusal),
            ProposeError::Unknown => Status::deadline_exceeded(text),
            ProposeError::TooLarge { .. } => Status::resource_exhausted(text),
            ProposeError::Stopped => Status::unavailable(text),
        })
    }
}

impl From<MemberError> for LeaderCallError {
    fn from(error: MemberError) -> Self {
        let text = error.to_string();
        Self::Final(match error {
            MemberError::NotLeader { .. } => return Self::NotLeader(text),
            MemberError::NoSuchMember(_) => Status::not_found(text),
            MemberError::NotMinted(_)
            | MemberError::TooOld(_)
            | MemberError::LastVoter(_)
            | MemberError::NotCaughtUp { .. }
            | MemberError::NotThere { .. }
            | MemberError::NoMajority { .. } => Status::failed_precondition(text),
            MemberError::InProgress => Status::aborted(text),
            MemberError::Unknown => Status::deadline_exceeded(text),
            MemberError::Stopped => Status::unavailable(text),
        })
    }
}

impl From<CommandError> for LeaderCallError {
    fn from(error: CommandError) -> Self {
        Self::Final(refused(&error))
    }
}

/// Returns the gRPC status for a rejected command.
pub(super) fn refused(refusal: &CommandError) -> Status {
    let code = match refusal {
        CommandError::NoSuchJob { .. }
        | CommandError::NoSuchSession { .. }
        | CommandError::NoSuchTask { .. }
        | CommandError::NoSuchPin { .. }
        | CommandError::NotQuarantined { .. }
        | CommandError::NoSuchPause(_)
        | CommandError::Document(DocumentError::NoSuchDocument(_)) => Code::NotFound,
        CommandError::Version { .. }
        | CommandError::Document(DocumentError::Version { .. })
        | CommandError::Consistency { .. }
        | CommandError::JobHasTasks { .. }
        | CommandError::JobIsDeleted(_)
        | CommandError::JobStays(_)
        | CommandError::PlanOutdated(_)
        | CommandError::FeatureOff(_)
        | CommandError::JobStoreUnsupported
        | CommandError::DisksUnknown(_)
        | CommandError::StoreInUse(_)
        | CommandError::AlreadyFounded(_)
        | CommandError::Pinned { .. }
        | CommandError::QuarantineOverlap(_) => Code::FailedPrecondition,
        CommandError::Spec(_)
        | CommandError::Task(_)
        | CommandError::Pause(_)
        | CommandError::Document(DocumentError::TooLarge(_) | DocumentError::Why(_)) => {
            Code::InvalidArgument
        }
        CommandError::NameTaken { .. } | CommandError::AddressTaken { .. } => Code::AlreadyExists,
        CommandError::Stale { .. }
        | CommandError::StaleHandOff { .. }
        | CommandError::NoHoldOff(_) => Code::Aborted,
        CommandError::HoldOff(_) => Code::Unavailable,
        CommandError::Limit { .. }
        | CommandError::Document(DocumentError::Full | DocumentError::TooMany) => {
            Code::ResourceExhausted
        }
        CommandError::PlanMismatch(_)
        | CommandError::BadTaker { .. }
        | CommandError::LoadCount { .. } => Code::Internal,
    };
    Status::new(code, refusal.to_string())
}

pub(super) fn not_leader() -> Status {
    retry_elsewhere("another node forwarded this call here, but this node is not the leader")
}

pub(super) fn no_leader(within: Duration, why: &str) -> Status {
    let seconds = within.as_secs();
    retry_elsewhere(format!(
        "no leader within {seconds} s: {why}; check that more than half of the nodes are running"
    ))
}

pub(super) fn not_joined() -> Status {
    retry_elsewhere("this node has not joined a cluster yet: ask another node, or read its log")
}

/// Returns a status that allows the same call on another node.
fn retry_elsewhere(why: impl Into<String>) -> Status {
    let mut status = Status::unavailable(why);
    status.metadata_mut().insert(NOT_LEADER, MetadataValue::from_static("1"));
    status
}

/// Returns whether a call certainly did not reach the other side, because its port rejected the
/// connection.
fn is_connection_refused(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if let Some(error) = error.downcast_ref::<std::io::Error>() {
            return error.kind() == std::io::ErrorKind::ConnectionRefused;
        }
        source = error.source();
    }
    false
}
