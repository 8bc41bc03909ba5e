//! Gives up a server that answers nothing at all, once its keys have to leave.
//!
//! The gate renews the lease for its server, so a frozen server would hold a drain up to its limit.
//! A server that is slow, or whose database hangs, still answers something, and keeps its time.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline::Slicelet;
use mandoline::key_engine::{Pressure, ServerState};
use mandoline::slicelet::State;
use mandoline_core::model::task::TaskPhase;
use mandoline_plumbing::lock::lock;
use mandoline_upstream::health_check::HealthCheck;
use mandoline_upstream::health_check::HealthCheckSchedule;
use mandoline_upstream::transport::Endpoint;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::gate::hook::Hook;
use crate::gate::state::GateState;

/// The silence after which a server with a hook is given up. With the last probe that is within a
/// minute. A server without a hook has nothing to evict, so one check without a response is enough.
const HOOK_SILENCE: Duration = Duration::from_secs(50);
/// The timeout of a call without keys.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two probes.
const PROBE_EVERY: Duration = Duration::from_secs(1);

/// The watch for the silence of a server.
pub(super) struct SilenceWatch {
    server: Endpoint,
    health: HealthCheckSchedule,
    record: Mutex<SilenceRecord>,
}

#[derive(Default)]
struct SilenceRecord {
    /// The start of the first check that got no response, if the server has sent nothing since.
    silent_since: Option<Instant>,
    /// When the watch last found that the server had sent something.
    last_response: Option<Instant>,
    is_unhealthy: bool,
}

impl SilenceWatch {
    pub(super) fn new(server: Endpoint, health: HealthCheckSchedule) -> Self {
        Self { server, health, record: Mutex::default() }
    }

    /// Records the result of one of the agent's health checks.
    pub(super) fn note_check(
        &self,
        state: &GateState,
        began: Instant,
        has_passed: bool,
        is_unhealthy: bool,
    ) {
        self.record().is_unhealthy = is_unhealthy;
        if !has_passed && began.elapsed() >= self.health.timeout {
            self.note_silence(state, began);
        } else if has_passed && self.health.check != HealthCheck::Connect {
            // The kernel accepts connections even for a frozen server.
            state.note_response();
        }
    }

    pub(super) fn is_unhealthy(&self) -> bool {
        self.record().is_unhealthy
    }

    /// Returns when the server last sent something, to the second.
    pub(super) fn last_response(&self) -> Option<Instant> {
        self.record().last_response
    }

    /// Updates the server's state, for as long as it runs.
    pub(super) async fn run(&self, state: &GateState, hook: Option<&Hook>) {
        let limit = if hook.is_some() { HOOK_SILENCE } else { Duration::ZERO };
        loop {
            let must_leave = self.must_leave(state);
            let server = match self.silent_since(state) {
                None => ServerState::Responsive,
                Some(silent_since) if must_leave && silent_since.elapsed() >= limit => {
                    ServerState::GivenUp
                }
                Some(_) => ServerState::Late,
            };
            if server == ServerState::GivenUp && state.task.conditions().server != server {
                warn!(
                    "Server does not respond to any request, so its keys move without waiting for it"
                );
            }
            state.task.change(|conditions| conditions.server = server);
            sleep(PROBE_EVERY).await;
            if must_leave || server != ServerState::Responsive {
                let began = Instant::now();
                if self.probe(hook).await {
                    state.note_response();
                } else {
                    self.note_silence(state, began);
                }
            }
        }
    }

    /// Returns true if keys wait for the server and have to leave. In a move for balance, they
    /// could stay instead.
    fn must_leave(&self, state: &GateState) -> bool {
        let is_evicted = |slicelet: &Slicelet| {
            slicelet.is_finishing() && (self.is_unhealthy() || is_draining(slicelet))
        };
        state.task.conditions().last_release != Pressure::None
            || state.task.slicelet().is_some_and(|slicelet| is_evicted(&slicelet))
    }

    /// Returns true if the server gives any response, even an error.
    async fn probe(&self, hook: Option<&Hook>) -> bool {
        let Some(hook) = hook else {
            let began = Instant::now();
            drop(self.health.check.probe(&self.server, self.health.timeout).await);
            return began.elapsed() < self.health.timeout;
        };
        timeout(PROBE_TIMEOUT, hook.is_responsive()).await.unwrap_or(false)
    }

    fn note_silence(&self, state: &GateState, began: Instant) {
        let silent_since = self.silent_since(state);
        let mut record = self.record();
        record.silent_since = silent_since
            .or_else(|| Some(began).filter(|began| record.last_response <= Some(*began)));
    }

    fn silent_since(&self, state: &GateState) -> Option<Instant> {
        let mut record = self.record();
        if state.has_responded.swap(false, Ordering::Relaxed) {
            record.silent_since = None;
            record.last_response = Some(Instant::now());
        }
        record.silent_since
    }

    fn record(&self) -> MutexGuard<'_, SilenceRecord> {
        lock(&self.record)
    }
}

fn is_draining(slicelet: &Slicelet) -> bool {
    let State::Attached { session, .. } = slicelet.state() else { return false };
    slicelet.assignment().tasks.get(&session).is_some_and(|it| it.phase == TaskPhase::Draining)
}
