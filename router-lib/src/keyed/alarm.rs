//! Calls the program's handler for the keys whose alarms are due.

use std::fmt::Display;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::key_engine::{NamedKey, RingEnd};
use crate::keyed::entry::Entry;
use crate::keyed::error::Error;
use crate::keyed::map::{Keyed, MapInner, REQUEST_ENTRY};
use crate::keyed::values::Value;

/// What a program has given to `Builder::alarm`.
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

    /// Rings a map's alarms until its engine's thread ends. The handler runs on `runtime`, because
    /// it may be as busy as the rest of the program.
    pub(super) fn start(self, map: &Keyed<T>, runtime: Handle) {
        // Dropping the program's last handle has to end the map.
        let (handler, weak_map) = (Arc::new(self), Arc::downgrade(&map.0));
        let ring = move |key| {
            let ring = Arc::clone(&handler).ring(weak_map.clone(), key);
            AbortOnDropHandle::new(runtime.spawn(ring)).unwrap_or_else(|_| {
                Err("its handler has panicked, or its runtime has ended".into())
            })
        };
        let engine = map.0.task.engine.clone();
        drop(map.0.task.runtime.spawn(async move { engine.run_alarms(ring).await }));
    }

    async fn ring(
        self: Arc<Self>,
        map: Weak<MapInner<T>>,
        key: NamedKey,
    ) -> Result<RingEnd, String> {
        let Some(map) = map.upgrade().map(Keyed) else { return Ok(RingEnd::Postponed) };
        let entry = match map.admit(&key.text, false).await {
            Err(Error::Rejected(_) | Error::Busy | Error::Overloaded) => {
                return Ok(RingEnd::Postponed);
            }
            admitted => admitted.map_err(|error| error.to_string())?,
        };
        let saved_alarm = || {
            let read = entry.hold().run(|user| map.0.values.read_alarm(user));
            read.map_err(|error| error.to_string())
        };

        let time = saved_alarm().await?;
        if time.is_none_or(|time| time > map.0.values.clock().now()) {
            // The row may have another time than this version finds in its value.
            let saved = entry.hold().run(|user| Ok(((), user.note_change()?))).await;
            return saved.map(|()| RingEnd::NotDue(time)).map_err(|error| error.to_string());
        }
        let handling = async { (self.handle)(entry.clone()).await };
        REQUEST_ENTRY.scope(Arc::new(entry.clone()), handling).await?;
        match saved_alarm().await? {
            next if next == time => Err(UNCHANGED.to_owned()),
            next => Ok(RingEnd::Handled(next)),
        }
    }
}

const UNCHANGED: &str = "the value has the same time after its handler: let the handler change the value, so that it names a later time or none";
