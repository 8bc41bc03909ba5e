//! Reads all keys of a job, in bounded memory. That is safe while the job runs: each key has the
//! state of some moment during the reading, but not all keys have that of the same moment.

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::store::Row;

use crate::bulk_statements::{RowHead, SavedKey};
use crate::database::Database;
use crate::error::Error;
use crate::row_statement::read_time;

/// One statement reads about this much state, and then one more row.
const READ_BYTES: i64 = 4 << 20;

/// A key that has state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedKey {
    /// The key.
    pub key: String,
    /// The size of its state in the row, where a large one may be compressed.
    pub stored_bytes: u64,
    /// The time of its alarm.
    pub alarm: Option<WallTime>,
}

/// The keys of a job, in the order of their bytes.
#[derive(Debug)]
pub struct KeyPages<'a> {
    database: &'a Database,
    job: &'a JobName,
    prefix: &'a str,
    /// The lowest key that has not been read.
    first: Vec<u8>,
}

impl Database {
    /// Lists the keys that begin with `prefix`. Fails if the database does not have the job.
    pub async fn keys<'a>(
        &'a self,
        job: &'a JobName,
        prefix: &'a str,
    ) -> Result<KeyPages<'a>, Error> {
        self.check_is_whole(job).await?;
        self.follow_format().await?;
        Ok(KeyPages { database: self, job, prefix, first: prefix.into() })
    }

    /// Returns a key with a row and this hash. It reads all keys of the job if there is none.
    pub async fn key_with_hash(
        &self,
        job: &JobName,
        hash: SliceKey,
    ) -> Result<Option<String>, Error> {
        let mut pages = KeyPages { database: self, job, prefix: "", first: Vec::new() };
        while let Some(heads) = pages.next_heads().await? {
            if let Some((key, ..)) = heads.iter().find(|(key, ..)| SliceKey::of(key) == hash) {
                return Ok(Some(text_of(key)));
            }
        }
        Ok(None)
    }
}

impl KeyPages<'_> {
    /// Returns the next keys that have state, or `None` after the last. A page may be empty.
    pub async fn next(&mut self) -> Result<Option<Vec<ListedKey>>, Error> {
        let list = |(key, bytes, alarm): RowHead| ListedKey {
            key: text_of(&key),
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
                            key: text_of(&key),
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

    async fn next_heads(&mut self) -> Result<Option<Vec<RowHead>>, Error> {
        let mut heads = self.database.backend.heads_from(self.job.as_str(), &self.first).await?;
        heads.retain(|(key, ..)| key.starts_with(self.prefix.as_bytes()));
        let Some((last, ..)) = heads.last() else { return Ok(None) };
        self.first = [last, &[0][..]].concat();
        Ok(Some(heads))
    }
}

fn text_of(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

const UPGRADED: &str = "the store was upgraded while its rows were read: read them again";
