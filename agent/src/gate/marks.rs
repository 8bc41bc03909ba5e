//! Notices a server that has used another copy of a key than the one that the gate has given it.
//!
//! A server may have a second worker process, replace its worker, evict keys by itself, or read a
//! key's name in its own way. A write would then succeed on a copy that the gate never saves or
//! carries. So each PUT has a random *mark*, which the server keeps with the key's state. The
//! hook's GET has to return that mark, and so does the response to each write.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use http::header::{ETAG, HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use mandoline::key_engine::{StateDigest, StateVersion, WallTime};
use mandoline_distributor::dial::random_seed;
use mandoline_plumbing::lock::lock;

use crate::gate::inline_state::Offer;
use crate::gate::key_headers::{MARK, value};

/// In the response to a GET: the server works on the key without a request, so it must not move. A
/// status cannot say that, because a store needs the key's bytes all the same.
const BUSY: HeaderName = HeaderName::from_static("mandoline-busy");

/// The name of one copy of a key's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark(u64);

/// Why a server's response must not reach its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unproven {
    #[error(
        "the head of the server's response lacks the header mandoline-mark, so the change may not be kept: let the server send the mark that it keeps with the key's state, as docs/hook.md shows"
    )]
    Missing,
    #[error(
        "the server has responded with the wrong mandoline-mark, so it has used another copy of the key's state: retry, and if that fails too, let the server find the state by the header mandoline-gate-key"
    )]
    Wrong,
}

impl Mark {
    pub(super) fn header(self) -> HeaderValue {
        value(format_args!("{:016x}", self.0))
    }

    /// Checks that a head has this mark, and no other.
    pub(super) fn check(self, headers: &HeaderMap) -> Result<(), Unproven> {
        let mut found = headers.get_all(MARK).into_iter().peekable();
        found.peek().ok_or(Unproven::Missing)?;
        let is_own = |it: &HeaderValue| {
            it.len() == 16 && it.to_str().is_ok_and(|it| u64::from_str_radix(it, 16) == Ok(self.0))
        };
        found.all(is_own).then_some(()).ok_or(Unproven::Wrong)
    }

    /// Checks the response to a caller's request. Only one that may acknowledge a change needs the
    /// mark, so a server's static files and errors need no care.
    pub(super) fn check_response<B>(
        self,
        response: &Response<B>,
        is_write: bool,
    ) -> Result<(), Unproven> {
        let (status, headers) = (response.status(), response.headers());
        // gRPC's errors come with the status 200.
        let is_grpc_error = headers.get("grpc-status").is_some_and(|code| code != "0");
        let is_accepted = (status.is_success() || status.is_redirection()) && !is_grpc_error;
        let needs_mark = status == StatusCode::SWITCHING_PROTOCOLS || (is_write && is_accepted);
        match self.check(headers) {
            Err(Unproven::Missing) if !needs_mark => Ok(()),
            result => result,
        }
    }
}

/// The marks of a server's keys, each from its PUT until its eviction.
#[derive(Default)]
pub(super) struct Marks(Mutex<HashMap<Arc<str>, MarkedKey>>);

/// Whether the server has the copy with a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// It has taken the copy, so it must still have it.
    Certain,
    /// The PUT has not succeeded, or the server was asked to evict the key. So it is no loss if the
    /// copy is missing.
    InDoubt,
}

struct MarkedKey {
    mark: Mark,
    presence: Presence,
    /// The `ETag` of the last state that the server has returned under this mark.
    etag: Option<(HeaderValue, StateDigest)>,
    /// Whether the key was busy in the last export for a save.
    was_busy: bool,
    /// The alarm of the state in the PUT, or an earlier time.
    imported_alarm: Option<WallTime>,
    /// `None` unless the response to the PUT had a version. A server that does not know these
    /// headers might pass them on from somebody else.
    versions: Option<KeyVersions>,
}

/// What the responses for one copy have said about its versions.
pub(super) struct KeyVersions {
    pub(super) highest: StateVersion,
    /// The version of the last export for a save.
    pub(super) exported: Option<StateVersion>,
    /// The newest state that a response has brought, until the next export.
    pub(super) offer: Option<Offer>,
}

impl Marks {
    /// Draws the mark for a PUT. Earlier marks and tags of the key are outdated.
    pub(super) fn renew(&self, key: &Arc<str>) -> Mark {
        let mark = Mark(random_seed());
        let marked = MarkedKey {
            mark,
            presence: Presence::InDoubt,
            etag: None,
            was_busy: false,
            imported_alarm: None,
            versions: None,
        };
        self.lock().insert(Arc::clone(key), marked);
        mark
    }

    /// Returns the mark of a key's last PUT, unless the key was evicted since.
    pub(super) fn of(&self, key: &str) -> Option<(Mark, Presence)> {
        self.lock().get(key).map(|it| (it.mark, it.presence))
    }

    /// Records that the server has shown its copy of a key.
    pub(super) fn confirm(&self, key: &str) {
        self.set_presence(key, Presence::Certain);
    }

    /// Records that the server is asked to evict a key. It may do so even if the call fails.
    pub(super) fn begin_eviction(&self, key: &str) {
        self.set_presence(key, Presence::InDoubt);
    }

    /// Returns true if a response has the mark of the key's last PUT.
    pub(super) fn is_returned(&self, key: &str, response: &HeaderMap) -> bool {
        self.of(key).is_some_and(|(mark, _)| mark.check(response).is_ok())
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
        response.contains_key(BUSY) || self.was_busy(key)
    }

    pub(super) fn was_busy(&self, key: &str) -> bool {
        self.lock().get(key).is_some_and(|it| it.was_busy)
    }

    pub(super) fn note_imported_alarm(&self, key: &str, time: Option<WallTime>) {
        if let Some(marked) = self.lock().get_mut(key) {
            marked.imported_alarm = time;
        }
    }

    pub(super) fn imported_alarm(&self, key: &str) -> Option<WallTime> {
        self.lock().get(key)?.imported_alarm
    }

    /// Records the version in the response to a key's PUT.
    pub(super) fn begin_versions(&self, key: &str, highest: StateVersion) {
        if let Some(marked) = self.lock().get_mut(key) {
            marked.versions = Some(KeyVersions { highest, exported: None, offer: None });
        }
    }

    /// Reads or changes the versions of a key's copy, if it has any.
    pub(super) fn with_versions<R>(
        &self,
        key: &str,
        change: impl FnOnce(&mut KeyVersions) -> R,
    ) -> Option<R> {
        self.lock().get_mut(key)?.versions.as_mut().map(change)
    }

    pub(super) fn remove(&self, key: &str) {
        self.lock().remove(key);
    }

    fn set_presence(&self, key: &str, presence: Presence) {
        if let Some(marked) = self.lock().get_mut(key) {
            marked.presence = presence;
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Arc<str>, MarkedKey>> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_put_outdates_the_mark_and_the_etag() {
        let marks = Marks::default();
        let key = Arc::from("ann");
        let [saved, other] = [1, 2].map(|byte| StateDigest([byte; 32]));
        let mark = marks.renew(&key).header();
        let response = HeaderMap::from_iter([(MARK, mark), (ETAG, value("7"))]);
        assert!(marks.is_returned("ann", &response) && !marks.is_returned("bob", &response));

        marks.note_state("ann", &response, saved);
        assert_eq!([saved, other].map(|it| marks.etag_of("ann", it)), [Some(value("7")), None]);

        marks.renew(&key);
        assert!(!marks.is_returned("ann", &response));
        assert_eq!(marks.etag_of("ann", saved), None);
    }

    #[test]
    fn only_a_response_that_may_acknowledge_a_change_needs_the_mark() {
        use Unproven::{Missing, Wrong};
        let right = ("mandoline-mark", "0000000000000007");
        let wrong = ("mandoline-mark", "0000000000000008");
        for (is_write, status, headers, expected) in [
            (true, 200, &[right][..], Ok(())),
            (true, 200, &[right, right], Ok(())),
            (true, 200, &[], Err(Missing)),
            (true, 303, &[], Err(Missing)),
            (true, 200, &[right, wrong], Err(Wrong)),
            (true, 404, &[], Ok(())),
            (true, 500, &[wrong], Err(Wrong)),
            (true, 200, &[("grpc-status", "5")], Ok(())),
            (true, 200, &[("grpc-status", "0")], Err(Missing)),
            (false, 200, &[], Ok(())),
            (false, 200, &[wrong], Err(Wrong)),
            (false, 101, &[], Err(Missing)),
            (false, 101, &[right], Ok(())),
        ] {
            let head = Response::builder().status(status);
            let head = headers.iter().fold(head, |head, (name, value)| head.header(*name, *value));
            let checked = Mark(7).check_response(&head.body(()).unwrap(), is_write);
            assert_eq!(checked, expected, "{is_write} {status} {headers:?}");
        }
    }
}
