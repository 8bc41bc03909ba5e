//! The keys of a server without a hook. Their state cannot move, so they stay while they are live.
//!
//! A key is *live* from its first request. A browser session is live only once its client returns
//! the proxy's cookie. A crawler never does that, so until then a session is protected only for a
//! short time. The library knows all these keys as sticky keys (`mandoline_core::model::sticky`).

use std::sync::{Arc, Once};
use std::time::Duration;

use http::header::{HeaderMap, SET_COOKIE};
use mandoline::key_engine::TaskStatus;
use mandoline::slicelet::Builder;
use mandoline::{Slice, SliceKey, Slicelet};
use mandoline_core::model::work_report::LossCause;
use mandoline_core::owner::finishing::StickyLimits;
use mandoline_upstream::session_cookie::NEW_SESSION;
use tracing::warn;

use crate::gate::config::GateLimits;
use crate::state_policy::StatePolicy;

/// The protection of a new session whose first response sets a cookie of the server. Its visitor
/// may be logging in at another site, which takes a password and perhaps a second factor.
const LOGIN_TIME: Duration = Duration::from_secs(5 * 60);
/// The protection of any other new session. Its page still has to load, and open its socket.
const PAGE_LOAD_TIME: Duration = Duration::from_secs(10);

/// A session that begins with a request.
#[derive(Clone, Copy)]
pub(super) struct NewSession(SliceKey);

impl NewSession {
    /// Protects the session from its first response on, until its client returns.
    pub(super) fn protect(self, slicelet: &Slicelet, response: &HeaderMap) {
        let time = if response.contains_key(SET_COOKIE) { LOGIN_TIME } else { PAGE_LOAD_TIME };
        slicelet.add_new_sticky_key(self.0, time);
    }
}

/// Keeps the live keys of a gate's server in place.
#[derive(Clone, Copy)]
pub(super) struct LiveKeys(StickyLimits);

impl LiveKeys {
    /// Returns `None` if keys may move freely under this policy.
    pub(super) const fn new(policy: &StatePolicy, limits: GateLimits) -> Option<Self> {
        let delays_leaving = match policy {
            StatePolicy::Sessions => true,
            StatePolicy::InPlace => false,
            _ => return None,
        };
        let GateLimits { idle_after, max_keys, .. } = limits;
        Some(Self(StickyLimits { idle_after, max_keys, delays_leaving }))
    }

    /// Lets a task keep its live keys, and report those that it loses.
    pub(super) fn configure(self, builder: Builder, task: &Arc<TaskStatus>) -> Builder {
        let task = Arc::clone(task);
        builder
            .sticky_keys(self.0)
            // The server still has its state after an outage of the assigners.
            .keep_memory()
            .on_removed(move |slices| self.note_losses(&task, slices))
    }

    /// Makes the key of an admitted request live, unless the proxy has only just begun its session.
    pub(super) fn note_request(
        self,
        slicelet: &Slicelet,
        key: SliceKey,
        headers: &HeaderMap,
    ) -> Option<NewSession> {
        static FULL: Once = Once::new();
        if self.are_sessions() && headers.contains_key(NEW_SESSION) {
            return Some(NewSession(key));
        }
        // A crawler must not cause an outage, so a full gate serves further keys unprotected.
        if !slicelet.add_sticky_key(key) {
            // From here on, the leader compares the number of keys with the limit.
            slicelet.report_capacity(self.0.max_keys, Duration::ZERO);
            FULL.call_once(|| {
                warn!("Server has too many live keys, so a move may reset further ones; raise --max-keys, or lower --idle-after");
            });
        }
        None
    }

    /// Counts the live keys of these slices as lost.
    pub(super) fn note_losses(self, task: &TaskStatus, slices: &[Slice]) {
        let Some(slicelet) = task.slicelet() else { return };
        let cause = if task.conditions().has_server_ended {
            LossCause::ServerEnded
        } else if self.are_sessions() {
            LossCause::SessionsReset
        } else {
            LossCause::NoHook
        };
        task.note_lost_keys(&slicelet.take_sticky_keys(slices), cause);
    }

    const fn are_sessions(self) -> bool {
        self.0.delays_leaving
    }
}
