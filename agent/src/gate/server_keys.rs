//! The keys of a server with a hook. Before a request reaches a server whose state is carried, the
//! server needs a marked copy of the key, and afterwards the response has to prove that copy.

use std::sync::Arc;

use bytes::Bytes;
use http::HeaderMap;
use mandoline::key_engine::{
    AlarmWatch, Application as _, CopyVoid, KeyEngine, KeyUse, NamedKey, Ownership, Permit,
    StateVersion, Ticket,
};
use tokio::sync::Mutex;

use crate::gate::handlers::Handlers;
use crate::gate::inline_state::Offer;
use crate::gate::marks::{Mark, Presence};
use crate::state_policy::Sockets;

/// New keys are spread over this many locks. So a PUT that hangs delays few other keys, and a key
/// needs no lock of its own.
const BEGIN_LOCKS: usize = 256;

/// The engine of a server with a hook, and the client by which it calls that hook.
pub(super) struct ServerKeys {
    pub(super) engine: KeyEngine,
    pub(super) handlers: Arc<Handlers>,
    pub(super) sockets: Sockets,
    begin_locks: Box<[Arc<Mutex<()>>]>,
}

/// The copy of a key's state that a request has to use.
pub(super) struct MarkedCopy {
    pub(super) mark: Mark,
    handlers: Arc<Handlers>,
    /// The copy's highest version before the request, if it has versions.
    floor: Option<StateVersion>,
    /// The request may have changed the copy's alarm by its end.
    _alarm_watch: Option<AlarmWatch>,
}

/// The save for which a response has to wait.
#[derive(Clone, Copy)]
pub(super) enum AwaitedSave {
    /// The state that it shows is saved already.
    None,
    /// It has named its version, so all of it waits for this ticket.
    Ticket(Ticket),
    /// Each piece may show a change of its own.
    ForEachPiece,
}

impl ServerKeys {
    pub(super) fn new(engine: KeyEngine, handlers: Arc<Handlers>, sockets: Sockets) -> Self {
        let begin_locks = (0..BEGIN_LOCKS).map(|_| Arc::default()).collect();
        Self { engine, handlers, sockets, begin_locks }
    }

    /// Returns the copy of a key, if the server is known to have it.
    pub(super) fn copy_of(&self, permit: &Permit) -> Option<MarkedCopy> {
        let user = permit.key_use.as_ref()?;
        let (mark, presence) = self.handlers.marks.of(&user.key().text)?;
        let handlers = Arc::clone(&self.handlers);
        let floor = handlers.versions.highest(&user.key().text);
        let copy = || MarkedCopy { mark, handlers, floor, _alarm_watch: user.alarm_watch() };
        (presence == Presence::Certain).then(copy)
    }

    /// Gives the server an empty copy of a new key, in a gate without a store.
    pub(super) async fn begin(&self, key: &NamedKey, permit: Permit) -> Result<Permit, String> {
        let lock = &self.begin_locks[key.hash.0 as usize % BEGIN_LOCKS];
        let turn = Arc::clone(lock).lock_owned().await;
        let (handlers, key) = (Arc::clone(&self.handlers), key.clone());

        // The PUT keeps its turn and its key even if the caller leaves. Otherwise it could land
        // after the next request's write, and replace that.
        let task = tokio::spawn(async move {
            let result = begin_in_turn(&handlers, &key, &permit).await;
            drop(turn);
            result.map(|()| permit)
        });
        task.await.map_err(|error| error.to_string())?
    }
}

impl MarkedCopy {
    /// Reads the version in the head of a response, and keeps the state that the head brings.
    pub(super) fn awaited_save(
        &self,
        key_use: &KeyUse,
        response: &HeaderMap,
    ) -> Result<AwaitedSave, CopyVoid> {
        let (key, versions) = (key_use.key(), &self.handlers.versions);
        // A read needs no mark, but without one its version may be that of another copy.
        let floor = self.floor.filter(|_| self.mark.check(response).is_ok());
        let Some(version) = versions.note_response(key, floor, response) else {
            return Ok(AwaitedSave::ForEachPiece);
        };
        let Some(ticket) = key_use.note_version(version)? else { return Ok(AwaitedSave::None) };
        // If the round has begun meanwhile, it does without the offer.
        if let Some(offer) = Offer::read(response, version, self.handlers.has_alarms()) {
            versions.keep_offer(&key.text, offer);
        }
        Ok(AwaitedSave::Ticket(ticket))
    }

    /// Drops the key if the server no longer has this copy. A response without the mark does not
    /// prove that, and a caller must not be able to discard state by a path that has no mark.
    pub(super) async fn drop_if_forgotten(&self, key_use: &KeyUse) {
        if let Ok(false) = self.handlers.has_copy(&key_use.key().text).await {
            key_use.note_forgotten();
        }
    }
}

async fn begin_in_turn(handlers: &Handlers, key: &NamedKey, permit: &Permit) -> Result<(), String> {
    let has_copy = match handlers.marks.of(&key.text) {
        None => false,
        Some((_, Presence::Certain)) => true,
        // After a failed eviction, the server may still have the only copy.
        Some((_, Presence::InDoubt)) => {
            handlers.has_copy(&key.text).await.map_err(|error| error.to_string())?
        }
    };
    if has_copy {
        handlers.marks.confirm(&key.text);
        return Ok(());
    }
    let ownership = Ownership { since: permit.guard.since(), token: permit.guard.fencing_token() };
    handlers.import(key, Bytes::new(), ownership).await.map_err(|error| error.to_string())
}
