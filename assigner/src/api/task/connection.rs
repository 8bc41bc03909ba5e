//! One connection of a session: the loop around [`AttachedSession`], and the queue of its replies.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use mandoline_core::leader::machine::LeaderEvent;
use mandoline_core::log::command::Command;
use mandoline_core::log::state::{ApplyResult, ClusterState};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::store_report::StoreOrders;
use mandoline_core::model::work_report::WorkReport;
use mandoline_core::session::{
    AttachedAction, AttachedSession, LeaderMessage, Refusal, RefusalCode, TaskMessage,
};
use mandoline_distributor::hub::Subscription;
use mandoline_proto::error::WireError;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::session::task_message;
use mandoline_proto::work_report::take_work_report;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::api::task::redirect::redirect;
use crate::api::task::session::{REGISTER_TIMEOUT, SessionContext};
use crate::raft::{ProposeError, RaftRole};
use crate::sessions::{Grant, SessionAttachment};
use crate::work_board::WorkBoard;

/// The most replies in the queue. A task that asks faster than it reads is disconnected.
const REPLY_QUEUE_MAX: usize = 64;

type SessionReplySender = mpsc::Sender<Result<pb::SessionReply, Status>>;
type PendingProposal = Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send>>;

/// One connection of a session.
pub(super) struct SessionConnection {
    context: Arc<SessionContext>,
    /// The term in which this node leads. A new term needs a new connection.
    term: u64,
    role: watch::Receiver<RaftRole>,
    session: AttachedSession,
    attachment: SessionAttachment,
    subscription: Subscription,
    reply_queue: VecDeque<Reply>,
    /// The time by which the task must read the waiting reply.
    read_deadline: Instant,
    /// The proposal of the task's drain, while it is in flight.
    draining: Option<PendingProposal>,
    /// Cancelled when the task has to learn the callers of its job again.
    callers_replaced: CancellationToken,
    /// The latest orders that a task with a store was sent.
    store_orders: Option<StoreOrders>,
    /// If set, the connection sends its queued replies and then ends.
    ending: Option<DisconnectReason>,
}

/// The reason for the end of a connection.
enum DisconnectReason {
    /// The stream was closed at the other end, or it broke.
    Broken,
    /// The task leaves, by this command.
    Left(Box<Command>),
    /// The task does not read.
    ReadTimeout,
    /// The session has ended or has another connection, or this node no longer leads.
    Closed,
}

impl SessionConnection {
    /// Connects a task to its session. `known` is the generation that the task has.
    pub(super) fn open(
        context: Arc<SessionContext>,
        term: u64,
        role: watch::Receiver<RaftRole>,
        session: AttachedSession,
        known: Option<Generation>,
        version: &str,
    ) -> Result<Self, Refusal> {
        let subscription = context.hub.subscribe(session.job(), known);
        let subscription = subscription
            .map_err(|error| Refusal { code: RefusalCode::Limit, message: error.to_string() })?;
        Ok(Self {
            attachment: context.sessions.attach(
                session.job(),
                session.id(),
                session.relay(),
                version,
            ),
            read_deadline: Instant::now() + context.read_timeout,
            context,
            term,
            role,
            session,
            subscription,
            reply_queue: VecDeque::new(),
            draining: None,
            callers_replaced: CancellationToken::new(),
            store_orders: None,
            ending: None,
        })
    }

    /// Serves the connection until it ends. A task that `takes_callers` learns who may follow its
    /// job, now and after each change.
    pub(super) async fn run(
        mut self,
        takes_callers: bool,
        mut requests: Streaming<pb::SessionRequest>,
        replies: SessionReplySender,
    ) {
        let relay = self.session.relay().map(tracing::field::display);
        tracing::info!(job = %self.session.job(), session = %self.session.id(), relay, "Session attached");
        self.drive(AttachedSession::begin).await;
        self.send_store_orders();
        if takes_callers {
            self.send_callers();
        }
        // A token of its own: all sessions would contend for the lock of the shared one.
        let stop = self.context.stop.child_token();
        let end = loop {
            // The channel usually has capacity, so most replies need no turn of the `select!`.
            while !self.reply_queue.is_empty()
                && let Ok(permit) = replies.try_reserve()
            {
                self.send_reply(permit);
            }
            if self.reply_queue.is_empty()
                && let Some(end) = self.ending.take()
            {
                break end;
            }
            let is_open = self.ending.is_none();
            tokio::select! {
                () = stop.cancelled(), if is_open => self.redirect_to_leader().await,
                changed = self.role.changed(), if is_open => self.role_changed(changed.is_ok()).await,
                () = self.attachment.signals.replaced.cancelled(), if is_open => self.ending = Some(DisconnectReason::Closed),
                permit = replies.reserve(), if !self.reply_queue.is_empty() => match permit {
                    Ok(permit) => self.send_reply(permit),
                    Err(_) => break DisconnectReason::Broken,
                },
                () = async { sleep_until(self.read_deadline).await }, if !self.reply_queue.is_empty() => break DisconnectReason::ReadTimeout,
                Some(drained) = OptionFuture::from(self.draining.as_mut()) => self.drain_settled(drained).await,
                () = self.attachment.signals.refresh.notified(), if is_open => self.refresh().await,
                () = self.callers_replaced.cancelled(), if is_open => self.send_callers(),
                message = requests.message(), if is_open => match message {
                    Ok(Some(message)) => self.handle_request(message).await,
                    Ok(None) | Err(_) => break DisconnectReason::Broken,
                },
                frame = self.subscription.next(), if is_open && self.reply_queue.is_empty() => {
                    self.queue_reply(Reply::Update(frame.message()));
                    self.drive(|session, state, out| session.end_if_over(state, out)).await;
                }
            }
        };
        self.finish(end, &replies).await;
    }

    // --- Events.

    /// Handles a message of the task.
    async fn handle_request(&mut self, mut request: pb::SessionRequest) {
        let work = take_work_report(&mut request);
        let message = match task_message(self.session.id(), request) {
            Ok(message) => message,
            Err(error) => return self.warn(&error),
        };
        match work {
            Some(Ok(work)) => {
                if let Some(status) = work.store_status.clone() {
                    let (job, session) = (self.session.job().clone(), self.session.id());
                    // The leader needs to know whether the other tasks reach the database.
                    if status.reach.is_failing() {
                        self.context.leader.work.wake_tasks(&job);
                    }
                    self.send_to_leader(LeaderEvent::StoreReported { job, session, status }).await;
                    self.send_store_orders();
                }
                self.record_work(work, matches!(message, TaskMessage::Leave { .. }));
            }
            Some(Err(error)) => self.warn(&error),
            None => {}
        }
        match &message {
            TaskMessage::Report(report) if report.clamped_keys > 0 => {
                let clamped = report.clamped_keys;
                let problem = format!(
                    "{clamped} hot keys had more load than their slices, so their load was capped"
                );
                self.warn(&WireError::new("report", problem));
            }
            TaskMessage::Leave { crashed: true } => {
                tracing::warn!(job = %self.session.job(), session = %self.session.id(), "The server of a task has crashed");
            }
            // Nobody would read the replies.
            TaskMessage::Disconnected => self.reply_queue.clear(),
            _ => {}
        }
        self.drive(|session, state, out| session.receive(state, message, out)).await;
    }

    fn record_work(&self, report: WorkReport, is_last: bool) {
        let state = self.context.consensus.state();
        let job = state.jobs.get(self.session.job());
        if let Some(task) = job.and_then(|job| job.assignment.tasks.get(&self.session.id())) {
            let record = if is_last { WorkBoard::record_final } else { WorkBoard::record };
            record(&self.context.leader.work, self.session.job(), task, report);
        }
    }

    /// Sends the task its newest grant, and what else has changed.
    async fn refresh(&mut self) {
        if let Some(Grant { request, generation }) = self.attachment.signals.take_grant() {
            self.grant(request, Some(generation));
        }
        self.drive(AttachedSession::refresh).await;
    }

    async fn drain_settled(&mut self, drained: Result<ApplyResult, ProposeError>) {
        self.draining = None;
        match drained {
            Ok(_) => self.refresh().await,
            Err(ProposeError::Refused(why)) => self.warn(&why),
            Err(_) => self.redirect_to_leader().await,
        }
    }

    async fn role_changed(&mut self, is_running: bool) {
        let still_leads =
            is_running && self.role.borrow_and_update().leader_term() == Some(self.term);
        if !still_leads {
            self.redirect_to_leader().await;
        }
    }

    // --- Actions.

    /// Lets the session read the state, and carries out its actions.
    async fn drive(
        &mut self,
        call: impl FnOnce(&mut AttachedSession, &ClusterState, &mut Vec<AttachedAction>),
    ) {
        let mut actions = Vec::new();
        call(&mut self.session, &self.context.consensus.state(), &mut actions);
        self.perform(actions).await;
    }

    async fn perform(&mut self, actions: Vec<AttachedAction>) {
        for action in actions {
            match action {
                AttachedAction::Reply(message) => self.queue_reply(message.into()),
                AttachedAction::Grant(request) => {
                    let newest = self.context.hub.get(self.session.job());
                    self.grant(request, newest.map(|newest| newest.generation));
                }
                AttachedAction::Resync => {
                    match self.context.hub.subscribe(self.session.job(), None) {
                        Ok(fresh) => self.subscription = fresh,
                        Err(error) => self.warn(&error),
                    }
                }
                AttachedAction::Tell(event) => self.send_to_leader(event).await,
                AttachedAction::Drain(drain) => {
                    // This replaces an earlier drain that is still in flight. Two drains have the
                    // effect of one.
                    let consensus = self.context.consensus.clone();
                    self.draining = Some(Box::pin(async move { consensus.propose(drain).await }));
                }
                AttachedAction::Leave(leave) => {
                    self.ending = Some(DisconnectReason::Left(Box::new(leave)));
                }
                AttachedAction::End => self.ending = Some(DisconnectReason::Closed),
            }
        }
    }

    async fn send_to_leader(&mut self, event: LeaderEvent) {
        // If the quorum takes long to confirm a renewal, an empty grant tells the task that the
        // leader works on it.
        if let LeaderEvent::RenewalRequested { request, .. } = event
            && self.reply_queue.is_empty()
            && self.context.consensus.confirms_slowly()
        {
            self.grant(request, None);
        }
        self.context.leader.send_event(event).await;
    }

    /// Names the new leader to the task. A transfer of leadership takes a moment, and is worth the
    /// wait.
    async fn redirect_to_leader(&mut self) {
        let next_leader =
            self.role.wait_for(|role| matches!(role, RaftRole::Follower { leader: Some(_) }));
        let redirect =
            match timeout(self.context.consensus.next_leader_timeout(), next_leader).await {
                Ok(Ok(role)) => redirect(&role),
                Ok(Err(_)) | Err(_) => Reply::Redirect(pb::Redirect::default()),
            };
        self.queue_reply(redirect);
        self.ending = Some(DisconnectReason::Closed);
    }

    async fn finish(self, end: DisconnectReason, replies: &SessionReplySender) {
        let Self { context, session, attachment, .. } = self;
        let ended = session.ended(matches!(end, DisconnectReason::Broken));
        match end {
            DisconnectReason::Left(leave) => {
                // The report goes first, because the assigners may stop once the task has left.
                let report = context.leader.work.last_report_for(&leave);
                if let Some(report) = report {
                    drop(timeout(REGISTER_TIMEOUT, context.consensus.propose(report)).await);
                }
                let left = timeout(REGISTER_TIMEOUT, context.consensus.propose(*leave)).await;
                if !matches!(left, Ok(Ok(_))) {
                    tracing::warn!(session = %session.id(), "A task left, but its departure could not be committed");
                }
            }
            DisconnectReason::ReadTimeout => {
                let message =
                    format!("the task has not read from its stream for {:?}", context.read_timeout);
                // If the channel is full, the end of the stream has to be enough.
                drop(replies.try_send(Err(Status::resource_exhausted(message))));
            }
            DisconnectReason::Broken | DisconnectReason::Closed => {}
        }
        tracing::info!(job = %session.job(), session = %session.id(), "Session detached");
        if let Some(permit) = context.leader.reserve().await {
            attachment.detach(|| permit.send_event(ended));
        }
    }

    // --- Replies.

    fn grant(&mut self, request: u64, generation: Option<Generation>) {
        // A newer grant replaces an older one.
        self.reply_queue.retain(|reply| !matches!(reply, Reply::Grant(_)));
        self.queue_reply(LeaderMessage::Grant { request, generation }.into());
    }

    fn send_callers(&mut self) {
        let SessionContext { guard, .. } = &*self.context;
        // Read before the callers, so that no change is missed.
        if let Some(file) = guard.file() {
            self.callers_replaced = file.active().replaced.clone();
        }
        let callers = guard.job_callers(self.session.job());
        self.queue_reply(Reply::Callers(callers));
    }

    /// Sends a task with a store its orders, if they have changed.
    fn send_store_orders(&mut self) {
        let state = self.context.consensus.state();
        let Some(job) = state.jobs.get(self.session.job()) else { return };
        let task = job.assignment.tasks.get(&self.session.id());
        if task.is_none_or(|task| task.info.abilities.state.store().is_none()) {
            return;
        }
        let may_sleep = self.context.leader.work.may_sleep(self.session.job());
        let orders = StoreOrders { database: job.database, may_sleep };
        if self.store_orders.replace(orders) != Some(orders) {
            self.queue_reply(Reply::StoreOrders((&orders).into()));
        }
    }

    fn warn(&mut self, problem: &dyn std::fmt::Display) {
        tracing::warn!(job = %self.session.job(), session = %self.session.id(), error = %problem, "Rejected a message of a task");
        self.queue_reply(Reply::Warning(problem.to_string()));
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

    fn send_reply(&mut self, permit: mpsc::Permit<'_, Result<pb::SessionReply, Status>>) {
        permit.send(Ok(pb::SessionReply { reply: self.reply_queue.pop_front() }));
        self.read_deadline = Instant::now() + self.context.read_timeout;
    }
}
