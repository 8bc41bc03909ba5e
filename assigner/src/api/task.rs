//! The service for tasks: `mandoline.v1.Tasks`, served by the leader.
//!
//! The first message of a stream identifies the task (`Register` or `Attach`). The task then sends
//! heartbeats and reports, and receives grants and assignments. The stream ends when the task
//! leaves or does not read, when another connection takes its session, when the session has ended,
//! or when this node stops leading. A node that does not lead names the leader and ends the stream,
//! or relays it if the task cannot reach the leader.
//!
//! `core::session` makes the decisions. An invalid first message ends the stream with
//! `INVALID_ARGUMENT`. An invalid later message leads to a warning, and the session goes on.

mod redirect;
mod reply_body;
mod session;
mod connection;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, Empty};
use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_control_port::guard::AccessGuard;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::session::Admission;
use mandoline_distributor::connections::{ConnectionSlot, PortKind};
use mandoline_distributor::hub::Hub;
use mandoline_proto::assignment::job_name;
use mandoline_proto::error::need;
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use mandoline_proto::pb::offer_reply::Reply as CallerReportReply;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::tasks_client::TasksClient;
use mandoline_proto::pb::tasks_server::{Tasks, TasksServer};
use mandoline_proto::session::{ReceivedOpening, opening};
use mandoline_proto::task::caller_report;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};

use crate::alarms::failing_tasks::{BrokenLinks, LinkReport};
use crate::api::relay::CallRoute;
use crate::api::task::connection::SessionConnection;
pub(crate) use crate::api::task::redirect::leader_of;
use crate::api::task::redirect::redirect;
use crate::api::task::reply_body::SessionReplies;
pub use crate::api::task::reply_body::SharedUpdates;
use crate::api::task::session::SessionContext;
use crate::leader_loop::LeaderHandle;
use crate::raft::Consensus;
use crate::sessions::Sessions;
use crate::work_board::LastRequests;

/// The timeout for the first message of a stream.
const OPENING_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a task to read a waiting reply. Its heartbeats still arrive meanwhile, but a
/// task that does not learn its slices must not stay.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The most replies on their way to the connection. Parts of a full assignment have at most 64 KiB
/// each.
const REPLIES_IN_FLIGHT_MAX: usize = 2;

/// Serves the sessions of tasks while this node leads. Otherwise names the leader.
#[derive(Clone)]
pub struct TaskService {
    context: Arc<SessionContext>,
    streams: TaskTracker,
    port: PortKind,
    /// What the load reports of callers say about their connections.
    pub(crate) broken_links: BrokenLinks,
}

impl TaskService {
    /// Creates the service. It runs until `stop`, with its streams in `streams` so that a shutdown
    /// can wait for them. Tasks learn the callers of `guard`.
    pub fn new(
        consensus: Consensus,
        hub: Hub,
        leader: LeaderHandle,
        sessions: Sessions,
        guard: AccessGuard,
        streams: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let context = SessionContext {
            consensus,
            hub,
            leader,
            sessions,
            guard,
            stop,
            read_timeout: READ_TIMEOUT,
        };
        let broken_links = BrokenLinks::default();
        Self { context: Arc::new(context), streams, port: PortKind::Clients, broken_links }
    }

    /// Returns the gRPC service for a port. The peers' port gets the calls that other nodes relay.
    pub fn server(&self, port: PortKind) -> SharedUpdates<TasksServer<Self>> {
        SharedUpdates(TasksServer::new(Self { port, ..self.clone() }))
    }

    /// Finds or creates the session. Otherwise returns the final reply, with the reason.
    async fn open(
        &self,
        first: ReceivedOpening,
        caller: &Caller,
        relay: Option<NodeId>,
    ) -> Result<SessionConnection, Reply> {
        let context = &self.context;
        let role = context.consensus.role();
        let Some(term) = role.borrow().leader_term() else {
            return Err(redirect(&role.borrow()));
        };
        let ReceivedOpening { opening, shown, version, .. } = first;
        let admission = Admission::new(opening, shown, context.consensus.node_id(), relay);
        let (session, known) = context.admit(admission, caller).await?;
        let context = Arc::clone(context);
        Ok(SessionConnection::open(context, term, role, session, known, &version)?)
    }

    /// Hands a caller's load report to the leader, or names the leader.
    async fn receive_caller_report(&self, offer: pb::Offer) -> Result<CallerReportReply, Status> {
        let links = LinkReport::from(&offer);
        let last_requests = LastRequests::from(&offer);
        let (job, report) = caller_report(offer)?;
        let SessionContext { consensus, leader, .. } = &*self.context;
        let role = consensus.role();
        if role.borrow().leader_term().is_none() {
            return Ok(CallerReportReply::Redirect(leader_of(&role.borrow())));
        }
        let state = consensus.state();
        let known = state.job(&job).map_err(|why| Status::not_found(why.to_string()))?;
        let report_every_ms = millis(known.spec.report_every);
        self.broken_links.record(job.clone(), links);
        leader.work.record_requests(&job, last_requests);
        match leader.submit_caller_report(job, report).await {
            Some(Ok(())) => Ok(CallerReportReply::Taken(pb::Taken { report_every_ms })),
            Some(Err(error)) => Err(Status::resource_exhausted(error.to_string())),
            // This node has lost its leadership or does not lead yet, or the job is very new. The
            // next report will arrive.
            None => Ok(CallerReportReply::Redirect(pb::Redirect::default())),
        }
    }
}

#[tonic::async_trait]
impl Tasks for TaskService {
    /// `SharedUpdates` replaces this stream by the replies.
    type SessionStream = Empty<Result<pb::SessionReply, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<pb::SessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let caller = Caller::of(request.extensions());
        let SessionContext { consensus, read_timeout, stop, .. } = &*self.context;
        let route = CallRoute::of(consensus, self.port, &request)?;
        let mut requests = request.into_inner();
        let first = timeout(OPENING_TIMEOUT, requests.message()).await.map_err(|_| {
            Status::deadline_exceeded(format!(
                "no `register` or `attach` message within {OPENING_TIMEOUT:?}"
            ))
        })??;
        let first = need(first, "first message")?;
        let received = opening(first.clone())?;
        caller.require(Need::Serve(received.opening.job.as_str()))?;
        let (replies, receiver) = mpsc::channel(REPLIES_IN_FLIGHT_MAX);
        let running = match route {
            CallRoute::Here { relay } => {
                let takes_callers = received.takes_callers;
                let session = self.open(received, &caller, relay).await;
                session.map(|session| {
                    self.streams.spawn(session.run(takes_callers, requests, replies.clone()))
                })
            }
            CallRoute::Relay(relay) => {
                let session = relay.open_session(first).await?;
                let session = session.ok_or_else(|| redirect(&consensus.role().borrow()));
                session.map(|session| {
                    self.streams.spawn(session.run(
                        requests,
                        replies.clone(),
                        *read_timeout,
                        stop.clone(),
                    ))
                })
            }
            CallRoute::Nowhere => Err(Reply::Redirect(pb::Redirect::default())),
        };
        if let Err(final_reply) = running {
            let reply = pb::SessionReply { reply: Some(final_reply) };
            replies.try_send(Ok(reply)).expect("a new queue has room");
        }
        let mut response = Response::new(stream::empty());
        response.extensions_mut().insert(SessionReplies::new(receiver));
        Ok(response)
    }

    async fn offer(&self, request: Request<pb::Offer>) -> Result<Response<pb::OfferReply>, Status> {
        let caller = Caller::of(request.extensions());
        let route = CallRoute::of(&self.context.consensus, self.port, &request)?;
        let peer = request.extensions().get::<ConnectionSlot>().map(ConnectionSlot::peer);
        let mut message = request.into_inner();
        if self.port == PortKind::Clients {
            message.caller_address = peer.map_or_else(String::new, |peer| peer.to_string());
        }
        caller.require(Need::Call(job_name(&message.job)?.as_str()))?;
        let reply = match route {
            CallRoute::Here { .. } => self.receive_caller_report(message).await?,
            CallRoute::Relay(relay) => {
                let offer =
                    |leader, offer| async move { TasksClient::new(leader).offer(offer).await };
                if let Some(reply) = relay.call(message, offer).await? {
                    return Ok(Response::new(reply));
                }
                CallerReportReply::Redirect(leader_of(&self.context.consensus.role().borrow()))
            }
            CallRoute::Nowhere => CallerReportReply::Redirect(pb::Redirect::default()),
        };
        Ok(Response::new(pb::OfferReply { reply: Some(reply) }))
    }
}
