//! All kinds of key of a map, and the way from the engine to their handlers.

use std::sync::Arc;

use futures_util::{FutureExt as _, TryFutureExt as _};
use mandoline_core::model::name::KindName;
use mandoline_proto::pb::KeyCall;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::key_engine::{Expiry, NamedKey, RingEnd};
use crate::keyed::all_values::{AllValues, unknown_kind};
use crate::keyed::error::{Error, StartError};
use crate::keyed::kind::AnyKind;
use crate::keyed::shared::SharedMap;
use crate::keyed::values::MapSettings;

/// The checked kinds, by their names.
#[derive(Clone)]
pub(crate) struct Kinds(Arc<[NamedKind]>);

type NamedKind = (Option<KindName>, Arc<dyn AnyKind>);

impl Kinds {
    pub(super) fn new(kinds: Vec<Arc<dyn AnyKind>>) -> Result<Self, StartError> {
        let mut checked: Vec<NamedKind> = Vec::new();
        for kind in kinds {
            kind.settings().check().map_err(StartError::Kind)?;
            let name = kind.settings().name();
            if checked
                .iter()
                .any(|(it, other)| *it == name || other.value_type() == kind.value_type())
            {
                return Err(StartError::Kind(SAME_KIND.to_owned()));
            }
            checked.push((name, kind));
        }
        Ok(Self(checked.into()))
    }

    pub(super) fn has_alarms(&self) -> bool {
        self.0.iter().any(|(_, kind)| kind.has_alarms())
    }

    pub(super) fn has_handlers(&self) -> bool {
        self.0.iter().any(|(_, kind)| kind.has_alarms() || kind.has_call_handler())
    }

    /// Tasks of 0.1.1, which a store of format 1 may have, know neither alarms nor kinds.
    pub(super) fn need_newest_store(&self) -> bool {
        self.has_alarms() || self.0.len() > 1
    }

    pub(super) fn expiry(&self) -> Expiry {
        let lifetimes = self.0.iter().map(|(name, kind)| (name, kind.settings().lifetime()));
        lifetimes.filter_map(|(name, lifetime)| Some((name.clone(), lifetime?))).collect()
    }

    pub(super) fn new_values(&self, map: &MapSettings) -> AllValues {
        let values = self.0.iter().map(|(name, kind)| (name.clone(), kind.new_values(map.clone())));
        AllValues(values.collect())
    }

    /// Rings alarms and answers calls until the engine's thread ends. The handlers run on
    /// `runtime`, because they may be as busy as the rest of the program.
    pub(super) fn start_handlers(&self, map: &Arc<SharedMap>, runtime: &Handle) {
        self.ring_alarms(map, runtime.clone());
        self.answer_calls(map, runtime.clone());
    }

    fn ring_alarms(&self, map: &Arc<SharedMap>, runtime: Handle) {
        let (kinds, weak_map) = (self.clone(), Arc::downgrade(map));
        let ring = move |key: NamedKey| {
            let (kind, map) = (kinds.of(&key).filter(|kind| kind.has_alarms()), weak_map.clone());
            let ring = async move {
                // The row keeps its time for a version that has this alarm.
                let Some(kind) = kind else { return Ok(RingEnd::NotDue(None)) };
                let Some(map) = map.upgrade() else { return Ok(RingEnd::Postponed) };
                kind.ring(map, &key.text).await
            };
            AbortOnDropHandle::new(runtime.spawn(ring)).unwrap_or_else(|_| Err(NO_END.into()))
        };
        let engine = map.task.engine.clone();
        drop(map.task.runtime.spawn(async move { engine.run_alarms(ring).await }));
    }

    fn answer_calls(&self, map: &Arc<SharedMap>, runtime: Handle) {
        let (kinds, weak_map) = (self.clone(), Arc::downgrade(map));
        let answer = move |call: KeyCall| {
            let (kinds, map) = (kinds.clone(), weak_map.clone());
            let answer = async move {
                let key = NamedKey::from_row_key(&call.row_key).ok_or(Error::KeyEncoding)?;
                let kind = kinds.of(&key).ok_or_else(|| Status::internal(unknown_kind(&key)))?;
                Ok(kind.answer(map.upgrade().ok_or(Error::KeyLeft)?, &key.text, call).await?)
            };
            let answer = AbortOnDropHandle::new(runtime.spawn(answer));
            answer.unwrap_or_else(|_| Err(Status::internal(NO_END))).boxed()
        };
        let carrier = map.task.engine.carrier().expect("a map carries its values");
        carrier.answer_calls(Box::new(answer));
    }

    fn of(&self, key: &NamedKey) -> Option<Arc<dyn AnyKind>> {
        self.0.iter().find(|(name, _)| *name == key.kind).map(|(_, kind)| Arc::clone(kind))
    }
}

const SAME_KIND: &str = "two kinds have the same name or the same type of value: give each its own, such as by a newtype";
const NO_END: &str = "its handler has panicked, or its runtime has ended";
