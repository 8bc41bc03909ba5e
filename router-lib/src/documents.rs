//! Documents: small named texts that every proxy has, and that operators set with
//! `mandoline config`.
//!
//! [`flags::Follower`](crate::flags::Follower) follows them. [`DocumentCache`] keeps them for the
//! next process.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use tracing::warn;

use crate::disk_cache;

pub use mandoline_core::proxies::documents::{Document, DocumentName, Documents};

/// A file with the documents that are in force, so that a process can start while no assigner
/// answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentCache {
    path: PathBuf,
}

impl DocumentCache {
    /// Keeps the documents in this file. Use one file for each process.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Returns the stored documents. Returns none, and warns, if the file cannot be used.
    pub fn load(&self) -> Documents {
        let loaded = disk_cache::load(&self.path);
        loaded.map(Option::unwrap_or_default).unwrap_or_else(|error| {
            warn!(file = %self.path.display(), %error, "The cached documents were not used");
            Documents::default()
        })
    }

    /// Replaces the stored documents, whole or not at all. A file of another program stays as it
    /// is. Call this within a Tokio runtime.
    pub async fn save(&self, documents: Arc<Documents>) -> io::Result<()> {
        let path = self.path.clone();
        let saving =
            tokio::task::spawn_blocking(move || match disk_cache::load::<Documents>(&path) {
                Err(error) if !error.may_replace() => Err(io::Error::other(error)),
                _ => disk_cache::save(&path, &*documents),
            });
        saving.await.unwrap_or_else(|panic| Err(io::Error::other(panic)))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::Generation;

    #[tokio::test]
    async fn documents_are_kept_and_other_files_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let cache = DocumentCache::new(folder.path().join("documents"));
        assert_eq!(cache.load(), Documents::default());
        let version = Generation { incarnation: 1, number: 3 };
        let document = Document { version: 2, revision: version, text: "routes: []".into() };
        let by_name = [("a.yaml".parse().unwrap(), document)].into();
        let documents = Arc::new(Documents { version, by_name });
        let save = || cache.save(Arc::clone(&documents));
        save().await.unwrap();
        assert_eq!(cache.load(), *documents);

        fs::write(&cache.path, "manddocs").unwrap();
        assert_eq!(cache.load(), Documents::default(), "it is truncated");
        save().await.unwrap();
        assert_eq!(cache.load(), *documents);

        fs::write(&cache.path, "dear diary").unwrap();
        assert_eq!(cache.load(), Documents::default());
        assert!(save().await.is_err());
        assert_eq!(fs::read_to_string(&cache.path).unwrap(), "dear diary");
    }
}
