//! The proxy under test, and its configuration.

use std::num::NonZeroUsize;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use http::header::HeaderName;
use mandoline_upstream::transport::UpstreamTransport;
use tokio_util::sync::CancellationToken;

use crate::active_config::{ActiveConfig, RunningServices};
use crate::config::auth::AcceptedAuth;
use crate::config::error::ProxyConfigError;
use crate::config::route::RouteDestination;
use crate::config::timeouts::TIMEOUT_MAX;
use crate::config::{CheckedConfig, DebugHeader, ProxyConfig};
use crate::identity::auth_method::AuthMethod;
use crate::lookup::Lookup;
use crate::metrics::stats::ProxyStats;
use crate::proxy::{Proxy, ProxyStartError};
use crate::tests::harness::assignments::Owners;
use crate::tests::harness::client::{RawConnection, talk};

/// A proxy with its assignment.
pub(crate) struct Fixture {
    pub(crate) proxy: Proxy,
    pub(crate) owners: Owners,
}

impl Fixture {
    pub(crate) fn new(owners: Owners) -> Self {
        Self::with(owners, |_| {})
    }

    pub(crate) fn with(owners: Owners, change: impl FnOnce(&mut Setup)) -> Self {
        let mut setup = default_config(&owners);
        change(&mut setup);
        Self::start(owners, setup)
    }

    fn start(owners: Owners, setup: Setup) -> Self {
        let proxy = setup.start().unwrap();
        Self { proxy, owners }
    }

    pub(crate) fn stats(&self) -> ProxyStats {
        self.proxy.totals().stats()
    }

    /// Sends bytes, and reads until the proxy closes the connection.
    pub(crate) async fn talk(&self, request: &str) -> String {
        talk(self.proxy.local_addr(), request.as_bytes()).await
    }

    pub(crate) async fn connect(&self) -> RawConnection {
        RawConnection::connect(self.proxy.local_addr()).await
    }
}

/// A configuration, and the services that a test runs for it.
#[derive(Clone)]
pub(crate) struct Setup {
    config: ProxyConfig,
    pub(crate) services: RunningServices,
}

impl Setup {
    pub(crate) fn start(self) -> Result<Proxy, ProxyStartError> {
        Proxy::start(self.config, self.services, &CancellationToken::new())
    }

    pub(crate) fn check(self) -> Result<CheckedConfig, ProxyConfigError> {
        self.config.check()
    }

    pub(crate) fn active(self) -> ActiveConfig {
        ActiveConfig { config: self.config.check().unwrap(), services: self.services }
    }

    /// Adds a job, and its router.
    pub(crate) fn add_job(&mut self, owners: &Owners) {
        let router = owners.router();
        self.jobs.insert(router.job().clone(), UpstreamTransport::default());
        self.services.clerks.insert(router.job().clone(), router);
    }

    /// Lets the first route translate its keys.
    pub(crate) fn translate(&mut self, lookup: Lookup) {
        self.routes[0].lookup = Some(lookup.name().into());
        self.services.lookups.insert(lookup.name().into(), lookup);
    }

    /// Lets the first route accept these auth methods.
    pub(crate) fn accept(&mut self, methods: impl IntoIterator<Item = AuthMethod>, anyone: bool) {
        let methods: Vec<AuthMethod> = methods.into_iter().collect();
        let names = methods.iter().map(|method| Arc::clone(&method.name)).collect();
        self.routes[0].auth = Some(AcceptedAuth { methods: names, allows_anonymous: anyone });
        let methods = methods.into_iter().map(|method| (Arc::clone(&method.name), method.into()));
        self.services.auth.extend(methods);
    }
}

impl Deref for Setup {
    type Target = ProxyConfig;

    fn deref(&self) -> &ProxyConfig {
        &self.config
    }
}

impl DerefMut for Setup {
    fn deref_mut(&mut self) -> &mut ProxyConfig {
        &mut self.config
    }
}

/// A test's change to the default configuration.
pub(crate) type SetupChange<'a> = Box<dyn FnOnce(&mut Setup) + 'a>;

pub(crate) fn config(owners: &Owners, change: impl FnOnce(&mut Setup)) -> Setup {
    let mut setup = default_config(owners);
    change(&mut setup);
    setup
}

fn default_config(owners: &Owners) -> Setup {
    let listen = "127.0.0.1:0".parse().unwrap();
    let key = "path:1".parse().unwrap();
    let router = owners.router();
    let config = ProxyConfig::new(listen, key, router.job().clone());
    let mut config = Setup { config, services: RunningServices::new([router]) };
    config.workers = NonZeroUsize::MIN;
    config.id = "p1".parse().unwrap();
    // These defaults are so short that a stall of the machine could reach them.
    config.timeouts.connect = TIMEOUT_MAX;
    config.timeouts.idle = TIMEOUT_MAX;
    config
}

/// Sets where the only route finds its key.
pub(crate) fn key_at(config: &mut Setup, source: &str) {
    let RouteDestination::Job { key, .. } = &mut config.routes[0].to else { unreachable!() };
    *key = source.parse().unwrap();
}

/// Lets clients of a network request the debug header.
pub(crate) fn debug(network: &str) -> Option<DebugHeader> {
    let header = HeaderName::from_static("mandoline-explain");
    Some(DebugHeader { networks: vec![network.parse().unwrap()], header })
}
