//! The errors of a map, and the responses for them.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::error_text::debug_as_text;
use crate::http::cut::{KEY_LEFT, text_response};
use crate::http::headers::STORE_ERROR;
use crate::http::rejection::Rejection;
use crate::key_engine::{CopyVoid, LoadError, Overloaded, STORED_KEY_MAX_BYTES};
use crate::{clerk, slicelet};

debug_as_text!(Error, StartError, DrainError);

/// The reason why a key cannot be used. A handler of axum or tonic can return it with `?`.
#[derive(Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This task cannot serve the key, or the key is invalid. Nothing was done, so the caller may
    /// ask the owner. [`Rejection`] has the statuses.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The key stayed closed for ten seconds, and nothing was done: 503 or `UNAVAILABLE`.
    #[error("the key is closed for a move that takes too long: retry in a moment")]
    Busy,
    /// The key left while its entry was in use. The next owner may or may not have the entry's
    /// changes: 502 or `UNAVAILABLE`.
    #[error("{KEY_LEFT}")]
    KeyLeft,
    /// The store has not provided the key's value within ten seconds, or cannot save its earlier
    /// changes, or this version cannot read the value. Nothing was done: 503 or `UNAVAILABLE`.
    #[error(
        "the key cannot be served from the store at the moment: retry, and see the task's log for the cause"
    )]
    NotLoaded,
    /// The store is seconds behind, so the task refuses to load a key, or an entry's first change.
    /// This entry has changed nothing: 503 or `UNAVAILABLE`.
    #[error("{}", Overloaded)]
    Overloaded,
    /// The store has not confirmed the value that the operation saw. The entry's changes may or may
    /// not take effect: 502 or `UNAVAILABLE`.
    #[error("{NOT_SAVED}")]
    NotSaved,
    /// The key is too long for a store: 431 or `INVALID_ARGUMENT`.
    #[error(
        "the key has over {STORED_KEY_MAX_BYTES} bytes, which the store cannot take: send a shorter one"
    )]
    KeyTooLong,
    /// The task has no room for a new key: 507 or `RESOURCE_EXHAUSTED`.
    #[error("this task has its limit of {max_keys} keys: remove keys, add tasks or raise max_keys")]
    Full {
        /// The limit.
        max_keys: usize,
    },
    /// A closure panicked, and the value is unchanged: 500 or `INTERNAL`.
    #[error("a closure panicked, and the key is unchanged: fix the panic in the task's log")]
    Panicked,
    /// The changed value cannot be serialised and read back, so the update was undone: 500 or
    /// `INTERNAL`. With a store, the error is [`Self::NotSaved`].
    #[error(
        "the changed value cannot be serialised and read back, so the key is unchanged: see the task's log for the cause"
    )]
    InvalidValue,
    /// An update has failed and cannot be undone, as after a panic in a map with
    /// `unchecked_updates`. The key is [`Self::Damaged`] from then on: 500 or `INTERNAL`.
    #[error(
        "an update failed and cannot be undone, so the key is refused until its value is removed: fix the cause in the task's log"
    )]
    ValueLost,
    /// An earlier update may have left the value half changed. It is neither served nor moved, and
    /// only `remove` works: 500 or `INTERNAL`.
    #[error(
        "a failed update may have left the key's value half changed: call Entry::remove to use the key again"
    )]
    Damaged,
    /// The key is not UTF-8: 400 or `INVALID_ARGUMENT`.
    #[error("the key is not UTF-8: send it as text")]
    KeyEncoding,
    /// A handler returned the refusal of another key than its request's. Callers would repeat a
    /// refusal, so the layer sends this instead: 502 or `INTERNAL`.
    #[error(
        "the handler needed a key that this task cannot serve, and may have had an effect: send a request of its own for each key"
    )]
    OtherKey,
    /// The request has no entry of this type: 500 or `INTERNAL`.
    #[error(
        "the request has no entry of this type: put the layer of Keyed::backhaul or Keyed::ownership around its route"
    )]
    NoLayer,
    /// The layer's key has no text in a request's head: 500 or `INTERNAL`.
    #[error(
        "Keyed cannot use a key that is typed, grouped or in the body: take it from the path, the query, a header or a cookie"
    )]
    UnsupportedKey,
    /// The header `Idempotency-Key` is invalid: 400 or `INVALID_ARGUMENT`.
    #[error(
        "the Idempotency-Key is invalid: send one header with 1 to {REQUEST_ID_MAX_BYTES} visible ASCII characters, such as a UUID"
    )]
    InvalidRequestId,
    /// The request's id is that of another request, and nothing was done: 422 or `ALREADY_EXISTS`.
    #[error(
        "the Idempotency-Key was used with another caller, method, path or body: give each request its own"
    )]
    RequestIdReused,
    /// The key remembers as many requests as it can, and nothing was done: 429 or
    /// `RESOURCE_EXHAUSTED`.
    #[error("the key cannot remember a further Idempotency-Key yet: retry later")]
    TooManyRequestIds,
    /// A call to a key has failed, and may have had an effect: 502 or `INTERNAL`.
    #[error("a call to another key has failed: {0}")]
    CallFailed(String),
    /// The program uses something that it has not set up: 500 or `INTERNAL`.
    #[error("{0}")]
    Misconfigured(&'static str),
    /// The job is an affinity job: 500 or `INTERNAL`.
    #[error("{NOT_EXCLUSIVE}")]
    NotExclusive,
}

impl Error {
    /// Makes the response: a gRPC status without a body, or an HTTP response with a text.
    pub fn response(&self, is_grpc: bool) -> Response<Bytes> {
        let mut response = match self.statuses() {
            Err(rejection) => rejection.answer(is_grpc),
            Ok((_, code)) if is_grpc => Status::new(code, self.to_string()).into_http(),
            Ok((status, _)) => text_response(status, &self.to_string()),
        };
        response.headers_mut().extend(self.headers());
        response
    }

    fn headers(&self) -> HeaderMap {
        let is_of_store = matches!(self, Self::NotLoaded | Self::Overloaded | Self::NotSaved);
        is_of_store.then_some((STORE_ERROR, HeaderValue::from_static("1"))).into_iter().collect()
    }

    /// Returns the statuses in HTTP and gRPC, or the refusal, which needs headers too.
    const fn statuses(&self) -> Result<(StatusCode, Code), &Rejection> {
        Ok(match self {
            Self::Rejected(rejection) => return Err(rejection),
            Self::Busy | Self::NotLoaded | Self::Overloaded => {
                (StatusCode::SERVICE_UNAVAILABLE, Code::Unavailable)
            }
            Self::KeyLeft | Self::NotSaved => (StatusCode::BAD_GATEWAY, Code::Unavailable),
            Self::KeyTooLong => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, Code::InvalidArgument)
            }
            Self::OtherKey | Self::CallFailed(_) => (StatusCode::BAD_GATEWAY, Code::Internal),
            Self::Full { .. } => (StatusCode::INSUFFICIENT_STORAGE, Code::ResourceExhausted),
            Self::KeyEncoding | Self::InvalidRequestId => {
                (StatusCode::BAD_REQUEST, Code::InvalidArgument)
            }
            Self::RequestIdReused => (StatusCode::UNPROCESSABLE_ENTITY, Code::AlreadyExists),
            Self::TooManyRequestIds => (StatusCode::TOO_MANY_REQUESTS, Code::ResourceExhausted),
            Self::Panicked
            | Self::InvalidValue
            | Self::ValueLost
            | Self::Damaged
            | Self::NoLayer
            | Self::UnsupportedKey
            | Self::Misconfigured(_)
            | Self::NotExclusive => (StatusCode::INTERNAL_SERVER_ERROR, Code::Internal),
        })
    }
}

impl From<CopyVoid> for Error {
    fn from(_: CopyVoid) -> Self {
        Self::NotSaved
    }
}

impl From<Overloaded> for Error {
    fn from(_: Overloaded) -> Self {
        Self::Overloaded
    }
}

impl From<LoadError> for Error {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::NotOwner(why) => Rejection::from(why).into(),
            LoadError::Unavailable => Self::NotLoaded,
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        match error.statuses() {
            Ok((_, code)) => Self::with_metadata(
                code,
                error.to_string(),
                MetadataMap::from_headers(error.headers()),
            ),
            Err(rejection) => rejection.into(),
        }
    }
}

impl axum_core::response::IntoResponse for Error {
    fn into_response(self) -> axum_core::response::Response {
        self.response(false).map(Into::into)
    }
}

/// The reason why a map did not start, or cannot get ready.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The task's settings are invalid, or its port or a thread cannot be opened.
    #[error(transparent)]
    Slicelet(#[from] slicelet::StartError),
    /// The clerk for forwarded requests did not start.
    #[error(transparent)]
    Clerk(#[from] clerk::StartError),
    /// The task is not on loopback, and has no port for other tasks.
    #[error(
        "other tasks need a port to fetch this task's values: set watch_address and peer_tls on the slicelet's builder"
    )]
    NoPeerPort,
    /// The variable `MANDOLINE_STORE` is unset or empty.
    #[error(
        "MANDOLINE_STORE is not set, so a crash would lose this task's values: set it to a URL such as postgres://USER:PASSWORD@HOST/DATABASE, or to `memory` to accept that loss. In a service file, the latter is `carry: true`"
    )]
    NoStore,
    /// The database in `MANDOLINE_STORE` cannot be used.
    #[error("the map cannot use its store: {0}")]
    Store(String),
    /// The store is a file, and the task is not on loopback.
    #[error(
        "tasks on other hosts cannot share an SQLite file: use PostgreSQL, or an address on loopback"
    )]
    LocalStore,
    /// The map has alarms, request ids or kinds, and its store has the tables of Mandoline 0.1.1.
    #[error(
        "the store's tables have no place for alarms, request ids or kinds of key: run `mandoline store upgrade`"
    )]
    OldStore,
    /// The map has alarms, request ids or calls, and was started outside of a tokio runtime.
    #[error("alarms, request ids and calls need a tokio runtime: call start from within one")]
    NoRuntime,
    /// The settings of a kind of key are invalid.
    #[error("a kind of key is invalid: {0}")]
    Kind(String),
    /// The slicelet's builder has state of its own.
    #[error("Keyed moves its values itself: remove the call of state from the slicelet's builder")]
    OwnState,
    /// Another map of this process runs as the same task.
    #[error(
        "this process already has a map for task {task} of job {job}, and two would overwrite each other's values: add the second type to the first map by Builder::kind, or give the second map another job by Keyed::builder (MANDOLINE_JOB overrides the name in Keyed::from_env)"
    )]
    #[non_exhaustive]
    SecondMap {
        /// The job of both maps.
        job: String,
        /// The task's name.
        task: String,
    },
    /// The leader refuses the task, or it was shut down.
    #[error(transparent)]
    NotReady(#[from] slicelet::NotReady),
    /// The job is an affinity job.
    #[error("{NOT_EXCLUSIVE}")]
    NotExclusive,
}

/// The reason why a task did not stop cleanly.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DrainError {
    /// The drain lost values or cut responses.
    #[error("the drain lost work (values: {keys}, cut responses: {responses}): {cause}")]
    #[non_exhaustive]
    WorkLost {
        /// The keys whose values no other task has taken.
        keys: u64,
        /// The responses that did not end in time, including forwarded ones.
        responses: u64,
        /// The cause, and how to prevent it.
        cause: String,
    },
    /// The task stopped by itself, because the job is an affinity job.
    #[error("{NOT_EXCLUSIVE}")]
    NotExclusive,
}

/// The limit of Stripe and of others, which has room for any UUID with a prefix.
pub(super) const REQUEST_ID_MAX_BYTES: usize = 255;
pub(super) const NOT_SAVED: &str = "the key's value was not saved, so the request may or may not have had an effect: see the task's log for the cause";
const NOT_EXCLUSIVE: &str = "Keyed needs an exclusive job, because two tasks may change the same key in an affinity job: create a job with `consistency: exclusive`";
