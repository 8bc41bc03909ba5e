//! The cached answers of a table, with a memory limit, and the requests waiting for an answer.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::model::key_hash::KEY_MAX_BYTES;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::lookup::{LookupError, LookupLimits, LookupStats, TableAnswer, Translation};

/// The overhead of a cached answer: roughly the entries and allocations of two maps.
const ENTRY_BYTES: usize = 128;
/// The number of times to repeat a query because its key changed meanwhile. After that the requests
/// get the latest answer.
const RETRIES_MAX: u8 = 3;

/// The time before a key with an error is queried again. A popular key whose query hangs must not
/// occupy the table.
const KEY_BACKOFF: Duration = Duration::from_secs(1);
/// The most keys with errors to remember.
const BACKOFFS_MAX: usize = 1024;

/// Sends the answer to a waiting request.
type ReplySender = oneshot::Sender<Result<Translation, LookupError>>;
/// Receives the answer for a waiting request.
pub(super) type ReplyReceiver = oneshot::Receiver<Result<Translation, LookupError>>;

/// The answers of a table. All clones share them.
pub(crate) type SharedCache = Arc<Mutex<Cache>>;

/// The answers of a table, and its pending queries.
#[derive(Debug)]
pub(crate) struct Cache {
    limits: LookupLimits,
    answers: HashMap<Arc<[u8]>, CachedAnswer>,
    /// The cached keys by the numbers of their answers, oldest first.
    order: BTreeMap<u64, Arc<[u8]>>,
    queries: HashMap<Box<[u8]>, PendingQuery>,
    /// The keys whose last query failed.
    backoffs: HashMap<Box<[u8]>, KeyBackoff>,
    bytes: usize,
    /// The number for the next cached answer in `order`.
    next: u64,
    stats: LookupStats,
}

#[derive(Debug)]
struct CachedAnswer {
    answer: Translation,
    /// The time of the query.
    since: Instant,
    number: u64,
}

#[derive(Debug)]
struct KeyBackoff {
    fault: LookupError,
    began: Instant,
    /// The time of the query.
    queried_at: Instant,
}

#[derive(Debug)]
struct PendingQuery {
    /// When the first request began to wait.
    since: Instant,
    /// The time of the query, once it has begun.
    queried_at: Option<Instant>,
    /// The waiting requests, each with the earliest query time that it accepts.
    waiting: Vec<(ReplySender, Option<Instant>)>,
    /// The key changed during the query, so the answer may be outdated.
    is_outdated: bool,
    retries: u8,
}

/// The result of reading the cache.
pub(super) enum CacheResult {
    Hit(Translation),
    /// Another request has already asked for the key.
    Pending(ReplyReceiver),
    /// The query failed a moment ago, or has taken too long.
    Failed(LookupError),
    /// The caller has to queue the query.
    Miss(ReplyReceiver),
}

impl Cache {
    pub(super) fn new(limits: LookupLimits) -> Self {
        Self {
            limits,
            answers: HashMap::new(),
            order: BTreeMap::new(),
            queries: HashMap::new(),
            backoffs: HashMap::new(),
            bytes: 0,
            next: 0,
            stats: LookupStats::default(),
        }
    }

    /// Returns the cached answer for a key. With `since`, the query must be at least as new.
    fn entry(&self, key: &[u8], since: Option<Instant>) -> Option<&CachedAnswer> {
        self.answers.get(key).filter(|entry| since.is_none_or(|since| entry.since >= since))
    }

    /// Returns the cached answer for a key if it has not expired.
    pub(super) fn fresh(
        &self,
        key: &[u8],
        now: Instant,
        since: Option<Instant>,
    ) -> Option<Translation> {
        let entry = self.entry(key, since)?;
        let ttl = if entry.answer.is_some() { self.limits.ttl } else { self.limits.negative_ttl };
        (now.duration_since(entry.since) < ttl).then(|| entry.answer.clone())
    }

    /// Looks up a key, and registers the caller as waiting if the answer has to come from the
    /// table. With `since`, older answers do not count.
    pub(super) fn get(&mut self, key: &[u8], now: Instant, since: Option<Instant>) -> CacheResult {
        if let Some(answer) = self.fresh(key, now, since) {
            match answer {
                Some(_) => self.stats.hits += 1,
                None => self.stats.negative_hits += 1,
            }
            return CacheResult::Hit(answer);
        }
        self.stats.misses += 1;
        if let Some(backoff) = self.backoffs.get(key)
            && now.duration_since(backoff.began) < KEY_BACKOFF
            && since.is_none_or(|since| backoff.queried_at >= since)
        {
            return CacheResult::Failed(backoff.fault.clone());
        }
        let (sender, receiver) = oneshot::channel();
        match self.queries.get_mut(key) {
            Some(query) if now.duration_since(query.since) >= self.limits.within => {
                CacheResult::Failed(LookupError::TimedOut)
            }
            Some(query) => {
                if query.queried_at.zip(since).is_some_and(|(queried_at, since)| queried_at < since)
                {
                    query.mark_outdated();
                }
                query.waiting.push((sender, since));
                CacheResult::Pending(receiver)
            }
            None => {
                let query = PendingQuery {
                    since: now,
                    queried_at: None,
                    waiting: vec![(sender, since)],
                    is_outdated: false,
                    retries: 0,
                };
                self.queries.insert(key.into(), query);
                CacheResult::Miss(receiver)
            }
        }
    }

    /// Counts an error, and returns an expired answer instead if the limits allow it. With `since`,
    /// the answer must be at least as new.
    pub(super) fn stale_or_fault(
        &mut self,
        key: &[u8],
        now: Instant,
        since: Option<Instant>,
        fault: LookupError,
    ) -> Result<Arc<[u8]>, LookupError> {
        let counter = match fault {
            LookupError::NotFound | LookupError::NotCached => return Err(fault),
            LookupError::TwoAnswers => &mut self.stats.two,
            LookupError::BadLength(_) => &mut self.stats.length,
            LookupError::Unavailable(_) => &mut self.stats.down,
            LookupError::TimedOut => &mut self.stats.late,
            LookupError::QueueFull => &mut self.stats.busy,
        };
        *counter += 1;
        let Some(CachedAnswer { answer: Some(answer), since, .. }) = self.entry(key, since) else {
            return Err(fault);
        };
        let is_usable = now.duration_since(*since) < self.limits.ttl + self.limits.stale;
        if !fault.is_outage() || !is_usable {
            return Err(fault);
        }
        let answer = Arc::clone(answer);
        self.stats.stale += 1;
        Ok(answer)
    }

    pub(super) fn cancel_query(&mut self, key: &[u8]) {
        self.queries.remove(key);
    }

    /// Marks the beginning of a query. Its answer may miss all later changes.
    pub(crate) fn begin_query(&mut self, key: &[u8], now: Instant) {
        self.stats.queries += 1;
        if let Some(query) = self.queries.get_mut(key) {
            query.is_outdated = false;
            query.queried_at = Some(now);
        }
    }

    /// Stores an answer of the table, and sends it to the waiting requests. Returns false if the
    /// key changed during the query, so the query must be repeated.
    pub(crate) fn answer(&mut self, key: &[u8], found: TableAnswer, now: Instant) -> bool {
        let answer = found.and_then(|answer| match answer {
            Some(answer) if !(1..=KEY_MAX_BYTES).contains(&answer.len()) => {
                Err(LookupError::BadLength(answer.len()))
            }
            answer => Ok(answer.map(Arc::from)),
        });
        let query = self.queries.get_mut(key);
        let is_outdated = query.as_ref().is_some_and(|one| one.is_outdated);
        if let Some(query) = query.filter(|one| is_outdated && one.retries < RETRIES_MAX) {
            query.is_outdated = false;
            query.queried_at = Some(now);
            query.retries += 1;
            self.stats.queries += 1;
            return false;
        }
        let queried_at = self.queries.get(key).and_then(|query| query.queried_at).unwrap_or(now);
        match &answer {
            Ok(answer) if !is_outdated => self.insert(key, answer.clone(), queried_at),
            Err(
                fault @ (LookupError::TwoAnswers
                | LookupError::BadLength(_)
                | LookupError::TimedOut),
            ) if !is_outdated => {
                self.back_off(key, KeyBackoff { fault: fault.clone(), began: now, queried_at });
            }
            _ => {}
        }
        self.finish_query(key, &answer, queried_at);
        true
    }

    /// Removes a pending query, and sends its answer to the waiting requests.
    fn finish_query(
        &mut self,
        key: &[u8],
        answer: &Result<Translation, LookupError>,
        queried_at: Instant,
    ) {
        let Some(query) = self.queries.remove(key) else { return };
        for (sender, since) in query.waiting {
            // After the last repetition the answer may still be too old for this request.
            let is_late = since.is_some_and(|since| queried_at < since);
            let answer = if is_late { Err(LookupError::TimedOut) } else { answer.clone() };
            // The request may have ended.
            let _unsent = sender.send(answer);
        }
    }

    /// Removes one key. Later requests get a new answer from the table.
    pub(crate) fn forget(&mut self, key: &[u8]) {
        self.stats.forgotten += 1;
        self.backoffs.remove(key);
        if let Some(entry) = self.answers.remove(key) {
            self.order.remove(&entry.number);
            self.bytes -= size(key, &entry.answer);
        }
        if let Some(query) = self.queries.get_mut(key) {
            query.mark_outdated();
        }
    }

    /// Removes all keys.
    pub(crate) fn flush(&mut self) {
        self.stats.flushes += 1;
        self.answers.clear();
        self.order.clear();
        self.backoffs.clear();
        self.bytes = 0;
        self.queries.values_mut().for_each(PendingQuery::mark_outdated);
    }

    pub(super) fn stats(&self) -> LookupStats {
        LookupStats { keys: self.answers.len(), bytes: self.bytes, ..self.stats }
    }

    fn back_off(&mut self, key: &[u8], backoff: KeyBackoff) {
        if self.backoffs.len() >= BACKOFFS_MAX {
            self.backoffs
                .retain(|_, other| backoff.began.duration_since(other.began) < KEY_BACKOFF);
        }
        if self.backoffs.len() < BACKOFFS_MAX {
            self.backoffs.insert(key.into(), backoff);
        }
    }

    fn insert(&mut self, key: &[u8], answer: Translation, since: Instant) {
        let key: Arc<[u8]> = key.into();
        let number: u64 = self.next;
        self.next += 1;
        self.bytes += size(&key, &answer);
        let entry = CachedAnswer { answer, since, number };
        if let Some(before) = self.answers.insert(Arc::clone(&key), entry) {
            self.order.remove(&before.number);
            self.bytes -= size(&key, &before.answer);
        }
        self.order.insert(number, key);
        while self.bytes > self.limits.cache_bytes
            && let Some((_, oldest)) = self.order.pop_first()
        {
            let entry = self.answers.remove(&oldest).expect("each key has an answer");
            self.bytes -= size(&oldest, &entry.answer);
        }
    }
}

impl PendingQuery {
    fn mark_outdated(&mut self) {
        // A query that has not begun will see the change.
        self.is_outdated = self.queried_at.is_some();
    }
}

fn size(key: &[u8], answer: &Translation) -> usize {
    ENTRY_BYTES + key.len() + answer.as_ref().map_or(0, |answer| answer.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_answers_make_room_and_replaced_ones_take_none() {
        let limits =
            LookupLimits { cache_bytes: 10 * (ENTRY_BYTES + 2), ..LookupLimits::default() };
        let mut cache = Cache::new(limits);
        let now = Instant::now();
        for n in 0..1000_u16 {
            cache.answer(&[(n % 251) as u8], Ok(Some(b"x".to_vec())), now);
            cache.answer(&[0], Ok(Some(b"y".to_vec())), now);
            assert!(cache.bytes <= limits.cache_bytes);
            assert_eq!(cache.order.len(), cache.answers.len());
        }
        assert_eq!(cache.answers.len(), 10);
        let sum: usize = cache.answers.iter().map(|(key, entry)| size(key, &entry.answer)).sum();
        assert_eq!(cache.bytes, sum);
        cache.forget(&[0]);
        assert_eq!((cache.answers.len(), cache.bytes), (9, sum - ENTRY_BYTES - 2));
        cache.flush();
        assert_eq!((cache.bytes, cache.answers.len()), (0, 0));
    }

    #[test]
    fn a_key_that_fails_is_left_alone_for_a_while_or_until_it_changes() {
        let mut cache = Cache::new(LookupLimits::default());
        let now = Instant::now();
        let fails = |cache: &mut Cache, key: &[u8], at| match cache.get(key, at, None) {
            CacheResult::Miss(_) => {
                cache.begin_query(key, at);
                cache.answer(key, Err(LookupError::TimedOut), at);
                false
            }
            CacheResult::Failed(fault) => fault == LookupError::TimedOut,
            CacheResult::Hit(_) | CacheResult::Pending(_) => panic!("nothing is known"),
        };
        assert!(!fails(&mut cache, b"a", now));
        assert!(fails(&mut cache, b"a", now));
        assert!(!fails(&mut cache, b"b", now));
        assert!(!fails(&mut cache, b"a", now + KEY_BACKOFF));
        cache.forget(b"a");
        assert!(!fails(&mut cache, b"a", now + KEY_BACKOFF));
        cache.flush();
        assert!(!fails(&mut cache, b"b", now));
        for n in 0..2 * BACKOFFS_MAX {
            fails(&mut cache, &n.to_be_bytes(), now);
            assert!(cache.backoffs.len() <= BACKOFFS_MAX);
        }
        fails(&mut cache, b"later", now + KEY_BACKOFF);
        assert_eq!(cache.backoffs.len(), 1);
        assert_eq!(cache.stats().queries as usize, 5 + 2 * BACKOFFS_MAX + 1);
    }

    #[test]
    fn what_changes_while_it_is_asked_for_is_asked_for_again() {
        let mut cache = Cache::new(LookupLimits::default());
        let now = Instant::now();
        let CacheResult::Miss(mut receiver) = cache.get(b"a", now, None) else {
            panic!("nothing is known")
        };
        // The query has not begun, so its answer will be up to date.
        cache.flush();
        cache.begin_query(b"a", now);
        cache.forget(b"a");
        assert!(!cache.answer(b"a", Ok(Some(b"old".to_vec())), now));
        assert!(receiver.try_recv().is_err());
        cache.forget(b"b");
        assert!(cache.answer(b"a", Ok(Some(b"new".to_vec())), now));
        assert_eq!(receiver.try_recv().unwrap().unwrap().as_deref(), Some(&b"new"[..]));

        // If a key changes constantly, requests get the answer but it is not cached.
        let CacheResult::Miss(mut receiver) = cache.get(b"c", now, None) else {
            panic!("nothing is known")
        };
        cache.begin_query(b"c", now);
        for round in 0..=RETRIES_MAX {
            cache.flush();
            let is_complete = cache.answer(b"c", Ok(Some(vec![round + 1])), now);
            assert_eq!(is_complete, round >= RETRIES_MAX);
        }
        assert!(receiver.try_recv().unwrap().is_ok());
        assert!(cache.fresh(b"c", now, None).is_none());
        let stats = cache.stats();
        assert_eq!((stats.queries, stats.misses, stats.keys), (2 + 4, 2, 0));
    }

    #[test]
    fn what_was_asked_for_before_something_happened_is_asked_for_again() {
        let mut cache = Cache::new(LookupLimits::default());
        let now = Instant::now();
        let after = now + Duration::from_millis(1);
        let CacheResult::Miss(mut early) = cache.get(b"a", now, None) else {
            panic!("nothing is known")
        };
        cache.begin_query(b"a", now);
        // The change happens during the query, so its answer may be outdated for all waiting
        // requests.
        let CacheResult::Pending(mut late) = cache.get(b"a", after, Some(after)) else {
            panic!("it is being asked for")
        };
        assert!(!cache.answer(b"a", Ok(Some(b"old".to_vec())), after));
        assert!(cache.answer(b"a", Ok(Some(b"new".to_vec())), after));
        for receiver in [&mut early, &mut late] {
            assert_eq!(receiver.try_recv().unwrap().unwrap().as_deref(), Some(&b"new"[..]));
        }
        // The key changes during each repetition. Requests that arrived after the last change get
        // no older answer.
        let at = |n: u8| after + Duration::from_millis(10 + u64::from(n));
        let CacheResult::Miss(mut first) = cache.get(b"b", at(0), None) else {
            panic!("nothing is known")
        };
        cache.begin_query(b"b", at(0));
        for round in 0..=RETRIES_MAX {
            let CacheResult::Pending(mut last) =
                cache.get(b"b", at(round + 1), Some(at(round + 1)))
            else {
                panic!("it is being asked for")
            };
            let is_complete = cache.answer(b"b", Ok(Some(b"old".to_vec())), at(round));
            assert_eq!(is_complete, round >= RETRIES_MAX);
            if is_complete {
                assert_eq!(last.try_recv().unwrap(), Err(LookupError::TimedOut));
            }
        }
        assert!(first.try_recv().unwrap().is_ok());
        // An earlier error does not count for a later request either.
        let CacheResult::Miss(_) = cache.get(b"two", now, None) else { panic!("nothing is known") };
        cache.begin_query(b"two", now);
        assert!(cache.answer(b"two", Err(LookupError::TwoAnswers), at(1)));
        assert!(matches!(
            cache.get(b"two", at(2), None),
            CacheResult::Failed(LookupError::TwoAnswers)
        ));
        assert!(matches!(cache.get(b"two", at(2), Some(after)), CacheResult::Miss(_)));
        assert!(matches!(cache.get(b"a", after, Some(after)), CacheResult::Hit(_)));
        let later = after + Duration::from_millis(1);
        assert!(matches!(cache.get(b"a", later, None), CacheResult::Hit(_)));
        assert!(matches!(cache.get(b"a", later, Some(later)), CacheResult::Miss(_)));
    }
}
