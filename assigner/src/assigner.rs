//! One node, assembled: consensus, the hub that it feeds, the leader's loop and two ports. This
//! file also has the order of the shutdown.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mandoline_control_port::access_config::connector;
use mandoline_control_port::admission::PortRoutes;
use mandoline_control_port::autosharding::Autosharding;
use mandoline_control_port::job_access::{HubSource, JobAccess};
use mandoline_control_port::load_relay::LoadRelay;
use mandoline_control_port::port::{PortSecurity, ServeError, job_routes, serve};
use mandoline_core::log::feature::Feature;
use mandoline_core::model::task::Address;
use mandoline_distributor::certificates::CertificateError;
use mandoline_distributor::connections::PortKind;
use mandoline_distributor::hub::Hub;
use mandoline_distributor::hub::leader_contact::HubFeed;
use mandoline_distributor::node_address::NodeAddress;
use mandoline_distributor::serve::{DocumentsService, FlagsService, WatchService};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tracing::{info, warn};

use crate::alarms::rejected_documents::RejectedDocuments;
use crate::alarms::{AlarmBoard, AlarmCollector};
use crate::api::admin::{AdminService, is_change};
use crate::api::proxies::ProxyService;
use crate::api::restart_check;
use crate::api::task::TaskService;
use crate::api::web_page::{self, WebPage};
use crate::config::{AssignerConfig, AssignerConfigError, StartMode};
use crate::heat_recorder::HeatRecorder;
use crate::leader_loop::{LeaderHandle, UnseenChanges, apply_listener};
use crate::metrics::AssignerMetrics;
use crate::node_pages::NodePages;
use crate::peer_transport::peer_transport;
use crate::raft::config::{Bootstrap, RaftConfig, SnapshotSchedule, Timings};
use crate::raft::disk::Storage;
use crate::raft::types::ClusterMember;
use crate::raft::{self, Consensus, RaftRole};
use crate::sessions::Sessions;
use crate::status_pages;

/// The sockets of a node. The starting program binds them, because it can best explain what to do
/// about a port that is taken.
#[derive(Debug)]
pub struct Listeners {
    /// For callers and operators.
    pub client: TcpListener,
    /// For peers.
    pub peer: TcpListener,
}

/// A running node. It ends when its token is cancelled: await `finished`.
#[derive(Debug)]
pub struct Assigner {
    client: SocketAddr,
    peer: SocketAddr,
    consensus: Consensus,
    hub: Hub,
    stop: CancellationToken,
    // Ends the ports and the streams, once leadership is transferred.
    closing: CancellationToken,
    servers: [JoinHandle<Result<(), ServeError>>; 2],
    leader: JoinHandle<()>,
    streams: TaskTracker,
}

/// A reason why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum AssignerStartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] AssignerConfigError),
    /// A socket cannot be used.
    #[error("cannot use a listening socket")]
    Socket(#[from] std::io::Error),
    /// The certificate or its key is wrong.
    #[error(transparent)]
    Tls(#[from] CertificateError),
    /// The disk cannot be used, or the node cannot become a member.
    #[error(transparent)]
    Raft(#[from] raft::bootstrap::RaftStartError),
}

/// A reason why a node ended without a request to stop.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Its disk failed, or its part in the cluster.
    #[error(transparent)]
    Raft(#[from] raft::NodeFailure),
    /// A port failed.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// A task panicked: a bug.
    #[error("a part of the node panicked: please report this bug, with the log")]
    Panicked,
}

impl Assigner {
    /// Starts a node. The node serves as soon as the future is ready, but it may take a while to
    /// become a member. Boxed, so this crate compiles it.
    pub fn start(
        config: AssignerConfig,
        listeners: Listeners,
        stop: CancellationToken,
    ) -> BoxFuture<'static, Result<Self, AssignerStartError>> {
        Box::pin(Self::start_node(config, listeners, stop))
    }

    async fn start_node(
        config: AssignerConfig,
        listeners: Listeners,
        stop: CancellationToken,
    ) -> Result<Self, AssignerStartError> {
        config.check()?;
        warn_of_weak_access(&config);
        let client = listeners.client.local_addr()?;
        let peer = listeners.peer.local_addr()?;
        let advertised = config.advertise.clone().unwrap_or_else(|| node_address(client, peer));
        let names = [advertised.client.as_str(), advertised.peer.as_str()];
        let mut security = PortSecurity::new(&config.access, &names)?;
        if let Some(token) = &config.operator_token {
            security.protect_changes(token.clone(), is_change);
        }
        let hub = Hub::new();
        let changes = UnseenChanges::default();
        let consensus = start_consensus(&config, &advertised, hub.clone(), changes.clone()).await?;

        let access = config.access;
        let operators = config.operator_token;
        let closing = CancellationToken::new();
        let streams = TaskTracker::new();
        let sessions = Sessions::default();
        let metrics = AssignerMetrics::default();
        let (node, leader) = LeaderHandle::new(consensus.clone(), sessions.clone(), changes);
        let tasks = TaskService::new(
            consensus.clone(),
            hub.clone(),
            node.clone(),
            sessions.clone(),
            security.guard(),
            streams.clone(),
            closing.clone(),
        );

        let alarms = AlarmBoard::default();
        let rejected_documents = RejectedDocuments::default();
        let collector = AlarmCollector {
            consensus: consensus.clone(),
            leader: node.clone(),
            hub: hub.clone(),
            sessions: sessions.clone(),
            tls: security.tls.clone(),
            data: config.data.clone(),
            rejected_documents: rejected_documents.clone(),
            broken_links: tasks.broken_links.clone(),
            has_operator_token: operators.is_some(),
            guard: security.guard(),
        };
        streams.spawn(closing.clone().run_until_cancelled_owned(collector.run(alarms.clone())));
        let contact = report_leader_contact(consensus.clone(), hub.leader_contact().feed());
        streams.spawn(closing.clone().run_until_cancelled_owned(contact));
        let heat = HeatRecorder::default();
        let recording = heat.clone().run(consensus.clone(), node.clone());
        streams.spawn(closing.clone().run_until_cancelled_owned(recording));
        let connector = connector(&access).with_node_proof(operators);
        let relay = LoadRelay::default();
        // This node tells the relay who leads.
        let relaying = relay.clone().run(hub.clone(), vec![advertised.client], connector.clone());
        streams.spawn(closing.clone().run_until_cancelled_owned(relaying));

        let admin = AdminService::new(
            consensus.clone(),
            node.clone(),
            connector,
            metrics.clone(),
            alarms.clone(),
            heat,
            security.guard().counts(),
        );
        let watch = WatchService::new(hub.clone(), closing.clone());
        let flags = FlagsService::new(hub.clone(), closing.clone());
        let documents = DocumentsService::new(hub.clone(), closing.clone());
        let [proxies, relayed_proxies] = [PortKind::Clients, PortKind::Peers].map(|port| {
            ProxyService::new(consensus.clone(), node.clone(), rejected_documents.clone(), port)
        });
        let follower = consensus.clone();
        let follows_leader = move || {
            let knows_leader = *follower.role().borrow() != RaftRole::Follower { leader: None };
            knows_leader && follower.state().cluster.is_some()
        };
        let source = HubSource::Node(Arc::new(follows_leader));
        let jobs = JobAccess { source, hub: hub.clone(), guard: security.guard() };
        let feed = job_routes(&jobs, &relay, closing.clone());
        let autosharding =
            Autosharding::server(config.autosharding.then_some(jobs), closing.clone());
        let pages = Arc::new(NodePages {
            consensus: consensus.clone(),
            hub: hub.clone(),
            node,
            sessions,
            tls: security.tls.clone(),
            guard: security.guard(),
            metrics,
            alarms,
            database: config.data.join(raft::disk::FILE),
        });

        let calls = Routes::new(tasks.server(PortKind::Clients))
            .add_service(admin.clone().server())
            .add_service(proxies)
            .add_service(watch)
            .add_service(flags)
            .add_service(documents)
            .add_service(autosharding);
        let page = web_page::routes(WebPage {
            admin: admin.clone(),
            guard: security.guard(),
            consensus: consensus.clone(),
            has_tls: security.tls.is_some(),
            stop: closing.clone(),
        });
        let api = restart_check::routes(admin, security.guard()).merge(feed).merge(page);
        let for_clients = PortRoutes { calls, api, pages: status_pages::routes(pages) };
        let calls = Routes::new(consensus.service())
            .add_service(tasks.server(PortKind::Peers))
            .add_service(relayed_proxies);
        let for_peers = PortRoutes { calls, api: axum::Router::new(), pages: axum::Router::new() };

        let servers = serve_ports(listeners, for_clients, for_peers, &security, &closing);
        info!(address = %client, peers = %peer, data = %config.data.display(), "Assigner listens");
        let leader = tokio::spawn(leader.run(closing.clone()));
        Ok(Self { client, peer, consensus, hub, stop, closing, servers, leader, streams })
    }

    /// Returns the address for callers and operators.
    pub const fn client_address(&self) -> SocketAddr {
        self.client
    }

    /// Returns the address for peers.
    pub const fn peer_address(&self) -> SocketAddr {
        self.peer
    }

    /// Returns the node's part in the consensus.
    pub const fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// Returns the hub with every job, for watchers in this process.
    pub const fn hub(&self) -> &Hub {
        &self.hub
    }

    /// Waits until the node has stopped, after a request or a failure. Leadership ends first, then
    /// the streams, then the ports.
    pub async fn finished(self) -> Result<(), RunError> {
        let Self { consensus, stop, closing, servers, mut leader, streams, .. } = self;
        let [mut callers, mut peers] = servers;
        let error = tokio::select! {
            () = stop.cancelled() => None,
            failure = consensus.failed() => Some(RunError::Raft(failure)),
            ended = &mut callers => Some(run_error(ended)),
            ended = &mut peers => Some(run_error(ended)),
            // The loop ends with the role that it follows, a moment before the node reports the
            // reason.
            ended = &mut leader => Some(match timeout(SHUTDOWN_TIMEOUT, consensus.failed()).await {
                Ok(failure) if ended.is_ok() => RunError::Raft(failure),
                Ok(_) | Err(_) => RunError::Panicked,
            }),
        };

        info!("Stopping");
        consensus.stop().await;
        closing.cancel();
        streams.close();
        let ended = async {
            streams.wait().await;
            for task in [callers, peers] {
                if !task.is_finished() {
                    drop(task.await);
                }
            }
            if !leader.is_finished() {
                drop(leader.await);
            }
        };
        if timeout(SHUTDOWN_TIMEOUT, ended).await.is_err() {
            warn!("Some calls did not finish in time and were aborted");
        }
        info!("Stopped");
        error.map_or(Ok(()), Err)
    }
}

fn warn_of_weak_access(config: &AssignerConfig) {
    if config.access.insecure && !config.access.has_callers() {
        warn!(listen = %config.listen, "Insecure: callers need neither TLS nor a token, so anyone with access to this port controls the cluster");
    }
    if let (Some(operators), Some(token)) = (&config.operator_token, &config.access.token)
        && operators.overlaps(token)
    {
        warn!(
            "The operators' token is the cluster's token, too, so every task can do what operators can: give --operator-token-file a token of its own"
        );
    }
}

/// Starts the node's part in the consensus. Nothing cancels its token: `Assigner::finished` calls
/// `Consensus::stop`, so leadership is transferred before anything else ends.
async fn start_consensus(
    config: &AssignerConfig,
    advertised: &NodeAddress,
    hub: Hub,
    changes: UnseenChanges,
) -> Result<Consensus, raft::bootstrap::RaftStartError> {
    let config = raft_config(config, advertised);
    Consensus::start(config, apply_listener(hub, changes), CancellationToken::new()).await
}

/// Tells the hub whether this node has contact with a leader. Never returns.
async fn report_leader_contact(consensus: Consensus, feed: HubFeed) {
    let started = Instant::now();
    loop {
        let since = || consensus.last_leader_contact().unwrap_or(started);
        feed.set_leaderless((!consensus.has_leader_contact()).then(since));
        sleep(CONTACT_CHECK_EVERY).await;
    }
}

/// Serves both ports until `closing`.
fn serve_ports(
    listeners: Listeners,
    for_clients: PortRoutes,
    for_peers: PortRoutes,
    security: &PortSecurity,
    closing: &CancellationToken,
) -> [JoinHandle<Result<(), ServeError>>; 2] {
    let run = |socket, port, routes| {
        tokio::spawn(serve(socket, port, routes, security.clone(), closing.clone()))
    };
    [
        run(listeners.client, PortKind::Clients, for_clients),
        run(listeners.peer, PortKind::Peers, for_peers),
    ]
}

fn run_error(ended: Result<Result<(), ServeError>, tokio::task::JoinError>) -> RunError {
    match ended {
        Ok(Err(error)) => RunError::Serve(error),
        Ok(Ok(())) | Err(_) => RunError::Panicked,
    }
}

fn node_address(client: SocketAddr, peer: SocketAddr) -> NodeAddress {
    let address = |socket: SocketAddr| -> Address {
        socket.to_string().parse().expect("a socket's address is an address")
    };
    NodeAddress { client: address(client), peer: address(peer) }
}

fn raft_config(config: &AssignerConfig, advertised: &NodeAddress) -> RaftConfig {
    let member = |node: &NodeAddress| ClusterMember {
        client: node.client.as_str().to_owned(),
        peer: node.peer.as_str().to_owned(),
    };
    let bootstrap = match &config.start {
        StartMode::Init => Bootstrap::Alone,
        StartMode::Peers(founders) => Bootstrap::Together(founders.iter().map(member).collect()),
        StartMode::Join(address) => Bootstrap::Join(vec![address.as_str().to_owned()]),
        StartMode::ExistingMember => Bootstrap::Refuse,
    };
    RaftConfig {
        storage: Storage::Dir(config.data.clone()),
        member: member(advertised),
        bootstrap,
        timings: Timings::default(),
        snapshots: SnapshotSchedule::default(),
        transport: peer_transport(&config.access, config.operator_token.clone()),
        features: match config.operator_token {
            Some(_) => Feature::ALL_WITH_OPERATOR_TOKEN,
            None => Feature::ALL,
        },
        access_file: config.access.callers.clone(),
    }
}

/// The timeout for streams and calls to end, once leadership is transferred.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// A small part of the time after which watchers are sent away.
const CONTACT_CHECK_EVERY: Duration = Duration::from_millis(200);
