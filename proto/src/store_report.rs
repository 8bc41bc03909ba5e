//! What a task with a store and its leader tell each other.

use bytes::Bytes;
use mandoline_core::model::database_identity::DatabaseIdentity;
use mandoline_core::model::key_hash::KeyText;
use mandoline_core::model::store_report::{
    HeavyKeys, RankedKey, StoreOrders, StoreReach, StoreReport, StoreStatus,
};

use crate::error::WireError;
use crate::field::{Field, message, numbered, values};

values! {
    KeyText as Bytes: it => Bytes::copy_from_slice(it.as_bytes()), it => Ok(Self::new(&it));
}
numbered!(StoreReach = StoreReach { Reached, Failing, CutOff, Unknown });
message!(DatabaseIdentity = DatabaseIdentity { system, oid, timeline });
message!(StoreReport = StoreReport { latency_micros, unsaved_keys, problem, newest_format });
message!(StoreStatus = StoreStatus { reach, database, unanswered_loads });
message!(RankedKey = RankedKey { key, text, figure });
message!(HeavyKeys = HeavyKeys { largest, longest_held });
message!(StoreOrders = StoreOrders { database, may_sleep });
