//! The events that a task's session handles, and the actions that it returns.

use std::sync::Arc;
use std::time::Duration;

use crate::caller::dialer::Attempt;
use crate::model::assignment::Assignment;
use crate::model::delta::Delta;
use crate::model::generation::Generation;
use crate::model::hand_off::HandOffId;
use crate::model::slice::Slice;
use crate::model::task::{Address, SessionId};
use crate::owner::lease::LeaseAction;
use crate::session::messages::{LeaderMessage, Opening, SessionSettings, TaskMessage};
use crate::session::problem::SessionProblem;
use crate::session::retained_slices::AfterSession;

/// The number of a stream within one process. The session ignores streams that it has closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

/// An event for a task's session.
#[derive(Clone, Debug)]
pub enum SessionEvent {
    /// Something happened on the stream to this assigner.
    Stream(StreamId, Address, StreamEvent),
    /// A source other than the leader has an assignment: see [`SessionAction::WatchOthers`].
    AssignedByOthers(Arc<Assignment>),
    /// The application is ready to serve an incoming slice.
    Prepared(HandOffId),
    /// The application has finished its work on these keys of a [`SessionAction::Finish`] with this
    /// generation. It begins no more before [`SessionAction::Unseal`].
    Sealed(Generation, Vec<Slice>),
    /// The application cannot finish in time, so the keys of this range that are not sealed should
    /// stay.
    Declined(Generation, Slice),
    /// The application has released a departing slice.
    Released(HandOffId),
    /// A check of ownership found the lease expired, before the session could extend it.
    LeaseFoundExpired,
    /// The task wants to stop.
    Drain {
        /// Whether all slices should move at once.
        hurry: bool,
        /// Whether the application still serves a slice.
        has_slices: bool,
    },
}

/// An event on a stream.
#[derive(Clone, Debug)]
pub enum StreamEvent {
    /// The assigner sent a message.
    Message(LeaderMessage),
    /// The leader sent a full assignment.
    Full(Arc<Assignment>),
    /// The leader sent the changes since its last assignment.
    Delta(Arc<Delta>),
    /// The assigner refuses the token, the certificate or a right of this process.
    Denied(String),
    /// The stream broke, or got no first message in time.
    Broke(String),
}

/// An action for the shell of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionAction {
    /// Open a stream. At most one stream waits for its first message at a time.
    Open(NewStream),
    /// Send a message on the stream that has the session.
    Send(TaskMessage),
    /// Close a stream.
    Close(StreamId),
    /// Start a check that the application still runs: see `TaskSession::set_hung`.
    ProbeApplication,
    /// The newest stream has the session. Stop watching other sources.
    Attached(Address, SessionSettings),
    /// The leader has changed the session's settings.
    SettingsChanged(SessionSettings),
    /// The leader does not hear from the task, for this reason.
    Detached(SessionProblem),
    /// The application runs again, and the stream to this assigner still has the session.
    Recovered(Address, SessionId),
    /// No assigner answers, so the task serves the slices of the process before it.
    StandIn,
    /// Watch other sources for assignments, unless that is under way.
    WatchOthers,
    /// A new session begins in an exclusive job. It serves nothing before its first grant.
    BeginLease(SessionId),
    /// Pass on a new assignment, with the delta that led to it.
    Publish(Arc<Assignment>, Option<Arc<Delta>>),
    /// Serve the slices that this session has in an affinity job.
    Install(Option<SessionId>, Arc<Assignment>),
    /// Carry out an action of the lease holder. The session sends the holder's messages itself.
    Lease(LeaseAction),
    /// Finish the work on a slice whose hand-off began in this generation, and seal its keys.
    Finish(Generation, Slice),
    /// The hand-off of these keys is over. Stop finishing them, and open those that have stayed.
    Unseal(Slice),
    /// Stop serving all slices of this last assignment, which ends their hand-offs. Stop watching
    /// other sources.
    DropSlices(Arc<Assignment>, AfterSession),
}

/// A stream to open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewStream {
    /// Its number.
    pub stream: StreamId,
    /// The assigners to call.
    pub attempt: Attempt<Address>,
    /// The first message.
    pub opening: Opening,
    /// The time for the connection and the first answer.
    pub timeout: Duration,
}
