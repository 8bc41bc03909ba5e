//! A session's connection to the control plane, with the real messages but without a network.

use std::error::Error;
use std::sync::Arc;

use mandoline_core::command::{Command, EndReason};
use mandoline_core::generation::Generation;
use mandoline_core::leader::LeaderEvent;
use mandoline_core::state::{CommandError, CommandReply};
use mandoline_core::task::{SessionId, TaskInfo};
use mandoline_distributor::hub::Subscription;
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request;
use mandoline_proto::task::report;
use tokio::sync::mpsc;

use crate::session::leader_link::InProcessSession;
use crate::testing::control_plane::{ControlPlane, drained};

/// Serves a connection until it ends.
async fn serve(plane: Arc<ControlPlane>, mut caller: InProcessSession) {
    let Some(first) = caller.requests.recv().await.and_then(|first| first.request) else { return };
    match TestConnection::open(&plane, first) {
        Ok(line) => line.run(caller).await,
        Err(refused) => drop(caller.replies.send(refused).await),
    }
}

struct TestConnection {
    plane: Arc<ControlPlane>,
    session: SessionId,
    from_leader: mpsc::UnboundedReceiver<Reply>,
    subscription: Subscription,
}

impl TestConnection {
    fn open(plane: &Arc<ControlPlane>, first: Request) -> Result<Self, Reply> {
        let (session, known) = match first {
            Request::Register(register) => (enrol(plane, &register)?, register.known),
            Request::Attach(attach) => (SessionId(attach.session), attach.known),
            _ => return Err(invalid("a session begins with register or attach".to_owned())),
        };
        if !exists(plane, session) {
            return Err(ended(plane, session));
        }
        let known = known.map(Generation::from);
        let subscription = plane.hub.subscribe(&plane.job, known);
        let subscription = subscription.map_err(|error| invalid(error.to_string()))?;
        let from_leader = plane.connect(session);
        Ok(Self { plane: Arc::clone(plane), session, from_leader, subscription })
    }

    async fn run(mut self, mut caller: InProcessSession) {
        let mut replies = vec![self.attached(), self.drained()];
        'connected: loop {
            for reply in replies.drain(..).flatten() {
                if caller.replies.send(reply).await.is_err() {
                    break 'connected;
                }
            }
            tokio::select! {
                biased;
                request = caller.requests.recv() => match request.and_then(|said| said.request) {
                    Some(Request::Leave(pb::Leave { crashed })) => {
                        self.end(crashed);
                        break;
                    }
                    Some(request) => replies.push(self.hear(request)),
                    None => break,
                },
                reply = self.from_leader.recv() => match reply {
                    Some(reply) => replies.push(Some(reply)),
                    // Another connection has taken the session over.
                    None => break,
                },
                frame = self.subscription.next() => {
                    replies.push(Some(Reply::Update(frame.message())));
                    if exists(&self.plane, self.session) {
                        replies.push(self.drained());
                    } else {
                        replies.push(Some(ended(&self.plane, self.session)));
                    }
                }
            }
        }
        self.plane.disconnect(self.session, self.from_leader);
    }

    fn hear(&mut self, request: Request) -> Option<Reply> {
        self.take(request).unwrap_or_else(|why| Some(Reply::Warning(why.to_string())))
    }

    fn take(&mut self, request: Request) -> Result<Option<Reply>, Box<dyn Error>> {
        let job = self.plane.job.clone();
        let session = self.session;
        let event = match request {
            Request::Heartbeat(pb::Heartbeat { request }) if self.is_owner() => {
                LeaderEvent::RenewalRequested { job, session, request }
            }
            Request::Heartbeat(pb::Heartbeat { request }) => {
                self.plane.notify_leader(LeaderEvent::Heartbeat { job, session });
                let generation = Some(self.plane.assignment().generation.into());
                return Ok(Some(Reply::Grant(pb::Grant { request, generation })));
            }
            Request::Report(measured) => {
                LeaderEvent::Reported { job, report: report(session, measured)? }
            }
            Request::Health(report) => {
                LeaderEvent::HealthChecked { job, session, report: report.try_into()? }
            }
            Request::Drain(_) => {
                self.plane.propose([Command::Drain { job, session }])?;
                return Ok(self.drained());
            }
            Request::Ready(id) => LeaderEvent::Ready { job, session, id: id.try_into()? },
            Request::Acknowledge(id) => {
                LeaderEvent::Acknowledged { job, session, id: id.try_into()? }
            }
            Request::Resync(_) => {
                self.subscription = self.plane.hub.subscribe(&job, None)?;
                return Ok(None);
            }
            Request::Leave(_)
            | Request::Disconnected(_)
            | Request::Register(_)
            | Request::Attach(_) => {
                return Err("this stream already has a session".into());
            }
        };
        self.plane.notify_leader(event);
        Ok(None)
    }

    fn end(&self, crashed: bool) {
        let job = self.plane.job.clone();
        let session = self.session;
        if crashed {
            return self.plane.notify_leader(LeaderEvent::Crashed { job, session });
        }
        let reason = EndReason::Left;
        // The session may have ended already.
        drop(self.plane.propose([Command::EndSession { job, session, reason }]));
    }

    fn is_owner(&self) -> bool {
        let assignment = self.plane.assignment();
        assignment.tasks.get(&self.session).is_some_and(|task| task.lease.is_some())
    }

    fn attached(&self) -> Option<Reply> {
        let spec = self.plane.spec();
        let assignment = self.plane.assignment();
        let lease = assignment.tasks.get(&self.session)?.lease;
        Some(Reply::Attached(pb::Attached {
            session: self.session.0,
            heartbeat_ms: millis(spec.heartbeat),
            report_every_ms: millis(spec.report_every),
            lease_ms: lease.map_or(0, millis),
            takes_health: true,
            ..pb::Attached::default()
        }))
    }

    fn drained(&self) -> Option<Reply> {
        drained(&self.plane.assignment(), self.session)
    }
}

/// Serves each new connection in a task of its own, until no more can come.
pub(super) async fn listen(
    plane: Arc<ControlPlane>,
    mut callers: mpsc::Receiver<InProcessSession>,
) {
    while let Some(caller) = callers.recv().await {
        drop(tokio::spawn(serve(Arc::clone(&plane), caller)));
    }
}

fn enrol(plane: &ControlPlane, register: &pb::Register) -> Result<SessionId, Reply> {
    let info = register.info.clone().ok_or_else(|| invalid("info is missing".to_owned()))?;
    let info = TaskInfo::try_from(info).map_err(|error| invalid(error.to_string()))?;
    let stopped = (register.stopped != 0).then_some(SessionId(register.stopped));
    let job = plane.job.clone();
    match plane.propose([Command::Register { job, info, stopped }]) {
        Ok(CommandReply::Session(session)) => Ok(session),
        Ok(outcome) => Err(invalid(format!("registration led to {outcome:?}"))),
        Err(why) => {
            if let CommandError::NameTaken { session, .. }
            | CommandError::AddressTaken { session, .. } = why
            {
                plane.notify_leader(LeaderEvent::NameContested { job: plane.job.clone(), session });
            }
            let code = match why {
                CommandError::NameTaken { .. } => pb::RefusedCode::NameTaken,
                CommandError::AddressTaken { .. } => pb::RefusedCode::AddressTaken,
                _ => pb::RefusedCode::Invalid,
            };
            Err(refused(code, why.to_string()))
        }
    }
}

fn exists(plane: &ControlPlane, session: SessionId) -> bool {
    plane.assignment().tasks.contains_key(&session)
}

fn ended(plane: &ControlPlane, session: SessionId) -> Reply {
    let why = CommandError::NoSuchSession { job: plane.job.clone(), session };
    refused(pb::RefusedCode::NoSuchSession, why.to_string())
}

fn invalid(message: String) -> Reply {
    refused(pb::RefusedCode::Invalid, message)
}

fn refused(code: pb::RefusedCode, message: String) -> Reply {
    Reply::Refused(pb::Refused { code: code.into(), message })
}
