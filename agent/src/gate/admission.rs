//! Decides whether a request may reach the server.

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use mandoline::http::headers::{BROKEN, SPILL, STORE_ERROR};
use mandoline::http::key::KeyFrom;
use mandoline::http::rejection::Rejection;
use mandoline::key_engine::{
    KeyEngine, KeyUse, LoadError, NamedKey, PauseEnd, Permit, STORED_KEY_MAX_BYTES, ServerState,
    WorkingCopy,
};
use mandoline::{Generation, SliceKey, Slicelet};
use mandoline_access::certificate::CertificateName;
use mandoline_core::task::Address;
use mandoline_distributor::spans::record_key;
use mandoline_upstream::new_key::{AmbiguousPath, NewKey, check_segments, is_absent};
use mandoline_upstream::request_head::InvalidHead;
use mandoline_upstream::spelling::PathForms;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};
use tracing::{Span, warn};

use crate::gate::handlers::Handlers;
use crate::gate::head::check_key_is_forwarded;
use crate::gate::held_output::{Hold, OutputKind, Unsaved};
use crate::gate::sessions;
use crate::gate::state::GateState;

/// The longest wait for the hook, or for space in the key table. A proxy holds a request as long.
pub(super) const ADMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the gate answers a request itself.
#[derive(Debug, thiserror::Error)]
pub(super) enum GateError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(transparent)]
    Head(#[from] InvalidHead),
    #[error(
        "the path must begin with one slash, and have no backslash and no . or .. segment: send the resolved path"
    )]
    Path,
    #[error(transparent)]
    AmbiguousPath(#[from] AmbiguousPath),
    #[error("{0}")]
    Forbidden(String),
    #[error("this path is not served")]
    HookPath,
    #[error("the key is not UTF-8, so the server's hook could not name it")]
    KeyEncoding,
    #[error("the server is still storing this key, or has no room for it: retry in a moment")]
    Unloading,
    #[error("the server accepts no connection: retry in a moment")]
    Unreachable(Generation),
    #[error(
        "the server closed the connection before it responded; the request may have had an effect"
    )]
    Broken,
    #[error("the server gave no valid response; the request may have had an effect")]
    InvalidResponse,
    #[error("the key is moving to another task: call again")]
    SubscriptionEnded,
    #[error("the key had to move before its server responded; the request may have had an effect")]
    Cut,
    #[error(
        "the key has over {STORED_KEY_MAX_BYTES} bytes, which the store cannot take: send a shorter one"
    )]
    KeyTooLong,
    #[error(
        "the key cannot be served from the store at the moment: retry, and see the gate's log for the cause"
    )]
    NotLoaded,
    #[error(transparent)]
    NotSaved(#[from] Unsaved),
}

impl GateError {
    /// Returns the response. Only a request that the server has not seen gets a refusal, which
    /// callers always repeat. After a break they decide as they would without a gate.
    pub(super) fn response(&self, is_grpc: bool) -> Response<Bytes> {
        let (status, code) = match self {
            Self::Rejected(rejection) => return rejection.answer(is_grpc),
            Self::Unreachable(generation) => {
                // Callers treat this like a task without a lease: they wait for another owner.
                let response = Rejection::NoLease { generation: *generation }.answer(is_grpc);
                return response
                    .map(|text| if is_grpc { text } else { format!("{self}\n").into() });
            }
            Self::Head(InvalidHead::TransferCoding) => {
                (StatusCode::NOT_IMPLEMENTED, Code::Unimplemented)
            }
            Self::Head(InvalidHead::Expectation) => {
                (StatusCode::EXPECTATION_FAILED, Code::Unimplemented)
            }
            Self::Head(InvalidHead::Malformed(_))
            | Self::Path
            | Self::AmbiguousPath(_)
            | Self::KeyEncoding => (StatusCode::BAD_REQUEST, Code::InvalidArgument),
            Self::HookPath => (StatusCode::NOT_FOUND, Code::Unimplemented),
            Self::Forbidden(_) => (StatusCode::FORBIDDEN, Code::PermissionDenied),
            Self::KeyTooLong => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, Code::InvalidArgument)
            }
            Self::Unloading | Self::SubscriptionEnded | Self::NotLoaded => {
                (StatusCode::SERVICE_UNAVAILABLE, Code::Unavailable)
            }
            Self::Broken | Self::Cut | Self::NotSaved(_) => {
                (StatusCode::BAD_GATEWAY, Code::Unavailable)
            }
            Self::InvalidResponse => (StatusCode::BAD_GATEWAY, Code::Internal),
        };
        let mut response = if is_grpc {
            Status::new(code, self.to_string()).into_http()
        } else {
            let head = Response::builder().status(status);
            let head = head.header(CONTENT_TYPE, "text/plain; charset=utf-8");
            head.body(format!("{self}\n").into()).expect("the head is valid")
        };
        let cause = match self {
            Self::Broken if !is_grpc => Some(BROKEN),
            Self::NotLoaded | Self::NotSaved(_) => Some(STORE_ERROR),
            _ => None,
        };
        response.headers_mut().extend(cause.map(|name| (name, HeaderValue::from_static("1"))));
        response
    }
}

/// The sender of a request.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub(super) address: IpAddr,
    /// The names in its certificate, if it needs a right to the job.
    pub(super) names: Option<&'a [CertificateName]>,
}

/// The right of a request to reach the server. A move of its key waits until it is dropped.
pub(super) struct Admission {
    pub(super) key: SliceKey,
    /// The key's bytes. A grouped key has none.
    pub(super) key_bytes: Option<Bytes>,
    /// The key that a proxy has drawn, if the request has none of its own.
    pub(super) new_key: Option<NewKey>,
    pub(super) permit: Permit,
    pub(super) state: Arc<GateState>,
    /// In an affinity job two tasks may serve a key, so its responses may leave after a move.
    pub(super) is_exclusive: bool,
    /// Whether a socket or a subscription pauses before it ends.
    pub(super) pauses_sockets: bool,
    /// Only a gate with a store has this.
    stored: Option<StoredKey>,
}

/// A request's key, in a gate with a store.
struct StoredKey {
    copy: WorkingCopy,
    handlers: Arc<Handlers>,
}

impl Admission {
    /// Returns true if bytes of the server may go to the caller, as soon as they are saved.
    pub(super) fn may_respond(&self) -> bool {
        (!self.is_exclusive || self.permit.guard.still_owned()) && !self.is_void()
    }

    /// Returns true if the task owns the key, but has to load it from the store again.
    pub(super) fn is_void(&self) -> bool {
        let is_void = self.stored.as_ref().is_some_and(|stored| stored.copy.is_void());
        is_void && self.permit.guard.still_owned()
    }

    pub(super) const fn has_store(&self) -> bool {
        self.stored.is_some()
    }

    /// Returns what makes the request's output wait for the store, if the gate has one.
    pub(super) fn hold(&self, kind: OutputKind) -> Option<Hold> {
        let copy = self.stored.as_ref()?.copy.clone();
        Some(Hold::new(copy, kind, Arc::clone(&self.state.held_bytes)))
    }

    /// Records that the request was a write, has succeeded, and is saved.
    pub(super) fn note_saved_write(&self) {
        if let Some(stored) = &self.stored {
            stored.handlers.note_saved_write();
        }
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
        let key_use = self.permit.key_use.as_ref().filter(|_| self.stored.is_some());
        let mut leaving = pin!(async {
            tokio::select! {
                () = self.permit.leaving() => {}
                Some(()) = OptionFuture::from(key_use.map(KeyUse::until_void)) => {}
            }
        });
        poll_fn(
            |context| {
                if self.may_respond() { leaving.as_mut().poll(context) } else { Poll::Ready(()) }
            },
        )
        .await;
    }

    /// Waits until the key's state is copied, or until the key stays.
    pub(super) async fn pause(self) -> PauseEnd<Self> {
        match self.permit.pause().await {
            PauseEnd::Resumed(permit) => PauseEnd::Resumed(Self { permit, ..self }),
            PauseEnd::Closing(closing) => PauseEnd::Closing(closing),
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
        Ok(NamedKey { hash: self.hash, text: text.into() })
    }
}

/// The settings and state by which the gate admits requests.
pub(super) struct AdmissionRules {
    pub(super) key: KeyFrom,
    /// The gate's address for callers.
    pub(super) address: Address,
    pub(super) state: Arc<GateState>,
    /// Only a server with a hook needs them.
    pub(super) keys: Option<ServerKeys>,
    pub(super) pauses_sockets: bool,
    pub(super) keeps_sessions: bool,
}

/// The keys in a server's memory, and the handlers by which the engine reaches them.
pub(super) struct ServerKeys {
    pub(super) engine: KeyEngine,
    pub(super) handlers: Arc<Handlers>,
}

impl ServerKeys {
    /// Waits until the server has a request's key from the store.
    async fn load(&self, permit: &Permit) -> Result<Option<StoredKey>, GateError> {
        let loaded = if permit.try_load() { Ok(()) } else { permit.load().await };
        loaded.map_err(|error| match error {
            LoadError::NotOwner(why) => Rejection::from(why).into(),
            LoadError::Unavailable if self.handlers.has_missed_import() => {
                GateError::Unreachable(permit.slicelet.generation())
            }
            LoadError::Unavailable => GateError::NotLoaded,
        })?;
        let copy = permit.key_use.as_ref().and_then(KeyUse::working_copy);
        Ok(copy.map(|copy| StoredKey { copy, handlers: Arc::clone(&self.handlers) }))
    }
}

impl AdmissionRules {
    /// Checks a request's path, and finds its key.
    pub(super) fn read_key(&self, head: &Parts, span: &Span) -> Result<RequestKey, GateError> {
        self.check_path(head.uri.path())?;
        check_key_is_forwarded(head, &self.key)?;
        let key = self.find_key(head)?;
        record_key(span, key.hash, || Some(self.state.task.slicelet()?.assignment()));
        Ok(key)
    }

    /// Admits a request for a key of this server. It waits while the key is being stored.
    pub(super) async fn admit(
        &self,
        head: &Parts,
        key: &RequestKey,
        caller: Caller<'_>,
        deadline: Instant,
    ) -> Result<Admission, GateError> {
        self.check_caller(caller)?;

        let hash = key.hash;
        let permit = match &self.keys {
            Some(keys) => {
                let named = key.named()?;
                if keys.engine.has_store() && named.text.len() > STORED_KEY_MAX_BYTES {
                    return Err(GateError::KeyTooLong);
                }
                timeout_at(deadline, keys.engine.admit(&named)).await
            }
            None => timeout_at(deadline, Permit::acquire(&self.state.task, hash)).await,
        };
        let permit = permit.map_err(|_| GateError::Unloading)?.map_err(Rejection::from);
        let permit = permit.inspect_err(|why| self.note_rejection(head, caller, why))?;
        let stored = match &self.keys {
            Some(keys) if keys.engine.has_store() => Box::pin(keys.load(&permit)).await?,
            _ => None,
        };
        if self.keeps_sessions {
            sessions::note_request(&permit.slicelet, hash, &head.headers);
        }

        // Other parts of a request often hold secrets.
        if self.key.is_public()
            && key.drawn.is_none()
            && let Some(text) = &key.bytes
        {
            permit.slicelet.name_at(hash, text);
            permit.guard.name(text);
        }

        Ok(Admission {
            key: hash,
            key_bytes: key.bytes.clone(),
            new_key: key.drawn.clone(),
            is_exclusive: permit.slicelet.assignment().is_exclusive(),
            pauses_sockets: self.pauses_sockets,
            permit,
            state: Arc::clone(&self.state),
            stored,
        })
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
        // Proxies of 0.1.0 draw a key for any path, and a direct caller can send a seed too.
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
        match &self.keys {
            Some(keys) if forms.any(|form| keys.handlers.hook.covers(form)) => {
                Err(GateError::HookPath)
            }
            _ => Ok(()),
        }
    }

    fn check_caller(&self, caller: Caller<'_>) -> Result<(), GateError> {
        let Some(names) = caller.names else { return Ok(()) };
        let Some(slicelet) = self.state.task.slicelet() else {
            return Err(Rejection::NoLease { generation: Generation::ZERO }.into());
        };
        slicelet.check_caller(names).map_err(|refusal| match refusal.code() {
            Code::Unavailable => Rejection::NoLease { generation: slicelet.generation() }.into(),
            _ => GateError::Forbidden(refusal.message().to_owned()),
        })
    }

    /// Warns of a caller that keeps sending the keys of other tasks.
    fn note_rejection(&self, head: &Parts, caller: Caller<'_>, why: &Rejection) {
        // A caller has no better task for a key without an owner, and it spills on purpose.
        let Rejection::NotOwner { owner: Some(owner), .. } = why else { return };
        if *owner != self.address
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
