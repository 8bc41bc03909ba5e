//! Browser sessions of a server without a hook. They cannot move, so they stay while they are live.
//!
//! A session is *live* from the moment its client returns the proxy's cookie. A crawler never does
//! that, so it takes no room and delays no move. The library knows live sessions as sticky keys
//! (`mandoline_core::sticky`).

use std::sync::{Arc, Once};

use http::HeaderMap;
use mandoline::key_engine::TaskStatus;
use mandoline::slicelet::Builder;
use mandoline::{Slice, SliceKey, Slicelet};
use mandoline_core::finishing::StickyLimits;
use mandoline_core::work_report::LossCause;
use mandoline_upstream::session_cookie::NEW_SESSION;
use tracing::warn;

use crate::gate::config::GateLimits;

/// Lets a task keep its live sessions, and report those that it loses.
pub(super) fn configure(builder: Builder, limits: GateLimits, task: &Arc<TaskStatus>) -> Builder {
    let task = Arc::clone(task);
    builder
        .sticky_keys(StickyLimits { idle_after: limits.idle_after, max_keys: limits.max_keys })
        // The server still has its sessions after an outage of the assigners.
        .keep_memory()
        .on_removed(move |slices| note_resets(&task, slices))
}

/// Makes the session of an admitted request live, unless the proxy has only just begun it.
pub(super) fn note_request(slicelet: &Slicelet, key: SliceKey, headers: &HeaderMap) {
    static FULL: Once = Once::new();
    static NOT_EXCLUSIVE: Once = Once::new();
    if headers.contains_key(NEW_SESSION) {
        return;
    }
    if !slicelet.assignment().is_exclusive() {
        NOT_EXCLUSIVE.call_once(|| {
            warn!("Moves reset live sessions, because only an exclusive job waits for a task; use a job with `consistency: exclusive`");
        });
    } else if !slicelet.add_sticky_key(key) {
        FULL.call_once(|| {
            warn!("Server has too many live sessions, so a move may reset further ones; raise --max-keys, or lower --idle-after");
        });
    }
}

/// Counts the live sessions of these slices as lost.
pub(super) fn note_resets(task: &TaskStatus, slices: &[Slice]) {
    let Some(slicelet) = task.slicelet() else { return };
    let has_ended = task.conditions().has_server_ended;
    let cause = if has_ended { LossCause::ServerEnded } else { LossCause::SessionsReset };
    task.note_lost_keys(&slicelet.take_sticky_keys(slices), cause);
}
