//! The services of a proxy: the clerks of its jobs, its pools and lookups, its source of flags, the
//! writers of its log and traces. A part stays the same over reloads while its configuration does.

pub mod server_pools;
pub mod assigners;
pub mod trace_export;
pub(crate) mod key_set_client;
mod purge_client;
pub mod auth_client;
pub mod limit_exchange;
pub mod plan;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mandoline::Hub;
use mandoline::clerk::Clerk;
use mandoline::documents::Documents;
use mandoline::gateways::{Gateway, Gateways, Region};
use mandoline_control_port::access_config::{AccessConfig, connector};
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb::limits_server::LimitsServer;
use mandoline_upstream::llm::job::LlmJobs;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::access_log::writer::{LogOutput, LogWriter};
use crate::active_config::RunningServices;
use crate::config::id::ProxyId;
use crate::identity::auth_method::{AuthService, TokenKeys};
use crate::limits::tables::LimitTables;
use crate::lookup::{Lookup, LookupLimits};
use crate::pause_reporter::PauseReporter;
use crate::response_cache::{CacheLimits, ResponseCache};
use crate::services::assigners::{ClerkConfig, FlagsClient, FlagsConfig};
use crate::services::auth_client::AuthServiceConfig;
use crate::services::limit_exchange::{LimitLender, LimitSharing};
use crate::services::plan::{KeysAddress, ProofPlan, ServicePlan};
use crate::services::server_pools::{PoolConfig, ServerPool};
use crate::services::trace_export::CollectorUrl;
use crate::tables::LookupTable;
use crate::trace::{SpanQueue, TraceConfig};

/// The services of a proxy.
pub struct ProxyServices {
    /// How it connects to assigners. The clerks share its connections.
    connector: Connector,
    /// Serves processes that watch through this proxy, if they may.
    hub: Option<Hub>,
    /// The name of the proxy, for the collector of its traces.
    id: ProxyId,
    /// The proxy that obeys the flags, once it runs.
    pauses: Option<PauseReporter>,
    started: StartedServices,
    /// The documents in force.
    documents: Arc<Documents>,
    /// The cache that follows purges, with the documents that it follows.
    purge_follower: Option<PurgeFollower>,
    /// Each client's usage of the limits. It lasts as long as the process.
    limits: Arc<LimitTables>,
    /// The state of model servers. It lasts as long as the process, too.
    llm: Arc<LlmJobs>,
    /// The address at which other proxies reach this one, if they can.
    peer_address: Option<SocketAddr>,
    /// The task that shares limits, with the settings that it started from. It ends once other
    /// proxies own this one's slices.
    sharing: Option<(LimitSharing, JoinHandle<()>)>,
    /// Cancelled when the proxy stops.
    stop: CancellationToken,
}

/// A cache that follows purges, and reports those of its tasks.
struct PurgeFollower {
    cache: ResponseCache,
    documents: watch::Receiver<Arc<Documents>>,
    /// The task that applies purges. Dropping the set aborts it.
    _following: JoinSet<()>,
    /// The task that reports purges. It ends once it has sent the remaining ones.
    reports: JoinHandle<()>,
}

/// How long a proxy that stops waits until assigners have the purges of its tasks.
const PURGE_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a proxy that stops waits until the others know that its requests have ended.
const SLOT_RETURN_TIMEOUT: Duration = Duration::from_millis(200);

/// Services by name, each with the configuration that it was started from.
type ServiceMap<N, C, S> = BTreeMap<N, (C, S)>;

/// The services of one configuration. A service ends when its last handle is dropped.
#[derive(Clone, Default)]
pub struct StartedServices {
    clerks: ServiceMap<JobName, ClerkConfig, Clerk>,
    pools: ServiceMap<JobName, PoolConfig, Arc<ServerPool>>,
    gateways: ServiceMap<(), (Region, Vec<Gateway>), Gateways>,
    flags: ServiceMap<(), FlagsConfig, Arc<FlagsClient>>,
    log: ServiceMap<(), LogOutput, LogWriter>,
    spans: ServiceMap<(), CollectorUrl, SpanQueue>,
    lookups: ServiceMap<Box<str>, (LookupTable, LookupLimits), Lookup>,
    cache: ServiceMap<(), CacheLimits, ResponseCache>,
    /// By address and TLS, since several methods may trust one issuer.
    token_keys: ServiceMap<String, KeysAddress, TokenKeys>,
    auth_services: ServiceMap<Arc<str>, AuthServiceConfig, AuthService>,
    sharing: Option<LimitSharing>,
}

/// Returns a service for each configuration: the one that runs already, or a new one.
fn start<N: Ord, C: Clone + PartialEq, S: Clone>(
    wanted: impl IntoIterator<Item = (N, C)>,
    running: &ServiceMap<N, C, S>,
    start: impl Fn(&N, &C) -> Result<S, UserError>,
) -> Result<ServiceMap<N, C, S>, UserError> {
    let all = wanted.into_iter().map(|(name, config)| {
        let known = running.get(&name).filter(|(known, _)| *known == config);
        let service = match known {
            Some((_, service)) => service.clone(),
            None => start(&name, &config)?,
        };
        Ok((name, (config, service)))
    });
    all.collect()
}

/// Gives a part of the configuration that exists at most once the name that `start` needs.
fn single<C: Clone>(config: Option<&C>) -> Option<((), C)> {
    config.map(|config| ((), config.clone()))
}

/// Returns a service that exists at most once.
fn only<C, S: Clone>(started: &ServiceMap<(), C, S>) -> Option<S> {
    started.get(&()).map(|(_, service)| service.clone())
}

impl ProxyServices {
    /// Starts with nothing running. Peers that watch through this proxy are served from `hub`.
    pub fn new(access: AccessConfig, hub: Option<Hub>, id: ProxyId) -> Self {
        Self {
            connector: connector(&access),
            hub,
            id,
            pauses: None,
            started: Default::default(),
            documents: Default::default(),
            purge_follower: None,
            limits: Default::default(),
            llm: Default::default(),
            peer_address: None,
            sharing: None,
            stop: Default::default(),
        }
    }

    /// Lets other proxies reach this one, until `stop`.
    #[must_use]
    pub fn with_peers(self, listen: Option<SocketAddr>, stop: &CancellationToken) -> Self {
        Self { peer_address: listen, stop: stop.clone(), ..self }
    }

    /// Starts the services of a plan that do not run yet. All others keep running until `adopt`.
    pub fn start(
        &self,
        plan: &ServicePlan,
    ) -> Result<(StartedServices, RunningServices), UserError> {
        if let (Some((sharing, _)), Some(next)) = (&self.sharing, &plan.sharing) {
            sharing.check_reload(next)?;
        }

        let running = &self.started;
        let methods = || plan.auth.iter().map(|(name, method)| (name.clone(), &method.proof));
        let issuers = methods().filter_map(|(_, proof)| match proof {
            ProofPlan::TokenOf(_, from) => Some((issuer(from), from.clone())),
            _ => None,
        });
        let auth_services = methods().filter_map(|(name, proof)| match proof {
            ProofPlan::Service(config) => Some((name, config.clone())),
            _ => None,
        });
        let next = StartedServices {
            clerks: start(plan.clerks.clone(), &running.clerks, |_, config| {
                config.start(&self.connector, self.hub.as_ref())
            })?,
            pools: start(plan.pools.clone(), &running.pools, |name, config| {
                ServerPool::start(name, config).map(Arc::new)
            })?,
            gateways: start(single(plan.gateways.as_ref()), &running.gateways, |_, known| {
                plan::gateways(known)
            })?,
            flags: self.follow(&plan.flags)?,
            log: start(single(plan.log.as_ref()), &running.log, |_, output| {
                LogWriter::open(output.clone()).map_err(|error| {
                    UserError::new(format!("the access log {output} cannot be opened"))
                        .because(error)
                })
            })?,
            spans: start(
                single(plan.traces.as_ref().map(|(to, _)| to)),
                &running.spans,
                |_, collector| Ok(trace_export::start(collector, self.id.to_string())),
            )?,
            lookups: start(plan.lookups.clone(), &running.lookups, |name, (table, limits)| {
                let started = table.clone().start(name, *limits);
                started
                    .map_err(|error| UserError::new("the lookup did not start").caused_by(&error))
            })?,
            cache: start(single(plan.cache.as_ref()), &running.cache, |_, limits| {
                Ok(ResponseCache::new(*limits))
            })?,
            token_keys: start(issuers, &running.token_keys, |_, (url, tls)| {
                Ok(key_set_client::start(url.clone(), tls.clone()))
            })?,
            auth_services: start(auth_services, &running.auth_services, |_, config| {
                auth_client::start(config)
            })?,
            sharing: plan.sharing.clone(),
        };
        let services = self.services(plan, &next);
        Ok((next, services))
    }

    /// Returns the handles for the workers.
    fn services(&self, plan: &ServicePlan, started: &StartedServices) -> RunningServices {
        let clerks = started.clerks.values().map(|(_, clerk)| clerk.clone());
        let mut services = RunningServices::new(clerks);
        for (name, (_, pool)) in &started.pools {
            pool.add_to(name, &mut services);
        }
        let lookups = started.lookups.iter();
        services.lookups = lookups.map(|(name, (_, one))| (name.clone(), one.clone())).collect();
        let method = |(name, plan): (&Arc<str>, &plan::AuthPlan)| {
            let keys = |from: &KeysAddress| started.token_keys[&issuer(from)].1.clone();
            let service = |_: &_| started.auth_services[name].1.clone();
            (name.clone(), plan.method(name, keys, service))
        };
        services.auth = plan.auth.iter().map(method).collect();
        services.gateways = only(&started.gateways);
        if let Some(following) = only(&started.flags) {
            services.flags = following.follower.flags();
        }
        services.log = only(&started.log);
        let trace_share = plan.traces.as_ref().map(|(_, share)| *share);
        services.traces =
            only(&started.spans).zip(trace_share).map(|(sink, share)| TraceConfig { share, sink });
        services.limits = Arc::clone(&self.limits);
        services.llm = Arc::clone(&self.llm);
        services.cache = only(&started.cache);
        services
    }

    /// Switches to these services, and drops the previous ones.
    pub fn adopt(&mut self, started: StartedServices) {
        self.started = started;
        self.follow_purges();
        if let (Some(listen), Some(sharing), None) =
            (self.peer_address, &self.started.sharing, &self.sharing)
        {
            let connector = self.connector.clone();
            let limits = Arc::clone(&self.limits);
            let run = sharing.clone().run(listen, connector, limits, self.stop.clone());
            self.sharing = Some((sharing.clone(), tokio::spawn(run)));
        }
    }

    /// Follows the flags and documents before the rest of the configuration is known.
    pub fn follow_flags(&mut self, config: &FlagsConfig) -> Result<(), UserError> {
        self.started.flags = self.follow(config)?;
        Ok(())
    }

    fn follow(
        &self,
        config: &FlagsConfig,
    ) -> Result<ServiceMap<(), FlagsConfig, Arc<FlagsClient>>, UserError> {
        start(single(Some(config)), &self.started.flags, |_, config| {
            let known = Arc::clone(&self.documents);
            let following = FlagsClient::start(config, known, &self.connector, self.hub.as_ref())?;
            if let Some(pauses) = &self.pauses {
                following.report_pauses(pauses.clone());
            }
            Ok(Arc::new(following))
        })
    }

    /// Sets the documents in force. A new follower continues from them.
    pub fn set_documents(&mut self, documents: Arc<Documents>) {
        self.documents = documents;
    }

    /// Returns the newest documents, and every later version, if the proxy follows them.
    pub fn newest_documents(&self) -> Option<watch::Receiver<Arc<Documents>>> {
        only(&self.started.flags).map(|following| following.follower.documents())
    }

    /// Starts to apply purges to the cache in force.
    fn follow_purges(&mut self) {
        let StartedServices { cache, flags, .. } = &self.started;
        let (Some(cache), Some((config, following))) = (only(cache), flags.get(&())) else {
            self.purge_follower = None;
            return;
        };
        let documents = following.follower.documents();
        let is_followed = |known: &PurgeFollower| {
            known.cache.is(&cache) && known.documents.same_channel(&documents)
        };
        if self.purge_follower.as_ref().is_some_and(is_followed) {
            return;
        }
        let purged_cache = cache.clone();
        let mut newest = documents.clone();
        let assigners = config.assigners.clone();
        let connector = self.connector.clone();
        let reports = tokio::spawn(purge_client::run(cache.own_purges(), assigners, connector));
        let mut following = JoinSet::new();
        following.spawn(async move {
            loop {
                let documents = Arc::clone(&newest.borrow_and_update());
                purged_cache.follow_purges(&documents).await;
                if newest.changed().await.is_err() {
                    return;
                }
            }
        });
        self.purge_follower =
            Some(PurgeFollower { cache, documents, _following: following, reports });
    }

    /// Waits for a moment until the flags are known.
    pub async fn wait_for_flags(&self) {
        if let Some(following) = only(&self.started.flags) {
            following.wait_until_known().await;
        }
    }

    /// Reports the documents whose newest version the proxy cannot use, with the reason for each.
    pub fn report_rejected<'a>(&self, documents: impl IntoIterator<Item = (&'a str, String)>) {
        if let Some(following) = only(&self.started.flags) {
            following.follower.report_rejected(documents);
        }
    }

    /// Reports the pauses of a proxy to the assigners, from now on.
    pub fn report_pauses(&mut self, pauses: PauseReporter) {
        if let Some(following) = only(&self.started.flags) {
            following.report_pauses(pauses.clone());
        }
        self.pauses = Some(pauses);
    }

    /// Stops all services, and notifies the assigners and proxies that would otherwise wait for
    /// this one.
    pub async fn stop(mut self) {
        if let Some(PurgeFollower { cache, reports, .. }) = self.purge_follower {
            // Replacing the queue closes the old one, so its task sends the rest and ends.
            drop(cache.own_purges());
            drop(timeout(PURGE_FLUSH_TIMEOUT, reports).await);
        }
        if let Some((_, sharing)) = self.sharing {
            drop(sharing.await);
            // Otherwise clients that go on with other proxies have fewer slots for a while.
            drop(timeout(SLOT_RETURN_TIMEOUT, self.limits.slots_given_back()).await);
        }
        let following = self.started.flags.remove(&());
        if let Some(following) = following.and_then(|(_, following)| Arc::into_inner(following)) {
            following.stop().await;
        }
    }

    /// Waits until new clerks have an assignment for the jobs that had one before.
    pub async fn wait_for_replacements(
        &self,
        next: &StartedServices,
        max_wait: Duration,
    ) -> Result<(), UserError> {
        let deadline = Instant::now() + max_wait;
        for (job, (config, clerk)) in &next.clerks {
            let known = self.started.clerks.get(job).filter(|(known, _)| known != config);
            let Some((_, known)) = known else { continue };
            if known.assignment().is_some() && timeout_at(deadline, clerk.ready()).await.is_err() {
                return Err(UserError::new(format!(
                    "no assigner of the new configuration has sent the assignment of job {job} within {max_wait:?}"
                ))
                .try_this("check that these assigners answer, then reload again"));
            }
        }
        Ok(())
    }

    /// Returns the clerks of the jobs.
    pub fn clerks(&self) -> Vec<Clerk> {
        self.started.clerks.values().map(|(_, clerk)| clerk.clone()).collect()
    }

    /// Waits until each job has an assignment.
    pub async fn wait_until_ready(&self, max_wait: Duration) -> Result<(), UserError> {
        for (job, (_, clerk)) in &self.started.clerks {
            if timeout(max_wait, clerk.ready()).await.is_err() {
                return Err(UserError::new(format!(
                    "no assigner has sent the assignment of job {job} within {max_wait:?}"
                ))
                .because("the process that serves now goes on")
                .try_this("check that an assigner answers, or give --cache"));
            }
        }
        Ok(())
    }

    /// Returns the service at which other proxies borrow requests of limits.
    pub fn limit_lender(&self) -> LimitsServer<LimitLender> {
        LimitsServer::new(LimitLender(Arc::clone(&self.limits)))
    }
}

/// Returns the name of an issuer's keys.
fn issuer((url, tls): &KeysAddress) -> String {
    format!("{url} {tls:?}")
}
