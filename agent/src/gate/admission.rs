//! Decides whether a request may reach the server.

use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Response, StatusCode, header};
use mandoline::http::headers::SPILL;
use mandoline::http::key::KeyFrom;
use mandoline::http::rejection::Rejection;
use mandoline::slicelet::Guard;
use mandoline::{Generation, SliceKey, Slicelet};
use mandoline_shield::spelling::plain_path;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::{Code, Status};
use tracing::{debug, warn};

use crate::gate::key_table::NamedKey;
use crate::gate::registration::{CurrentRegistration, LAST_RELEASE, Registration};
use crate::gate::release::{KeyUse, LoadedKeys};

/// The longest wait for the hook, or for room among the keys. A proxy holds a request as long.
const ADMIT_WITHIN: Duration = Duration::from_secs(10);

/// The time for a release in an affinity job. No owner waits there, but the key may come back.
const AFFINITY_RELEASE: Duration = Duration::from_secs(60);

/// Why the gate answers a request itself.
#[derive(Debug, thiserror::Error)]
pub(super) enum GateError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(
        "the path must begin with one slash, and have no backslash and no . or .. segment: send the resolved path"
    )]
    Path,
    #[error("this path is not served")]
    HookPath,
    #[error("the key is not UTF-8, so the server's hook could not name it")]
    KeyEncoding,
    #[error("the server has not made room for this key in time: retry in a moment")]
    Unloading,
    #[error("the server accepts no connection: retry in a moment")]
    Unreached(Generation),
    #[error("the server gave no valid answer; the request may have had an effect")]
    Broken,
    #[error(
        "this task lost the key before its server answered; the request may have had an effect"
    )]
    Cut,
}

impl GateError {
    /// Returns the answer. Only a request that the server has not seen gets a status that callers
    /// repeat.
    pub(super) fn answer(&self, is_grpc: bool) -> Response<Bytes> {
        let (status, code) = match self {
            Self::Rejected(rejection) => return rejection.answer(is_grpc),
            Self::Unreached(generation) => {
                // Callers treat this like a task without a lease: they wait for another owner.
                let answer = Rejection::NoLease { generation: *generation }.answer(is_grpc);
                return answer.map(|text| if is_grpc { text } else { format!("{self}\n").into() });
            }
            Self::Path | Self::KeyEncoding => (StatusCode::BAD_REQUEST, Code::InvalidArgument),
            Self::HookPath => (StatusCode::NOT_FOUND, Code::Unimplemented),
            Self::Unloading => (StatusCode::SERVICE_UNAVAILABLE, Code::Unavailable),
            Self::Broken | Self::Cut => (StatusCode::BAD_GATEWAY, Code::Internal),
        };
        if is_grpc {
            return Status::new(code, self.to_string()).into_http();
        }
        let answer = Response::builder().status(status);
        let answer = answer.header(header::CONTENT_TYPE, "text/plain; charset=utf-8");
        answer.body(format!("{self}\n").into()).expect("the head is valid")
    }
}

/// The right of a request to reach the server. A release waits until it is dropped.
pub(super) struct Admission {
    pub(super) key: SliceKey,
    pub(super) guard: Guard,
    registration: Arc<Registration>,
    /// In an affinity job two tasks may serve a key, so its answers may leave after a move.
    is_exclusive: bool,
    _key_use: Option<KeyUse>,
    _request: TaskTrackerToken,
}

impl Admission {
    pub(super) fn slicelet(&self) -> &Slicelet {
        &self.registration.slicelet
    }

    /// Returns true if bytes of the server may go to the caller.
    pub(super) fn may_answer(&self) -> bool {
        !self.is_exclusive || self.guard.still_owned()
    }

    /// Waits until they may not.
    pub(super) async fn lost(&self) {
        if self.is_exclusive { self.guard.lost().await } else { pending().await }
    }

    /// Waits until sockets and endless streams have to end.
    pub(super) async fn leaving(&self) {
        self.registration.ending.run_until_cancelled(self.guard.leaving()).await;
    }

    /// Waits until the key has been leaving for half the time that its release has. The other half
    /// is for the hook.
    pub(super) async fn overdue(&self) {
        loop {
            self.leaving().await;
            let time = match self.is_exclusive {
                true => self.guard.time_left().unwrap_or_default(),
                false => AFFINITY_RELEASE,
            };
            let is_ending = self.registration.ending.is_cancelled();
            sleep(if is_ending { time.min(LAST_RELEASE) } else { time } / 2).await;
            // The release may have been aborted.
            if is_ending || self.guard.is_leaving() {
                return;
            }
        }
    }
}

/// What the gate admits requests by.
pub(super) struct AdmissionRules {
    pub(super) key: KeyFrom,
    pub(super) registration: CurrentRegistration,
    /// Only a server with a hook needs them.
    pub(super) keys: Option<Arc<LoadedKeys>>,
}

impl AdmissionRules {
    /// Admits a request for a key of this task. It waits while the hook has the key.
    pub(super) async fn admit(&self, head: &Parts, caller: IpAddr) -> Result<Admission, GateError> {
        self.check_path(head.uri.path())?;
        let place = self.key.find(head).map_err(Rejection::NoKey)?;
        let Some(keys) = &self.keys else { return self.acquire(head, place, caller) };
        let text = self.key.bytes(head).map_err(Rejection::NoKey)?;
        let text = str::from_utf8(&text).map_err(|_| GateError::KeyEncoding)?.into();
        let key = NamedKey { place, text };
        let deadline = Instant::now() + ADMIT_WITHIN;
        loop {
            let changed = keys.changed();
            // The guard comes first. So a release finds each key that it has waited for.
            let admission = self.acquire(head, place, caller)?;
            // If the key was lost in between, the table has missed that.
            if let Some(key_use) = keys.enter(&key).filter(|_| admission.guard.still_owned()) {
                return Ok(Admission { _key_use: Some(key_use), ..admission });
            }
            debug!(key = %place, "Request waits until the server has unloaded its key");
            drop(admission);
            timeout_at(deadline, changed).await.map_err(|_| GateError::Unloading)?;
        }
    }

    fn check_path(&self, path: &str) -> Result<(), GateError> {
        let plain = plain_path(path);
        // A server that resolves these would serve another path than the gate has checked. Parsers
        // of URLs read a host after two slashes, and a slash for a backslash.
        let has_dots = plain.split(|byte| *byte == b'/').any(|part| part == b"..")
            || path.split('/').any(|part| part == "." || part.eq_ignore_ascii_case("%2e"));
        if has_dots || !path.starts_with('/') || path.starts_with("//") || path.contains('\\') {
            return Err(GateError::Path);
        }
        match &self.keys {
            Some(keys) if keys.hook.path.covers(&plain) => Err(GateError::HookPath),
            _ => Ok(()),
        }
    }

    fn acquire(&self, head: &Parts, key: SliceKey, caller: IpAddr) -> Result<Admission, GateError> {
        let Some(registration) = self.registration.borrow().clone() else {
            return Err(Rejection::NoLease { generation: Generation::ZERO }.into());
        };
        let slicelet = &registration.slicelet;
        let request = registration.requests.token();
        // The cost is counted with the answer.
        let guard = slicelet.acquire_at(key, 0.0).map_err(Rejection::from).inspect_err(|why| {
            // A caller has no better place for a key without an owner, and it spills on purpose.
            let is_misrouted = matches!(why, Rejection::NotOwner { owner: Some(_), .. })
                && !head.headers.contains_key(SPILL);
            if is_misrouted && slicelet.note_misrouted(caller) {
                warn!(
                    %caller,
                    key = %self.key,
                    "Caller keeps sending keys of other tasks; let it route by the same key as the gate"
                );
            }
        })?;
        if registration.ending.is_cancelled() {
            return Err(Rejection::NoLease { generation: slicelet.generation() }.into());
        }
        // Other parts of a request often hold secrets.
        if self.key.is_public()
            && let Ok(text) = self.key.bytes(head)
        {
            slicelet.name_at(key, &text);
        }
        let is_exclusive = registration.is_exclusive();
        Ok(Admission { key, guard, registration, is_exclusive, _key_use: None, _request: request })
    }
}
