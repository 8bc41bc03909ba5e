//! The configuration in force: its settings, and the services that run for it.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use mandoline::Clerk;
use mandoline::gateways::Gateways;
use mandoline_core::model::name::JobName;
use mandoline_core::proxies::pause_flags::Flags;
use mandoline_upstream::llm::job::LlmJobs;
use tokio::sync::watch;

use crate::access_log::writer::LogWriter;
use crate::config::CheckedConfig;
use crate::config::auth::AcceptedAuth;
use crate::identity::auth_method::{AuthMethod, RouteAuth};
use crate::limits::tables::LimitTables;
use crate::lookup::Lookup;
use crate::metrics::stats::PoolServers;
use crate::request_record::RequestObserver;
use crate::response_cache::ResponseCache;
use crate::trace::TraceConfig;

/// A valid configuration, with its running services.
#[derive(Clone)]
pub struct ActiveConfig {
    /// The settings.
    pub config: CheckedConfig,
    /// The services that the settings need.
    pub services: RunningServices,
}

impl Deref for ActiveConfig {
    type Target = CheckedConfig;

    fn deref(&self) -> &CheckedConfig {
        &self.config
    }
}

/// The services that workers use but do not run. All clones share them.
#[derive(Clone)]
pub struct RunningServices {
    /// The clerks of the jobs and pools, which know the tasks for their keys.
    pub clerks: BTreeMap<JobName, Clerk>,
    /// The servers of those jobs that are fixed pools. Each server serves every key.
    pub pools: BTreeMap<JobName, watch::Receiver<Arc<PoolServers>>>,
    /// The lookups by name: those of the routes, and others that an operator may flush.
    pub lookups: BTreeMap<Box<str>, Lookup>,
    /// The ways for callers to prove who they are, by name.
    pub auth: BTreeMap<Arc<str>, Arc<AuthMethod>>,
    /// The proxy's own region and the gateways of other regions. With `None` requests go directly
    /// to their tasks.
    pub gateways: Option<Gateways>,
    /// The flags that operators set for all proxies, such as pauses.
    pub flags: watch::Receiver<Arc<Flags>>,
    /// A callback for each request that has ended.
    pub observer: Option<RequestObserver>,
    /// The writer of the access log.
    pub log: Option<LogWriter>,
    /// The tracing settings, if requests are traced.
    pub traces: Option<TraceConfig>,
    /// Each client's usage of the limits.
    pub limits: Arc<LimitTables>,
    /// The state of model servers.
    pub llm: Arc<LlmJobs>,
    /// The responses in memory, for routes with a cache.
    pub cache: Option<ResponseCache>,
}

impl RunningServices {
    /// Creates services with only these clerks. The flags stay empty.
    pub fn new(clerks: impl IntoIterator<Item = Clerk>) -> Self {
        Self {
            clerks: clerks.into_iter().map(|one| (one.job().clone(), one)).collect(),
            pools: BTreeMap::new(),
            lookups: BTreeMap::new(),
            auth: BTreeMap::new(),
            gateways: None,
            flags: watch::channel(Arc::default()).1,
            observer: None,
            log: None,
            traces: None,
            limits: Arc::default(),
            llm: Arc::default(),
            cache: None,
        }
    }

    /// Returns the auth methods that a route accepts.
    pub(crate) fn auth(&self, accepted: &AcceptedAuth) -> RouteAuth {
        let AcceptedAuth { methods, allows_anonymous } = accepted;
        let methods = methods.iter().map(|name| Arc::clone(&self.auth[name])).collect();
        RouteAuth { methods, allows_anonymous: *allows_anonymous }
    }
}
