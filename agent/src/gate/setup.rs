//! What all servers of a gate share: its options, its port, its secret and its metrics.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use mandoline::key_engine::{KeyCounts, PeerGroup, Store as _, open_job_store};
use mandoline_cli_support::assigner_client::AssignerClient;
use mandoline_control_port::access_config::AccessConfig;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::clock::TokioClock;
use mandoline_proto::task_secret::TaskSecret;
use mandoline_store::{Database, Error, url_from_env};
use mandoline_upstream::health_check::HealthCheckSchedule;
use tokio::sync::OnceCell;

use crate::gate::backends::Backends;
use crate::gate::backhaul::Forwarder;
use crate::gate::config::GateConfig;
use crate::gate::exposure::{check_address, check_callers_authenticate};
use crate::gate::listen::GatePort;
use crate::gate::respond::Responder;
use crate::gate::tls::GateTls;
use crate::state_policy::StatePolicy;

/// The parts of a gate that outlast a reload.
pub(crate) struct GateSetup {
    pub(crate) config: GateConfig,
    pub(super) job: JobName,
    /// The gate's address for callers.
    pub(crate) address: Address,
    pub(super) health: HealthCheckSchedule,
    pub(super) access: AccessConfig,
    pub(super) port: Arc<GatePort>,
    pub(super) group: PeerGroup,
    /// Set before the first server registers. A reload does not change it.
    settled: OnceCell<SettledState>,
    /// Proves to the leader that the sessions of all servers are of one process.
    pub(super) secret: TaskSecret,
    pub(crate) counts: Arc<KeyCounts>,
    pub(crate) clock: TokioClock,
}

/// The names by which others know a gate.
pub(crate) struct GateIdentity {
    pub(crate) job: JobName,
    pub(crate) task: TaskName,
    /// Its address for callers.
    pub(crate) address: Address,
}

/// What the gate does with state, once it has seen its first server.
pub(super) struct SettledState {
    pub(super) policy: StatePolicy,
    pub(super) store: Option<Database>,
}

impl GateSetup {
    pub(crate) fn new(
        config: GateConfig,
        GateIdentity { job, task, address }: GateIdentity,
        health: HealthCheckSchedule,
        assigners: &[Address],
        access: AccessConfig,
    ) -> Result<Self, UserError> {
        if let Some(address) = config.hook_address() {
            check_address("--hook", address)?;
        }
        if !access.insecure {
            check_callers_authenticate(config.listen, config.tls)?;
        }
        let name = config.tls_name.as_deref();
        let tls = config.tls.map(|mode| GateTls::new(mode, &job, name, &access)).transpose()?;
        let backends = Arc::new(Backends::new(address.clone()));
        let group = PeerGroup::default();
        let may_carry = config.state.carries() || matches!(config.state, StatePolicy::ByHook(_));
        let peers = may_carry.then(|| group.routes());
        let start = || Forwarder::start(&config, (&job, &task), assigners, &access);
        let forwarder = config.backhaul.then(start).transpose()?;
        let port = Arc::new(GatePort::new(Responder::new(backends, forwarder), peers, tls));
        let secret = TaskSecret::random();
        if config.state.has_store() {
            store_url()?;
        }
        Ok(Self {
            config,
            job,
            address,
            health,
            access,
            port,
            group,
            settled: OnceCell::new(),
            secret,
            counts: Arc::default(),
            clock: TokioClock::start(),
        })
    }

    /// Returns the policy that the first server has settled, and before that the configured one.
    pub(crate) fn policy(&self) -> &StatePolicy {
        self.settled.get().map_or(&self.config.state, |settled| &settled.policy)
    }

    pub(super) fn settled(&self) -> Option<&SettledState> {
        self.settled.get()
    }

    /// Settles the policy for the gate's life, and opens its store. Fails if a later server needs
    /// another policy than the first, because no state could pass between them.
    pub(super) async fn settle(
        &self,
        policy: StatePolicy,
        assigners: &AssignerClient,
    ) -> Result<(), UserError> {
        let has_store = policy.has_store();
        let first = async || {
            let store = if has_store { Some(self.open_store(assigners).await?) } else { None };
            Ok::<_, UserError>(SettledState { policy, store })
        };
        let settled = self.settled.get_or_try_init(first).await?;
        if settled.policy.has_store() == has_store {
            return Ok(());
        }
        let change = if has_store { "gained" } else { "lost" };
        Err(UserError::new(format!("the server's hook has {change} the handlers GET and PUT"))
            .because("the gate chose how to keep state when its first server started")
            .try_this("restart the gates instead. If the server saves its own state, give them --state own"))
    }

    async fn open_store(&self, assigners: &AssignerClient) -> Result<Database, UserError> {
        let failure = || UserError::new("the gate cannot use its store");
        let AssignerClient { addresses, connector, .. } = assigners;
        let store = open_job_store(&store_url()?, &self.job, addresses, connector).await;
        let store = store.map_err(|error| failure().because(error))?;
        let address = self.address.as_str().parse();
        if store.is_local() && !address.is_ok_and(|it: SocketAddr| it.ip().is_loopback()) {
            return Err(failure()
                .because("tasks on other hosts cannot share an SQLite file")
                .try_this("use PostgreSQL, or give --gate an address on loopback"));
        }
        Ok(store)
    }

    /// Serves callers, until the port fails. Without a listener, the gate has one at `address` only
    /// while it has a session.
    pub(crate) async fn serve(
        &self,
        listener: Option<TcpListener>,
        address: SocketAddr,
    ) -> UserError {
        let port = Arc::clone(&self.port);
        let Err(error) = match listener {
            Some(listener) => port.serve(listener).await,
            None => port.serve_while_registered(address).await,
        };
        error
    }
}

fn store_url() -> Result<String, UserError> {
    let failure = UserError::new("the gate needs a store for its server's state");
    match url_from_env() {
        Ok(url) => Ok(url),
        Err(Error::NoUrl) => Err(failure
            .because("MANDOLINE_STORE is not set, so a crash or a stop would lose that state")
            .try_this("set it to a URL such as postgres://USER:PASSWORD@HOST/DATABASE. To keep the state only in memory, give the gate --carry, or write `carry: true` in its service file")),
        Err(error) => Err(failure.because(error)),
    }
}
