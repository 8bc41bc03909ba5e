//! The state of a worker, which serves the requests of one core, and the configuration as prepared
//! for it. A request keeps the one with which it began, even after a reload.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use http::Version;
use http::header::HeaderValue;
use http::request::Parts;
use mandoline::Clerk;
use mandoline::http::key::KeyFrom;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_plumbing::log_throttle::LogThrottle;
use mandoline_upstream::llm::job::LlmJob;
use mandoline_upstream::transport::UpstreamTransport;
use rand::SeedableRng;
use rand_xoshiro::SplitMix64;

use crate::active_config::ActiveConfig;
use crate::config::headers::TemplateValue;
use crate::config::route::{RouteConfig, RouteOptions};
use crate::config::route_table::NoMatch;
use crate::config::script::ScriptStage;
use crate::hold::active_pauses::ActivePauses;
use crate::hold::owner_queue::OwnerQueue;
use crate::hold::pause_registry::PauseRegistry;
use crate::hold::worker_queues::{BoundedQueue, WorkerQueues};
use crate::identity::auth_method::RouteAuth;
use crate::identity::callers::KnownCallers;
use crate::limits::tables::LimitTables;
use crate::lookup::Lookup;
use crate::messages::buffer_pool::BufferPool;
use crate::messages::byte_budget::ByteBudget;
use crate::messages::date::DateHeader;
use crate::messages::deadline::DeadlinePool;
use crate::messages::write_batch::WriteBatch;
use crate::metrics::counters::{CounterId, Counters, RouteCounters};
use crate::response_cache::ResponseCache;
use crate::script::RouteScript;
use crate::script::counts::SharedCounts;
use crate::session_loads::SessionLoads;
use crate::upstreams::pool::ConnectionPool;
use crate::upstreams::target::OwnerLookup;

/// The configuration as prepared for one worker.
pub(crate) struct WorkerSetup {
    pub(crate) config: Arc<ActiveConfig>,
    routes: Vec<Rc<RouteSetup>>,
    jobs: BTreeMap<JobName, Rc<WorkerJob>>,
    pub(crate) callers: KnownCallers,
}

/// A route as prepared for one worker.
pub(crate) struct RouteSetup {
    /// The job or pool that it leads to.
    pub(crate) job: Rc<WorkerJob>,
    pub(crate) lookup: Option<Lookup>,
    pub(crate) script: Option<Rc<RouteScript>>,
    pub(crate) auth: Option<RouteAuth>,
    /// The cache that may answer its requests.
    pub(crate) cache: Option<ResponseCache>,
    pub(crate) counters: Arc<RouteCounters>,
    /// True if it leads to model servers.
    pub(crate) is_llm: bool,
    /// The time until a task begins its response.
    pub(crate) response_timeout: Duration,
    config: Arc<ActiveConfig>,
    /// The route's index in the configuration.
    index: usize,
}

impl RouteSetup {
    /// Returns what the configuration says about it.
    pub(crate) fn config(&self) -> &RouteConfig {
        &self.config.routes[self.index]
    }

    /// Returns what the configuration says about its requests and responses.
    pub(crate) fn options(&self) -> &RouteOptions {
        &self.config().options
    }

    /// Returns the source of the key. Requests to a pool have none.
    pub(crate) fn key(&self) -> Option<&KeyFrom> {
        self.config().to.key()
    }

    /// Returns the script if it acts at this stage.
    pub(crate) fn script_at(&self, stage: ScriptStage) -> Option<&Rc<RouteScript>> {
        self.script.as_ref().filter(|script| script.acts_at(stage))
    }

    /// Returns true if a header rule uses this value.
    pub(crate) fn uses(&self, value: TemplateValue) -> bool {
        let RouteOptions { request, response, .. } = self.options();
        request.iter().chain(response).any(|rules| rules.uses(value))
    }
}

/// The key to look up in a pool, where each server serves all keys.
pub(crate) const ANY_KEY: SliceKey = SliceKey(0);

impl WorkerSetup {
    /// Prepares a configuration. Unchanged jobs are taken from `before`, with their requests in
    /// progress.
    pub(crate) fn new(
        config: Arc<ActiveConfig>,
        before: Option<&Self>,
        queues: &Rc<WorkerQueues>,
    ) -> Self {
        let services = &config.services;
        let jobs = config.jobs.iter().map(|(name, transport)| {
            let clerk = &services.clerks[name];
            let known = before.and_then(|before| before.jobs.get(name));
            let known = known.filter(|job| job.matches(&config, clerk, transport));
            let fresh = || Rc::new(WorkerJob::new(&config, clerk, transport, queues));
            (name.clone(), known.map_or_else(fresh, Rc::clone))
        });
        let jobs: BTreeMap<JobName, Rc<WorkerJob>> = jobs.collect();
        let mut scripts: Vec<Rc<RouteScript>> = Vec::new();
        let routes = config.routes.iter().enumerate().map(|(index, route)| {
            let job = jobs.get(route.to.job()).expect("the configuration was checked");
            let script = route.script.as_ref().map(|script| {
                // Routes with the same script share its state.
                if let Some(known) = scripts.iter().find(|known| known.config == *script) {
                    return Rc::clone(known);
                }
                let loaded = Rc::new(RouteScript::load(script, config.limits.script()));
                scripts.push(Rc::clone(&loaded));
                loaded
            });
            Rc::new(RouteSetup {
                job: Rc::clone(job),
                lookup: route.lookup.as_ref().map(|name| services.lookups[name].clone()),
                script,
                auth: route.auth.as_ref().map(|accepted| services.auth(accepted)),
                cache: services.cache.clone().filter(|_| route.options.cache),
                counters: queues.counters.route(&route.name),
                is_llm: route.is_llm(),
                response_timeout: route.response_timeout(config.timeouts.response),
                config: Arc::clone(&config),
                index,
            })
        });
        let routes = routes.collect();
        Self { config, routes, jobs, callers: KnownCallers::default() }
    }

    /// Returns new and changed jobs compared to `other`.
    pub(crate) fn jobs_not_in<'a>(
        &'a self,
        other: Option<&'a Self>,
    ) -> impl Iterator<Item = &'a Rc<WorkerJob>> {
        let is_in_other = move |job: &Rc<WorkerJob>| {
            other.is_some_and(|other| other.jobs.values().any(|theirs| Rc::ptr_eq(job, theirs)))
        };
        self.jobs.values().filter(move |job| !is_in_other(job))
    }

    /// Returns a job by its name. A pool is none.
    pub(crate) fn job(&self, name: &str) -> Option<&Rc<WorkerJob>> {
        let (name, job) = self.jobs.iter().find(|(job, _)| job.as_str() == name)?;
        (!self.config.services.pools.contains_key(name)).then_some(job)
    }

    /// Finds the route of a request.
    pub(crate) fn route(
        &self,
        head: &Parts,
        host: Option<&str>,
    ) -> Result<&Rc<RouteSetup>, NoMatch> {
        Ok(&self.routes[self.config.table().find(head, host)?])
    }
}

/// The state of one job in one worker.
pub(crate) struct WorkerJob {
    pub(crate) name: Rc<JobName>,

    pub(crate) owners: OwnerLookup,
    /// The requests waiting for an owner of their key.
    pub(crate) owner_queue: Rc<OwnerQueue>,
    pub(crate) session_loads: SessionLoads,
    /// Its tasks as model servers, from the first request to a model on.
    llm: OnceCell<Arc<LlmJob>>,
}

impl WorkerJob {
    pub(crate) fn new(
        config: &ActiveConfig,
        clerk: &Clerk,
        transport: &UpstreamTransport,
        queues: &Rc<WorkerQueues>,
    ) -> Self {
        let owners = OwnerLookup::new(clerk, config.services.gateways.clone(), transport.clone());
        let queue = OwnerQueue::new(clerk.clone(), config.timeouts.hold, queues);
        let name = Rc::new(clerk.job().clone());
        let session_loads = SessionLoads::default();
        Self { name, owners, owner_queue: Rc::new(queue), session_loads, llm: OnceCell::new() }
    }

    /// Returns what all workers know of its tasks as model servers.
    pub(crate) fn llm(&self, config: &ActiveConfig, counters: &Arc<Counters>) -> Arc<LlmJob> {
        let OwnerLookup { clerk, transport, .. } = &self.owners;
        let job = self.llm.get_or_init(|| {
            let counters = Arc::clone(counters);
            // The pages are read on this thread, which alone may write these counters.
            let on_bad_page = move || counters.count(CounterId::BadLoadReports);
            config.services.llm.job(clerk, transport.tls.clone(), on_bad_page)
        });
        Arc::clone(job)
    }

    /// Returns true if the job has these settings, so that it can survive a reload.
    pub(crate) fn matches(
        &self,
        config: &ActiveConfig,
        clerk: &Clerk,
        transport: &UpstreamTransport,
    ) -> bool {
        let same_gateways = match (&self.owners.gateways, &config.services.gateways) {
            (None, None) => true,
            (Some(own), Some(other)) => own.is(other),
            _ => false,
        };
        same_gateways && *transport == *self.owners.transport && self.owners.clerk.is(clerk)
    }
}

impl Drop for WorkerJob {
    fn drop(&mut self) {
        // Each waiting request holds a reference to the job, so none is left.
        self.owner_queue.retire();
    }
}

/// The state that belongs to a single core.
pub(crate) struct Worker {
    setup: RefCell<Rc<WorkerSetup>>,
    queues: Rc<WorkerQueues>,
    /// The pauses that the worker applies.
    pub(crate) pauses: Rc<ActivePauses>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) pool: ConnectionPool,
    /// The memory for request bodies kept for retries.
    pub(crate) replay_budget: Rc<ByteBudget>,
    /// The memory for request bodies that contain the key.
    pub(crate) key_body_budget: Rc<ByteBudget>,
    /// Held while another thread decompresses or parses a long body for this worker.
    pub(crate) long_body_turn: Arc<tokio::sync::Mutex<()>>,
    /// The number of tunnels of all workers.
    pub(crate) tunnels: Arc<AtomicUsize>,
    /// The numbers that scripts of all workers count together.
    pub(crate) counts: Arc<SharedCounts>,
    /// What clients have used of the shield's limits, over all workers.
    pub(crate) limits: Arc<LimitTables>,
    /// The requests that wait for some seconds.
    pub(crate) timed_holds: BoundedQueue<()>,
    /// True once the proxy is stopping, so that each connection closes after its next response.
    pub(crate) stopping: Cell<bool>,
    /// Selects the requests to log and trace, and makes request IDs.
    pub(crate) prng: RefCell<SplitMix64>,
    /// The proxy's name in `Via`.
    pub(crate) pseudonym: String,
    /// Limits the log lines about gateways that reject requests.
    pub(crate) gateway_log_throttle: LogThrottle,
    /// Limits the log lines about invalid costs in responses.
    pub(crate) cost_log_throttle: LogThrottle,
    /// The buffers for clients' connections that have something to read.
    pub(crate) buffers: Rc<BufferPool>,
    /// The short messages that wait to be written together.
    pub(crate) writes: Rc<WriteBatch>,
    /// The deadlines of tasks' responses.
    pub(crate) deadlines: DeadlinePool,
    /// The `Date` header of responses.
    pub(crate) date: DateHeader,
    /// The entries of `Via` for HTTP/1.0, 1.1 and 2.
    via: [HeaderValue; 3],
}

impl Worker {
    /// Creates a worker that does nothing yet.
    pub(crate) fn new(
        config: Arc<ActiveConfig>,
        counters: Arc<Counters>,
        pauses: Arc<PauseRegistry>,
        tunnels: Arc<AtomicUsize>,
        counts: Arc<SharedCounts>,
    ) -> Self {
        let pseudonym = format!("mandoline-{}", config.id);
        let via = |version: &str| {
            HeaderValue::try_from(format!("{version} {pseudonym}"))
                .expect("a proxy's name fits a header")
        };
        let queues = Rc::new(WorkerQueues::new(pauses, Arc::clone(&counters)));
        let flags = config.services.flags.clone();
        // The standard library's hasher is the one source of randomness that needs no dependency.
        let seed = RandomState::new().hash_one(std::thread::current().id());
        let writes = Rc::default();
        Self {
            pauses: Rc::new(ActivePauses::new(Rc::clone(&queues), flags)),
            pool: ConnectionPool::new(
                config.timeouts,
                config.limits,
                Arc::clone(&counters),
                Rc::clone(&writes),
            ),
            replay_budget: Rc::new(ByteBudget::new(config.limits.replay_bytes)),
            key_body_budget: Rc::new(ByteBudget::new(config.limits.key_bytes)),
            long_body_turn: Arc::default(),
            tunnels,
            counts,
            limits: Arc::clone(&config.services.limits),
            timed_holds: BoundedQueue::new(Rc::clone(&queues), None, Rc::default()),
            stopping: Cell::new(false),
            prng: RefCell::new(SplitMix64::seed_from_u64(seed)),
            gateway_log_throttle: LogThrottle::default(),
            cost_log_throttle: LogThrottle::default(),
            buffers: Rc::default(),
            writes,
            deadlines: DeadlinePool::default(),
            date: DateHeader::default(),
            via: ["1.0", "1.1", "2"].map(via),
            pseudonym,
            setup: RefCell::new(Rc::new(WorkerSetup::new(config, None, &queues))),
            queues,
            counters,
        }
    }

    /// Starts the background tasks. Call this on the worker's own thread.
    pub(crate) fn start(&self) {
        self.start_jobs(&self.setup(), None);
        let pauses = Rc::clone(&self.pauses);
        self.pool.spawn(async move { pauses.run().await });
        self.pool.spawn(Rc::clone(&self.writes).run());
    }

    /// Returns the settings in force.
    pub(crate) fn setup(&self) -> Rc<WorkerSetup> {
        Rc::clone(&self.setup.borrow())
    }

    /// Applies another configuration. Requests in progress keep the old one.
    pub(crate) fn reload(&self, config: Arc<ActiveConfig>) {
        let before = self.setup();
        self.pool.set(config.timeouts, config.limits);
        self.queues.registry.set_limits(config.limits);
        self.pauses.follow(config.services.flags.clone());
        let old_limits = before.config.limits;
        let new_limits = config.limits;
        self.replay_budget.resize(old_limits.replay_bytes, new_limits.replay_bytes);
        self.key_body_budget.resize(old_limits.key_bytes, new_limits.key_bytes);
        let setup = Rc::new(WorkerSetup::new(config, Some(&before), &self.queues));
        self.start_jobs(&setup, Some(&before));
        self.counters.keep_routes(setup.config.routes.iter().map(|route| &*route.name));
        self.setup.replace(setup);
    }

    /// Starts the background task of each new job. It runs while any request uses the job, even
    /// after another reload.
    fn start_jobs(&self, setup: &WorkerSetup, before: Option<&WorkerSetup>) {
        for job in setup.jobs_not_in(before) {
            let queue = Rc::clone(&job.owner_queue);
            let cuts = self.pool.cuts();
            self.pool.spawn(async move { queue.run(cuts).await });
        }
    }

    /// Returns true while any worker holds requests.
    pub(crate) fn holds_requests(&self) -> bool {
        self.queues.registry.capacity.requests() > 0
    }

    /// Returns the `Via` entry for a message received with `version`.
    pub(crate) fn via(&self, version: Version) -> HeaderValue {
        let [http_10, http_11, http_2] = &self.via;
        match version {
            Version::HTTP_10 => http_10.clone(),
            Version::HTTP_2 => http_2.clone(),
            _ => http_11.clone(),
        }
    }
}
