//! Follows the versions that a server gives its states, and the states that its responses offer.
//!
//! A version that goes back could make a write look saved. So each one is compared with the *floor*
//! of its exchange, which is the highest version from before that exchange began. After a single
//! violation, the gate believes no version of that server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::HeaderMap;
use mandoline::key_engine::{NamedKey, StateVersion};
use tracing::warn;

use crate::gate::inline_state::{Offer, read_version};
use crate::gate::marks::{KeyVersions, Marks};

/// The versions of one server's keys. They are kept with the marks, and end with them.
pub(super) struct ResponseVersions {
    marks: Arc<Marks>,
    are_wanted: AtomicBool,
}

impl ResponseVersions {
    pub(super) const fn new(marks: Arc<Marks>) -> Self {
        Self { marks, are_wanted: AtomicBool::new(false) }
    }

    /// Asks the server for versions from here on. Only a gate with a store has a use for them.
    pub(super) fn enable(&self) {
        self.are_wanted.store(true, Ordering::Relaxed);
    }

    pub(super) fn are_wanted(&self) -> bool {
        self.are_wanted.load(Ordering::Relaxed)
    }

    /// Records whether the server has agreed to number the copy of a PUT.
    pub(super) fn note_put(&self, key: &str, response: &HeaderMap) {
        if let Some(version) = read_version(response) {
            self.marks.begin_versions(key, version);
        }
    }

    /// Returns the floor for an exchange that begins, or `None` if the key has no versions.
    pub(super) fn highest(&self, key: &str) -> Option<StateVersion> {
        self.with(key, |it| it.highest)
    }

    /// Returns the version of a response with the right mark, if the gate can rely on it.
    pub(super) fn note_response(
        &self,
        key: &NamedKey,
        floor: Option<StateVersion>,
        response: &HeaderMap,
    ) -> Option<StateVersion> {
        let (floor, version) = (floor?, read_version(response)?);
        if version < floor && self.are_wanted.swap(false, Ordering::Relaxed) {
            warn!(
                key = %key.hash,
                before = floor.0,
                after = version.0,
                "The header mandoline-version of a key has gone back, so the gate ignores it, and calls GET after each response; let it rise with each change until the key's next PUT"
            );
        }
        self.with(&key.text, |it| it.highest = it.highest.max(version))?;
        Some(version)
    }

    pub(super) fn keep_offer(&self, key: &str, offer: Offer) {
        self.with(key, |it| {
            if offer.version == it.highest {
                it.offer = Some(offer);
            }
        });
    }

    pub(super) fn take_offer(&self, key: &str, version: StateVersion) -> Option<Offer> {
        self.with(key, |it| it.offer.take_if(|offer| offer.version == version))?
    }

    /// Returns the floor for a GET, which is going to outdate the key's offer.
    pub(super) fn begin_export(&self, key: &str) -> Option<StateVersion> {
        self.with(key, |it| {
            it.offer = None;
            it.highest
        })
    }

    pub(super) fn end_export(
        &self,
        key: &NamedKey,
        floor: Option<StateVersion>,
        response: &HeaderMap,
    ) {
        let version = self.note_response(key, floor, response);
        self.with(&key.text, |it| it.exported = version);
    }

    pub(super) fn exported(&self, key: &str) -> Option<StateVersion> {
        self.with(key, |it| it.exported)?
    }

    fn with<R>(&self, key: &str, change: impl FnOnce(&mut KeyVersions) -> R) -> Option<R> {
        self.are_wanted().then(|| self.marks.with_versions(key, change))?
    }
}
