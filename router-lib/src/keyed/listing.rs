//! Lists the keys of all tasks, from the store.

use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::stream::{iter, try_unfold};
use futures_util::{Stream, TryStreamExt as _};
use mandoline_core::owner::store::ListedRow;

use crate::key_engine::{NamedKey, WallTime};
use crate::keyed::error::Error;
use crate::keyed::map::Keyed;
use crate::keyed::values::Value;
use crate::startup_warning::warn_or_print;

/// A key with saved state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedKey {
    /// The key.
    pub key: String,
    /// The time of its alarm.
    pub alarm: Option<SystemTime>,
}

impl<T: Value> Keyed<T> {
    /// Lists the job's keys of this kind that begin with `prefix`, in the order of their bytes. It
    /// reads the store a page at a time, loads no key, and fails in a map without a store.
    ///
    /// The list has each key that exists throughout, but is no snapshot of one moment. A deleted
    /// key stays in it, with an alarm, for as long as it remembers requests.
    pub fn keys(&self, prefix: &str) -> impl Stream<Item = Result<ListedKey, Error>> + use<T> {
        let first = self.values.key(prefix).row_key().into_owned();
        let (map, prefix) = (self.clone(), prefix.to_owned());
        let pages = try_unfold(Some(first), move |first| {
            let (map, prefix) = (map.clone(), prefix.clone());
            async move {
                let Some(first) = first else { return Ok(None) };
                map.read_page(&prefix, &first).await.map(Some)
            }
        });
        pages.map_ok(|page| iter(page.into_iter().map(Ok))).try_flatten()
    }

    /// Returns some keys, and the row key at which further ones may begin.
    async fn read_page(
        &self,
        prefix: &str,
        first: &[u8],
    ) -> Result<(Vec<ListedKey>, Option<Vec<u8>>), Error> {
        let store = self.shared.store.as_ref().ok_or(Error::Misconfigured(NO_STORE))?;
        let rows = store.rows_from(self.clerk().job(), first).await.map_err(|why| {
            warn_or_print(&format!("the keys cannot be listed: {why}"));
            Error::NotLoaded
        })?;

        let mut page = Vec::new();
        for ListedRow { key, has_state, alarm } in &rows {
            let Some(key) = NamedKey::from_row_key(key) else { continue };
            if key.kind.as_ref() != self.values.kind() || !key.text.starts_with(prefix) {
                return Ok((page, None));
            }
            let alarm = alarm.map(|time| UNIX_EPOCH + time.since(WallTime::ZERO));
            page.extend(has_state.then(|| ListedKey { key: key.text.to_string(), alarm }));
        }
        Ok((page, rows.last().map(|last| [&last.key, &[0][..]].concat())))
    }
}

const NO_STORE: &str = "only a store can list the keys of all tasks: give the map one";
