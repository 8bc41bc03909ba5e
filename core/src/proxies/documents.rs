//! Documents: small named texts that every proxy has, such as routes, scripts and key files.
//! Operators and applications set them, and the control plane passes them on.
//!
//! A proxy keeps the documents on disk, so they stay in force without assigners. It is sent only
//! those that changed: it names the revision of each document that it has, and gets a
//! [`DocumentChanges`].

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use crate::model::generation::Generation;

/// The largest document, in bytes. Larger lists are files of their own, which a document names.
pub const DOCUMENT_MAX_BYTES: usize = 256 << 10;
/// The most bytes of all documents with their earlier versions. Each assigner node and each proxy
/// keeps them in memory.
pub const DOCUMENTS_MAX_BYTES: usize = 16 << 20;
/// The most documents of a cluster.
pub const DOCUMENTS_MAX: usize = 1_000;
/// The longest name of a document, in bytes.
pub const DOCUMENT_NAME_MAX_BYTES: usize = 128;

/// The name of a document: like a path, such as `routes/carts.yaml`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DocumentName(Arc<str>);

text_type!(DocumentName);

/// A text that names no document.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is no name for a document: use up to {DOCUMENT_NAME_MAX_BYTES} of a-z, A-Z, 0-9, '-', '_' and '.', with '/' between parts that begin with a letter or digit"
)]
pub struct DocumentNameError(String);

/// A document at one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Document {
    /// Counts the versions of this name, from 1.
    pub version: u64,
    /// The version of all documents that brought this one. No two texts of a name have the same.
    pub revision: Generation,
    /// The content.
    pub text: Arc<str>,
}

/// All documents at one version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Documents {
    /// Raised with each change. Number zero: nobody has set a document yet.
    pub version: Generation,
    /// The documents by name.
    pub by_name: BTreeMap<DocumentName, Document>,
}

/// The revision of each document that a proxy has.
pub type DocumentRevisions = BTreeMap<DocumentName, Generation>;

/// The difference between the documents that a proxy has and the newest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DocumentChanges {
    /// The version to which they lead.
    pub version: Generation,
    /// New and changed documents.
    pub set: Vec<(DocumentName, Document)>,
    /// Documents that exist no more.
    pub removed: Vec<DocumentName>,
}

impl FromStr for DocumentName {
    type Err = DocumentNameError;

    fn from_str(text: &str) -> Result<Self, DocumentNameError> {
        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
        let is_part = |part: &str| {
            part.starts_with(|c: char| c.is_ascii_alphanumeric()) && part.bytes().all(allowed)
        };
        if text.len() <= DOCUMENT_NAME_MAX_BYTES && text.split('/').all(is_part) {
            return Ok(Self(text.into()));
        }
        let mut shown = text.to_owned();
        shown.truncate(shown.floor_char_boundary(2 * DOCUMENT_NAME_MAX_BYTES));
        Err(DocumentNameError(shown))
    }
}

impl Borrow<str> for DocumentName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl Documents {
    /// Returns the revision of each document.
    pub fn revisions(&self) -> DocumentRevisions {
        self.by_name.iter().map(|(name, document)| (name.clone(), document.revision)).collect()
    }

    /// Returns what a proxy with the `known` documents lacks.
    pub fn changes_since(&self, known: &DocumentRevisions) -> DocumentChanges {
        let is_new = |(name, document): &(&DocumentName, &Document)| {
            known.get(*name) != Some(&document.revision)
        };
        let changed = self.by_name.iter().filter(is_new);
        DocumentChanges {
            version: self.version,
            set: changed.map(|(name, document)| (name.clone(), document.clone())).collect(),
            removed: known
                .keys()
                .filter(|name| !self.by_name.contains_key(*name))
                .cloned()
                .collect(),
        }
    }

    /// Returns the documents with the changes.
    #[must_use]
    pub fn with_changes(&self, changes: DocumentChanges) -> Self {
        let mut by_name = self.by_name.clone();
        for name in &changes.removed {
            by_name.remove(name);
        }
        by_name.extend(changes.set);
        Self { version: changes.version, by_name }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn documents(number: u64, all: &[(&str, u64)]) -> Documents {
        let revision = |number| Generation { incarnation: 1, number };
        let document = |&(name, changed): &(&str, u64)| {
            let text = format!("{name} {changed}").into();
            (name.parse().unwrap(), Document { version: 1, revision: revision(changed), text })
        };
        Documents { version: revision(number), by_name: all.iter().map(document).collect() }
    }

    #[test]
    fn names_are_relative_paths() {
        for good in ["a", "routes.yaml", "routes/carts-2/v_1.yaml", &"x".repeat(128)] {
            assert_eq!(good.parse::<DocumentName>().unwrap().as_str(), good);
        }
        for odd in ["", "/a", "a/", "a//b", "../a", "a/.b", "a b", "é", &"x".repeat(129)] {
            let error = odd.parse::<DocumentName>().unwrap_err();
            assert!(error.to_string().contains("no name for a document"), "{odd}");
        }
    }

    #[test]
    fn changes_lead_from_any_state_to_the_newest() {
        let states = [
            documents(0, &[]),
            documents(3, &[("a", 1), ("b", 3)]),
            documents(4, &[("a", 4), ("b", 3)]),
            documents(9, &[("b", 3), ("c", 7), ("d", 9)]),
        ];
        for from in &states {
            for to in &states {
                let changes = to.changes_since(&from.revisions());
                assert_eq!(from.with_changes(changes), *to);
            }
        }
        let changes = states[3].changes_since(&states[2].revisions());
        let names = |names: &[DocumentName]| -> Vec<String> {
            names.iter().map(ToString::to_string).collect()
        };
        let set: Vec<_> = changes.set.iter().map(|(name, _)| name.clone()).collect();
        assert_eq!(
            (names(&set), names(&changes.removed)),
            (vec!["c".into(), "d".into()], vec!["a".into()])
        );
    }
}
