//! What all servers of a gate share: its options, its port, its secret and its metrics.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use http::uri::Authority;
use mandoline::key_engine::{KeyCounts, PeerGroup, Store};
use mandoline_control_port::access_config::AccessConfig;
use mandoline_core::name::JobName;
use mandoline_core::task::Address;
use mandoline_core::user_error::UserError;
use mandoline_distributor::clock::TokioClock;
use mandoline_proto::task_secret::TaskSecret;
use mandoline_upstream::health_check::HealthCheckSchedule;

use crate::gate::backends::Backends;
use crate::gate::config::GateConfig;
use crate::gate::exposure::check_address;
use crate::gate::listen::GatePort;
use crate::gate::tls::GateTls;

/// The parts of a gate that outlast a reload.
pub(crate) struct GateSetup {
    pub(crate) config: GateConfig,
    pub(super) job: JobName,
    /// The gate's address for callers.
    pub(super) address: Address,
    pub(super) health: HealthCheckSchedule,
    /// The header `Host` of the hook's calls.
    pub(super) host: Option<Authority>,
    pub(super) access: AccessConfig,
    pub(super) port: Arc<GatePort>,
    pub(super) group: PeerGroup,
    pub(super) store: Option<Arc<dyn Store>>,
    /// Proves to the leader that the sessions of all servers are of one process.
    pub(super) secret: TaskSecret,
    pub(crate) counts: Arc<KeyCounts>,
    pub(crate) clock: TokioClock,
}

impl GateSetup {
    pub(crate) async fn new(
        config: GateConfig,
        job: JobName,
        address: Address,
        health: HealthCheckSchedule,
        host: Option<Authority>,
        access: AccessConfig,
    ) -> Result<Self, UserError> {
        if let Some(address) = config.hook_address() {
            check_address("--hook", address)?;
        }
        let name = config.tls_name.as_deref();
        let tls = config.tls.map(|mode| GateTls::new(mode, name, &access)).transpose()?;
        let backends = Arc::new(Backends::new(address.clone()));
        let group = PeerGroup::default();
        let peers = config.state.carries().then(|| group.routes());
        let port = Arc::new(GatePort::new(backends, peers, tls));
        let secret = TaskSecret::random();
        let store = if config.state.has_store() { Some(open_store(&address).await?) } else { None };
        Ok(Self {
            config,
            job,
            address,
            health,
            host,
            access,
            port,
            group,
            store,
            secret,
            counts: Arc::default(),
            clock: TokioClock::start(),
        })
    }

    /// Serves callers, until the port fails.
    pub(crate) async fn serve(&self, listener: TcpListener) -> UserError {
        let failure = UserError::new("the gate cannot accept connections");
        match Arc::clone(&self.port).serve(listener).await {
            Ok(()) => failure,
            Err(error) => failure.because(error),
        }
    }
}

/// Opens the store of a gate that callers reach at this address.
async fn open_store(address: &Address) -> Result<Arc<dyn Store>, UserError> {
    let failure = || UserError::new("the gate cannot use its store");
    let store = mandoline_store::from_env().await.map_err(|error| failure().because(error))?;
    let is_loopback = address.as_str().parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback());
    if store.is_local() && !is_loopback {
        return Err(failure()
            .because("tasks on other hosts cannot share an SQLite file")
            .try_this("use PostgreSQL, or give --gate an address on loopback"));
    }
    Ok(Arc::new(store))
}
