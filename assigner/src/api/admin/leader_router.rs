//! Routes an admin call to the leader: this node runs the call, or forwards it.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use mandoline_access::caller::Caller;
use mandoline_control_port::access_config::MESSAGE_MAX_BYTES;
use mandoline_core::model::backoff::Backoff;
use mandoline_core::model::task::Address;
use mandoline_distributor::connect::{Connector, TokenInjector, check_responds};
use mandoline_plumbing::lock::lock;
use mandoline_proto::metadata::{CALLER, FORWARDED, OPERATOR};
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::api::admin::operator::operator_of;
use crate::api::admin::statuses::{LeaderCallError, no_leader, not_leader};
use crate::metrics::AssignerMetrics;
use crate::raft::{Consensus, ProposeError, RaftRole};

/// The timeout for a call to find a leader. An election takes half a second to a second, and may
/// have to be repeated.
pub(super) const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the leader to answer a probe before a call is forwarded to it, and for a
/// majority to confirm that this node leads. A leader that is cut off never answers. Without the
/// probe, a change might be sent to it, and its result would stay unknown.
const LEADER_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for the leader to answer with its own data.
pub(super) const LEADER_STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The waits between two attempts to find the leader. The first is short: a newly elected leader
/// leads as soon as it has committed an entry of its own, milliseconds later. The others grow up to
/// a tenth of an election.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(3), Duration::from_millis(50));

/// How long calls share a connection. It keeps the certificate and the authority from its start,
/// even if it reconnects, and both may be replaced.
const CHANNEL_MAX_AGE: Duration = Duration::from_secs(10);

/// The header with the token of a caller.
pub(super) const AUTHORIZATION: &str = "authorization";

pub(super) type LeaderClient = AdminClient<InterceptedService<Channel, TokenInjector>>;

/// Finds the leader, and has it carry out calls.
pub(super) struct LeaderRouter {
    consensus: Consensus,
    connector: Connector,
    metrics: AssignerMetrics,
    /// One connection for each node, and when it was created: a handful, because a cluster has few
    /// nodes.
    channels: Mutex<BTreeMap<String, (Channel, Instant)>>,
}

/// Has the leader carry out a call: by `$here` if this node leads, else by the same call on the
/// leader. This is a macro because each call is a method of its own on the client.
macro_rules! at_leader {
    ($context:expr, $request:expr, $call:ident, $here:expr) => {
        $context.router.carry_out(
            $request,
            || $here,
            |mut leader, request| async move { leader.$call(request).await },
        )
    };
}
pub(super) use at_leader;

/// Has the leader apply a command for the operator who sent a request. The reply is empty.
macro_rules! apply_at_leader {
    ($context:expr, $request:expr, $call:ident, $command:expr) => {{
        let by = $crate::api::admin::operator::operator_of(&$request);
        let command = $command;
        let applied =
            $crate::api::admin::leader_router::at_leader!($context, $request, $call, async {
                $context.change(&by, command.clone()).await?;
                Ok(Default::default())
            });
        applied.await
    }};
}
pub(super) use apply_at_leader;

/// Asks another leader for its own data by the same call: see [`LeaderRouter::ask_other`].
macro_rules! ask_leader {
    ($context:expr, $within:expr, $request:expr, $call:ident) => {
        $context.router.ask_other($within, $request, |mut leader, request| async move {
            leader.$call(request).await
        })
    };
}
pub(super) use ask_leader;

impl LeaderRouter {
    /// Creates the router. It reaches other leaders through `connector`.
    pub(super) fn new(
        consensus: Consensus,
        connector: Connector,
        metrics: AssignerMetrics,
    ) -> Self {
        Self { consensus, connector, metrics, channels: Mutex::default() }
    }

    /// Carries out a call by `here` if this node leads, else by `there` on the leader. Searches
    /// again if the leader has changed meanwhile.
    pub(super) async fn carry_out<Q: Clone, A, Here, There>(
        &self,
        request: Request<Q>,
        here: impl Fn() -> Here,
        there: impl Fn(LeaderClient, Request<Q>) -> There,
    ) -> Result<A, Status>
    where
        Here: Future<Output = Result<A, LeaderCallError>>,
        There: Future<Output = Result<Response<A>, Status>>,
    {
        let mut search = LeaderSearch::new(self, &request);
        let caller = CallerIdentity::of(&request);
        let message = request.into_inner();
        loop {
            let reply = match search.next().await? {
                LeaderLocation::Here => here().await,
                LeaderLocation::There(leader) => {
                    let reply = there(*leader, self.forwarded(message.clone(), &caller)).await;
                    reply.map(Response::into_inner).map_err(LeaderCallError::from)
                }
            };
            match reply {
                Ok(reply) => return Ok(reply),
                Err(LeaderCallError::NotLeader(why)) => search.record_miss(why),
                Err(LeaderCallError::Final(status)) => return Err(status),
            }
        }
    }

    /// Asks another leader for its own data. Returns `None` if no other node leads, if the leader
    /// does not answer in time, or if another node has forwarded the request. Fails only if the
    /// leader replies `NOT_FOUND`.
    pub(super) async fn ask_other<Q, A, There>(
        &self,
        within: Duration,
        request: Request<Q>,
        there: impl FnOnce(LeaderClient, Request<Q>) -> There,
    ) -> Result<Option<A>, Status>
    where
        There: Future<Output = Result<Response<A>, Status>>,
    {
        let role = self.consensus.role().borrow().clone();
        let RaftRole::Follower { leader: Some(leader) } = role else { return Ok(None) };
        if request.metadata().contains_key(FORWARDED) {
            return Ok(None);
        }
        let caller = CallerIdentity::of(&request);
        let call = async {
            let client = self.client(self.channel(&leader.client)?);
            there(client, self.forwarded(request.into_inner(), &caller)).await
        };
        match timeout(within, call).await {
            Ok(Ok(reply)) => Ok(Some(reply.into_inner())),
            Ok(Err(status)) if status.code() == Code::NotFound => Err(status),
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    /// Marks a message, so that no node forwards it again. The leader checks the token of the
    /// caller, or trusts this node if the caller has a proven name.
    fn forwarded<R>(&self, message: R, caller: &CallerIdentity) -> Request<R> {
        let mut request = Request::new(message);
        for (header, value) in [(AUTHORIZATION, &caller.token), (CALLER, &caller.name)] {
            if let Some(value) = value {
                request.metadata_mut().insert(header, value.clone());
            }
        }
        request.metadata_mut().insert_bin(OPERATOR, caller.operator.clone());
        let me = self.consensus.status().node.map_or(0, |node| node.0);
        request.metadata_mut().insert(FORWARDED, MetadataValue::from(me));
        request
    }

    /// Asks a node for its own alarms, with this node's token.
    pub(super) async fn ask_node(&self, address: &str) -> Result<pb::CheckReply, Status> {
        let mut node = self.client(self.channel(address)?);
        Ok(node.check(Request::new(pb::CheckRequest {})).await?.into_inner())
    }

    fn channel(&self, node: &str) -> Result<Channel, Status> {
        let mut channels = lock(&self.channels);
        if let Some((channel, created)) = channels.get(node)
            && created.elapsed() < CHANNEL_MAX_AGE
        {
            return Ok(channel.clone());
        }
        let call_error = |error: &dyn std::error::Error| {
            Status::internal(format!("cannot call {node}: {error}"))
        };
        let address: Address = node.parse().map_err(|error| call_error(&error))?;
        let endpoint = self.connector.endpoint(&address).map_err(|error| call_error(&error))?;
        let channel = endpoint.connect_lazy();
        channels.insert(node.to_owned(), (channel.clone(), Instant::now()));
        Ok(channel)
    }

    fn client(&self, channel: Channel) -> LeaderClient {
        AdminClient::with_interceptor(channel, self.connector.authorize())
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
    }
}

/// The headers of a caller that travel with a forwarded call.
struct CallerIdentity {
    /// The proven name. Then this node shows its own token.
    name: Option<AsciiMetadataValue>,
    token: Option<AsciiMetadataValue>,
    operator: BinaryMetadataValue,
}

impl CallerIdentity {
    fn of<R>(request: &Request<R>) -> Self {
        let caller = Caller::of(request.extensions());
        let name = caller.name().and_then(|name| name.parse().ok());
        Self {
            token: if name.is_some() {
                None
            } else {
                request.metadata().get(AUTHORIZATION).cloned()
            },
            name,
            operator: MetadataValue::from_bytes(operator_of(request).as_str().as_bytes()),
        }
    }
}

/// The node that carries out a call.
enum LeaderLocation {
    /// This node leads.
    Here,
    /// Another node leads.
    There(Box<LeaderClient>),
}

/// The search for the leader on behalf of one call.
struct LeaderSearch<'a> {
    router: &'a LeaderRouter,
    role: watch::Receiver<RaftRole>,
    was_forwarded: bool,
    deadline: Instant,
    /// The reason why the latest candidate was the wrong one.
    last_miss: Option<String>,
    backoff: Backoff,
}

impl<'a> LeaderSearch<'a> {
    fn new<R>(router: &'a LeaderRouter, request: &Request<R>) -> Self {
        let role = router.consensus.role();
        let was_forwarded = request.metadata().contains_key(FORWARDED);
        let deadline = Instant::now() + LEADER_SEARCH_TIMEOUT;
        Self { router, role, was_forwarded, deadline, last_miss: None, backoff: BACKOFF }
    }

    /// Finds the leader. Waits while there is none, and after a wrong candidate.
    async fn next(&mut self) -> Result<LeaderLocation, Status> {
        loop {
            if let Some(why) = self.last_miss.take() {
                self.back_off(&why).await?;
            }
            let role = self.role.borrow_and_update().clone();
            match role {
                RaftRole::Leader { .. } => {
                    let confirmation =
                        timeout(LEADER_PROBE_TIMEOUT, self.router.consensus.confirm_leadership());
                    match confirmation.await {
                        Ok(Ok(())) => return Ok(LeaderLocation::Here),
                        Ok(Err(error @ ProposeError::NotLeader { .. })) => {
                            self.record_miss(error.to_string());
                        }
                        // The other nodes may have a leader by now.
                        Ok(Err(_)) | Err(_) => {
                            return Err(no_leader(
                                LEADER_PROBE_TIMEOUT,
                                "this node cannot reach a majority of the nodes",
                            ));
                        }
                    }
                }
                // The node that forwarded the call searches again.
                RaftRole::Follower { .. } if self.was_forwarded => return Err(not_leader()),
                RaftRole::Follower { leader: Some(leader) } => {
                    let channel = self.router.channel(&leader.client)?;
                    match timeout(LEADER_PROBE_TIMEOUT, check_responds(&channel)).await {
                        Ok(Ok(())) => {
                            self.router.metrics.admin_forwarded();
                            return Ok(LeaderLocation::There(Box::new(
                                self.router.client(channel),
                            )));
                        }
                        Ok(Err(_)) | Err(_) => {
                            self.record_miss(format!("the leader {leader} does not answer"));
                        }
                    }
                }
                RaftRole::Follower { leader: None } => {
                    self.record_miss("the cluster has no leader".to_owned());
                }
            }
        }
    }

    /// Waits for a change of the leader, or for a moment: a new leader may have to learn first that
    /// it leads. Fails with `why` if the search is over.
    async fn back_off(&mut self, why: &str) -> Result<(), Status> {
        let until = self.deadline.min(Instant::now() + self.backoff.pause());
        let has_stopped = matches!(timeout_at(until, self.role.changed()).await, Ok(Err(_)));
        if has_stopped || Instant::now() >= self.deadline {
            return Err(no_leader(LEADER_SEARCH_TIMEOUT, why));
        }
        Ok(())
    }

    fn record_miss(&mut self, why: String) {
        self.last_miss = Some(why);
    }
}
