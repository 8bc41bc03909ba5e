//! A session's connection to the control plane, with the real messages but without a network.

use std::sync::Arc;

use mandoline_core::log::command::Command;
use mandoline_core::model::generation::Generation;
use mandoline_core::session::{
    Admission, AdmissionStep, AttachedAction, AttachedSession, LeaderMessage, Refusal, RefusalCode,
};
use mandoline_distributor::hub::Subscription;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::session::{ReceivedOpening, opening, task_message};
use tokio::sync::mpsc;

use crate::session::leader_link::InProcessSession;
use crate::testing::control_plane::{ControlPlane, LeaderNotice};

/// Serves each new connection in a task of its own, until no more can come.
pub(super) async fn listen(
    plane: Arc<ControlPlane>,
    mut callers: mpsc::Receiver<InProcessSession>,
) {
    while let Some(caller) = callers.recv().await {
        drop(tokio::spawn(serve(Arc::clone(&plane), caller)));
    }
}

/// Serves a connection until it ends.
async fn serve(plane: Arc<ControlPlane>, mut caller: InProcessSession) {
    let Some(first) = caller.requests.recv().await else { return };
    match TestConnection::open(plane, first) {
        Ok(connection) => connection.run(caller).await,
        Err(refusal) => {
            caller.replies.send(refusal.into()).await.ok();
        }
    }
}

struct TestConnection {
    plane: Arc<ControlPlane>,
    session: AttachedSession,
    from_leader: mpsc::UnboundedReceiver<LeaderNotice>,
    subscription: Subscription,
}

impl TestConnection {
    fn open(plane: Arc<ControlPlane>, first: pb::SessionRequest) -> Result<Self, Refusal> {
        let ReceivedOpening { opening, shown, .. } = opening(first).map_err(invalid)?;
        let (session, known) = admit(&plane, Admission::new(opening, shown, None, None))?;
        let subscription = plane.hub.subscribe(&plane.job, known).map_err(invalid)?;
        let from_leader = plane.connect(session.id());
        Ok(Self { plane, session, from_leader, subscription })
    }

    async fn run(mut self, mut caller: InProcessSession) {
        let mut actions = Vec::new();
        let mut replies = Vec::new();
        self.plane.read_state(|state| self.session.begin(state, &mut actions));
        loop {
            let mut goes_on = true;
            for action in actions.drain(..) {
                goes_on &= self.perform(action, &mut replies);
            }
            for reply in replies.drain(..) {
                goes_on &= caller.replies.send(reply).await.is_ok();
            }
            if !goes_on {
                break;
            }
            tokio::select! {
                biased;
                request = caller.requests.recv() => {
                    match request.map(|request| task_message(self.session.id(), request)) {
                        Some(Ok(message)) => {
                            self.plane.read_state(|state| self.session.receive(state, message, &mut actions));
                        }
                        Some(Err(error)) => replies.push(Reply::Warning(error.to_string())),
                        None => break,
                    }
                }
                notice = self.from_leader.recv() => match notice {
                    Some(LeaderNotice::Grant(request, generation)) => replies.push(grant(request, generation)),
                    Some(LeaderNotice::Refresh) => {
                        self.plane.read_state(|state| self.session.refresh(state, &mut actions));
                    }
                    // Another connection has taken the session over.
                    None => break,
                },
                frame = self.subscription.next() => {
                    replies.push(Reply::Update(frame.message()));
                    self.plane.read_state(|state| self.session.end_if_over(state, &mut actions));
                }
            }
        }
        self.plane.disconnect(&self.session, self.from_leader);
    }

    /// Returns false if the connection ends.
    fn perform(&mut self, action: AttachedAction, replies: &mut Vec<Reply>) -> bool {
        let plane = &self.plane;
        match action {
            AttachedAction::Reply(message) => replies.push(message.into()),
            AttachedAction::Grant(request) => {
                replies.push(grant(request, plane.assignment().generation));
            }
            AttachedAction::Resync => match plane.hub.subscribe(&plane.job, None) {
                Ok(subscription) => self.subscription = subscription,
                Err(error) => replies.push(Reply::Warning(error.to_string())),
            },
            AttachedAction::Tell(event) => plane.notify_leader(event),
            AttachedAction::Drain(command) => match plane.propose([command]) {
                Ok(_) => plane.notify_session(self.session.id(), LeaderNotice::Refresh),
                Err(why) => replies.push(Reply::Warning(why.to_string())),
            },
            AttachedAction::Leave(command) => {
                // The session may have ended already.
                drop(plane.propose([command]));
                return false;
            }
            AttachedAction::End => return false,
        }
        true
    }
}

/// Returns the session of a new connection, and the generation that its task has.
fn admit(
    plane: &ControlPlane,
    mut admission: Admission,
) -> Result<(AttachedSession, Option<Generation>), Refusal> {
    loop {
        match plane.read_state(|state| admission.next_step(state)) {
            AdmissionStep::Tell(event) => plane.notify_leader(event),
            // There is only one job, and a single node always leads.
            AdmissionStep::CheckAddress(_) | AdmissionStep::ConfirmLeadership => {}
            AdmissionStep::Register { info, stopped } => {
                let register = Command::Register { job: plane.job.clone(), info: *info, stopped };
                admission.registered(plane.propose([register]));
            }
            AdmissionStep::Attach(session, known) => return Ok((session, known)),
            AdmissionStep::Refuse(refusal) => return Err(refusal),
        }
    }
}

fn grant(request: u64, generation: Generation) -> Reply {
    LeaderMessage::Grant { request, generation: Some(generation) }.into()
}

fn invalid(error: impl ToString) -> Refusal {
    Refusal { code: RefusalCode::Invalid, message: error.to_string() }
}
