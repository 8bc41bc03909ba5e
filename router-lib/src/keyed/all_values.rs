//! The values of all kinds of key, as the one application of the engine.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use mandoline_core::model::name::KindName;

use crate::key_engine::{
    Application, Export, ExportError, HashedState, ImportError, NamedKey, Ownership, StateDigest,
    UnloadReason, WallTime,
};
use crate::keyed::values::{Value, Values};

/// A program has few kinds, so a list is the fastest map.
pub(super) struct AllValues(pub(super) Vec<(Option<KindName>, Arc<dyn AnyValues>)>);

/// The values of one kind, without their type.
pub(super) trait AnyValues: Application + Any {}

impl<T: Value> AnyValues for Values<T> {}

impl AllValues {
    pub(super) fn of_type<T: Value>(&self) -> Option<Arc<Values<T>>> {
        let downcast = |values: Arc<dyn Any + Send + Sync>| values.downcast().ok();
        self.0.iter().find_map(|(_, values)| downcast(Arc::clone(values) as _))
    }

    fn of_key(&self, key: &NamedKey) -> Option<&dyn AnyValues> {
        self.0.iter().find(|(kind, _)| *kind == key.kind).map(|(_, values)| &**values)
    }
}

#[tonic::async_trait]
impl Application for AllValues {
    async fn export(&self, key: &NamedKey) -> Result<Export<Bytes>, ExportError> {
        let Some(values) = self.of_key(key) else { return Ok(Export::Empty) };
        values.export(key).await
    }

    async fn export_if_changed(
        &self,
        key: &NamedKey,
        saved: Option<StateDigest>,
    ) -> Result<Option<HashedState>, ExportError> {
        // An empty state would delete the key's row.
        let values = self.of_key(key).ok_or_else(|| ExportError::Failed(unknown_kind(key)))?;
        values.export_if_changed(key, saved).await
    }

    fn reads_alarm_of(&self, key: &NamedKey) -> bool {
        self.of_key(key).is_some_and(|values| values.reads_alarm_of(key))
    }

    fn imported_alarm(&self, key: &NamedKey) -> Option<WallTime> {
        self.of_key(key)?.imported_alarm(key)
    }

    async fn import(
        &self,
        key: &NamedKey,
        state: Bytes,
        ownership: Ownership,
    ) -> Result<(), ImportError> {
        let values = self.of_key(key).ok_or_else(|| ImportError::Refused(unknown_kind(key)))?;
        values.import(key, state, ownership).await
    }

    async fn evict(&self, why: UnloadReason, keys: &[NamedKey]) -> Result<Vec<NamedKey>, String> {
        let mut busy = Vec::new();
        for (_, values) in &self.0 {
            busy.extend(values.evict(why, keys).await?);
        }
        Ok(busy)
    }
}

pub(super) fn unknown_kind(key: &NamedKey) -> String {
    let name = key.kind.as_ref().map_or("", KindName::as_str);
    format!("this version has no kind of key {name}: run a version that gives it to Builder::kind")
}
