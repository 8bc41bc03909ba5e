//! A response in the cache, with the compressed copies of its body.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use http::HeaderMap;
use mandoline_http_cache::stored_head::StoredHead;
use mandoline_plumbing::lock::lock;

use crate::response_cache::{KeyDigest, OVERHEAD_BYTES, ResponseSource};

/// A stored response.
pub(crate) struct StoredResponse {
    pub(crate) head: StoredHead,
    /// These two are the `ResponseSource`. Other routes, jobs and keys may treat the same target
    /// differently.
    names: [Box<str>; 3],
    key: Option<KeyDigest>,
    body: Bytes,
    /// The body in the codings that clients have asked for. `None`: it is being encoded.
    encoded: Mutex<Vec<(&'static str, Option<Bytes>)>>,
}

/// The longest body that is encoded while its client waits. It takes some milliseconds at most.
const ENCODE_INLINE_BYTES: usize = 16 << 10;

impl StoredResponse {
    /// Begins a response without its body.
    pub(crate) fn new(head: StoredHead, source: ResponseSource<'_>) -> Self {
        let names = source.names.map(Into::into);
        Self { head, names, key: source.key, body: Bytes::new(), encoded: Mutex::default() }
    }

    pub(super) fn with_body(self, body: Bytes) -> Self {
        Self { body, ..self }
    }

    /// Returns the response after the task has confirmed it.
    pub(crate) fn confirmed(&self, head: StoredHead) -> Self {
        let names = self.names.clone();
        let body = self.body.clone();
        let mut encoded = self.encoded().clone();
        encoded.retain(|(_, body)| body.is_some());
        Self { head, names, key: self.key, body, encoded: Mutex::new(encoded) }
    }

    pub(super) fn matches(&self, source: ResponseSource<'_>, request: &HeaderMap) -> bool {
        let is_for_key = self.head.is_for_all || self.key == source.key;
        is_for_key && self.source().names == source.names && self.head.answers(request)
    }

    pub(super) fn source(&self) -> ResponseSource<'_> {
        ResponseSource { names: self.names.each_ref().map(|name| &**name), key: self.key }
    }

    pub(crate) fn body(&self) -> Bytes {
        self.body.clone()
    }

    /// Returns the body in a coding. A long body is encoded on a blocking thread. Until that is
    /// done, this returns `None`.
    pub(crate) fn encoded_body(
        self: &Arc<Self>,
        coding: &'static str,
        encode: impl FnOnce(&[u8]) -> Bytes + Send + 'static,
    ) -> Option<Bytes> {
        let mut encoded = self.encoded();
        if let Some((_, body)) = encoded.iter().find(|(known, _)| *known == coding) {
            return body.clone();
        }
        if self.body.len() <= ENCODE_INLINE_BYTES {
            let body = encode(&self.body);
            encoded.push((coding, Some(body.clone())));
            return Some(body);
        }
        encoded.push((coding, None));
        drop(encoded);
        let stored = Arc::clone(self);
        drop(tokio::task::spawn_blocking(move || {
            let body = encode(&stored.body);
            let mut encoded = stored.encoded();
            if let Some((_, slot)) = encoded.iter_mut().find(|(known, _)| *known == coding) {
                *slot = Some(body);
            }
        }));
        None
    }

    fn encoded(&self) -> MutexGuard<'_, Vec<(&'static str, Option<Bytes>)>> {
        lock(&self.encoded)
    }

    /// Returns the memory of the response. The compressed forms together may take as much as the
    /// body.
    pub(super) fn weight(&self) -> u64 {
        let line = |(name, value): (&http::HeaderName, &http::HeaderValue)| {
            name.as_str().len() + value.len() + 64
        };
        let headers: usize = self.head.headers.iter().map(line).sum();
        OVERHEAD_BYTES + (headers + 2 * self.body.len()) as u64
    }
}
