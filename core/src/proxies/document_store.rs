//! The replicated documents, with their earlier versions.
//!
//! A deleted document is a version without a text, so it can be brought back. If the store is full,
//! the oldest versions go first, and never a newest one.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::model::generation::Generation;
use crate::proxies::documents::{
    DOCUMENT_MAX_BYTES, DOCUMENTS_MAX, DOCUMENTS_MAX_BYTES, Document, DocumentName, Documents,
};
use crate::proxies::pause_flags::WHY_MAX_BYTES;

/// The most versions of a document that are kept, with the newest.
pub const DOCUMENT_VERSIONS_MAX: usize = 32;

/// The documents of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DocumentStore {
    /// Raised with each change.
    pub version: Generation,
    /// The versions of each document, oldest first. No list is empty.
    pub histories: BTreeMap<DocumentName, Vec<DocumentVersion>>,
}

/// A version of a document, as it was set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentVersion {
    /// Counts the versions of the name, from 1.
    pub number: u64,
    /// The version of the store with this change.
    pub revision: Generation,
    /// When it was set, in milliseconds since 1970.
    pub set_at_ms: u64,
    /// The reason, from the operator. May be empty.
    pub why: Arc<str>,
    /// The content. `None`: the document was deleted.
    pub text: Option<Arc<str>>,
}

/// A change of a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentEdit {
    /// The document.
    pub name: DocumentName,
    /// Its new content. `None` deletes it.
    pub text: Option<Arc<str>>,
    /// The version that the operator has seen. The edit is refused if the document has another.
    /// Zero: there must be no such document.
    pub if_version: Option<u64>,
    /// When it was ordered, in milliseconds since 1970.
    pub set_at_ms: u64,
    /// The reason. May be empty.
    pub why: Arc<str>,
}

/// A reason to refuse a change of a document.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DocumentError {
    /// The document is too large.
    #[error(
        "the document has {0} bytes, and the limit is {DOCUMENT_MAX_BYTES}: keep large lists in files, and name them in a document"
    )]
    TooLarge(usize),
    /// The reason is too long.
    #[error("the reason has {0} bytes, and the limit is {WHY_MAX_BYTES}")]
    Why(usize),
    /// The document has another version than expected.
    #[error(
        "document {name} is at version {version}, not {expected}: read it again before you change it"
    )]
    Version {
        /// The document.
        name: DocumentName,
        /// The current version. Zero: there is no such document.
        version: u64,
        /// The expected version.
        expected: u64,
    },
    /// There is no such document.
    #[error("there is no document {0}: `mandoline config list` shows all documents")]
    NoSuchDocument(DocumentName),
    /// The store is full, even without earlier versions.
    #[error(
        "the documents would have more than {DOCUMENTS_MAX_BYTES} bytes in all: delete some first"
    )]
    Full,
    /// There are too many documents.
    #[error("too many documents: the limit is {DOCUMENTS_MAX}")]
    TooMany,
}

impl DocumentEdit {
    /// Checks the limits of a single document.
    pub fn check(&self) -> Result<(), DocumentError> {
        let bytes = self.text.as_ref().map_or(0, |text| text.len());
        if bytes > DOCUMENT_MAX_BYTES {
            return Err(DocumentError::TooLarge(bytes));
        }
        if self.why.len() > WHY_MAX_BYTES {
            return Err(DocumentError::Why(self.why.len()));
        }
        Ok(())
    }
}

impl DocumentStore {
    /// Returns the newest version of a document, unless it was deleted.
    pub fn newest(&self, name: &DocumentName) -> Option<&DocumentVersion> {
        self.histories.get(name)?.last().filter(|version| version.text.is_some())
    }

    /// Returns the documents as proxies have them.
    pub fn documents(&self) -> Documents {
        let newest = |(name, versions): (&DocumentName, &Vec<DocumentVersion>)| {
            let DocumentVersion { number, revision, text, .. } = versions.last()?;
            let text = Arc::clone(text.as_ref()?);
            Some((name.clone(), Document { version: *number, revision: *revision, text }))
        };
        Documents {
            version: self.version,
            by_name: self.histories.iter().filter_map(newest).collect(),
        }
    }

    /// Returns the store after an edit, and the version of the document. An edit that changes
    /// nothing makes no version.
    pub fn edited(&self, edit: DocumentEdit) -> Result<(Self, u64), DocumentError> {
        edit.check()?;
        let newest = self.newest(&edit.name);
        let version = newest.map_or(0, |newest| newest.number);
        if let Some(expected) = edit.if_version.filter(|expected| *expected != version) {
            return Err(DocumentError::Version { name: edit.name, version, expected });
        }
        match (newest, &edit.text) {
            (None, None) => return Err(DocumentError::NoSuchDocument(edit.name)),
            (Some(newest), text) if newest.text == *text => return Ok((self.clone(), version)),
            _ => {}
        }

        let mut store = self.clone();
        store.version = self.version.next();
        let DocumentEdit { name, text, why, set_at_ms, .. } = edit;
        let versions = store.histories.entry(name).or_default();
        let number = versions.last().map_or(0, |last| last.number) + 1;
        versions.push(DocumentVersion { number, revision: store.version, set_at_ms, why, text });
        if versions.len() > DOCUMENT_VERSIONS_MAX {
            versions.remove(0);
        }

        store.limit_names()?;
        store.limit_bytes()?;
        let has_versions = |versions: &Vec<_>| !versions.is_empty();
        debug_assert!(
            store.histories.values().all(has_versions),
            "no document is without versions"
        );
        Ok((store, number))
    }

    /// Forgets the document that was deleted first, if there are too many names.
    fn limit_names(&mut self) -> Result<(), DocumentError> {
        if self.histories.len() <= DOCUMENTS_MAX {
            return Ok(());
        }
        let deleted = self.histories.iter().filter_map(|(name, versions)| {
            let last = versions.last().filter(|last| last.text.is_none())?;
            Some((last.revision, name.clone()))
        });
        let (_, name) = deleted.min().ok_or(DocumentError::TooMany)?;
        self.histories.remove(&name);
        Ok(())
    }

    /// Forgets the oldest texts, until the others fit.
    fn limit_bytes(&mut self) -> Result<(), DocumentError> {
        let size = |version: &DocumentVersion| version.text.as_ref().map_or(0, |text| text.len());
        let mut bytes: usize = self.histories.values().flatten().map(size).sum();
        if bytes <= DOCUMENTS_MAX_BYTES {
            return Ok(());
        }

        let earlier = self.histories.values().filter_map(|versions| versions.split_last());
        let mut earlier: Vec<(Generation, usize)> = earlier
            .flat_map(|(_, earlier)| earlier)
            .map(|version| (version.revision, size(version)))
            .collect();
        earlier.sort_unstable();
        let mut first_kept = Generation::ZERO;
        for (revision, size) in earlier {
            if bytes <= DOCUMENTS_MAX_BYTES {
                break;
            }
            bytes -= size;
            first_kept = revision.next();
        }
        if bytes > DOCUMENTS_MAX_BYTES {
            return Err(DocumentError::Full);
        }

        for versions in self.histories.values_mut() {
            let newest = versions.len() - 1;
            let old = versions[..newest].partition_point(|version| version.revision < first_kept);
            versions.drain(..old);
        }
        Ok(())
    }
}
