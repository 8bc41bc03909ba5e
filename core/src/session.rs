//! The protocol of a task's session, from both ends.
//!
//! A session lives on a *stream* between the task and the leader. It outlasts its streams: the task
//! attaches it to a new one after a break, or when the leader changes.
//!
//! * [`TaskSession`] is the task's end. It finds the leader, registers, sends heartbeats and
//!   drains.
//! * [`Admission`] is the leader's end of a new stream. It registers the task, or finds its
//!   session.
//! * [`AttachedSession`] is the leader's end after that.
//!
//! The library, the assigner, the test kit and the simulator all run these machines. Their shells
//! only carry messages.

mod messages;
mod problem;
mod retained_slices;
mod state_ledger;
mod task_event;
mod departures;
mod heartbeats;
mod leader_link;
mod registration;
mod task_session;
mod attached_session;
mod admission;
#[cfg(test)]
mod tests;

pub use crate::session::admission::{Admission, AdmissionStep};
pub use crate::session::attached_session::{AttachedAction, AttachedSession};
pub use crate::session::messages::{
    FIRST_HEARTBEAT, FIRST_REPORT_EVERY, LeaderMessage, Opening, OpeningRequest, Refusal,
    RefusalCode, SessionSettings, TaskMessage,
};
pub use crate::session::problem::{REFUSES_TASK, SessionProblem};
pub use crate::session::retained_slices::{AfterSession, RetainedSlices, still_held};
pub use crate::session::state_ledger::StateLedger;
pub use crate::session::task_event::{
    NewStream, SessionAction, SessionEvent, StreamEvent, StreamId,
};
pub use crate::session::task_session::{DrainStage, TaskSession, TaskSessionConfig};
