//! Tells those who watch a key that its value has changed.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use mandoline_plumbing::lock::lock;
use tokio::sync::watch;

/// The keys that have watchers.
#[derive(Default)]
pub(super) struct Watchers {
    keys: Mutex<HashMap<Arc<str>, watch::Sender<()>>>,
    /// Spares other maps the lock. A watcher reads its value after it has set this, and the value's
    /// own lock makes any later change see it.
    is_used: AtomicBool,
}

/// One watcher of a key.
pub(super) struct Subscription {
    watchers: Arc<Watchers>,
    key: Arc<str>,
    /// `None` only during the drop.
    changes: Option<watch::Receiver<()>>,
}

impl Watchers {
    /// Adds a watcher, for which the present value counts as a change.
    pub(super) fn subscribe(self: &Arc<Self>, key: &Arc<str>) -> Subscription {
        self.is_used.store(true, Ordering::Relaxed);
        let mut changes = lock(&self.keys).entry(Arc::clone(key)).or_default().subscribe();
        changes.mark_changed();
        Subscription { watchers: Arc::clone(self), key: Arc::clone(key), changes: Some(changes) }
    }

    pub(super) fn note_change(&self, key: &str) {
        if self.is_used.load(Ordering::Relaxed)
            && let Some(changes) = lock(&self.keys).get(key)
        {
            changes.send_replace(());
        }
    }
}

impl Subscription {
    /// Waits for a change since the last call.
    pub(super) async fn changed(&mut self) {
        if let Some(changes) = &mut self.changes {
            changes.changed().await.expect("the sender outlives its receivers");
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // Under the lock, or two last watchers could each count the other.
        let mut keys = lock(&self.watchers.keys);
        self.changes = None;
        if keys.get(&self.key).is_some_and(watch::Sender::is_closed) {
            keys.remove(&self.key);
        }
    }
}
