//! What a gate does for a reload's new server until that server has proved itself: it holds most
//! keys back, and keeps the state of those that have passed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mandoline::key_engine::ImportError;
use mandoline::{SliceKey, Slicelet};
use mandoline_core::model::work_report::ReloadStatus;
use mandoline_core::owner::canary::ResponseLog;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::gate::Gate;
use crate::gate::contract::try_import;
use crate::gate::state::Standing;

/// The memory for the state of keys that have passed to a new server, and had no request there.
const SPARES_MAX_BYTES: usize = 128 << 20;
/// How long the session of a crashed server lasts while no further key passes back. The requests
/// for its keys wait meanwhile, and fail after this time anyway.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two looks at that progress. No request waits for a look.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// The saved rows that a new server has to try. So many rarely mislead about what most rows do.
const SAMPLE_ROWS: u32 = 20;
/// A failure after this time ends their trial, because each further row might wait for a timeout.
const SAMPLE_TIME: Duration = Duration::from_secs(15);

/// How a new server has read the saved rows that the old one can read.
#[derive(Default)]
pub(crate) struct RowTrial {
    pub(crate) read: u32,
    pub(crate) unread: u32,
    /// The error of the last row that it could not read.
    pub(crate) why: String,
}

impl Gate {
    /// Prepares for the reload of this new server, before it starts.
    pub(crate) fn begin_reload(&self, has_trial: bool) {
        self.state().is_on_trial.store(has_trial, Ordering::Relaxed);
        // With a store, the keys of a crashed server lose nothing anyway.
        if let Some(engine) = self.engine().filter(|it| !it.has_store()) {
            engine.keys().reset_spares(SPARES_MAX_BYTES);
        }
    }

    /// Lets all keys pass, and the old servers stop after that.
    pub(crate) fn end_trial(&self) {
        self.state().is_on_trial.store(false, Ordering::Relaxed);
        self.set_canary_keys(None);
    }

    /// Tells the leader how a reload goes, if this server has a session.
    pub(crate) fn report_reload(&self, status: &ReloadStatus) {
        if let Some(slicelet) = self.state().task.slicelet() {
            slicelet.report_reload(status.clone());
        }
    }

    /// Frees what the reload has kept.
    pub(crate) fn end_reload(&self) {
        self.end_trial();
        if let Some(engine) = self.engine() {
            engine.keys().reset_spares(0);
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

    /// Aborts the requests that the server does not answer at once, from here on.
    pub(crate) fn abort_hanging_requests(&self) {
        self.state().has_hung.cancel();
    }

    /// Lets this new server read some saved rows under throw-away keys. The canary alone would pass
    /// a release that reads only what it has written itself, if the active keys are new or few.
    /// A row that the `old` server cannot read either does not count.
    pub(crate) async fn try_saved_rows(&self, old: &Self) -> RowTrial {
        let mut trial = RowTrial::default();
        let [Some(handlers), Some(old)] = [self, old].map(|it| it.backend.rules.handlers.as_ref())
        else {
            return trial;
        };
        let began = Instant::now();
        for state in self.sample_rows().await {
            let Err(error) = try_import(handlers, state.clone()).await else {
                trial.read += 1;
                continue;
            };
            // A row that may have crashed the new server must not reach the one in service.
            if matches!(error, ImportError::Unanswered(_)) || try_import(old, state).await.is_ok() {
                trial.unread += 1;
                trial.why = error.to_string();
            }
            if began.elapsed() >= SAMPLE_TIME {
                break;
            }
        }
        trial
    }

    /// A database that is down says nothing about the release, so it gives no rows.
    async fn sample_rows(&self) -> Vec<Bytes> {
        let Some(store) = self.setup.settled().and_then(|it| it.store.as_ref()) else {
            return Vec::new();
        };
        let rows = store.sample(&self.setup.job, SAMPLE_ROWS).await;
        let rows = rows.inspect_err(|why| warn!(%why, "Reload cannot try saved rows"));
        rows.into_iter().flatten().map(Bytes::from).collect()
    }

    /// Resets the live sessions of this old server after this time, unless that is due earlier.
    pub(crate) fn limit_session_wait(&self, within: Duration) {
        if let Some(slicelet) = self.task().slicelet() {
            slicelet.limit_sticky_wait(within);
        }
    }

    pub(crate) fn has_server_ended(&self) -> bool {
        self.task().conditions().has_server_ended
    }

    /// Passes the keys of a new server that has ended back to the old one. Those without a request
    /// take their spares along. Call this before the session ends, because only an owner can carry
    /// state.
    pub(crate) async fn return_spares(&self) {
        let Some(engine) = self.engine().filter(|it| it.keys().has_spares()) else { return };
        info!("New server has ended; moving the keys that had no request back with their state");
        self.task().change(|conditions| conditions.has_server_ended = true);
        self.set_standing(Standing::Rejected);

        let mut least_space = u128::MAX;
        let mut progress_at = Instant::now();
        while (engine.keys().has_state() || !self.has_no_keys())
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
        let backends = self.setup.port.backends().list();
        let others = backends.iter().filter(|it| it.reload != self.reload());
        others.filter_map(|it| it.rules.state.task.slicelet()).collect()
    }
}
