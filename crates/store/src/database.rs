//! An open database, and the rules that do not depend on its kind.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::model::database_identity::DatabaseIdentity;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::named_key::NamedKey;
use mandoline_core::owner::row_layout::{RowContent, SaveVerdict};
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::{
    ListedAlarm, ListedRow, OldRows, Row, RowExpiry, Store, StoreNews, URL_VARIABLE,
};
use tokio::sync::Semaphore;

use crate::backend::{Backend, DELETE_ROWS_MAX, LOCKED, Poll, SAMPLE_STATE_MAX_BYTES};
use crate::batcher::Batcher;
use crate::bulk_statements::RowHead;
use crate::error::Error;
use crate::expiry_statements::read_page;
use crate::format::{Format, KnownFormat};
use crate::packing::Packer;
use crate::row_statement::{Check, Claim, PackedRow, RowRequest, Save, read_time};

/// A database that is set up as a store. Clones share its connections.
#[derive(Clone)]
pub struct Database {
    pub(crate) backend: Arc<dyn Backend>,
    id: Arc<str>,
    rows: Arc<RowAccess>,
}

/// Claims and saves never share a transaction, so a flood of new keys delays no save.
struct RowAccess {
    claims: Batcher<Claim>,
    saves: Batcher<Save>,
    checks: Batcher<Check>,
    packer: Packer,
    format: KnownFormat,
}

/// Whether [`Database::bind`] may take the rows of another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeOver {
    /// It fails if there are such rows.
    No,
    /// The other cluster's tasks can then load no further key.
    Yes,
}

/// What [`Database::bind`] has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BindOutcome {
    /// The job was new to the database.
    Bound,
    /// The job was bound to this cluster already.
    Unchanged,
    /// The job's rows belonged to another cluster.
    TakenOver,
}

/// Opens the database that the variable `MANDOLINE_STORE` names, as [`Database::open`] does.
pub async fn from_env() -> Result<Database, Error> {
    Database::open(&url_from_env()?).await
}

/// Returns the URL in the variable `MANDOLINE_STORE`.
pub fn url_from_env() -> Result<String, Error> {
    let url = std::env::var_os(URL_VARIABLE).unwrap_or_default();
    let url = url.to_str().ok_or_else(|| Error::Url("it is not UTF-8".to_owned()))?;
    // A secret that comes from a file often ends with a newline.
    Some(url.trim().to_owned()).filter(|url| !url.is_empty()).ok_or(Error::NoUrl)
}

impl Database {
    /// Opens `postgres://USER:PASSWORD@HOST/DATABASE` or `sqlite:PATH`.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be reached, is read-only, or is not set up as a store. After
    /// this call, a broken connection is replaced without help.
    pub async fn open(url: &str) -> Result<Self, Error> {
        Self::open_recorded(url, None).await
    }

    /// Does the same for the database that a job has recorded, if it has one. Of several hosts, it
    /// uses one with that database.
    pub async fn open_recorded(
        url: &str,
        recorded: Option<DatabaseIdentity>,
    ) -> Result<Self, Error> {
        Self::identify(connect(url, false, recorded).await?).await
    }

    /// Like [`Self::open`], but first creates the tables or the file if they are missing.
    pub async fn create(url: &str) -> Result<Self, Error> {
        Self::create_recorded(url, None).await
    }

    /// Like [`Self::open_recorded`], but first creates the tables or the file if they are missing.
    pub async fn create_recorded(
        url: &str,
        recorded: Option<DatabaseIdentity>,
    ) -> Result<Self, Error> {
        let backend = connect(url, true, recorded).await?;
        if backend.format_and_id().await?.is_none() {
            backend.create_tables().await?;
        }
        Self::identify(backend).await
    }

    /// Returns what tells this database from its copies. An SQLite file has no such thing.
    pub fn identity(&self) -> Option<DatabaseIdentity> {
        self.backend.identity()
    }

    /// Returns the format of the tables, as this process has last seen it.
    pub fn format(&self) -> Format {
        self.rows.format.current()
    }

    /// Brings the tables to the newest format, while tasks use them. Tasks of 0.1.1 can load no key
    /// afterwards.
    pub async fn upgrade(&self) -> Result<(), Error> {
        self.backend.upgrade().await?;
        self.follow_format().await
    }

    /// Gives new tables the id of the lost ones that they replace, so that running tasks can save
    /// their keys there. Returns false if some job is bound to them already.
    pub async fn replace_store(&mut self, id: &str) -> Result<bool, Error> {
        let is_unused = self.backend.set_id(id).await?;
        if is_unused {
            self.id = id.into();
        }
        Ok(is_unused)
    }

    /// Returns the jobs that are bound to any cluster.
    pub async fn jobs(&self) -> Result<Vec<JobName>, Error> {
        Ok(self.backend.jobs().await?.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Lets the cluster with this incarnation use a job's rows, and no other. The incarnation is
    /// the first part of each generation.
    ///
    /// A newer cluster has higher fencing tokens. So without this step, a test cluster with the URL
    /// of production would lock production out of each key that it touches.
    pub async fn bind(
        &self,
        job: &JobName,
        incarnation: u64,
        take_over: TakeOver,
    ) -> Result<BindOutcome, Error> {
        let own = incarnation.to_be_bytes();
        // A round is repeated if another caller has changed the binding meanwhile.
        loop {
            let before = self.backend.binding(job.as_str()).await?;
            if before.as_ref().is_some_and(|it| it.starts_with(&own)) {
                return Ok(BindOutcome::Unchanged);
            }
            let highest = self.backend.highest_stamp(job.as_str()).await?;
            let outcome = match (before.is_some() || highest.is_some(), take_over) {
                _ if highest.is_some_and(|it| it.token.incarnation > incarnation) => {
                    return Err(Error::NewerCluster(job.clone()));
                }
                // Another task of this cluster has bound the job and used a key meanwhile.
                (true, _) if self.check_binding(job, incarnation).await.is_ok() => continue,
                (true, TakeOver::No) => return Err(foreign_binding(job, before.as_deref())),
                (true, TakeOver::Yes) => BindOutcome::TakenOver,
                // Only a new job is refused, because a running one has to outlive its standby.
                (false, _) if self.backend.may_fail_over_with_loss().await? => {
                    return Err(Error::AsynchronousStandby);
                }
                (false, _) => BindOutcome::Bound,
            };
            // The new cluster takes over a lock too, because the rows may be half changed.
            let has_lock = before.as_deref().is_some_and(is_locked);
            let binding = if has_lock { (incarnation | LOCKED).to_be_bytes() } else { own };
            if self.backend.rebind(job.as_str(), before.as_deref(), &binding).await? {
                return if has_lock { Err(Error::RowsLocked(job.clone())) } else { Ok(outcome) };
            }
        }
    }

    /// Binds a job to the cluster of a `mandoline dev`, which has to repeat this call within `hold`
    /// for as long as it runs. It takes over only the binding of another `dev` whose hold has
    /// ended, so a laptop cannot take the keys of a real cluster.
    pub async fn bind_for_dev(
        &self,
        job: &JobName,
        incarnation: u64,
        hold: Duration,
    ) -> Result<(), Error> {
        if !self.backend.hold_for_dev(job.as_str(), incarnation.to_be_bytes(), hold).await? {
            return Err(Error::NotForDev(job.clone()));
        }
        let is_bound = self.backend.binding(job.as_str()).await?.is_some();
        self.bind(job, incarnation, if is_bound { TakeOver::Yes } else { TakeOver::No }).await?;
        Ok(())
    }

    /// Returns the incarnation of the newest cluster that has written a row of the job.
    pub async fn last_writer(&self, job: &JobName) -> Result<Option<u64>, Error> {
        let highest = self.backend.highest_stamp(job.as_str()).await?;
        Ok(highest.map(|stamp| stamp.token.incarnation))
    }

    /// Returns the saved state of a key, unless it has none. A key of a named kind needs its
    /// [row key](NamedKey::row_key), here and below.
    pub async fn state(
        &self,
        job: &JobName,
        key: impl AsRef<[u8]> + Send,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.follow_format().await?;
        let key = key.as_ref();
        let Some(row) = self.backend.read_row(job.as_str(), key).await? else { return Ok(None) };
        let Row { state, .. } = self.unpack(job, key, row).await?;
        Ok((!state.is_empty()).then(|| state.into()))
    }

    /// Returns the saved states of up to `count` keys, chosen by chance. It leaves out damaged
    /// rows.
    pub async fn sample(&self, job: &JobName, count: u32) -> Result<Vec<Vec<u8>>, Error> {
        self.follow_format().await?;
        let mut states = Vec::new();
        for row in self.backend.sample(job.as_str(), count).await? {
            let state = self.rows.packer.unpack(row).await.map(|row| Vec::from(row.state));
            states.extend(state.filter(|it| it.len() <= SAMPLE_STATE_MAX_BYTES as usize));
        }
        Ok(states)
    }

    /// Returns a `REVOKE` for each other role of the database that can use the store's tables.
    pub async fn revocations(&self) -> Result<Vec<String>, Error> {
        self.backend.revocations().await
    }

    /// Asks a key's owner to replace its state, within
    /// [`DELETION_TIMEOUT`](crate::DELETION_TIMEOUT). An empty state is a deletion. The owner has a
    /// copy in its memory, and would undo any other change with its next save.
    pub async fn request_change(
        &self,
        job: &JobName,
        key: impl AsRef<[u8]> + Send,
        state: &[u8],
    ) -> Result<(), Error> {
        self.follow_format().await?;
        if self.format() == Format::One && !state.is_empty() {
            return Err(Error::NeedsUpgrade);
        }
        let is_added = self.backend.request_change(job.as_str(), key.as_ref(), state).await?;
        if is_added { Ok(()) } else { Err(Error::Database(OTHER_REQUEST.to_owned())) }
    }

    /// Returns true if that request was neither carried out nor withdrawn.
    pub async fn is_change_pending(
        &self,
        job: &JobName,
        key: impl AsRef<[u8]> + Send,
    ) -> Result<bool, Error> {
        self.backend.has_deletion(job.as_str(), key.as_ref()).await
    }

    /// Takes that request back. Returns false if it was carried out already.
    pub async fn withdraw_change(
        &self,
        job: &JobName,
        key: impl AsRef<[u8]> + Send,
    ) -> Result<bool, Error> {
        self.backend.withdraw_deletion(job.as_str(), key.as_ref()).await
    }

    /// Fails unless the job is bound to the cluster with this incarnation.
    pub async fn check_binding(&self, job: &JobName, incarnation: u64) -> Result<(), Error> {
        match self.backend.binding(job.as_str()).await? {
            Some(bound) if bound.starts_with(&incarnation.to_be_bytes()) => Ok(()),
            Some(bound) => Err(foreign_binding(job, Some(&bound))),
            None => Err(Error::Unbound(job.clone())),
        }
    }

    /// Fails unless some cluster can use the job's rows.
    pub(crate) async fn check_is_whole(&self, job: &JobName) -> Result<(), Error> {
        match self.backend.binding(job.as_str()).await? {
            None => Err(Error::Unbound(job.clone())),
            Some(bound) if is_locked(&bound) => Err(Error::RowsLocked(job.clone())),
            Some(_) => Ok(()),
        }
    }

    async fn identify(backend: Arc<dyn Backend>) -> Result<Self, Error> {
        let (format, id) = backend.format_and_id().await?.ok_or(Error::NoTables)?;
        let second_turn = Arc::new(Semaphore::new(1));
        let rows = Arc::new(RowAccess {
            claims: Batcher::new(&backend, &second_turn),
            saves: Batcher::new(&backend, &second_turn),
            checks: Batcher::new(&backend, &second_turn),
            packer: Packer::new(),
            format: KnownFormat::default(),
        });
        let database = Self { backend, id: id.into(), rows };
        database.use_format(format.try_into()?).await?;
        Ok(database)
    }

    /// The format rises with an upgrade, and falls with a failover to a replica from before it.
    pub(crate) async fn follow_format(&self) -> Result<(), Error> {
        let (number, _) = self.backend.format_and_id().await?.ok_or(Error::NoTables)?;
        self.note_format(number).await
    }

    async fn note_format(&self, number: i32) -> Result<(), Error> {
        match number.try_into()? {
            format if format == self.format() => Ok(()),
            format => self.use_format(format).await,
        }
    }

    async fn use_format(&self, format: Format) -> Result<(), Error> {
        self.backend.prepare(format).await?;
        self.rows.format.set(format);
        Ok(())
    }

    async fn claim_row(
        &self,
        job: &JobName,
        key: &[u8],
        stamp: Stamp,
    ) -> Result<Option<Row>, Error> {
        let claim = || self.rows.claims.run(job, request(key, 0, Claim(stamp)));
        let mut row = claim().await?;
        if row.is_none() {
            self.follow_format().await?;
            self.check_binding(job, stamp.token.incarnation).await?;
            // The binding or the format may be new, so only a second refusal is the row's.
            row = claim().await?;
        }
        match row {
            Some(row) => self.unpack(job, key, row).await.map(Some),
            None => Ok(None),
        }
    }

    async fn save_row(&self, job: &JobName, key: &[u8], row: Row) -> Result<bool, Error> {
        let RowAccess { saves, packer, .. } = &*self.rows;
        let save = |content: RowContent<Bytes>| {
            let (RowContent::Plain(bytes) | RowContent::Base(bytes) | RowContent::Patch(_, bytes)) =
                &content;
            let state_bytes = bytes.len();
            let saved_at = row.saved_at.unwrap_or_default().as_millis().cast_signed();
            let save = Save { stamp: row.version, content, saved_at, alarm: row.alarm };
            saves.run(job, request(key, state_bytes, save))
        };
        let content = match self.format() {
            Format::One if row.alarm.time().is_some() => return Err(Error::NeedsUpgrade),
            Format::One => RowContent::Plain(row.state.clone()),
            Format::Two => packer.pack(job, key, &row).await,
        };
        let verdict = match save(content).await? {
            SaveVerdict::LacksBase => save(packer.pack_whole(job, key, &row).await).await?,
            verdict => verdict,
        };
        Ok(verdict == SaveVerdict::Saved)
    }

    pub(crate) async fn unpack(
        &self,
        job: &JobName,
        key: &[u8],
        row: PackedRow,
    ) -> Result<Row, Error> {
        let damaged = || Error::DamagedRow(job.clone(), hash_of(key));
        self.rows.packer.unpack(row).await.ok_or_else(damaged)
    }
}

#[async_trait::async_trait]
impl Store for Database {
    fn id(&self) -> &str {
        &self.id
    }

    fn is_local(&self) -> bool {
        self.backend.is_local()
    }

    fn takes_alarms(&self) -> bool {
        self.format() == Format::Two
    }

    fn expect_database(&self, recorded: DatabaseIdentity) {
        self.backend.expect_database(recorded);
    }

    fn unrecorded_database(&self) -> Option<DatabaseIdentity> {
        self.backend.unrecorded_database()
    }

    async fn probe(&self, job: &JobName) -> Result<(), String> {
        as_text(self.backend.probe(job.as_str()).await)
    }

    async fn claim(&self, job: &JobName, key: &[u8], stamp: Stamp) -> Result<Option<Row>, String> {
        as_text(self.claim_row(job, key, stamp).await)
    }

    async fn save(&self, job: &JobName, key: &[u8], row: Row) -> Result<bool, String> {
        as_text(self.save_row(job, key, row).await)
    }

    async fn version(&self, job: &JobName, key: &[u8]) -> Result<Stamp, String> {
        as_text(self.rows.checks.run(job, request(key, 0, Check)).await)
    }

    async fn alarms_after(
        &self,
        job: &JobName,
        after: &ListedAlarm,
    ) -> Result<Vec<ListedAlarm>, String> {
        if !self.takes_alarms() {
            return as_text(Err(Error::NeedsUpgrade));
        }
        // A task that starts during an import must not take half of the alarms for all.
        as_text(self.check_is_whole(job).await)?;
        let time = after.time.as_millis().cast_signed();
        let rows = self.backend.alarms_after(job.as_str(), time, &after.key).await;
        let list =
            |(time, key): (i64, Vec<u8>)| ListedAlarm { time: read_time(time), key: key.into() };
        Ok(as_text(rows)?.into_iter().map(list).collect())
    }

    async fn old_rows(
        &self,
        job: &JobName,
        first: &[u8],
        cutoff: WallTime,
    ) -> Result<OldRows, String> {
        let page = self.backend.old_rows(job.as_str(), first, cutoff.as_millis().cast_signed());
        Ok(read_page(&as_text(page.await)?))
    }

    async fn expire(&self, job: &JobName, rows: &[RowExpiry]) -> Result<u64, String> {
        as_text(self.backend.expire(job.as_str(), rows).await)
    }

    async fn rows_from(&self, job: &JobName, first: &[u8]) -> Result<Vec<ListedRow>, String> {
        as_text(self.check_is_whole(job).await)?;
        let heads = as_text(self.backend.heads_from(job.as_str(), first).await)?;
        let list = |(key, bytes, alarm): RowHead| ListedRow {
            key,
            has_state: bytes > 0,
            alarm: alarm.map(read_time),
        };
        Ok(heads.into_iter().map(list).collect())
    }

    async fn poll(&self, job: &JobName) -> Result<StoreNews, String> {
        let Poll { epoch, format, deletions } = as_text(self.backend.poll(job.as_str()).await)?;
        as_text(self.note_format(format).await)?;
        Ok(StoreNews { epoch, deletions })
    }

    async fn delete_empty_rows(&self, job: &JobName) -> Result<bool, String> {
        let deleted = as_text(self.backend.delete_empty_rows(job.as_str()).await)?;
        Ok(deleted == u64::from(DELETE_ROWS_MAX))
    }

    async fn carry_out(
        &self,
        job: &JobName,
        key: &[u8],
        stamp: Stamp,
        alarm: Option<WallTime>,
    ) -> Result<(), String> {
        let alarm = alarm.map(|time| time.as_millis().cast_signed());
        as_text(self.backend.carry_out(job.as_str(), key, stamp, alarm).await)
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database").field("id", &self.id).finish_non_exhaustive()
    }
}

#[cfg_attr(not(feature = "sqlite"), expect(unused_variables))]
async fn connect(
    url: &str,
    may_create: bool,
    recorded: Option<DatabaseIdentity>,
) -> Result<Arc<dyn Backend>, Error> {
    let backend: Result<Arc<dyn Backend>, _> = match url.split_once(':') {
        #[cfg(feature = "postgres")]
        Some(("postgres" | "postgresql", rest)) if rest.starts_with("//") => {
            Ok(Arc::new(crate::postgres::Postgres::new(url)?))
        }
        #[cfg(feature = "sqlite")]
        Some(("sqlite", path)) => Ok(Arc::new(crate::sqlite::Sqlite::open(path, may_create).await?)),
        _ => Err(Error::Url(
            "give postgres://USER:PASSWORD@HOST/DATABASE or sqlite:PATH, each of which needs its feature of the crate mandoline-store".to_owned(),
        )),
    };
    backend.inspect(|backend| recorded.into_iter().for_each(|it| backend.expect_database(it)))
}

fn foreign_binding(job: &JobName, binding: Option<&[u8]>) -> Error {
    let error =
        if binding.is_some_and(is_locked) { Error::RowsLocked } else { Error::OtherCluster };
    error(job.clone())
}

fn is_locked(binding: &[u8]) -> bool {
    binding.first_chunk().is_some_and(|it| u64::from_be_bytes(*it) & LOCKED != 0)
}

/// Returns the hash by which tasks name the key of a row.
pub(crate) fn hash_of(row_key: &[u8]) -> SliceKey {
    NamedKey::from_row_key(row_key).map_or_else(|| SliceKey::of(row_key), |key| key.hash)
}

fn request<S>(key: &[u8], state_bytes: usize, statement: S) -> RowRequest<S> {
    RowRequest { key: Bytes::copy_from_slice(key), state_bytes, statement }
}

fn as_text<T>(result: Result<T, Error>) -> Result<T, String> {
    result.map_err(|error| error.to_string())
}

const OTHER_REQUEST: &str =
    "another command waits to change this key: try again in 30 s, when its request has ended";
