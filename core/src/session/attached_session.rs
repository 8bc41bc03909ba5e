//! The leader's end of a stream that has a session.
//!
//! A session has one stream, the newest. So the shell ends the session's earlier stream, and
//! reports the end of a stream only if no newer one has taken the session.

use crate::leader::machine::LeaderEvent;
use crate::log::command::{Command, EndReason};
use crate::log::state::{ClusterState, CommandError, Job};
use crate::model::name::JobName;
use crate::model::node_id::NodeId;
use crate::model::task::{SessionId, Task, TaskPhase};
use crate::session::messages::{LeaderMessage, SessionSettings, TaskMessage};

type Actions = Vec<AttachedAction>;

/// An action for the shell of a stream.
#[derive(Clone, Debug)]
pub enum AttachedAction {
    /// Send a message to the task.
    Reply(LeaderMessage),
    /// Answer this heartbeat at once, with the newest generation.
    Grant(u64),
    /// Send the full assignment, and go on from there.
    Resync,
    /// Pass an event to the leader.
    Tell(LeaderEvent),
    /// Propose this command, and call `refresh` once it is applied. If it is not committed,
    /// redirect the task: it repeats its drain at the next leader.
    Drain(Command),
    /// End the stream, and propose this command. If that fails, the task is soon found lost.
    Leave(Command),
    /// End the stream after the replies so far.
    End,
}

/// A session on one stream.
#[derive(Clone, Debug)]
pub struct AttachedSession {
    job: JobName,
    incarnation: u64,
    /// The latest settings that the task was sent.
    settings: SessionSettings,
}

impl AttachedSession {
    /// Creates the session of a task. `relay` is the node that carries its messages.
    pub(super) fn new(
        job: &Job,
        task: &Task,
        leader: Option<NodeId>,
        relay: Option<NodeId>,
    ) -> Self {
        let settings = SessionSettings {
            session: task.session,
            heartbeat: job.spec.heartbeat,
            report_every: job.spec.report_every,
            lease: task.lease,
            leader,
            relay,
            waits_for_state: task.lease.is_some() && !job.spec.prepare_within.is_zero(),
        };
        Self { job: job.spec.name.clone(), incarnation: task.info.incarnation, settings }
    }

    /// Returns the job.
    pub const fn job(&self) -> &JobName {
        &self.job
    }

    /// Returns the session.
    pub const fn id(&self) -> SessionId {
        self.settings.session
    }

    /// Returns the node that relays the stream.
    pub const fn relay(&self) -> Option<NodeId> {
        self.settings.relay
    }

    /// Greets the task. The shell sends assignments after that.
    pub fn begin(&mut self, state: &ClusterState, out: &mut Vec<AttachedAction>) {
        out.push(AttachedAction::Reply(LeaderMessage::Attached(self.settings)));
        let connected = LeaderEvent::Connected { job: self.job.clone(), session: self.id() };
        out.push(AttachedAction::Tell(connected));
        self.refresh(state, out);
    }

    /// Handles a message of the task.
    pub fn receive(
        &self,
        state: &ClusterState,
        message: TaskMessage,
        out: &mut Vec<AttachedAction>,
    ) {
        let job = self.job.clone();
        let session = self.id();
        let tell = AttachedAction::Tell;
        match message {
            // An owner's grant waits until a quorum has confirmed that this node leads.
            TaskMessage::Heartbeat(request) if self.settings.lease.is_some() => {
                out.push(tell(LeaderEvent::RenewalRequested { job, session, request }));
            }
            TaskMessage::Heartbeat(request) => {
                out.extend([
                    tell(LeaderEvent::Heartbeat { job, session }),
                    AttachedAction::Grant(request),
                ]);
            }
            TaskMessage::Report(report) => {
                out.push(tell(LeaderEvent::Reported { job, report: *report }));
            }
            TaskMessage::Health(report) => {
                out.push(tell(LeaderEvent::HealthChecked { job, session, report }));
            }
            TaskMessage::ExportProgress => {
                out.push(tell(LeaderEvent::ExportProgressed { job, session }));
            }
            TaskMessage::Ready(id) => out.push(tell(LeaderEvent::Ready { job, session, id })),
            TaskMessage::Answer(id, answer) => {
                out.push(tell(LeaderEvent::Answered { job, session, id, answer }));
            }
            TaskMessage::Acknowledge(id) => {
                out.push(tell(LeaderEvent::Acknowledged { job, session, id }));
            }
            TaskMessage::Resync => out.push(AttachedAction::Resync),
            TaskMessage::Drain { .. } if self.keeps_slices(state) => {
                out.push(AttachedAction::Reply(LeaderMessage::Drained { alone: true }));
            }
            TaskMessage::Drain { hurry } => {
                if hurry {
                    out.push(tell(LeaderEvent::DrainHurried { job: job.clone(), session }));
                }
                out.push(AttachedAction::Drain(Command::Drain { job, session }));
            }
            TaskMessage::Leave { crashed: false } => {
                let reason = EndReason::Left;
                out.push(AttachedAction::Leave(Command::EndSession { job, session, reason }));
            }
            TaskMessage::Leave { crashed: true } => {
                out.extend([tell(LeaderEvent::Crashed { job, session }), AttachedAction::End]);
            }
            TaskMessage::Disconnected => out.push(AttachedAction::End),
        }
    }

    /// Returns true if the task's slices wait for its return, because they are on its disk and no
    /// operator has drained it.
    fn keeps_slices(&self, state: &ClusterState) -> bool {
        find_task(state, &self.job, self.id(), self.incarnation).is_ok_and(|(job, task)| {
            job.spec.local_disks.is_some() && task.phase == TaskPhase::Serving
        })
    }

    /// Sends the task its settings if they have changed, and the end of its drain. A reconnecting
    /// task must also learn what it missed, so this reads the state instead of events.
    pub fn refresh(&mut self, state: &ClusterState, out: &mut Vec<AttachedAction>) {
        let Ok((job, task)) = find_task(state, &self.job, self.id(), self.incarnation) else {
            return;
        };
        let SessionSettings { leader, relay, .. } = self.settings;
        let settings = Self::new(job, task, leader, relay).settings;
        if std::mem::replace(&mut self.settings, settings) != settings {
            out.push(AttachedAction::Reply(LeaderMessage::Attached(settings)));
        }
        if task.phase == TaskPhase::Draining {
            report_drain(job, task.session, out);
        }
    }

    /// Ends the stream if the session has ended. To be called after each assignment that is sent.
    pub fn end_if_over(&self, state: &ClusterState, out: &mut Vec<AttachedAction>) {
        if let Err(why) = find_task(state, &self.job, self.id(), self.incarnation) {
            let refused = LeaderMessage::Refused((&why).into());
            out.extend([AttachedAction::Reply(refused), AttachedAction::End]);
        }
    }

    /// Returns the event for the end of the stream. A relay sends `Disconnected` if its task has
    /// gone, so a relayed stream that just breaks does not show that the task has failed.
    pub fn ended(&self, has_broken: bool) -> LeaderEvent {
        let job = self.job.clone();
        let session = self.id();
        if has_broken && self.settings.relay.is_some() {
            LeaderEvent::RelayLost { job, session }
        } else {
            LeaderEvent::Disconnected { job, session }
        }
    }
}

/// Returns the task of a session that has not ended, if it belongs to this process.
pub(super) fn find_task<'a>(
    state: &'a ClusterState,
    job: &JobName,
    session: SessionId,
    incarnation: u64,
) -> Result<(&'a Job, &'a Task), CommandError> {
    let known = state.job(job)?;
    match known.assignment.tasks.get(&session) {
        Some(task) if task.info.incarnation == incarnation => Ok((known, task)),
        _ => Err(CommandError::NoSuchSession { job: job.clone(), session }),
    }
}

/// Tells a draining task if it has no slices left, or if no other task can take them.
fn report_drain(job: &Job, session: SessionId, out: &mut Actions) {
    let assignment = &job.assignment;
    let has_slices = !assignment.has_nothing_for(session);
    if !has_slices || assignment.serving_tasks().next().is_none() {
        out.push(AttachedAction::Reply(LeaderMessage::Drained { alone: has_slices }));
    }
}
