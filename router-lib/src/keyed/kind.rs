//! The settings and handlers of one kind of key.

use std::any::TypeId;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use mandoline_core::model::name::KindName;
use mandoline_core::owner::remembered::REMEMBER_MIN;
use mandoline_proto::pb::KeyCall;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::key_engine::{Lifetime, RingEnd};
use crate::keyed::alarm::{AlarmHandler, ring};
use crate::keyed::all_values::AnyValues;
use crate::keyed::calls::CallHandler;
use crate::keyed::codec::Codec;
use crate::keyed::entry::Entry;
use crate::keyed::error::Error;
use crate::keyed::map::Keyed;
use crate::keyed::shared::SharedMap;
use crate::keyed::values::{MapSettings, Value, ValueSettings, Values};

/// A further kind of key for [`Builder::kind`](super::Builder::kind), with values of the type `T`.
///
/// The map's builder has the same settings for the map's first kind, which has no name.
#[must_use = "a kind has no effect before `Builder::kind`"]
pub struct Kind<T> {
    settings: KindSettings,
    pub(super) codec: Codec,
    alarm: Option<AlarmHandler<T>>,
    on_call: Option<CallHandler<T>>,
}

/// The settings that do not depend on the type.
#[derive(Default)]
pub(super) struct KindSettings {
    name: Option<String>,
    remember_for: Option<Duration>,
    expire_after: Option<Duration>,
}

/// A kind without its type.
#[tonic::async_trait]
pub(super) trait AnyKind: Send + Sync {
    fn settings(&self) -> &KindSettings;

    fn value_type(&self) -> TypeId;

    /// A deleted key needs an alarm to drop its request ids.
    fn has_alarms(&self) -> bool;

    fn has_call_handler(&self) -> bool;

    fn new_values(&self, map: MapSettings) -> Arc<dyn AnyValues>;

    async fn ring(&self, map: Arc<SharedMap>, key: &str) -> Result<RingEnd, String>;

    async fn answer(&self, map: Arc<SharedMap>, key: &str, call: KeyCall) -> Result<Bytes, Error>;
}

impl<T: Value> Kind<T> {
    /// Makes a kind. Its name is a part of its rows in the store, so never change it.
    pub fn new(name: &str) -> Self {
        let settings = KindSettings { name: Some(name.to_owned()), ..KindSettings::default() };
        Self { settings, ..Self::unnamed() }
    }

    pub(super) fn unnamed() -> Self {
        let settings = KindSettings::default();
        Self { settings, codec: Codec::default(), alarm: None, on_call: None }
    }

    /// Gives each key an alarm, as [`Builder::alarm`](super::Builder::alarm) does.
    pub fn alarm<F, E>(
        mut self,
        time_of: fn(&T) -> Option<SystemTime>,
        handle: impl Fn(Entry<T>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        self.alarm = Some(AlarmHandler::new(time_of, handle));
        self
    }

    /// Answers [`Keyed::call`] and [`Keyed::call_once`]. Only tasks of this job can reach the
    /// handler. It runs on the runtime that has started the map, and each call counts as a request.
    ///
    /// Use an enum for several messages, and put a refusal into the reply.
    pub fn on_call<M, R, F>(
        mut self,
        handle: impl Fn(Entry<T>, M) -> F + Send + Sync + 'static,
    ) -> Self
    where
        M: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned,
        F: Future<Output = Result<R, Error>> + Send + 'static,
    {
        self.on_call = Some(CallHandler::new(handle));
        self
    }

    /// Lets [`Entry::once`] recognise a repeated request for this long, which is at least five
    /// minutes. A key remembers up to 10,000 requests with 1 MiB of results, and then refuses new
    /// ones.
    pub const fn remember_requests(mut self, duration: Duration) -> Self {
        self.settings.remember_for = Some(duration);
        self
    }

    /// Deletes a value that has not changed for this long, unless it has an alarm or is in use.
    /// That happens up to about a tenth of the time later. By default nothing expires.
    pub const fn expire_after(mut self, duration: Duration) -> Self {
        self.settings.expire_after = Some(duration);
        self
    }

    /// See [`Builder::allow_dropped_fields`](super::Builder::allow_dropped_fields).
    pub const fn allow_dropped_fields(mut self) -> Self {
        self.codec.may_drop_fields = true;
        self
    }
}

impl KindSettings {
    /// Returns the name, which [`Self::check`] has accepted.
    pub(super) fn name(&self) -> Option<KindName> {
        self.name.as_deref().map(|name| name.parse().expect("the start has checked the name"))
    }

    pub(super) fn lifetime(&self) -> Option<Lifetime> {
        self.expire_after.map(|it| it.try_into().expect("the start has checked the lifetime"))
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let lifetime = self.expire_after.map(Lifetime::try_from).transpose();
        lifetime.map_err(|error| format!("expire_after: {error}"))?;
        self.name.as_deref().map(KindName::new).transpose().map_err(|error| error.to_string())?;
        match (self.remember_for, self.expire_after) {
            (Some(remember_for), _) if remember_for < REMEMBER_MIN => Err(format!(
                "a request may be repeated after {remember_for:?}: give remember_requests at least {REMEMBER_MIN:?}"
            )),
            (Some(remember_for), Some(expire_after)) if expire_after < remember_for => {
                Err(format!(
                    "a key would expire with its request ids: give expire_after at least {remember_for:?}"
                ))
            }
            _ => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl<T: Value> AnyKind for Kind<T> {
    fn settings(&self) -> &KindSettings {
        &self.settings
    }

    fn value_type(&self) -> TypeId {
        TypeId::of::<T>()
    }

    fn has_alarms(&self) -> bool {
        self.alarm.is_some() || self.settings.remember_for.is_some()
    }

    fn has_call_handler(&self) -> bool {
        self.on_call.is_some()
    }

    fn new_values(&self, map: MapSettings) -> Arc<dyn AnyValues> {
        Arc::new(Values::new(ValueSettings {
            kind: self.settings.name(),
            codec: self.codec,
            alarm_of: self.alarm.as_ref().map(|alarm| alarm.time_of),
            remember_for: self.settings.remember_for,
            map,
        }))
    }

    async fn ring(&self, map: Arc<SharedMap>, key: &str) -> Result<RingEnd, String> {
        let map = Keyed::of_kind(map).map_err(|error| error.to_string())?;
        ring(map, key, self.alarm.as_ref()).await
    }

    async fn answer(&self, map: Arc<SharedMap>, key: &str, call: KeyCall) -> Result<Bytes, Error> {
        let handler = self.on_call.as_ref().ok_or(Error::Misconfigured(NO_HANDLER))?;
        handler.answer(Keyed::of_kind(map)?, key, call).await
    }
}

const NO_HANDLER: &str = "this kind of key takes no calls: give it a handler by on_call";
