//! One connection of a session: the task's messages, and the replies to them.

use std::collections::VecDeque;
use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::command::{Command, EndReason, NodeId};
use mandoline_core::generation::Generation;
use mandoline_core::hand_off::HandOffId;
use mandoline_core::leader::LeaderEvent;
use mandoline_core::state::ApplyResult;
use mandoline_core::task::TaskPhase;
use mandoline_distributor::hub::Subscription;
use mandoline_proto::error::WireError;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request as SessionMessage;
use mandoline_proto::task::report;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::api::task::replies::{redirect, refused, refused_by_state};
use crate::api::task::session::{REGISTER_TIMEOUT, SessionContext, SessionIdentity};
use crate::raft::{ProposeError, RaftRole};
use crate::sessions::{Grant, SessionAttachment};

/// The timeout for a node that has lost its leadership to learn the new leader.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_millis(200);
/// The most replies in the queue. A task that asks faster than it reads is disconnected.
const REPLY_QUEUE_MAX: usize = 64;
/// An agent reports a health check as soon as it has attached, so long before this heartbeat.
const HEALTH_DUE_BY_HEARTBEAT: u32 = 3;

type SessionReplySender = mpsc::Sender<Result<pb::SessionReply, Status>>;
type PendingProposal = Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send>>;

/// One connection of a session.
pub(super) struct SessionConnection {
    context: Arc<SessionContext>,
    /// The term in which this node leads. A new term needs a new connection.
    term: u64,
    role: watch::Receiver<RaftRole>,
    identity: SessionIdentity,
    attachment: SessionAttachment,
    subscription: Subscription,
    /// The latest settings that the task received.
    last_attached: pb::Attached,
    reply_queue: VecDeque<Reply>,
    /// The time by which the task must read the waiting reply.
    read_deadline: Instant,
    draining: Option<PendingProposal>,
    /// Cancelled when the task has to learn the callers of its job again.
    callers_replaced: CancellationToken,
    /// The heartbeats of an agent that has reported no health check yet.
    unchecked_heartbeats: Option<u32>,
    ending: Option<DisconnectReason>,
}

/// The reason for the end of a connection.
enum DisconnectReason {
    /// The task closed the connection, or it broke.
    ConnectionLost,
    /// The connection of the node that relayed the session broke.
    RelayLost,
    /// The task leaves.
    Left,
    /// Another connection took the session, or the session has ended. The last reply names the
    /// reason.
    SessionOver,
    /// The task does not read.
    ReadTimeout,
    /// This node stops, or has lost its leadership.
    Redirected,
}

impl SessionConnection {
    /// Connects a task to its session, if that has not ended. Otherwise returns the final reply,
    /// with the reason. `known` is the generation that the task has, and `relay` the node that
    /// carries its messages.
    pub(super) async fn open(
        context: Arc<SessionContext>,
        term: u64,
        role: watch::Receiver<RaftRole>,
        identity: SessionIdentity,
        known: Option<Generation>,
        relay: Option<NodeId>,
    ) -> Result<Self, Reply> {
        let settings = context.find(&identity).await?;
        let attached = pb::Attached {
            leader: context.consensus.node_id().map_or(0, |leader| leader.0),
            relay: relay.map_or(0, |relay| relay.0),
            ..settings.attached(identity.session)
        };
        let subscription = context
            .hub
            .subscribe(&identity.job, known)
            .map_err(|error| refused(pb::RefusedCode::Limit, error.to_string()))?;
        let attachment = context.sessions.attach(&identity.job, identity.session, relay);
        let read_deadline = Instant::now() + context.read_timeout;
        Ok(Self {
            context,
            term,
            role,
            identity,
            attachment,
            subscription,
            reply_queue: VecDeque::from([Reply::Attached(attached)]),
            last_attached: attached,
            read_deadline,
            draining: None,
            callers_replaced: CancellationToken::new(),
            unchecked_heartbeats: settings.looks_like_agent().then_some(0),
            ending: None,
        })
    }

    /// Tells the task who may follow its job, now and after each change.
    pub(super) fn telling_callers(mut self) -> Self {
        self.tell_callers();
        self
    }

    /// Serves the connection until it ends.
    pub(super) async fn run(
        mut self,
        mut requests: Streaming<pb::SessionRequest>,
        replies: SessionReplySender,
    ) {
        let SessionIdentity { job, session, .. } = self.identity.clone();
        let relay = self.attachment.signals.relay.map(tracing::field::display);
        tracing::info!(%job, %session, relay, "Session attached");
        self.context.leader.tell(LeaderEvent::Connected { job: job.clone(), session }).await;
        self.refresh();
        // A token of its own: all sessions would contend for the lock of the shared one.
        let stop = self.context.stop.child_token();
        let end = loop {
            // Most replies find room at once, and need no turn of the `select!`.
            while !self.reply_queue.is_empty()
                && let Ok(permit) = replies.try_reserve()
            {
                self.send_reply(permit);
            }
            if self.ending.is_some() && self.reply_queue.is_empty() {
                break self.ending.take().expect("the loop has checked it");
            }
            let goes_on = self.ending.is_none();
            tokio::select! {
                () = stop.cancelled(), if goes_on => self.redirect_to_leader().await,
                changed = self.role.changed(), if goes_on => self.role_changed(changed.is_ok()).await,
                () = self.attachment.signals.replaced.cancelled(), if goes_on => self.ending = Some(DisconnectReason::SessionOver),
                permit = replies.reserve(), if !self.reply_queue.is_empty() => match permit {
                    Ok(permit) => self.send_reply(permit),
                    Err(_) => break self.broken(),
                },
                () = async { sleep_until(self.read_deadline).await }, if !self.reply_queue.is_empty() => break DisconnectReason::ReadTimeout,
                drained = wait_for_pending(&mut self.draining) => self.drain_settled(drained).await,
                () = self.attachment.signals.refresh.notified(), if goes_on => self.refresh(),
                () = self.callers_replaced.cancelled(), if goes_on => self.tell_callers(),
                message = requests.message(), if goes_on => match message {
                    Ok(Some(message)) => self.handle_request(message).await,
                    Ok(None) | Err(_) => break self.broken(),
                },
                frame = self.subscription.next(), if goes_on && self.reply_queue.is_empty() => {
                    self.queue_reply(Reply::Update(frame.message()));
                    self.end_if_session_over();
                }
            }
        };
        self.finish(end, &replies).await;
    }

    /// Returns what the end of the stream means. A relay says so if it is the task that has gone.
    fn broken(&self) -> DisconnectReason {
        match self.attachment.signals.relay {
            Some(_) => DisconnectReason::RelayLost,
            None => DisconnectReason::ConnectionLost,
        }
    }

    fn send_reply(&mut self, permit: mpsc::Permit<'_, Result<pb::SessionReply, Status>>) {
        permit.send(Ok(pb::SessionReply { reply: self.reply_queue.pop_front() }));
        self.read_deadline = Instant::now() + self.context.read_timeout;
    }

    /// Handles a message of the task.
    async fn handle_request(&mut self, message: pb::SessionRequest) {
        let SessionIdentity { job, session, .. } = self.identity.clone();
        match message.request {
            Some(SessionMessage::Heartbeat(heartbeat)) => {
                self.warn_of_old_agent();
                let request = heartbeat.request;
                if self.last_attached.lease_ms > 0 {
                    // An owner's grant waits until a quorum has confirmed that this node leads. If
                    // that takes long, a grant of nothing tells the task that the leader works on
                    // it.
                    if self.reply_queue.is_empty() && self.context.consensus.confirms_slowly() {
                        self.grant(request, None);
                    }
                    self.context
                        .leader
                        .tell(LeaderEvent::RenewalRequested { job, session, request })
                        .await;
                } else {
                    self.context.leader.tell(LeaderEvent::Heartbeat { job, session }).await;
                    let newest = self.context.hub.get(&self.identity.job);
                    self.grant(request, newest.map(|newest| newest.generation.into()));
                }
            }
            Some(SessionMessage::Report(measured)) => match report(session, measured) {
                Ok(report) => {
                    let clamped = report.clamped_keys;
                    if clamped > 0 {
                        let problem = format!(
                            "{clamped} hot keys had more load than their slices, so their load was capped"
                        );
                        self.warn(&WireError::new("report", problem));
                    }
                    self.context.leader.tell(LeaderEvent::Reported { job, report }).await;
                }
                Err(error) => self.warn(&error),
            },
            Some(SessionMessage::Drain(pb::Drain { hurry })) => {
                if hurry {
                    let job = job.clone();
                    self.context.leader.tell(LeaderEvent::DrainHurried { job, session }).await;
                }
                // This replaces an earlier drain that is still in flight. Two drains have the
                // effect of one.
                let context = Arc::clone(&self.context);
                let drain = Command::Drain { job, session };
                self.draining =
                    Some(Box::pin(async move { context.consensus.propose(drain).await }));
            }
            Some(SessionMessage::Ready(id)) => match HandOffId::try_from(id) {
                Ok(id) => self.context.leader.tell(LeaderEvent::Ready { job, session, id }).await,
                Err(error) => self.warn(&error.within("ready")),
            },
            Some(SessionMessage::Acknowledge(id)) => match HandOffId::try_from(id) {
                Ok(id) => {
                    self.context.leader.tell(LeaderEvent::Acknowledged { job, session, id }).await;
                }
                Err(error) => self.warn(&error.within("acknowledge")),
            },
            Some(SessionMessage::Health(report)) => match report.try_into() {
                Ok(report) => {
                    self.unchecked_heartbeats = None;
                    let event = LeaderEvent::HealthChecked { job, session, report };
                    self.context.leader.tell(event).await;
                }
                Err(error) => self.warn(&error),
            },
            Some(SessionMessage::Leave(pb::Leave { crashed: false })) => {
                self.ending = Some(DisconnectReason::Left);
            }
            Some(SessionMessage::Leave(pb::Leave { crashed: true })) => {
                tracing::warn!(%job, %session, "The server of a task has crashed");
                self.context.leader.tell(LeaderEvent::Crashed { job, session }).await;
                self.ending = Some(DisconnectReason::SessionOver);
            }
            Some(SessionMessage::Disconnected(pb::Disconnected {})) => {
                self.reply_queue.clear();
                self.ending = Some(DisconnectReason::ConnectionLost);
            }
            Some(SessionMessage::Resync(pb::Resync {})) => self.resync(),
            Some(SessionMessage::Register(_) | SessionMessage::Attach(_)) => {
                self.warn(&WireError::new("request", "this stream already has a session"));
            }
            None => {
                self.warn(&WireError::new("request", "is unknown to this version of the assigner"));
            }
        }
    }

    /// Counts a heartbeat, and warns once if the agent's first health check is overdue.
    fn warn_of_old_agent(&mut self) {
        let overdue = self.unchecked_heartbeats.take_if(|count| {
            *count += 1;
            *count == HEALTH_DUE_BY_HEARTBEAT
        });
        if overdue.is_some() && self.context.old_agent_log.is_due(Instant::now()) {
            let SessionIdentity { job, session, .. } = &self.identity;
            tracing::warn!(%job, %session, "Task reports neither health checks nor crashes, so it counts as healthy; if an agent runs it, update that agent");
        }
    }

    fn grant(&mut self, request: u64, generation: Option<pb::Generation>) {
        // A newer grant replaces an older one.
        self.reply_queue.retain(|reply| !matches!(reply, Reply::Grant(_)));
        self.queue_reply(Reply::Grant(pb::Grant { request, generation }));
    }

    fn warn(&mut self, problem: &dyn std::fmt::Display) {
        tracing::warn!(job = %self.identity.job, session = %self.identity.session, error = %problem, "Rejected a message of a task");
        self.queue_reply(Reply::Warning(problem.to_string()));
    }

    fn resync(&mut self) {
        match self.context.hub.subscribe(&self.identity.job, None) {
            Ok(fresh) => self.subscription = fresh,
            Err(error) => self.warn(&error),
        }
    }

    fn queue_reply(&mut self, reply: Reply) {
        if self.reply_queue.is_empty() {
            self.read_deadline = Instant::now() + self.context.read_timeout;
        }
        self.reply_queue.push_back(reply);
        if self.reply_queue.len() > REPLY_QUEUE_MAX {
            self.reply_queue.clear();
            self.ending = Some(DisconnectReason::ReadTimeout);
        }
    }

    /// Ends the connection after a last reply.
    fn end(&mut self, end: DisconnectReason, last: Option<Reply>) {
        last.into_iter().for_each(|last| self.queue_reply(last));
        self.ending = Some(end);
    }

    async fn role_changed(&mut self, known: bool) {
        let still_leads = known && self.role.borrow_and_update().leader_term() == Some(self.term);
        if !still_leads {
            self.redirect_to_leader().await;
        }
    }

    /// Names the new leader to the task. A transfer of leadership takes a moment, and is worth the
    /// wait.
    async fn redirect_to_leader(&mut self) {
        let known =
            self.role.wait_for(|role| matches!(role, RaftRole::Follower { leader: Some(_) }));
        let redirect = match timeout(NEW_LEADER_TIMEOUT, known).await {
            Ok(Ok(role)) => redirect(&role),
            Ok(Err(_)) | Err(_) => Reply::Redirect(pb::Redirect::default()),
        };
        self.end(DisconnectReason::Redirected, Some(redirect));
    }

    async fn drain_settled(&mut self, drained: Result<ApplyResult, ProposeError>) {
        self.draining = None;
        match drained {
            Ok(_) => self.refresh(),
            Err(ProposeError::Refused(why)) => self.warn(&why),
            // The task repeats its drain after it attaches to the next leader. On this node the
            // drain might never finish.
            Err(_) => self.redirect_to_leader().await,
        }
    }

    /// Sends the task its settings if they have changed, and the end of its drain. A reconnecting
    /// task must also learn what it missed, so this reads the state instead of events.
    fn refresh(&mut self) {
        if let Some(Grant { request, generation }) = self.attachment.signals.take_grant() {
            self.grant(request, Some(generation.into()));
        }
        let state = self.context.consensus.state();
        let Ok(job) = state.job(&self.identity.job) else { return };
        let attached = match self.context.settings(&self.identity) {
            Ok(settings) => {
                let pb::Attached { leader, relay, .. } = self.last_attached;
                pb::Attached { leader, relay, ..settings.attached(self.identity.session) }
            }
            Err(_) => self.last_attached,
        };
        if self.last_attached != attached {
            self.last_attached = attached;
            self.queue_reply(Reply::Attached(attached));
        }
        let task = job.assignment.tasks.get(&self.identity.session);
        if task.is_none_or(|task| task.phase != TaskPhase::Draining) {
            return;
        }
        let alone = job.assignment.tasks.values().all(|task| task.phase == TaskPhase::Draining);
        let has_none = job.assignment.has_nothing_for(self.identity.session);
        if has_none || alone {
            self.queue_reply(Reply::Drained(pb::Drained { alone: !has_none }));
        }
    }

    fn tell_callers(&mut self) {
        let SessionContext { guard, .. } = &*self.context;
        // Read before the callers, so that no change is missed.
        if let Some(file) = guard.file() {
            self.callers_replaced = file.active().replaced.clone();
        }
        let callers = guard.job_callers(&self.identity.job);
        self.queue_reply(Reply::Callers(callers));
    }

    fn end_if_session_over(&mut self) {
        if let Err(why) = self.context.settings(&self.identity) {
            self.end(DisconnectReason::SessionOver, Some(refused_by_state(&why)));
        }
    }

    async fn finish(self, end: DisconnectReason, replies: &SessionReplySender) {
        let Self { context, identity: SessionIdentity { job, session, .. }, attachment, .. } = self;
        match end {
            DisconnectReason::Left => {
                let job = job.clone();
                let reason = EndReason::Left;
                let left = context.consensus.propose(Command::EndSession { job, session, reason });
                // If this fails, the failure detector soon finds the task lost.
                if !matches!(timeout(REGISTER_TIMEOUT, left).await, Ok(Ok(_))) {
                    tracing::warn!(%session, "A task left, but its departure could not be committed");
                }
            }
            DisconnectReason::ReadTimeout => {
                let message =
                    format!("the task has not read from its stream for {:?}", context.read_timeout);
                // If there is no room for this reply, the end of the stream has to be enough.
                drop(replies.try_send(Err(Status::resource_exhausted(message))));
            }
            DisconnectReason::ConnectionLost
            | DisconnectReason::RelayLost
            | DisconnectReason::SessionOver
            | DisconnectReason::Redirected => {}
        }
        tracing::info!(%job, %session, "Session detached");
        if let Some(room) = context.leader.reserve().await {
            let event = match end {
                DisconnectReason::RelayLost => LeaderEvent::RelayLost { job, session },
                _ => LeaderEvent::Disconnected { job, session },
            };
            attachment.detach(|| room.tell(event));
        }
    }
}

/// Waits for the pending future. Without one, waits forever.
async fn wait_for_pending<F: Future + Unpin>(under_way: &mut Option<F>) -> F::Output {
    match under_way {
        Some(future) => future.await,
        None => pending().await,
    }
}
