//! Decides whether a request may reach the server.

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use http::request::Parts;
use http::{Method, Response, StatusCode};
use mandoline::http::headers::{SPILL, is_event_stream};
use mandoline::http::key::KeyFrom;
use mandoline::http::rejection::Rejection;
use mandoline::key_engine::{
    AlarmWatch, KeyUse, LoadError, NamedKey, PauseEnd, Permit, STORED_KEY_MAX_BYTES, ServerState,
    WorkingCopy,
};
use mandoline::{Generation, SliceKey, Slicelet};
use mandoline_core::model::task::Address;
use mandoline_distributor::spans::record_key;
use mandoline_upstream::new_key::{NewKey, check_segments, is_absent};
use mandoline_upstream::spelling::PathForms;
use mandoline_upstream::waits::WaitCause;
use tokio::sync::SetOnce;
use tokio::time::{Instant, timeout_at};
use tracing::{Span, warn};

use crate::gate::caller_link::{CallerLink, is_via_own_proxy};
use crate::gate::error::GateError;
use crate::gate::handlers::Handlers;
use crate::gate::head::check_key_is_forwarded;
use crate::gate::held_output::{Hold, OutputKind, Unsaved};
use crate::gate::inline_state::remove_private;
use crate::gate::key_headers::ABOUT_STATE;
use crate::gate::live_keys::{LiveKeys, NewSession};
use crate::gate::server_keys::{AwaitedSave, MarkedCopy, ServerKeys};
use crate::gate::state::GateState;
use crate::gate::traces::{KeyContext, WaitLog};
use crate::state_policy::Sockets;

/// The longest wait for the hook, or for space in the key table. A proxy holds a request as long.
pub(super) const ADMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The sender of a request.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub(super) address: IpAddr,
    pub(super) link: &'a CallerLink,
    pub(super) waits: &'a WaitLog,
    /// Whether it is meant to send only this task's keys. A load balancer is not.
    pub(super) is_routed: bool,
}

/// The right of a request to reach the server. A move of its key waits until it is dropped.
pub(super) struct Admission {
    pub(super) key: SliceKey,
    /// The key's bytes. A grouped key has none.
    pub(super) key_bytes: Option<Bytes>,
    /// Whether `mandoline hot` may show those bytes.
    pub(super) is_key_public: bool,
    /// The key that a proxy has drawn, if the request has none of its own.
    pub(super) new_key: Option<NewKey>,
    pub(super) new_session: Option<NewSession>,
    pub(super) permit: Permit,
    pub(super) state: Arc<GateState>,
    /// In an affinity job two tasks may serve a key, so its responses may leave after a move.
    pub(super) is_exclusive: bool,
    /// Whether a socket or a subscription pauses before it ends.
    pub(super) pauses_sockets: bool,
    /// Only a gate that carries state has this.
    copy: Option<MarkedCopy>,
    /// The connection of a socket that may become an orphan: one from our proxy, that can pause.
    proxy_link: Option<CallerLink>,
    awaited_save: AwaitedSave,
    pub(super) waits: WaitLog,
    _context: Option<KeyContext>,
}

impl Admission {
    /// Returns true if bytes of the server may go to the caller, as soon as they are saved.
    pub(super) fn may_respond(&self) -> bool {
        (!self.is_exclusive || self.permit.guard.still_owned()) && !self.is_void()
    }

    /// Returns true if the task owns the key, but the server's copy must not be used any more.
    pub(super) fn is_void(&self) -> bool {
        self.carried_key().is_some_and(KeyUse::is_void) && self.permit.guard.still_owned()
    }

    pub(super) fn has_store(&self) -> bool {
        self.working_copy().is_some()
    }

    /// Returns what has to learn of each piece of a stream, and of its head, to find a new alarm.
    pub(super) fn output_observer(&self) -> impl Fn() + use<> {
        let watch = self.permit.key_use.as_ref().and_then(KeyUse::alarm_watch);
        let observe = move || watch.iter().for_each(AlarmWatch::note_output);
        observe();
        observe
    }

    /// Returns what makes the request's output wait for the store, if the gate has one.
    pub(super) fn hold(&self, kind: OutputKind) -> Option<Hold> {
        let ticket = match self.awaited_save {
            AwaitedSave::None => return None,
            AwaitedSave::Ticket(ticket) => Some(ticket),
            AwaitedSave::ForEachPiece => None,
        };
        Some(Hold::new(self.working_copy()?, kind, ticket, Arc::clone(&self.state.held_bytes)))
    }

    /// Call this before the gate drops a socket or a stream that the server may have accepted, but
    /// that has not reached its client. The server takes that for the client's departure, and may
    /// drop the room. So a key with a store returns to its last saved state.
    pub(super) fn undo_handshake(&self) {
        if let Some(copy) = self.working_copy() {
            copy.void();
        }
    }

    /// Returns the error for a request whose key has become void.
    pub(super) fn void_error(&self) -> GateError {
        if self.has_store() { Unsaved::Voided.into() } else { GateError::Forgotten }
    }

    /// Passes a response only if it comes from the copy of the key that the gate saves or carries.
    pub(super) async fn check_mark<B>(
        &mut self,
        mut response: Response<B>,
        is_write: bool,
    ) -> Result<Response<B>, GateError> {
        let Some((copy, key_use)) = self.copy.as_ref().zip(self.carried_key()) else {
            remove_private(response.headers_mut());
            return Ok(response);
        };
        // A digest would miss a write that a later one has undone.
        if is_write {
            key_use.renew();
        }
        let Err(why) = copy.mark.check_response(&response, is_write) else {
            // No version can cover what a stream is going to show.
            if !is_stream(&response) {
                let awaited = copy.awaited_save(key_use, response.headers());
                self.awaited_save = awaited.map_err(Unsaved::from)?;
            }
            remove_private(response.headers_mut());
            return Ok(response);
        };

        // A server that handles one request at a time could otherwise not answer the gate's GET.
        drop(response);
        self.abandon();
        Box::pin(copy.drop_if_forgotten(key_use)).await;
        if self.is_void() {
            return Err(self.void_error());
        }
        if self.state.unproven_log.is_due(Instant::now()) {
            warn!(key = %self.key, %why, "Response does not prove its copy of the key, so the caller gets 502");
        }
        Err(why.into())
    }

    fn carried_key(&self) -> Option<&KeyUse> {
        self.permit.key_use.as_ref().filter(|_| self.copy.is_some())
    }

    fn working_copy(&self) -> Option<WorkingCopy> {
        self.permit.key_use.as_ref()?.working_copy()
    }

    /// Records a response that its caller has not got whole, because its key had to leave.
    pub(super) fn note_cut(&self) {
        if !self.is_void() {
            self.state.task.note_cut_response(self.key);
        }
    }

    /// Returns true if the server has a hook.
    pub(super) const fn has_hook(&self) -> bool {
        self.permit.key_use.is_some()
    }

    /// Returns true if neither a hook nor a next owner waits for the request's handler. Then the
    /// gate need not learn of its end, and can pass on that the caller has left.
    pub(super) const fn is_unwatched(&self) -> bool {
        !self.is_exclusive && !self.has_hook()
    }

    /// Like `Permit::leaving`, but returns only while the server answers its checks. Otherwise the
    /// request may be what blocks the server, and would block the next one too.
    pub(super) async fn leaving_responsive_server(&self) {
        loop {
            self.state.task.until(|it| it.server == ServerState::Responsive).await;
            tokio::select! {
                biased;
                () = self.state.task.until(|it| it.server != ServerState::Responsive) => {}
                () = self.permit.leaving() => return,
            }
        }
    }

    /// Like `Permit::leaving`, but reads the lease's clock at each poll. A gate that was frozen has
    /// to pause before it passes on that a client has left meanwhile.
    pub(super) async fn until_leaving(&self) {
        let key_use = self.carried_key();
        let mut leaving = pin!(async {
            tokio::select! {
                () = self.permit.leaving() => {}
                Some(()) = OptionFuture::from(key_use.map(KeyUse::until_interrupted)) => {}
            }
        });
        poll_fn(
            |context| {
                if self.may_respond() { leaving.as_mut().poll(context) } else { Poll::Ready(()) }
            },
        )
        .await;
    }

    /// Returns true if the socket's proxy has ended, so that its client is likely to return.
    pub(super) fn is_orphan(&self) -> bool {
        self.proxy_link.as_ref().is_some_and(CallerLink::is_broken)
    }

    /// Waits until the key's state is copied, or until the key stays.
    pub(super) async fn pause(self) -> PauseEnd<Self> {
        let is_orphan = self.is_orphan();
        // An orphan that resumes has got no copy, and ends as any other socket does.
        let proxy_link = self.proxy_link.filter(|_| !is_orphan);
        match self.permit.pause(is_orphan).await {
            PauseEnd::Resumed(permit) => PauseEnd::Resumed(Self { permit, proxy_link, ..self }),
            PauseEnd::Closing(closing) => PauseEnd::Closing(closing),
        }
    }

    /// Records that the server has broken off a body or dropped a socket. A reload counts that
    /// against a new server.
    pub(super) fn note_broken_off(&self) {
        if self.may_respond() {
            self.state.note_outcome(self.key, true);
        }
    }

    /// Records that the gate waits no longer for the request's handler.
    pub(super) fn abandon(&self) {
        if let Some(key_use) = &self.permit.key_use {
            key_use.abandon();
        }
    }

    /// Returns the refusal that makes the caller send the request again.
    pub(super) fn refusal(&self) -> Rejection {
        refusal_by(&self.permit.slicelet, self.key)
    }
}

pub(super) fn is_stream<B>(response: &Response<B>) -> bool {
    response.status() == StatusCode::SWITCHING_PROTOCOLS || is_event_stream(response.headers())
}

/// Returns the refusal that makes the caller send a request for this key again.
pub(super) fn refusal_by(slicelet: &Slicelet, key: SliceKey) -> Rejection {
    match slicelet.acquire_at(key, 0.0) {
        Ok(_) => Rejection::NoLease { generation: slicelet.generation() },
        Err(why) => why.into(),
    }
}

/// The key of a request.
pub(super) struct RequestKey {
    pub(super) hash: SliceKey,
    /// Its bytes. A grouped key has none.
    bytes: Option<Bytes>,
    /// The key that a proxy has drawn, if the request has none of its own.
    drawn: Option<NewKey>,
}

impl RequestKey {
    /// Returns the key as the hook names it.
    fn named(&self) -> Result<NamedKey, GateError> {
        let bytes = self.bytes.as_ref().expect("a gate with a hook has no grouped key");
        let text = str::from_utf8(bytes).map_err(|_| GateError::KeyEncoding)?;
        Ok(NamedKey { hash: self.hash, text: text.into(), kind: None })
    }
}

/// The settings and state by which the gate admits requests.
pub(super) struct AdmissionRules {
    pub(super) key: KeyFrom,
    /// The gate's address for callers.
    pub(super) address: Address,
    pub(super) state: Arc<GateState>,
    /// Only a server with a hook has these two. The keys wait for the gate's policy.
    pub(super) handlers: Option<Arc<Handlers>>,
    pub(super) keys: SetOnce<ServerKeys>,
    pub(super) live_keys: Option<LiveKeys>,
}

impl AdmissionRules {
    /// Checks a request's path, and finds its key.
    pub(super) fn read_key(&self, head: &Parts, span: &Span) -> Result<RequestKey, GateError> {
        self.check_path(head.uri.path())?;
        check_key_is_forwarded(head, &self.key)?;
        if self.handlers.is_some()
            && let Some(forged) = head.headers.keys().find(|name| ABOUT_STATE.contains(name))
        {
            return Err(GateError::Forged(forged.clone()));
        }
        let key = self.find_key(head)?;
        record_key(span, key.hash, || Some(self.state.task.slicelet()?.assignment()));
        Ok(key)
    }

    /// Admits a request for a key of this server. It waits while the key is being evicted.
    pub(super) async fn admit(
        &self,
        head: &Parts,
        key: &RequestKey,
        caller: Caller<'_>,
        deadline: Instant,
    ) -> Result<Admission, GateError> {
        let hash = key.hash;
        let keys = self.keys.get();
        let mut context = None;
        let permit = match keys {
            Some(keys) => {
                let named = key.named()?;
                if keys.engine.has_store() && named.text.len() > STORED_KEY_MAX_BYTES {
                    return Err(GateError::KeyTooLong);
                }
                keys.engine.admit_load(&named)?;
                context = keys.handlers.contexts.enter(&named.text, &head.headers);
                let admitted = async {
                    tokio::select! {
                        biased;
                        permit = keys.engine.admit(&named) => Some(permit),
                        () = keys.engine.until_no_room_for(&named) => None,
                    }
                };
                let admitted = caller.waits.time(WaitCause::Move, timeout_at(deadline, admitted));
                admitted.await.transpose().ok_or(GateError::Full)?
            }
            None if self.handlers.is_some() => {
                return Err(Rejection::NoLease { generation: Generation::ZERO }.into());
            }
            None => {
                let acquired = timeout_at(deadline, Permit::acquire(&self.state.task, hash));
                caller.waits.time(WaitCause::Move, acquired).await
            }
        };
        let permit = permit.map_err(|_| GateError::Unloading)?.map_err(Rejection::from);
        let permit = permit.inspect_err(|why| self.note_rejection(head, caller, why))?;
        // Only the method tells a gate whether a request is going to need a save.
        if let Some(key_use) = permit.key_use.as_ref().filter(|_| !head.method.is_safe()) {
            key_use.admit_write()?;
        }
        let (permit, copy) = match keys.filter(|keys| keys.engine.carries()) {
            Some(keys) => {
                let loaded = self.load(keys, permit, deadline);
                let (permit, copy) = caller.waits.time(WaitCause::Load, loaded).await?;
                (permit, Some(copy))
            }
            None => (permit, None),
        };
        let new_session =
            self.live_keys.and_then(|it| it.note_request(&permit.slicelet, hash, &head.headers));

        // Other parts of a request often hold secrets.
        let is_key_public = self.key.is_public() && key.drawn.is_none();
        if is_key_public && let Some(text) = &key.bytes {
            permit.slicelet.name_at(hash, text);
            permit.guard.name(text);
        }

        let pauses_sockets = keys.is_some_and(|keys| keys.sockets == Sockets::Pause);
        let may_be_orphaned =
            pauses_sockets && head.method == Method::GET && is_via_own_proxy(&head.headers);
        Ok(Admission {
            key: hash,
            key_bytes: key.bytes.clone(),
            is_key_public,
            new_key: key.drawn.clone(),
            new_session,
            is_exclusive: permit.slicelet.assignment().is_exclusive(),
            pauses_sockets,
            permit,
            state: Arc::clone(&self.state),
            copy,
            proxy_link: may_be_orphaned.then(|| caller.link.clone()),
            awaited_save: AwaitedSave::ForEachPiece,
            waits: caller.waits.clone(),
            _context: context,
        })
    }

    /// Waits until the server has a marked copy of a request's key: that of the store, or else an
    /// empty one if the key is new.
    async fn load(
        &self,
        keys: &ServerKeys,
        mut permit: Permit,
        deadline: Instant,
    ) -> Result<(Permit, MarkedCopy), GateError> {
        let slicelet = Arc::clone(&permit.slicelet);
        // The request has had no effect, so its caller may try the next owner of a dead server.
        let failure = |otherwise| match keys.handlers.has_missed_import() {
            true => GateError::Unreachable(slicelet.generation()),
            false => otherwise,
        };
        let key = permit.key_use.as_ref().expect("the engine made the permit").key().clone();

        if !permit.try_load() {
            Box::pin(permit.load()).await.map_err(|error| match error {
                LoadError::NotOwner(why) => Rejection::from(why).into(),
                LoadError::Unavailable => failure(GateError::NotLoaded),
            })?;
        }
        if let Some(copy) = keys.copy_of(&permit) {
            return Ok((permit, copy));
        }
        if keys.engine.has_store() {
            return Err(GateError::NotLoaded);
        }

        let begun = timeout_at(deadline, Box::pin(keys.begin(&key, permit))).await;
        permit = begun.map_err(|_| GateError::NotBegun)?.map_err(|why| {
            if self.state.begin_log.is_due(Instant::now()) {
                warn!(why, "Server does not take a new key, so its request fails");
            }
            failure(GateError::NotBegun)
        })?;
        if !permit.guard.still_owned() {
            return Err(refusal_by(&slicelet, key.hash).into());
        }
        let copy = keys.copy_of(&permit).ok_or(GateError::NotBegun)?;
        Ok((permit, copy))
    }

    /// Returns the request's own key, or else the one that a proxy has drawn for it.
    fn find_key(&self, head: &Parts) -> Result<RequestKey, GateError> {
        let miss = match self.key.find(head) {
            Ok(hash) => {
                let bytes = self.key.bytes(head).ok().map(Bytes::from);
                return Ok(RequestKey { hash, bytes, drawn: None });
            }
            Err(miss) => miss,
        };
        let drawn = NewKey::from_seed(&head.headers).filter(|_| is_absent(&miss));
        let key = drawn.ok_or(Rejection::NoKey(miss))?;
        // A proxy checks the path before it draws a key, but a direct caller can send a seed too.
        if self.key.reads_path() {
            check_segments(head.uri.path())?;
        }
        let bytes = Bytes::copy_from_slice(key.as_str().as_bytes());
        Ok(RequestKey { hash: SliceKey::of(&bytes), bytes: Some(bytes), drawn: Some(key) })
    }

    fn check_path(&self, path: &str) -> Result<(), GateError> {
        let forms = PathForms::of(path);
        // A server that resolves these would serve another path than the gate has checked. Parsers
        // of URLs read a host after two slashes, and a slash for a backslash.
        let has_dots = forms.any(|form| form.split(|byte| *byte == b'/').any(|part| part == b".."))
            || path.split('/').any(|part| part == "." || part.eq_ignore_ascii_case("%2e"));
        if has_dots || !path.starts_with('/') || path.starts_with("//") || path.contains('\\') {
            return Err(GateError::Path);
        }
        match &self.handlers {
            Some(handlers) if forms.any(|form| handlers.hook.covers(form)) => {
                Err(GateError::HookPath)
            }
            _ => Ok(()),
        }
    }

    /// Warns of a caller that keeps sending the keys of other tasks.
    fn note_rejection(&self, head: &Parts, caller: Caller<'_>, why: &Rejection) {
        // A caller has no better task for a key without an owner, and it spills on purpose.
        let Rejection::NotOwner { owner: Some(owner), .. } = why else { return };
        if *owner != self.address
            && caller.is_routed
            && !head.headers.contains_key(SPILL)
            && self.state.task.slicelet().is_some_and(|it| it.note_misrouted(caller.address))
        {
            warn!(
                caller = %caller.address,
                key = %self.key,
                "Caller keeps sending keys of other tasks; let it route by the same key as the gate"
            );
        }
    }
}
