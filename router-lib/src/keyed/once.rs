//! Updates that take effect once, however often their request is repeated.

use std::sync::atomic::Ordering;

use mandoline_core::owner::remembered::RequestRefusal;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::keyed::codec::{read_message, write_message};
use crate::keyed::entry::Entry;
use crate::keyed::error::Error;
use crate::keyed::request_id::Purpose;
use crate::keyed::slot_value::SlotValue;
use crate::keyed::values::{Effect, Value};

impl<T: Value + Clone> Entry<T> {
    /// Does what [`Self::try_update`] does, unless the request has done so before. Then it returns
    /// the result from that time. This needs [`super::Kind::remember_requests`].
    ///
    /// A request is known by its header `Idempotency-Key`, and a call by its id. Without one,
    /// `change` runs each time. The id and the result are saved in the same commit as the change,
    /// and outlast a deletion. An error of `change` is not remembered, because it has no effect.
    ///
    /// `body` is the request's body, as bytes or parsed. It must serialise the same way each time,
    /// which a `HashSet` does not. A request can make one such change, to its own key.
    ///
    /// ```
    /// # use mandoline::keyed::{Entry, Error};
    /// async fn deposit(wallet: Entry<u64>, amount: u64) -> Result<u64, Error> {
    ///     let add = |balance: &mut Option<u64>| {
    ///         Ok(*balance.insert(balance.unwrap_or(0).saturating_add(amount)))
    ///     };
    ///     wallet.once(&amount, add).await
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::RequestIdReused`] if the id has come with another caller, method, path or
    /// body, and [`Error::TooManyRequestIds`] if the key cannot remember a further request.
    pub async fn once<R, E>(
        &self,
        body: &(impl Serialize + Sync + ?Sized),
        change: impl FnOnce(&mut Option<T>) -> Result<R, E>,
    ) -> Result<R, E>
    where
        R: Serialize + DeserializeOwned,
        E: From<Error>,
    {
        let remember_for = self.values().remember_for().ok_or(Error::Misconfigured(NO_MEMORY))?;
        let id = match self.purpose() {
            Purpose::OwnWork => return Err(Error::Misconfigured(NO_REQUEST).into()),
            Purpose::Request(None) => return self.try_update(change).await,
            Purpose::Request(Some(id)) => id,
        };
        let digest = id.digest(body)?;

        let attempt = |held: &mut SlotValue<T>| -> Result<(R, Effect), E> {
            if id.is_used.load(Ordering::Relaxed) {
                return Err(Error::Misconfigured(SECOND_CHANGE).into());
            }
            let now = self.values().clock().now();
            if let Some(result) = held.requests.result_of(now, digest).map_err(Error::from)? {
                let result = read_message(result).map_err(|_| Error::Misconfigured(BAD_RESULT))?;
                id.is_used.store(true, Ordering::Relaxed);
                return Ok((result, Effect::Unchanged));
            }
            let mut copy = held.value()?.cloned();
            let result = change(&mut copy)?;
            let bytes = write_message(&result).map_err(|_| Error::Misconfigured(BAD_RESULT))?;

            held.replace(copy);
            id.is_used.store(true, Ordering::Relaxed);
            held.requests.remember(digest, bytes, now + remember_for);
            Ok((result, Effect::Changed))
        };
        self.try_change(attempt).await
    }
}

impl From<RequestRefusal> for Error {
    fn from(refusal: RequestRefusal) -> Self {
        match refusal {
            RequestRefusal::IdReused => Self::RequestIdReused,
            RequestRefusal::Full => Self::TooManyRequestIds,
        }
    }
}

const NO_MEMORY: &str =
    "this kind of key remembers no requests: call remember_requests on its builder";
const NO_REQUEST: &str =
    "Entry::once needs the entry of a request or a call: use call_once for another key";
const SECOND_CHANGE: &str =
    "a request has called Entry::once twice: make all its changes in one closure";
const BAD_RESULT: &str = "the result of Entry::once cannot be serialised and read back: keep its type readable between versions";
