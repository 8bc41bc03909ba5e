//! Calls the program's handler for a key whose alarm is due.

use std::fmt::Display;
use std::sync::Arc;
use std::time::SystemTime;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};

use crate::key_engine::RingEnd;
use crate::keyed::entry::Entry;
use crate::keyed::error::Error;
use crate::keyed::map::{Keyed, REQUEST_ENTRY};
use crate::keyed::request_id::Purpose;
use crate::keyed::values::{SavedAlarm, Value};

/// What a program has given to `alarm`.
pub(super) struct AlarmHandler<T> {
    pub(super) time_of: fn(&T) -> Option<SystemTime>,
    handle: Box<dyn Fn(Entry<T>) -> Handling + Send + Sync>,
}

type Handling = BoxFuture<'static, Result<(), String>>;

impl<T: Value> AlarmHandler<T> {
    pub(super) fn new<F, E>(
        time_of: fn(&T) -> Option<SystemTime>,
        handle: impl Fn(Entry<T>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        let handle = move |entry| handle(entry).map_err(|error| format!("{error:#}")).boxed();
        Self { time_of, handle: Box::new(handle) }
    }
}

/// Rings a key's alarm, if its saved state says that this is due.
pub(super) async fn ring<T: Value>(
    map: Keyed<T>,
    key: &str,
    handler: Option<&AlarmHandler<T>>,
) -> Result<RingEnd, String> {
    let entry = match map.admit(key, false, Purpose::OwnWork).await {
        Err(Error::Rejected(_) | Error::Busy | Error::Overloaded) => {
            return Ok(RingEnd::Postponed);
        }
        admitted => admitted.map_err(as_text)?,
    };
    let saved_alarm = || entry.hold().run(|user| map.values.read_alarm(user)).map_err(as_text);

    let SavedAlarm { time, has_value } = saved_alarm().await?;
    if time.is_none_or(|time| time > map.values.clock().now()) {
        // The row may have another time than this version finds in its value.
        entry.hold().run(|user| Ok(((), user.note_change()?))).await.map_err(as_text)?;
        return Ok(RingEnd::NotDue(time));
    }
    match handler.filter(|_| has_value) {
        Some(handler) => {
            let handling = async { (handler.handle)(entry.clone()).await };
            REQUEST_ENTRY.scope(Arc::new(entry.clone()), handling).await?;
        }
        None => entry.hold().run(|user| map.values.forget_requests(user)).await.map_err(as_text)?,
    }
    match saved_alarm().await?.time {
        next if next == time => Err(UNCHANGED.to_owned()),
        next => Ok(RingEnd::Handled(next)),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is an argument of map_err")]
fn as_text(error: Error) -> String {
    error.to_string()
}

const UNCHANGED: &str = "the value has the same time after its handler: let the handler change the value, so that it names a later time or none";
