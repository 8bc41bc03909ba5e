//! The latest data for open web pages. All pages that show the same share one answer, so ten open
//! pages cost hardly more than one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

/// How long an answer is used at least. Pages ask every two seconds.
const FRESH_FOR: Duration = Duration::from_millis(1_500);
/// An answer is used this many times as long as it took to make. So pages cost about one percent of
/// a core, and those of a job with 300,000 slices get news less often.
const FRESH_FACTOR: u32 = 100;
/// No alarm may be older than this.
const FRESH_MAX: Duration = Duration::from_secs(10);

/// An answer, and the time that it took to make.
#[derive(Clone, Debug)]
pub(super) struct PageAnswer {
    pub(super) json: Bytes,
    /// Whether the leader made it. Other nodes know no loads.
    pub(super) by_leader: bool,
    pub(super) cost: Duration,
}

/// The job and the minute of an answer.
type PageKey = (String, u64);

/// An answer until its end. The lock is held while it is made.
type PageSlot = Arc<AsyncMutex<Option<(Instant, PageAnswer)>>>;

/// The latest answers.
#[derive(Debug, Default)]
pub(super) struct PageCache(Mutex<BTreeMap<PageKey, PageSlot>>);

impl PageCache {
    /// Returns the answer for a job and a minute. Makes it if there is none, while others who want
    /// the same wait for it.
    pub(super) async fn get_or<E>(
        &self,
        key: PageKey,
        make: impl Future<Output = Result<PageAnswer, E>>,
    ) -> Result<PageAnswer, E> {
        let slot = self.slot(key);
        let mut known = slot.lock().await;
        if let Some((until, answer)) = &*known
            && Instant::now() < *until
        {
            return Ok(answer.clone());
        }
        let answer = make.await?;
        let fresh_for = (answer.cost * FRESH_FACTOR).clamp(FRESH_FOR, FRESH_MAX);
        *known = Some((Instant::now() + fresh_for, answer.clone()));
        Ok(answer)
    }

    /// Returns the place of an answer, and forgets outdated ones.
    fn slot(&self, key: PageKey) -> PageSlot {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        slots.retain(|_, slot| {
            let is_fresh = |known: &Option<(Instant, PageAnswer)>| {
                known.as_ref().is_some_and(|(until, _)| Instant::now() < *until)
            };
            // Somebody makes an answer that is locked.
            slot.try_lock().map_or(true, |known| is_fresh(&known)) || Arc::strong_count(slot) > 1
        });
        Arc::clone(slots.entry(key).or_default())
    }
}
