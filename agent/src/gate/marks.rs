//! Notices a server that has silently lost a key, in a gate with a store.
//!
//! A server may replace its worker process, or evict keys by itself. Its next request would then
//! make a fresh state, and the gate would save that over the good one. So each PUT has a random
//! *mark*, which the server keeps with the key's state, and each GET has to return it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use http::header::{ETAG, HeaderMap, HeaderName, HeaderValue};
use mandoline::key_engine::StateDigest;
use mandoline_distributor::dial::random_seed;

use crate::gate::key_headers::value;

/// The header with the mark.
pub(super) const MARK: HeaderName = HeaderName::from_static("mandoline-mark");
/// In the response to a GET: the server works on the key without a request, so it must not move. A
/// 409 cannot say that, because the key's output needs its bytes all the same.
const BUSY: HeaderName = HeaderName::from_static("mandoline-busy");

/// The marks of a server's keys, each from its PUT until its eviction.
#[derive(Default)]
pub(super) struct Marks(Mutex<HashMap<Arc<str>, MarkedKey>>);

struct MarkedKey {
    mark: u64,
    /// The `ETag` of the last state that the server has returned under this mark.
    etag: Option<(HeaderValue, StateDigest)>,
    /// Whether the key was busy in the last export for a save.
    was_busy: bool,
}

impl Marks {
    /// Draws the mark for a PUT. Earlier marks and tags of the key are outdated.
    pub(super) fn renew(&self, key: &Arc<str>) -> HeaderValue {
        let mark = random_seed();
        self.lock().insert(Arc::clone(key), MarkedKey { mark, etag: None, was_busy: false });
        as_header(mark)
    }

    /// Returns true if a response has the mark of the key's last PUT.
    pub(super) fn is_returned(&self, key: &str, response: &HeaderMap) -> bool {
        let mark = self.lock().get(key).map(|it| it.mark);
        mark.is_some_and(|mark| response.get(MARK) == Some(&as_header(mark)))
    }

    /// Records the `ETag` of a response that has the right mark, and a state with this digest.
    pub(super) fn note_state(&self, key: &str, response: &HeaderMap, digest: StateDigest) {
        // The header shares the buffer of its whole response, which a copy sets free.
        let etag = response.get(ETAG).and_then(|it| HeaderValue::from_bytes(it.as_bytes()).ok());
        if let Some(marked) = self.lock().get_mut(key) {
            marked.etag = etag.map(|etag| (etag, digest));
        }
    }

    /// Returns the `ETag` that stands for the state with this digest, if one is known.
    pub(super) fn etag_of(&self, key: &str, digest: StateDigest) -> Option<HeaderValue> {
        let (etag, known) = self.lock().get(key)?.etag.clone()?;
        (known == digest).then_some(etag)
    }

    /// Records whether the response to an export for a save calls its key busy.
    pub(super) fn note_busy(&self, key: &str, response: &HeaderMap) {
        if let Some(marked) = self.lock().get_mut(key) {
            marked.was_busy = response.contains_key(BUSY);
        }
    }

    /// Returns true if a key must not move: it is busy, or the save may lack the end of its work.
    pub(super) fn is_busy(&self, key: &str, response: &HeaderMap) -> bool {
        response.contains_key(BUSY) || self.lock().get(key).is_some_and(|it| it.was_busy)
    }

    pub(super) fn remove(&self, key: &str) {
        self.lock().remove(key);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Arc<str>, MarkedKey>> {
        self.0.lock().expect("no holder of this lock panics")
    }
}

fn as_header(mark: u64) -> HeaderValue {
    value(format_args!("{mark:016x}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_put_outdates_the_mark_and_the_etag() {
        let marks = Marks::default();
        let key = Arc::from("ann");
        let [saved, other] = [1, 2].map(|byte| StateDigest([byte; 32]));
        let response = HeaderMap::from_iter([(MARK, marks.renew(&key)), (ETAG, value("7"))]);
        assert!(marks.is_returned("ann", &response) && !marks.is_returned("bob", &response));

        marks.note_state("ann", &response, saved);
        assert_eq!([saved, other].map(|it| marks.etag_of("ann", it)), [Some(value("7")), None]);

        marks.renew(&key);
        assert!(!marks.is_returned("ann", &response));
        assert_eq!(marks.etag_of("ann", saved), None);
    }
}
