//! The latest data for open web pages. Pages with the same view share one rendering, so ten open
//! pages cost hardly more than one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use mandoline_plumbing::lock::lock;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

/// The shortest lifetime of an entry. Pages ask every two seconds.
const FRESH_FOR: Duration = Duration::from_millis(1_500);
/// An entry lives this many times as long as it took to render. So pages cost about one percent of
/// a core, and those of a job with 300,000 slices get updates less often.
const FRESH_FACTOR: u32 = 100;
/// No alarm may be older than this.
const FRESH_MAX: Duration = Duration::from_secs(10);

/// The JSON of a page, and the time that it took to render.
#[derive(Clone, Debug)]
pub(super) struct RenderedPage {
    pub(super) json: Bytes,
    /// Whether the leader made it. Other nodes know no loads.
    pub(super) by_leader: bool,
    pub(super) cost: Duration,
}

/// The job and the minute after which the page needs the heat map.
type PageKey = (String, u64);

/// A page's expiry time and its data. The lock is held during the rendering.
type PageSlot = Arc<AsyncMutex<Option<(Instant, RenderedPage)>>>;

/// The latest rendering of each page.
#[derive(Debug, Default)]
pub(super) struct PageCache(Mutex<BTreeMap<PageKey, PageSlot>>);

impl PageCache {
    /// Returns the page for a job and a minute. On a miss it runs `render`, and other requests for
    /// that page wait.
    pub(super) async fn get_or<E>(
        &self,
        key: PageKey,
        render: impl Future<Output = Result<RenderedPage, E>>,
    ) -> Result<RenderedPage, E> {
        let slot = self.slot(key);
        let mut cached = slot.lock().await;
        if let Some((until, page)) = &*cached
            && Instant::now() < *until
        {
            return Ok(page.clone());
        }
        let page = render.await?;
        let fresh_for = (page.cost * FRESH_FACTOR).clamp(FRESH_FOR, FRESH_MAX);
        *cached = Some((Instant::now() + fresh_for, page.clone()));
        Ok(page)
    }

    /// Returns the slot of a page, and forgets outdated ones.
    fn slot(&self, key: PageKey) -> PageSlot {
        let mut slots = lock(&self.0);
        slots.retain(|_, slot| {
            let is_fresh = |cached: &Option<(Instant, RenderedPage)>| {
                cached.as_ref().is_some_and(|(until, _)| Instant::now() < *until)
            };
            // A locked slot stays, because its page is being rendered.
            slot.try_lock().map_or(true, |cached| is_fresh(&cached)) || Arc::strong_count(slot) > 1
        });
        Arc::clone(slots.entry(key).or_default())
    }
}
