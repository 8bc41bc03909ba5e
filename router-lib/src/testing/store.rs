//! The store of a test service: a real SQLite file, which goes away with the service.

use mandoline_core::model::name::JobName;
use mandoline_store::{Database, TakeOver};
use tempfile::TempDir;

pub(super) struct TestStore {
    pub(super) database: Database,
    _folder: TempDir,
}

impl TestStore {
    /// Makes a store, and binds it to a cluster's job.
    pub(super) async fn create(job: &JobName, incarnation: u64) -> Result<Self, String> {
        let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
        let url = format!("sqlite:{}", folder.path().join("store.sqlite").display());
        let database = Database::create(&url).await.map_err(|error| error.to_string())?;
        database.bind(job, incarnation, TakeOver::No).await.map_err(|error| error.to_string())?;
        Ok(Self { database, _folder: folder })
    }
}
