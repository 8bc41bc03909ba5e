//! Purges of stored responses, as operators and applications send them.

use mandoline_core::proxies::purges::{Purge, PurgedResponses};

use crate::error::{WireError, need};
use crate::pb;

impl From<&Purge> for pb::Purge {
    fn from(purge: &Purge) -> Self {
        let what = match &purge.what {
            PurgedResponses::Group(group) => pb::purge::What::Group(group.to_string()),
            PurgedResponses::Path(path) => pb::purge::What::Path(path.to_string()),
        };
        Self { host: purge.host.as_deref().unwrap_or_default().to_owned(), what: Some(what) }
    }
}

impl TryFrom<&pb::Purge> for Purge {
    type Error = WireError;

    fn try_from(purge: &pb::Purge) -> Result<Self, WireError> {
        let what = match need(purge.what.as_ref(), "what")? {
            pb::purge::What::Group(group) => PurgedResponses::Group(group.as_str().into()),
            pb::purge::What::Path(path) => PurgedResponses::Path(path.as_str().into()),
        };
        let host = Some(purge.host.as_str()).filter(|host| !host.is_empty());
        Self::new(host, what).map_err(|error| WireError::new("purge", error))
    }
}
