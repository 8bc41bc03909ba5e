//! An open database, and the rules that do not depend on its kind.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::model::name::JobName;
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::{Row, Store, StoreNews, URL_VARIABLE};
use tokio::sync::Semaphore;

use crate::backend::{Backend, DELETE_ROWS_MAX, FORMAT};
use crate::batcher::Batcher;
use crate::error::Error;
use crate::row_statement::{Check, Claim, RowRequest, Save};

/// A database that is set up as a store. Clones share its connections.
#[derive(Clone)]
pub struct Database {
    backend: Arc<dyn Backend>,
    id: Arc<str>,
    batchers: Arc<Batchers>,
}

/// Claims and saves never share a transaction, so a flood of new keys delays no save.
struct Batchers {
    claims: Batcher<Claim>,
    saves: Batcher<Save>,
    checks: Batcher<Check>,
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
        Self::identify(connect(url, false).await?).await
    }

    /// Does the same, but first creates the tables or the file if they are missing.
    pub async fn create(url: &str) -> Result<Self, Error> {
        let backend = connect(url, true).await?;
        if backend.identity().await?.is_none() {
            backend.create_tables().await?;
        }
        Self::identify(backend).await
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
            if before.as_deref() == Some(&own) {
                return Ok(BindOutcome::Unchanged);
            }
            let highest = self.backend.highest_stamp(job.as_str()).await?;
            let outcome = match (before.is_some() || highest.is_some(), take_over) {
                _ if highest.is_some_and(|it| it.token.incarnation > incarnation) => {
                    return Err(Error::NewerCluster(job.clone()));
                }
                // Another task of this cluster has bound the job and used a key meanwhile.
                (true, _) if self.check_binding(job, incarnation).await.is_ok() => continue,
                (true, TakeOver::No) => return Err(Error::OtherCluster(job.clone())),
                (true, TakeOver::Yes) => BindOutcome::TakenOver,
                (false, _) => BindOutcome::Bound,
            };
            if self.backend.rebind(job.as_str(), before.as_deref(), own).await? {
                return Ok(outcome);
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

    /// Returns the saved state of a key, unless it has none.
    pub async fn state(&self, job: &JobName, key: &str) -> Result<Option<Vec<u8>>, Error> {
        let state = self.backend.state(job.as_str(), key.as_bytes()).await?;
        Ok(state.filter(|bytes| !bytes.is_empty()))
    }

    /// Returns the saved states of up to `count` keys, chosen by chance.
    pub async fn sample(&self, job: &JobName, count: u32) -> Result<Vec<Vec<u8>>, Error> {
        self.backend.sample(job.as_str(), count).await
    }

    /// Returns a `REVOKE` for each other role of the database that can use the store's tables.
    pub async fn revocations(&self) -> Result<Vec<String>, Error> {
        self.backend.revocations().await
    }

    /// Asks a key's owner to delete its state, within
    /// [`DELETION_TIMEOUT`](crate::DELETION_TIMEOUT). The owner has a copy in its memory, and would
    /// undo any other deletion with its next save.
    pub async fn request_deletion(&self, job: &JobName, key: &str) -> Result<(), Error> {
        self.backend.request_deletion(job.as_str(), key.as_bytes()).await
    }

    /// Returns true if that request was neither carried out nor withdrawn.
    pub async fn is_deletion_pending(&self, job: &JobName, key: &str) -> Result<bool, Error> {
        self.backend.has_deletion(job.as_str(), key.as_bytes()).await
    }

    /// Takes that request back. Returns false if it was carried out already.
    pub async fn withdraw_deletion(&self, job: &JobName, key: &str) -> Result<bool, Error> {
        self.backend.withdraw_deletion(job.as_str(), key.as_bytes()).await
    }

    /// Fails unless the job is bound to the cluster with this incarnation.
    pub async fn check_binding(&self, job: &JobName, incarnation: u64) -> Result<(), Error> {
        match self.backend.binding(job.as_str()).await? {
            Some(bound) if bound == incarnation.to_be_bytes() => Ok(()),
            Some(_) => Err(Error::OtherCluster(job.clone())),
            None => Err(Error::Unbound(job.clone())),
        }
    }

    async fn identify(backend: Arc<dyn Backend>) -> Result<Self, Error> {
        let id = match backend.identity().await? {
            Some((FORMAT, id)) => id.into(),
            Some((format, _)) => return Err(Error::NewerFormat(format)),
            None => return Err(Error::NoTables),
        };
        backend.prepare().await?;
        let second_turn = Arc::new(Semaphore::new(1));
        let batchers = Arc::new(Batchers {
            claims: Batcher::new(&backend, &second_turn),
            saves: Batcher::new(&backend, &second_turn),
            checks: Batcher::new(&backend, &second_turn),
        });
        Ok(Self { backend, id, batchers })
    }

    async fn claim_row(
        &self,
        job: &JobName,
        key: &str,
        stamp: Stamp,
    ) -> Result<Option<Row>, Error> {
        let claim = || self.batchers.claims.run(job, request(key, 0, Claim(stamp)));
        if let Some(row) = claim().await? {
            return Ok(Some(row));
        }
        self.check_binding(job, stamp.token.incarnation).await?;
        // The job may have been bound just now, so only a second refusal is the row's.
        claim().await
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

    async fn claim(&self, job: &JobName, key: &str, stamp: Stamp) -> Result<Option<Row>, String> {
        as_text(self.claim_row(job, key, stamp).await)
    }

    async fn save(&self, job: &JobName, key: &str, row: Row) -> Result<bool, String> {
        let save = request(key, row.state.len(), Save { stamp: row.version, state: row.state });
        as_text(self.batchers.saves.run(job, save).await)
    }

    async fn version(&self, job: &JobName, key: &str) -> Result<Stamp, String> {
        as_text(self.batchers.checks.run(job, request(key, 0, Check)).await)
    }

    async fn poll(&self, job: &JobName) -> Result<StoreNews, String> {
        let (epoch, keys) = as_text(self.backend.poll(job.as_str()).await)?;
        let deletions = keys.into_iter().filter_map(|key| String::from_utf8(key).ok()).collect();
        Ok(StoreNews { epoch, deletions })
    }

    async fn delete_empty_rows(&self, job: &JobName) -> Result<bool, String> {
        let deleted = as_text(self.backend.delete_empty_rows(job.as_str()).await)?;
        Ok(deleted == u64::from(DELETE_ROWS_MAX))
    }

    async fn delete(&self, job: &JobName, key: &str, stamp: Stamp) -> Result<(), String> {
        as_text(self.backend.delete(job.as_str(), key.as_bytes(), stamp).await)
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database").field("id", &self.id).finish_non_exhaustive()
    }
}

#[cfg_attr(not(feature = "sqlite"), expect(unused_variables))]
async fn connect(url: &str, may_create: bool) -> Result<Arc<dyn Backend>, Error> {
    match url.split_once(':') {
        #[cfg(feature = "postgres")]
        Some(("postgres" | "postgresql", rest)) if rest.starts_with("//") => {
            Ok(Arc::new(crate::postgres::Postgres::new(url)?))
        }
        #[cfg(feature = "sqlite")]
        Some(("sqlite", path)) => Ok(Arc::new(crate::sqlite::Sqlite::open(path, may_create).await?)),
        _ => Err(Error::Url(
            "give postgres://USER:PASSWORD@HOST/DATABASE or sqlite:PATH, each of which needs its feature of the crate mandoline-store".to_owned(),
        )),
    }
}

fn request<S>(key: &str, state_bytes: usize, statement: S) -> RowRequest<S> {
    RowRequest { key: Bytes::copy_from_slice(key.as_bytes()), state_bytes, statement }
}

fn as_text<T>(result: Result<T, Error>) -> Result<T, String> {
    result.map_err(|error| error.to_string())
}
