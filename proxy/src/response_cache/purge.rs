//! Purges: responses that the cache forgets before they are stale.
//!
//! A purge is first recorded. Then a *sweep* goes through the cache and removes the matching
//! responses.

use std::collections::VecDeque;

use mandoline::documents::{Document, Documents};
use mandoline_core::proxies::purges::{PURGES_DOCUMENT, Purge, PurgeLog, PurgedResponses};
use mandoline_http_cache::stored_head::StoredHead;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::response_cache::{ResponseCache, StoredResponse};

/// The purges that a cache knows.
#[derive(Default)]
pub(super) struct SeenPurges {
    /// The incarnation of the cluster, and the version of its document with purges.
    document: Option<(u64, u64)>,
    /// The number of purges so far. A gap of missed purges counts as one.
    count: u64,
    /// The newest purges, oldest first.
    recent: VecDeque<Purge>,
    /// The number of purges that finished sweeps have applied.
    swept_count: u64,
    /// Queues the purges that tasks ask for, for an assigner, so that other proxies learn of them.
    report_sender: Option<mpsc::Sender<Purge>>,
}

/// The most groups that a task can make invalid by one response, and the longest name of one.
const GROUPS_MAX: usize = 128;
const GROUP_MAX_BYTES: usize = 128;

/// The most purges that wait until an assigner takes them.
const PENDING_REPORTS_MAX: usize = 1_000;

/// The most purges to remember: more than the document of all proxies has. With more at a time, all
/// responses are forgotten.
const RECENT_MAX: usize = 8_192;

impl SeenPurges {
    /// Returns the number of purges so far.
    pub(super) const fn count(&self) -> u64 {
        self.count
    }

    fn add(&mut self, purge: Purge) {
        self.count += 1;
        self.recent.push_back(purge);
        if self.recent.len() > RECENT_MAX {
            self.recent.pop_front();
        }
    }

    /// Records that purges were missed. They could match any response, so all responses are purged.
    fn add_unknown(&mut self) {
        self.count += 1;
        self.recent.clear();
    }

    /// Returns the purges after the first `count`. Returns `None` if some are not known any more.
    fn since(&self, count: u64) -> Option<impl Iterator<Item = &Purge>> {
        let new = usize::try_from(self.count - count).unwrap_or(usize::MAX);
        Some(self.recent.range(self.recent.len().checked_sub(new)?..))
    }

    /// Returns true if a response was purged after the first `count` purges.
    pub(super) fn has_purged_since(&self, count: u64, key: &[u8], head: &StoredHead) -> bool {
        count != self.count && self.since(count).is_none_or(|new| is_purged(new, key, head))
    }

    /// Returns true if a response is purged, but the sweep for that purge has not finished.
    pub(super) fn is_purging(&self, key: &[u8], head: &StoredHead) -> bool {
        self.has_purged_since(self.swept_count, key, head)
    }
}

impl ResponseCache {
    /// Removes the responses that were purged since the last call. If some purges are missing,
    /// forgets all responses.
    pub async fn follow_purges(&self, documents: &Documents) {
        if let Some(document) = documents.by_name.get(PURGES_DOCUMENT) {
            self.record_purges(document);
            self.sweep().await;
        }
    }

    /// Notes the new purges of a document.
    fn record_purges(&self, Document { version, revision, text }: &Document) {
        let seen = &mut self.invalidations().purges;
        let cluster = revision.incarnation;
        let previous = seen.document.replace((cluster, *version));
        if previous == seen.document {
            return;
        }
        let (previous_cluster, previous_version) = previous.unwrap_or((cluster, 0));
        let log = if previous_cluster == cluster { text.parse::<PurgeLog>().ok() } else { None };
        match log.and_then(|log| log.since(previous_version, *version)) {
            Some(new) => new.into_iter().for_each(|purge| seen.add(purge)),
            None => seen.add_unknown(),
        }
    }

    /// Forgets the responses in groups of a host. Other proxies learn of it.
    pub(crate) async fn purge_groups(&self, host: &str, groups: Vec<String>) {
        let purge = |group: String| Purge::new(Some(host), PurgedResponses::Group(group.into()));
        let groups = groups.into_iter().filter(|group| group.len() <= GROUP_MAX_BYTES);
        for purge in groups.take(GROUPS_MAX).filter_map(|group| purge(group).ok()) {
            let seen = &mut self.invalidations().purges;
            // If the queue is full, the other proxies keep the responses until they are stale.
            if let Some(report_sender) = &seen.report_sender {
                drop(report_sender.try_send(purge.clone()));
            }
            seen.add(purge);
        }
        self.sweep().await;
    }

    /// Returns the purges that tasks ask for, from now on. An earlier receiver gets no more.
    pub(crate) fn own_purges(&self) -> mpsc::Receiver<Purge> {
        let (sender, receiver) = mpsc::channel(PENDING_REPORTS_MAX);
        self.invalidations().purges.report_sender = Some(sender);
        receiver
    }

    /// Forgets the responses of all new purges, even if the caller does not wait for it: a client
    /// may leave.
    async fn sweep(&self) {
        let cache = self.clone();
        drop(tokio::spawn(async move { cache.sweep_once().await }).await);
    }

    /// Applies the purges since the last sweep. Only one sweep runs at a time.
    async fn sweep_once(&self) {
        let _guard = self.0.sweep_lock.lock().await;
        let (purges, count) = {
            let seen = &self.invalidations().purges;
            if seen.swept_count == seen.count {
                return;
            }
            (seen.since(seen.swept_count).map(|new| new.cloned().collect::<Vec<_>>()), seen.count)
        };
        let cache = self.clone();
        // A large cache takes some milliseconds.
        let sweep = move || {
            let is_purged = |key: &[u8], stored: &StoredResponse| {
                purges.as_ref().is_none_or(|purges| is_purged(purges, key, &stored.head))
            };
            cache
                .0
                .responses
                .retain(|key, entry| !entry.variants.iter().any(|stored| is_purged(key, stored)));
        };
        drop(spawn_blocking(sweep).await);
        self.invalidations().purges.swept_count = count;
    }
}

/// Returns true if one of the purges is for a stored response.
fn is_purged<'a>(
    purges: impl IntoIterator<Item = &'a Purge>,
    key: &[u8],
    head: &StoredHead,
) -> bool {
    // The format of `cache_key`: one byte for the scheme, then `HOST FORWARDED_HOST TARGET`. The
    // forwarded host may be empty.
    let mut parts = key[1..].splitn(3, |byte| *byte == b' ');
    let mut part = || parts.next().unwrap_or_default();
    let hosts = [part(), part()];
    let target = part();
    let groups = head.groups();
    purges.into_iter().any(|purge| match &purge.what {
        PurgedResponses::Group(group) => {
            groups.iter().any(|name| **name == **group) && purge.matches_host(&hosts)
        }
        PurgedResponses::Path(_) => purge.matches_target(&hosts, target),
    })
}
