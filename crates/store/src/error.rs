//! The errors of a store. None of them has the URL, because that may have a password.

use std::fmt;

use mandoline_core::model::database_identity::WrongDatabase;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;

/// The reason why a database cannot be used.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The variable with the URL is unset or empty.
    #[error(
        "MANDOLINE_STORE is not set: give it a URL such as postgres://USER:PASSWORD@HOST/DATABASE, or for the store of `mandoline dev` sqlite:mandoline-dev.sqlite"
    )]
    NoUrl,
    /// The URL is invalid, or names a file that cannot be read.
    #[error("the store's URL cannot be used: {0}")]
    Url(String),
    /// The database gives no answer, or answers with an error.
    #[error("{0}")]
    Database(String),
    /// The database lacks the tables.
    #[error(
        "the database is not set up as a store: check the URL, or run `mandoline store bind JOB` once"
    )]
    NoTables,
    /// A later version of Mandoline has changed the tables.
    #[error(
        "the store's tables have format {0}, which only newer versions of mandoline can use: update this binary"
    )]
    NewerFormat(i32),
    /// Alarms and imports need a newer format of the tables.
    #[error(
        "the store's tables still have the format of Mandoline 0.1.1: run `mandoline store upgrade`"
    )]
    NeedsUpgrade,
    /// The job's rows may be half imported or half dropped.
    #[error(
        "an import or a drop of the rows of job {0} has not ended: wait for it. If it has failed, stop the job's tasks and run it again"
    )]
    RowsLocked(JobName),
    /// The database is a copy of the job's, or its former primary.
    #[error(
        "the database {0}, so it may lack saves: check the URL. After a deliberate restore, move or upgrade, run `mandoline store bind JOB --take-over`"
    )]
    WrongDatabase(WrongDatabase),
    /// A failover to another host of the URL could lose saves.
    #[error(
        "the store's URL lists several hosts, but commits wait for no standby, so a failover would lose acknowledged writes: set synchronous_standby_names, with a synchronous_commit other than local. To accept that loss, add standby=async to the URL"
    )]
    AsynchronousStandby,
    /// The base or the patch of a key's row cannot be read.
    #[error(
        "the row of key {1} is damaged: restore it from a backup, or give its state up by `mandoline store delete {0} @{1}`"
    )]
    DamagedRow(JobName, SliceKey),
    /// No cluster may use the job's rows yet.
    #[error(
        "job {0} is not bound to this database: check the URL, or run `mandoline store bind {0}` once"
    )]
    Unbound(JobName),
    /// Another cluster uses the job's rows, or has used them.
    #[error(
        "the rows of job {0} belong to another cluster: check the URL. If this cluster was restored or replaces that one, run `mandoline store bind {0} --take-over`"
    )]
    OtherCluster(JobName),
    /// The job is new, but a deleted job of its name has left rows.
    #[error(
        "the database has rows of a deleted job with the name {0}, and the new job would inherit them: to use them, run `mandoline store bind {0} --take-over`. Otherwise choose another name or database"
    )]
    DeletedJob(JobName),
    /// The job does not exist, so nobody has decided about the rows under its name.
    #[error(
        "job {0} does not exist, but the database has rows of that name: create the job first, or check the assigners' addresses"
    )]
    RowsWithoutJob(JobName),
    /// `mandoline dev` may not take the job's rows over.
    #[error(
        "job {0} is bound to another cluster, which is no `mandoline dev` or is still running: stop that `dev`, or use another database or job name"
    )]
    NotForDev(JobName),
    /// The job's rows would refuse this cluster's statements.
    #[error(
        "the rows of job {0} were written by a cluster that was founded or restored after this one: use that cluster, or restore this one from a snapshot, which makes it the newer one"
    )]
    NewerCluster(JobName),
}

/// Rust prints an error of `main` by `Debug`, so that is the sentence too.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
