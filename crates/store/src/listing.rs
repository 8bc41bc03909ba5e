//! Reads all keys of a job, in bounded memory. That is safe while the job runs: each key has the
//! state of some moment during the reading, but not all keys have that of the same moment.

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::{JobName, KindName};
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::named_key::NamedKey;
use mandoline_core::owner::store::Row;

use crate::bulk_statements::{RowHead, SavedKey};
use crate::database::Database;
use crate::error::Error;
use crate::key_filter::KeyFilter;
use crate::row_statement::read_time;

/// One statement reads about this much state, and then one more row.
const READ_BYTES: i64 = 4 << 20;

/// A key that has state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedKey {
    /// The key.
    pub key: NamedKey,
    /// The size of its state in the row, where a large one may be compressed.
    pub stored_bytes: u64,
    /// The time of its alarm.
    pub alarm: Option<WallTime>,
}

/// The keys of a job: those of the unnamed kind in the order of their bytes, and then each other
/// kind likewise.
#[derive(Debug)]
pub struct KeyPages<'a> {
    database: &'a Database,
    job: &'a JobName,
    filter: KeyFilter<'a>,
    /// The lowest key that has not been read.
    first: Vec<u8>,
}

impl Database {
    /// Lists the keys of all kinds that begin with `prefix`. Fails if the database does not have
    /// the job.
    pub async fn keys<'a>(
        &'a self,
        job: &'a JobName,
        prefix: &'a str,
    ) -> Result<KeyPages<'a>, Error> {
        self.check_is_whole(job).await?;
        self.follow_format().await?;
        Ok(self.pages(job, KeyFilter::beginning_with(prefix)))
    }

    /// Returns the keys of all kinds that have state and this text.
    pub async fn keys_with_text(&self, job: &JobName, text: &str) -> Result<Vec<NamedKey>, Error> {
        let mut pages = self.pages(job, KeyFilter::equal_to(text));
        let mut keys = Vec::new();
        while let Some(page) = pages.next().await? {
            keys.extend(page.into_iter().map(|listed| listed.key));
        }
        Ok(keys)
    }

    /// Returns a key with a row and this hash. It reads all keys of the job if there is none.
    pub async fn key_with_hash(
        &self,
        job: &JobName,
        hash: SliceKey,
    ) -> Result<Option<NamedKey>, Error> {
        let mut pages = self.pages(job, KeyFilter::beginning_with(""));
        while let Some(heads) = pages.next_heads().await? {
            if let Some(key) = heads.iter().map(|it| key_of(&it.0)).find(|it| it.hash == hash) {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    fn pages<'a>(&'a self, job: &'a JobName, filter: KeyFilter<'a>) -> KeyPages<'a> {
        KeyPages { database: self, job, first: filter.first(), filter }
    }
}

impl KeyPages<'_> {
    /// Leaves out all keys but those of this kind. `None` is the unnamed kind.
    #[must_use]
    pub fn of_kind(mut self, kind: Option<KindName>) -> Self {
        self.filter.keep_only(kind);
        self.first = self.first.max(self.filter.first());
        self
    }

    /// Returns the next keys that have state, or `None` after the last. A page may be empty.
    pub async fn next(&mut self) -> Result<Option<Vec<ListedKey>>, Error> {
        let list = |(key, bytes, alarm): RowHead| ListedKey {
            key: key_of(&key),
            stored_bytes: bytes.cast_unsigned(),
            alarm: alarm.map(read_time),
        };
        let heads = self.next_heads().await?;
        Ok(heads.map(|it| it.into_iter().filter(|(_, bytes, _)| *bytes > 0).map(list).collect()))
    }

    /// Calls `take` for each further key that has state, or with the error of a damaged row.
    pub async fn read_states<E: From<Error>>(
        mut self,
        mut take: impl FnMut(Result<SavedKey, Error>) -> Result<(), E>,
    ) -> Result<(), E> {
        let Self { database, job, .. } = self;
        while let Some(heads) = self.next_heads().await? {
            let mut room = READ_BYTES;
            let is_full = |(_, bytes, _): &RowHead| {
                room = if room > 0 { room } else { READ_BYTES } - bytes;
                room <= 0
            };
            for part in heads.split_inclusive(is_full) {
                let [(first, ..), (last, ..)] = [&part[0], &part[part.len() - 1]];
                for (key, row) in database.backend.rows_between(job.as_str(), first, last).await? {
                    match database.unpack(job, &key, row).await {
                        Ok(Row { state, .. }) if state.is_empty() => {}
                        row => take(row.map(|Row { state, alarm, .. }| SavedKey {
                            key: key_of(&key),
                            state,
                            alarm: alarm.time(),
                        }))?,
                    }
                }
            }
        }
        // An import may have begun meanwhile, and after an upgrade rows may have been misread.
        let format = database.format();
        database.follow_format().await?;
        if database.format() != format {
            return Err(Error::Database(UPGRADED.to_owned()).into());
        }
        Ok(database.check_is_whole(job).await?)
    }

    /// Returns the next rows that the filter wants, with no other row between them.
    async fn next_heads(&mut self) -> Result<Option<Vec<RowHead>>, Error> {
        loop {
            let backend = &self.database.backend;
            let mut heads = backend.heads_from(self.job.as_str(), &self.first).await?;
            let wanted = heads.iter().take_while(|(key, ..)| self.filter.wants(key)).count();
            if let Some((last, ..)) = heads[..wanted].last() {
                self.first = [last, &[0][..]].concat();
                heads.truncate(wanted);
                return Ok(Some(heads));
            }
            match heads.first().and_then(|(key, ..)| self.filter.next_after(key)) {
                Some(next) => self.first = next,
                None => return Ok(None),
            }
        }
    }
}

/// Only SQL can write a row key that is no key. Such a row is listed all the same.
fn key_of(row_key: &[u8]) -> NamedKey {
    NamedKey::from_row_key(row_key)
        .unwrap_or_else(|| NamedKey::new(&String::from_utf8_lossy(row_key)))
}

const UPGRADED: &str = "the store was upgraded while its rows were read: read them again";
