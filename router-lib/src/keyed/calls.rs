//! Calls to any key of the job, and the handler that answers them.
//!
//! A call goes to the port that tasks have for each other, and never through the program's own
//! routes. So a handler needs no check that keeps other callers out.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mandoline_core::model::user_error::chain;
use mandoline_proto::pb::KeyCall;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use crate::clerk::Clerk;
use crate::http::headers::STORE_ERROR;
use crate::http::rejection::Rejection;
use crate::http::route::{DEFAULT_TIMEOUT, ToTask, wait_until_gone};
use crate::key_engine::{CALL_MAX_BYTES, CallError, Carrier, NamedKey};
use crate::keyed::codec::{read_message, write_message};
use crate::keyed::entry::Entry;
use crate::keyed::error::Error;
use crate::keyed::map::{Keyed, REQUEST_ENTRY};
use crate::keyed::request_id::{Purpose, RequestId};
use crate::keyed::values::Value;
use crate::retry::{Attempts, AttemptsError};

/// A search for the owner, a load and a save may each take ten seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// What a program has given to `on_call`.
pub(super) struct CallHandler<T>(Box<Answer<T>>);

type Answer<T> = dyn Fn(Entry<T>, &[u8]) -> Answering + Send + Sync;
type Answering = BoxFuture<'static, Result<Bytes, Error>>;

impl<T: Value> Keyed<T> {
    /// Sends a message to the [`on_call`](super::Kind::on_call) handler of a key of this kind, at
    /// whichever task owns the key, and returns the reply. A key of this task needs no network.
    ///
    /// The call waits for a move or a failover, but is not repeated once it may have arrived. The
    /// message and the reply travel as CBOR, and may have 1 MiB each.
    ///
    /// # Errors
    ///
    /// After [`Error::CallFailed`] or [`Error::NotSaved`], the call may have had an effect.
    pub async fn call<M, R>(&self, key: &str, message: &M) -> Result<R, Error>
    where
        M: Serialize + DeserializeOwned + Sync,
        R: Serialize + DeserializeOwned,
    {
        self.send(key, None, message).await
    }

    /// Does the same, and repeats the call if its task crashes. The handler has to make its change
    /// by [`Entry::once`], for which `id` stands in place of the header `Idempotency-Key`.
    ///
    /// All callers of a key share its ids. So begin the id with the calling key, as in
    /// `format!("{}/{request_id}", entry.key())`.
    pub async fn call_once<M, R>(&self, key: &str, id: &str, message: &M) -> Result<R, Error>
    where
        M: Serialize + DeserializeOwned + Sync,
        R: Serialize + DeserializeOwned,
    {
        self.values.remember_for().ok_or(Error::Misconfigured(NO_MEMORY))?;
        if id.is_empty() {
            return Err(Error::Misconfigured("call_once needs an id that is not empty"));
        }
        self.send(key, Some(id.to_owned()), message).await
    }

    async fn send<M, R>(&self, key: &str, id: Option<String>, message: &M) -> Result<R, Error>
    where
        M: Serialize + DeserializeOwned + Sync,
        R: Serialize + DeserializeOwned,
    {
        self.check_key(key)?;
        let key = self.values.key(key);
        let row_key = key.row_key().into_owned().into();
        let call = KeyCall { row_key, id, message: encode(message)? };

        // Moves use the same connections, which must not depend on the program's runtime.
        let task = &self.shared.task;
        let carrier = task.engine.carrier().expect("a map carries its values").clone();
        let sending = send_to_owner(self.clerk().clone(), carrier, key, call);
        let sending = task.runtime.spawn(async { timeout(CALL_TIMEOUT, sending).await });
        let reply = AbortOnDropHandle::new(sending)
            .await
            .map_err(|_| failed("this task has ended"))?
            .map_err(|_| failed(format!("no reply has come within {CALL_TIMEOUT:?}")))??;
        read_message(&reply).map_err(failed)
    }
}

impl<T: Value> CallHandler<T> {
    pub(super) fn new<M, R, F>(handle: impl Fn(Entry<T>, M) -> F + Send + Sync + 'static) -> Self
    where
        M: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned,
        F: Future<Output = Result<R, Error>> + Send + 'static,
    {
        Self(Box::new(move |entry, message| {
            let handling = read_message(message).map(|message| handle(entry, message));
            async { encode(&handling.map_err(failed)?.await?) }.boxed()
        }))
    }

    /// Runs a call as the layer runs a request.
    pub(super) async fn answer(
        &self,
        map: Keyed<T>,
        key: &str,
        call: KeyCall,
    ) -> Result<Bytes, Error> {
        let entry = map
            .admit(key, false, Purpose::Request(call.id.as_deref().map(RequestId::of_call)))
            .await?;
        map.count_load(&entry);
        let handling = async { (self.0)(entry.clone(), &call.message).await };
        let reply = tokio::select! {
            biased;
            reply = REQUEST_ENTRY.scope(Arc::new(entry.clone()), handling) => reply,
            () = entry.hold().ended() => Err(Error::KeyLeft),
        };
        // The handler may have written, so the caller must get no refusal.
        let reply = reply.map_err(|error| match error {
            Error::Rejected(_) => Error::OtherKey,
            error => error,
        })?;
        entry.hold().saved().await.map(|()| reply)
    }
}

async fn send_to_owner(
    clerk: Clerk,
    carrier: Carrier,
    key: NamedKey,
    call: KeyCall,
) -> Result<Bytes, Error> {
    let may_repeat = call.id.is_some();
    let mut attempts = Attempts::new(&clerk, key.hash, DEFAULT_TIMEOUT);
    let mut last_cause = String::new();
    loop {
        let (task, generation) = match attempts.next().await {
            Ok(target) => (target.task().clone(), target.generation()),
            Err(AttemptsError::NoTask(_)) if attempts.wait_for_task().await => continue,
            Err(error) => return Err(failed(format!("{error}{last_cause}"))),
        };
        let to = ToTask { session: task.session, address: task.info.address.clone(), generation };
        let result = tokio::select! {
            result = carrier.call(&task, call.clone()) => result,
            () = wait_until_gone(&clerk, &to) => match attempts.lost(may_repeat) {
                true => continue,
                false => return Err(failed("the key's owner was lost during the call")),
            },
        };

        match result {
            Ok(reply) => return Ok(reply),
            Err(CallError::Unreached(why)) => {
                last_cause = format!(" ({why})");
                attempts.unreached();
            }
            Err(CallError::Failed(status)) => {
                match Rejection::read(&status.clone().into_http::<()>()) {
                    Some(refusal) => attempts.refused(refusal),
                    None if may_pass(&status) && attempts.broke_off(may_repeat) => {
                        // The attempt may have waited for the store for all of the search's time.
                        attempts.restart_timeout();
                        last_cause = format!(" ({})", cause_of(&status));
                    }
                    None if status.metadata().contains_key(STORE_ERROR.as_str()) => {
                        return Err(Error::NotSaved);
                    }
                    None if status.code() == Code::AlreadyExists => {
                        return Err(Error::RequestIdReused);
                    }
                    None => return Err(failed(cause_of(&status))),
                }
            }
        }
    }
}

/// Returns true for a broken connection, and for a failure of the owner that may not last.
fn may_pass(status: &Status) -> bool {
    status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
}

fn cause_of(status: &Status) -> String {
    std::error::Error::source(status).map_or_else(|| status.message().to_owned(), chain)
}

fn encode<M: Serialize + DeserializeOwned>(message: &M) -> Result<Bytes, Error> {
    match write_message(message).map_err(failed)? {
        bytes if bytes.len() > CALL_MAX_BYTES => Err(failed(format!(
            "a message or a reply is over {} MiB: send it in parts",
            CALL_MAX_BYTES >> 20
        ))),
        bytes => Ok(bytes.into()),
    }
}

fn failed(cause: impl Into<String>) -> Error {
    Error::CallFailed(cause.into())
}

const NO_MEMORY: &str =
    "call_once needs a kind of key that remembers requests: call remember_requests on its builder";
