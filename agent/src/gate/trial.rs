//! What a gate does for a reload's new server until that server has proved itself: it holds most
//! keys back, and keeps the state of those that have passed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mandoline::{SliceKey, Slicelet};
use mandoline_core::canary::ResponseLog;
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::gate::Gate;
use crate::gate::state::Standing;

/// The memory for the state of keys that have passed to a new server, and had no request there.
const SPARES_MAX_BYTES: usize = 128 << 20;
/// How long the session of a crashed server lasts while no further key passes back. The requests
/// for its keys wait meanwhile, and fail after this time anyway.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two looks at that progress. No request waits for a look.
const POLL_EVERY: Duration = Duration::from_millis(50);

impl Gate {
    /// Prepares for the reload of this new server, before it starts.
    pub(crate) fn begin_reload(&self, has_trial: bool) {
        self.state().is_on_trial.store(has_trial, Ordering::Relaxed);
        // With a store, the keys of a crashed server lose nothing anyway.
        if let Some(engine) = self.engine().filter(|it| !it.has_store()) {
            engine.reset_spares(SPARES_MAX_BYTES);
        }
    }

    /// Lets all keys pass, and the old servers stop after that.
    pub(crate) fn end_trial(&self) {
        self.state().is_on_trial.store(false, Ordering::Relaxed);
        self.set_canary_keys(None);
    }

    /// Frees what the reload has kept.
    pub(crate) fn end_reload(&self) {
        self.end_trial();
        if let Some(engine) = self.engine() {
            engine.reset_spares(0);
        }
    }

    pub(crate) fn is_on_trial(&self) -> bool {
        self.state().is_on_trial.load(Ordering::Relaxed)
    }

    /// Returns true if the server's job is exclusive. Only there does an owner consent to moves.
    pub(crate) fn is_exclusive(&self) -> bool {
        self.task().slicelet().is_some_and(|it| it.assignment().is_exclusive())
    }

    /// Lets the other servers pass on only these keys, or all.
    pub(crate) fn set_canary_keys(&self, keys: Option<&[SliceKey]>) {
        for slicelet in self.other_slicelets() {
            slicelet.set_canary_keys(keys.map(<[_]>::to_vec));
        }
    }

    /// Returns the server's latest responses.
    pub(crate) fn responses(&self) -> ResponseLog {
        self.state().responses().clone()
    }

    pub(crate) fn has_server_ended(&self) -> bool {
        self.task().conditions().has_server_ended
    }

    /// Passes the keys of a new server that has ended back to the old one. Those without a request
    /// take their spares along. Call this before the session ends, because only an owner can carry
    /// state.
    pub(crate) async fn return_spares(&self) {
        let Some(engine) = self.engine().filter(|it| it.has_spares()) else { return };
        info!("New server has ended; moving the keys that had no request back with their state");
        self.task().change(|conditions| conditions.has_server_ended = true);
        self.set_standing(Standing::Rejected);

        let mut least_space = u128::MAX;
        let mut progress_at = Instant::now();
        while (engine.has_state() || !self.has_no_keys())
            && !self.other_slicelets().is_empty()
            && progress_at.elapsed() < RETURN_TIMEOUT
        {
            if self.key_space() < least_space {
                least_space = self.key_space();
                progress_at = Instant::now();
            }
            sleep(POLL_EVERY).await;
        }
    }

    fn other_slicelets(&self) -> Vec<Arc<Slicelet>> {
        let backends = self.setup.port.backends.list();
        let others = backends.iter().filter(|it| it.reload != self.reload());
        others.filter_map(|it| it.rules.state.task.slicelet()).collect()
    }
}
