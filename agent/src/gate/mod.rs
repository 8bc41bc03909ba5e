//! The gate: callers reach the server through the agent, which holds the lease.
//!
//! So a server of any language can own keys exclusively. `admission` lets a request in, `forward`
//! sends it to the server, and `answer` lets the response out while the key is owned. `release`
//! takes keys out of the server's memory, and `carry` brings that memory to their next owner.

mod key_table;
mod copies;
mod key_headers;
pub(crate) mod hook;
mod tls;
pub(crate) mod options;
mod exposure;
pub(crate) mod state;
mod lease_watch;
mod silence;
mod workers;
mod release;
mod carry;
mod admission;
mod upload;
mod answer;
mod forward;
mod listen;

use std::future::pending;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::OptionFuture;
use http::uri::Authority;
use mandoline::Slicelet;
use mandoline::slicelet::{Builder, StartError};
use mandoline_control_port::access_config::AccessConfig;
use mandoline_core::name::JobName;
use mandoline_core::task::Address;
use mandoline_core::user_error::UserError;
use mandoline_upstream::health_check::HealthCheckSchedule;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::child::tree::ProcessTree;
use crate::gate::admission::AdmissionRules;
use crate::gate::carry::Carrier;
use crate::gate::exposure::{check_address, check_is_private};
use crate::gate::forward::ServerClient;
use crate::gate::hook::Hook;
use crate::gate::key_table::{KeyTable, UnloadReason};
use crate::gate::lease_watch::watch_lease;
use crate::gate::listen::GatePort;
use crate::gate::options::GateArgs;
use crate::gate::release::LoadedKeys;
use crate::gate::silence::SilenceWatch;
use crate::gate::state::{GateCounts, GateState, Pressure, ServerState};
use crate::gate::tls::{GateTls, TlsMode};
use crate::gate::workers::watch_workers;
use crate::server_list::ServerUrl;

/// How long the last release waits for a hook that stores no further key, once the time for
/// responses is over. The agent gives its server as long to stop.
const LAST_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for cut requests to end. Sockets take a second for their close frames.
const CUT_WAIT: Duration = Duration::from_secs(2);
/// The time for callers to read what the gate has buffered, which is at most a few hundred KiB.
const LAST_READS_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two counts of the keys in the last release.
const COUNT_EVERY: Duration = Duration::from_millis(20);

/// The gate of one server. Clones share it.
#[derive(Clone)]
pub(crate) struct Gate {
    server: Address,
    port: Arc<GatePort>,
    silence: Arc<SilenceWatch>,
    carrier: Option<Carrier>,
    finish_within: Duration,
}

impl Gate {
    /// Makes a gate that admits nothing yet. `host` is the header of the hook's calls.
    pub(crate) fn new(
        args: &GateArgs,
        job: &JobName,
        server: &ServerUrl,
        health: HealthCheckSchedule,
        host: Option<Authority>,
        access: &AccessConfig,
    ) -> Result<Self, UserError> {
        check_address("--for", &server.address)?;
        if let Some(hook) = &args.hook
            && let Some(address) = &hook.at
        {
            check_address("--hook", address)?;
        }
        let tls = args.gate_tls.map(|mode| GateTls::new(mode, access)).transpose()?;
        let state = Arc::<GateState>::default();
        // So `wait` returns whenever no request is under way.
        state.requests.close();
        let key = args.key.clone().expect("clap requires --key with --gate");
        let copies = args.carry.then(Arc::default);
        let keys = args.hook.clone().map(|target| {
            let hook = Hook::new(target, server, host);
            let table = KeyTable::new(args.max_keys.get());
            let state = Arc::clone(&state);
            let copies = copies.clone();
            let idle_after = args.idle_after.0;
            Arc::new(LoadedKeys::new(hook, table, copies, idle_after, key.is_public(), state))
        });
        let carrier = keys.clone().zip(copies).map(|(keys, copies)| {
            Carrier::new(job, Arc::clone(&state), keys, copies, access, tls.is_some())
        });
        let peers = carrier.as_ref().map(Carrier::services);
        let rules = AdmissionRules { key, state, keys };
        Ok(Self {
            server: server.address.clone(),
            port: Arc::new(GatePort::new(rules, ServerClient::new(server, args), peers, tls)),
            silence: Arc::new(SilenceWatch::new(server.address.clone(), health)),
            carrier,
            finish_within: args.finish_within.0,
        })
    }

    /// Serves callers and calls the hook, until the port fails.
    pub(crate) async fn run(
        self,
        listener: TcpListener,
        tree: ProcessTree,
        server_ended: CancellationToken,
    ) -> UserError {
        let hook_calls = async {
            let Some(keys) = self.keys() else { return };
            let carry = OptionFuture::from(self.carrier.as_ref().map(Carrier::run));
            tokio::join!(Arc::clone(keys).run(), watch_lease(self.state(), self.carries()), carry);
        };
        let silence = self.silence.run(self.state(), self.keys().map(|keys| &keys.hook));
        let with_server = async {
            let workers = watch_workers(tree, &self.server, self.state());
            let all = Box::pin(async { tokio::join!(hook_calls, silence, workers) });
            server_ended.run_until_cancelled(all).await;
            self.note_server_end();
            pending::<()>().await;
        };
        let port_error = UserError::new("the gate cannot accept connections");
        tokio::select! {
            Err(error) = Arc::clone(&self.port).serve(listener) => port_error.because(error),
            () = with_server => port_error,
        }
    }

    /// Calls the hook without keys. A server whose hook does not work must get no keys.
    pub(crate) async fn try_hook(&self) -> Result<(), String> {
        let Some(keys) = self.keys() else { return Ok(()) };
        keys.hook.call(UnloadReason::Lost, &[]).await.map_err(|error| error.why)?;
        match &self.carrier {
            Some(carrier) => carrier.try_handlers().await,
            None => Ok(()),
        }
    }

    /// Checks that callers cannot reach the running server directly. That is an error only for a
    /// gate that checks its callers, and otherwise an alarm.
    pub(crate) fn check_exposure(&self) -> Result<(), UserError> {
        let mut addresses =
            [&self.server].into_iter().chain(self.keys().map(|it| &it.hook.address));
        let result = addresses.try_for_each(check_is_private);
        self.state().change_faults(|faults| faults.is_exposed = result.is_err());
        if let Err(error) = &result
            && self.port.tls.as_ref().is_none_or(|tls| tls.mode != TlsMode::Mutual)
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

    /// Starts the server's slicelet, and admits requests by it.
    pub(crate) fn register(&self, mut builder: Builder) -> Result<Arc<Slicelet>, StartError> {
        if let Some(keys) = self.keys() {
            let [finish_keys, release_keys, remove_keys] = [keys; 3].map(Arc::clone);
            let [finish_runtime, release_runtime] = [(); 2].map(|()| Handle::current());
            builder = builder
                // Keys that the hook could not store outlast an outage of the assigners.
                .keep_memory()
                .on_finish(move |ranges| Ok(finish_runtime.block_on(finish_keys.store(ranges))))
                .on_release(move |slice| release_runtime.block_on(release_keys.release(slice)))
                .on_removed(move |slices| remove_keys.remove(slices));
        }
        if let Some(carrier) = &self.carrier {
            builder = carrier.configure(builder);
        }
        let slicelet = Arc::new(builder.finish_within(self.finish_within).start()?);
        self.state().change(|conditions| conditions.last_release = Pressure::None);
        self.state().slicelet.send_replace(Some(Arc::clone(&slicelet)));
        self.state().report_faults();
        Ok(slicelet)
    }

    /// Records that the agent stops. From here on, losses count for its exit code.
    pub(crate) fn begin_stop(&self) {
        self.state().change(|conditions| conditions.is_stopping = true);
    }

    /// Counts the keys of a server that has ended as lost, and lets its slices go at once.
    pub(crate) fn note_server_end(&self) {
        self.begin_stop();
        self.state().change(|conditions| {
            conditions.server = ServerState::GivenUp;
            conditions.has_server_ended = true;
        });
        if let Some(carrier) = &self.carrier {
            carrier.note_server_end();
        }
        if let Some(keys) = self.keys() {
            keys.lose_all();
        }
    }

    /// Lets the last responses finish until `cut_at`, and stores the keys that no other task has
    /// taken. Call this after the drain, while the session lasts.
    pub(crate) async fn release_rest(&self, cut_at: Instant) {
        let state = self.state();
        state.change(|conditions| conditions.last_release = Pressure::Close);
        if timeout_at(cut_at, state.requests.wait()).await.is_err() {
            state.change(|conditions| conditions.last_release = Pressure::Cut);
            drop(timeout(CUT_WAIT, state.requests.wait()).await);
        }
        let Some(keys) = self.keys() else { return };
        let mut fewest = usize::MAX;
        let mut progress_at = Instant::now();
        while let left @ 1.. = keys.storable() {
            if left < fewest {
                fewest = left;
                progress_at = Instant::now();
            } else if progress_at.max(cut_at).elapsed() >= LAST_RELEASE_TIMEOUT {
                warn!(waited = ?LAST_RELEASE_TIMEOUT, "Hook stores no more keys; ending the session anyway");
                break;
            }
            sleep(COUNT_EVERY).await;
        }
        keys.lose_all();
    }

    /// Waits until callers have read the last bytes of their responses. Those that have not are cut
    /// when the process ends.
    pub(crate) async fn close_connections(&self) {
        let open = self.port.close(LAST_READS_TIMEOUT).await as u64;
        if open > 0 {
            warn!(connections = open, "Callers have not read the end of their answers");
            self.counts().losses_in_stop.fetch_add(open, Ordering::Relaxed);
        }
    }

    /// Lets go of a slicelet whose session has ended.
    pub(crate) fn unregister(&self) {
        self.state().slicelet.send_replace(None);
    }

    pub(crate) fn has_hook(&self) -> bool {
        self.keys().is_some()
    }

    pub(crate) const fn carries(&self) -> bool {
        self.carrier.is_some()
    }

    pub(crate) fn is_hook_failing(&self) -> bool {
        self.keys().is_some_and(|keys| keys.hook.is_failing())
    }

    /// Returns when the server last sent the gate something.
    pub(crate) fn last_response(&self) -> Option<Instant> {
        self.silence.last_response()
    }

    pub(crate) fn counts(&self) -> &GateCounts {
        &self.state().counts
    }

    fn state(&self) -> &GateState {
        &self.port.rules.state
    }

    fn keys(&self) -> Option<&Arc<LoadedKeys>> {
        self.port.rules.keys.as_ref()
    }
}
