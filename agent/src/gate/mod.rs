//! The gate: callers reach the server through the agent, which holds the lease.
//!
//! So a server of any language can own keys exclusively. `admission` lets a request in, `forward`
//! sends it to the server, and `reply` with `answer` or `socket` lets the response out while the
//! key is owned. With a store, `held_output` makes the response wait until the key's state is
//! saved.
//!
//! The library's key engine decides when the server has to export, import or evict a key, and calls
//! `handlers`. During a reload, several servers share the gate's port: see `backends`. With
//! `--backhaul`, a request for another task's key goes on to that task.

mod key_headers;
mod transport;
pub(crate) mod server_address;
pub(crate) mod hook;
pub(crate) mod tls;
pub(crate) mod config;
mod exposure;
pub(crate) mod state;
mod silence;
mod workers;
mod alarm_header;
mod inline_state;
mod marks;
mod response_versions;
mod state_body;
mod traces;
mod handlers;
pub(crate) mod contract;
mod server_keys;
mod ringing;
mod head;
mod live_keys;
mod held_output;
mod error;
mod caller_link;
mod callers;
mod request_kind;
mod admission;
mod upload;
mod answer;
mod socket;
mod reply;
mod forward;
mod backends;
mod backhaul;
mod respond;
mod listen;
pub(crate) mod setup;
pub(crate) mod succession;
pub(crate) mod trial;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::OptionFuture;
use mandoline::key_engine::{
    CarryConfig, EngineConfig, KeyEngine, KeyLimit, ServerState, Store as _, TaskStatus,
    UnloadReason, WallClock,
};
use mandoline::slicelet::{Builder, Health, StartError};
use mandoline::{Slice, Slicelet};
use mandoline_cli_support::assigner_client::AssignerClient;
use mandoline_core::model::request_tls::RequestTls;
use mandoline_core::model::user_error::UserError;
use mandoline_core::owner::finishing::OwnerHealth;
use mandoline_upstream::health_check::{CheckFailure, HealthCheck};
use mandoline_upstream::transport::Endpoint;
use tokio::runtime::Handle;
use tokio::sync::SetOnce;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::child::tree::ProcessTree;
use crate::gate::admission::AdmissionRules;
use crate::gate::backends::Backend;
use crate::gate::config::{GateConfig, GateLimits, check_can_expire};
use crate::gate::contract::{Unfit, check_handlers, check_marker, has_handlers};
use crate::gate::exposure::{check_address, check_is_private};
use crate::gate::forward::ServerClient;
use crate::gate::handlers::Handlers;
use crate::gate::hook::{FAILING_FOR, Hook};
use crate::gate::live_keys::LiveKeys;
use crate::gate::server_address::ServerAddress;
use crate::gate::server_keys::ServerKeys;
use crate::gate::setup::{GateSetup, SettledState};
use crate::gate::silence::SilenceWatch;
use crate::gate::state::{GateState, Standing};
use crate::gate::tls::{TlsMode, peer_connector};
use crate::gate::workers::{refuse_several_workers, watch_replacements, watch_workers};
use crate::state_policy::StatePolicy;
use crate::task_config::RESPONSE_TIMEOUT;

/// The time for callers to read what the gate has buffered, which is at most a few hundred KiB.
const LAST_READS_TIMEOUT: Duration = Duration::from_secs(5);
/// Each key costs a GET and a PUT. On two busy cores, a drain moves about a thousand a second.
const MOVE_TIME_PER_KEY: Duration = Duration::from_millis(1);
/// An unhealthy server that has sent nothing for this long keeps no live keys. Shorter silences may
/// be a pause of its garbage collector.
const SILENT_AFTER: Duration = Duration::from_secs(10);

/// The gate of one server. Clones share it.
#[derive(Clone)]
pub(crate) struct Gate {
    setup: Arc<GateSetup>,
    server: ServerAddress,
    backend: Arc<Backend>,
    silence: Arc<SilenceWatch>,
    stop_began: Arc<OnceLock<Instant>>,
}

impl Gate {
    /// Makes a gate that admits nothing yet. `reload` is 0 for the first server.
    pub(crate) fn new(
        setup: Arc<GateSetup>,
        server: ServerAddress,
        reload: u64,
    ) -> Result<Self, UserError> {
        if let Some(address) = server.endpoint.address() {
            check_address("--for", address)?;
        }
        let GateSetup { config, address, health, counts, clock, .. } = &*setup;
        let state = Arc::new(GateState::new(Arc::clone(counts), *clock));
        let handlers = config.state.hook().map(|target| {
            let hook = Hook::new(target.clone(), &server, config.host_header.clone());
            Arc::new(Handlers::new(hook, Arc::clone(&state)))
        });
        let backend = Arc::new(Backend {
            reload,
            rules: AdmissionRules {
                key: config.key.clone(),
                address: address.clone(),
                state,
                handlers,
                keys: SetOnce::new(),
                live_keys: LiveKeys::new(&config.state, config.limits),
            },
            client: ServerClient::new(&server, config),
            unanswered: Mutex::default(),
        });
        let silence = Arc::new(SilenceWatch::new(server.endpoint.clone(), health.clone()));
        let gate = Self { setup, server, backend, silence, stop_began: Arc::default() };
        gate.make_engine();
        Ok(gate)
    }

    /// Lets the port give requests to this server.
    pub(crate) fn join_port(&self) {
        self.setup.port.backends().add(Arc::clone(&self.backend));
    }

    /// Takes a server that has ended off the port.
    pub(crate) fn leave_port(&self) {
        self.setup.port.backends().remove(self.reload());
        self.task().note_loaded_keys(0);
        self.server.folder.iter().for_each(|folder| folder.remove());
    }

    /// Watches the server and calls its hook, until the server has ended.
    pub(crate) async fn run(&self, tree: ProcessTree, server_ended: &CancellationToken) {
        let keys = async {
            let keys = self.backend.rules.keys.wait().await;
            let engine = &keys.engine;
            let alarms = Box::pin(engine.run_alarms(|key| keys.ring(key)));
            let watch = || watch_replacements(tree, self.server(), self.state(), engine);
            tokio::join!(engine.run(), alarms, OptionFuture::from(engine.carries().then(watch)))
        };
        let silence = self.silence.run(self.state(), self.hook());
        let workers = watch_workers(tree, self.server(), self.state());
        let all = Box::pin(async { tokio::join!(keys, silence, workers) });
        server_ended.run_until_cancelled(all).await;
        self.note_server_end();
    }

    /// Tries the hook, because a server whose hook does not work must get no keys. `tree` has the
    /// server's processes, if it has to have only one worker.
    pub(crate) async fn try_hook(
        &self,
        tree: Option<ProcessTree>,
        assigners: &AssignerClient,
    ) -> Result<(), Unfit> {
        let rules = &self.backend.rules;
        let Some(handlers) = &rules.handlers else { return Ok(self.try_request().await?) };
        handlers.hook.call(UnloadReason::Lost, &[]).await.map_err(|error| error.why)?;
        let policy = self.find_policy(handlers).await;

        // Several workers also fail the checks of the handlers at random, so they are the cause to
        // name.
        if let Some(tree) = tree {
            refuse_several_workers(tree, self.server()).await.map_err(Unfit::Refused)?;
        }
        let policy = policy?;
        if self.setup.config.limits.lifetime.is_some() {
            check_can_expire("--expire-after", &policy).map_err(Unfit::Refused)?;
        }
        check_marker(handlers, policy.carries()).await?;
        self.setup.settle(policy, assigners).await.map_err(Unfit::Refused)?;
        self.make_engine();
        if handlers.has_alarms() {
            self.enable_alarms().map_err(Unfit::Refused)?;
        }
        Ok(())
    }

    fn enable_alarms(&self) -> Result<(), UserError> {
        let store = self.setup.settled().and_then(|settled| settled.store.as_ref());
        if store.is_some_and(|store| !store.takes_alarms()) {
            return Err(UserError::new(
                "the server has alarms or request ids, and the store has no place for them",
            )
            .try_this("run `mandoline store upgrade`"));
        }
        self.engine().inspect(|engine| engine.enable_alarms(WallClock::default()));
        Ok(())
    }

    /// Makes the engine of a server with a hook, once the gate's policy is settled.
    fn make_engine(&self) {
        let AdmissionRules { handlers, keys, state, .. } = &self.backend.rules;
        if let (Some(handlers), Some(settled), None) = (handlers, self.setup.settled(), keys.get())
        {
            if settled.store.is_some() {
                handlers.versions.enable();
            }
            let config = engine_config(&self.setup, settled);
            let engine = KeyEngine::new(Arc::clone(handlers) as _, Arc::clone(&state.task), config);
            drop(keys.set(ServerKeys::new(engine, Arc::clone(handlers), settled.policy.sockets())));
        }
    }

    /// Returns the policy for this server, and checks the handlers that the policy needs.
    async fn find_policy(&self, handlers: &Handlers) -> Result<StatePolicy, Unfit> {
        let policy = match &self.setup.config.state {
            // The server is recovering from a failure, and its kind is known.
            _ if self.state().was_registered.load(Ordering::Relaxed) => self.policy().clone(),
            StatePolicy::ByHook(hook) => match has_handlers(handlers).await? {
                true => StatePolicy::Stored(hook.clone()),
                false => StatePolicy::SelfSaved(Some(hook.clone())),
            },
            given => given.clone(),
        };
        if policy.carries() {
            check_handlers(handlers).await?;
        }
        Ok(policy)
    }

    /// Demands any response of a reload's new server, if no other check does. The kernel accepts
    /// connections even for a server that hangs.
    async fn try_request(&self) -> Result<(), String> {
        let GateSetup { health, config, .. } = &*self.setup;
        if self.reload() == 0 || self.server.is_grpc || health.check != HealthCheck::Connect {
            return Ok(());
        }
        let check =
            HealthCheck::Http { at: None, path: "/".to_owned(), host: config.host_header.clone() };
        match check.probe(self.server(), RESPONSE_TIMEOUT).await {
            Err(CheckFailure::Unanswered(why)) => {
                Err(format!("GET / at {why}; to ask for another path, give the gate --health"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that callers cannot reach the running server directly. With `--insecure` that is
    /// only an alarm.
    pub(crate) fn check_exposure(&self) -> Result<(), UserError> {
        let endpoints = [self.server()].into_iter().chain(self.hook().map(|hook| &hook.endpoint));
        let mut addresses = endpoints.filter_map(Endpoint::address);
        let result = addresses.try_for_each(check_is_private);
        self.state().change_faults(|faults| faults.is_exposed = result.is_err());
        if let Err(error) = &result
            && self.setup.access.insecure
        {
            warn!(why = error.line(), "Callers can go around the gate");
            return Ok(());
        }
        result
    }

    /// Records the result of a health check that `began` at this time.
    pub(crate) fn note_check(&self, began: Instant, has_passed: bool, is_unhealthy: bool) {
        self.silence.note_check(self.state(), began, has_passed, is_unhealthy);
    }

    /// Decides whether moves still wait for the live keys, after a health check.
    pub(crate) fn judge_live_keys(&self, health: Health, last_response: Option<Instant>) {
        let responds = last_response.max(self.last_response());
        let responds = responds.is_some_and(|at| at.elapsed() < SILENT_AFTER);
        let health = match health {
            Health::Unhealthy if responds && self.standing() != Standing::Rejected => {
                OwnerHealth::Unhealthy
            }
            Health::Unhealthy => OwnerHealth::Unusable,
            _ => OwnerHealth::Healthy,
        };
        if let Some(slicelet) = self.task().slicelet() {
            slicelet.set_sticky_health(health);
        }
    }

    /// Starts the server's slicelet, and admits requests by it.
    pub(crate) fn register(&self, mut builder: Builder) -> Result<Arc<Slicelet>, StartError> {
        if let Some(engine) = self.engine() {
            builder = engine.configure(builder, Handle::current());
        }
        if let Some(live_keys) = self.backend.rules.live_keys {
            builder = live_keys.configure(builder, &self.state().task);
        }
        if self.is_on_trial() {
            // The leader begins to pass the keys as soon as it knows this server.
            self.set_canary_keys(Some(&[]));
        }
        let builder = builder.secret(self.setup.secret.clone());
        let slicelet =
            Arc::new(builder.finish_within(self.setup.config.limits.finish_within).start()?);
        self.task().register(Arc::clone(&slicelet));
        self.setup.port.note_sessions();
        self.state().was_registered.store(true, Ordering::Relaxed);
        self.state().report_faults();
        Ok(slicelet)
    }

    /// Records that the server has to stop. From here on, losses count for the exit code.
    pub(crate) fn begin_stop(&self) {
        self.task().change(|conditions| conditions.is_stopping = true);
        self.stop_began.get_or_init(Instant::now);
    }

    /// Counts the keys of a server that has ended as lost, and lets its slices go at once.
    pub(crate) fn note_server_end(&self) {
        self.begin_stop();
        self.task().change(|conditions| {
            conditions.server = ServerState::GivenUp;
            conditions.has_server_ended = true;
        });
        if let Some(engine) = self.engine() {
            engine.note_application_end();
        }
        self.lose_live_keys();
    }

    /// Lets the last responses finish until `cut_at`, and evicts the keys that no other task has
    /// taken. Call this after the drain, while the session lasts.
    pub(crate) async fn release_rest(&self, cut_at: Instant) {
        self.task().finish_requests(cut_at).await;
        if let Some(engine) = self.engine() {
            engine.keys().evict_rest(cut_at).await;
        }
        self.lose_live_keys();
    }

    /// Waits until callers have read the last bytes of their responses. Those that have not are cut
    /// when the process ends. If the port has another server, it stays open. Requests that the
    /// gate has forwarded get the rest of the stop's `grace`.
    pub(crate) async fn close_connections(&self, grace: Duration) {
        if self.setup.port.backends().remove(self.reload()) {
            return;
        }
        let deadline = *self.stop_began.get_or_init(Instant::now) + grace;
        let open = self.setup.port.close(deadline, LAST_READS_TIMEOUT).await as u64;
        if open > 0 {
            warn!(connections = open, "Callers have not read the end of their responses");
            self.task().add_losses_in_stop(open);
        }
    }

    /// Lets go of a slicelet whose session has ended.
    pub(crate) fn unregister(&self) {
        self.task().unregister();
        self.setup.port.note_sessions();
    }

    pub(crate) fn policy(&self) -> &StatePolicy {
        self.setup.policy()
    }

    /// Returns what the port demands, so that callers need no setting for it.
    pub(crate) fn request_tls(&self) -> Option<RequestTls> {
        let GateConfig { tls, tls_name, .. } = &self.setup.config;
        (*tls == Some(TlsMode::Mutual)).then(|| RequestTls::Mutual { name: tls_name.clone() })
    }

    pub(crate) fn live_sessions(&self) -> usize {
        let slicelet = self.task().slicelet().filter(|_| self.policy().keeps_sessions());
        slicelet.map_or(0, |slicelet| slicelet.sticky_keys())
    }

    pub(crate) fn is_hook_failing(&self) -> bool {
        self.hook().is_some_and(Hook::is_failing)
    }

    /// Returns true if the server has lately refused a key's memory, or has refused all so far.
    /// The next offer may be minutes away.
    pub(crate) fn refuses_memory(&self) -> bool {
        let has_taken_none = self.setup.counts.carried_keys.load(Ordering::Relaxed) == 0;
        let refusal = self.engine().and_then(|it| it.carrier()?.last_refusal());
        refusal.is_some_and(|(at, _)| has_taken_none || at.elapsed() < FAILING_FOR)
    }

    /// Returns when the server last sent the gate something.
    pub(crate) fn last_response(&self) -> Option<Instant> {
        self.silence.last_response()
    }

    /// Returns the lost keys and cut responses since the agent began to stop the server.
    pub(crate) fn losses_in_stop(&self) -> u64 {
        self.task().losses_in_stop()
    }

    pub(crate) const fn setup(&self) -> &Arc<GateSetup> {
        &self.setup
    }

    pub(crate) const fn server(&self) -> &Endpoint {
        &self.server.endpoint
    }

    fn lose_live_keys(&self) {
        if let Some(live_keys) = self.backend.rules.live_keys {
            live_keys.note_losses(self.task(), &[Slice::FULL]);
        }
    }

    fn state(&self) -> &GateState {
        &self.backend.rules.state
    }

    fn task(&self) -> &TaskStatus {
        &self.state().task
    }

    fn keys(&self) -> Option<&ServerKeys> {
        self.backend.rules.keys.get()
    }

    fn engine(&self) -> Option<&KeyEngine> {
        Some(&self.keys()?.engine)
    }

    fn hook(&self) -> Option<&Hook> {
        Some(&self.backend.rules.handlers.as_ref()?.hook)
    }
}

fn engine_config(setup: &GateSetup, SettledState { policy, store }: &SettledState) -> EngineConfig {
    let GateSetup { config, job, access, group, .. } = setup;
    let carry = policy.carries().then(|| CarryConfig {
        job: job.clone(),
        connector: peer_connector(access, config.tls_name.clone()),
        // Gates that have no TLS yet do not know which name to expect in the certificate.
        has_tls: config.tls.is_some_and(|mode| mode != TlsMode::Optional),
        group: group.clone(),
        time_per_key: MOVE_TIME_PER_KEY,
        store: store.clone().map(|database| Arc::new(database) as _),
    });
    let GateLimits { max_keys, idle_after, lifetime, .. } = config.limits;
    let limit = KeyLimit::Evict { max_keys, idle_after };
    EngineConfig {
        limit,
        limit_name: "--max-keys",
        has_public_keys: config.key.is_public(),
        carry,
        expiry: lifetime.map(|lifetime| (None, lifetime)).into_iter().collect(),
        clock: WallClock::default(),
    }
}
