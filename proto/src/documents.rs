//! Documents for the log, for watchers and for disks.

use mandoline_core::model::generation::Generation;
use mandoline_core::proxies::document_store::{DocumentEdit, DocumentStore, DocumentVersion};
use mandoline_core::proxies::documents::{
    DOCUMENT_MAX_BYTES, DOCUMENTS_MAX, Document, DocumentChanges, DocumentName, DocumentRevisions,
    Documents,
};

use crate::error::WireError;
use crate::field::{Field, message, nested, pair, read};
use crate::pb;

/// The bytes of documents after which a message to a watcher ends. So it has up to 320 KiB, and a
/// slow connection delivers the next one soon.
const PART_BYTES: usize = 64 << 10;

/// Reads the name of a document.
pub fn document_name(name: &str) -> Result<DocumentName, WireError> {
    read(name.to_owned(), "name")
}

impl From<(&DocumentName, &Document)> for pb::Document {
    fn from((name, document): (&DocumentName, &Document)) -> Self {
        Self {
            name: name.to_string(),
            version: document.version,
            revision: document.revision.to_wire(),
            text: document.text.to_string(),
        }
    }
}

impl Field<pb::Document> for (DocumentName, Document) {
    fn to_wire(&self) -> pb::Document {
        (&self.0, &self.1).into()
    }

    fn from_wire(document: pb::Document) -> Result<Self, WireError> {
        let pb::Document { name, version, revision, text } = document;
        if text.len() > DOCUMENT_MAX_BYTES {
            return Err(WireError::new("text", format!("has {} bytes", text.len())));
        }
        let revision = read(revision, "revision")?;
        Ok((read(name, "name")?, Document { version, revision, text: text.into() }))
    }
}

/// Writes the revisions that a watcher has.
pub fn revision_messages(known: &DocumentRevisions) -> Vec<pb::DocumentRevision> {
    known.to_wire()
}

/// Reads the revisions that a watcher has.
pub fn revisions(known: Vec<pb::DocumentRevision>) -> Result<DocumentRevisions, WireError> {
    read(known, "known")
}

/// Writes changes in as many parts as they need.
pub fn change_messages(changes: &DocumentChanges) -> Vec<pb::DocumentChanges> {
    let version = Some(changes.version.into());
    let removed = changes.removed.iter().map(ToString::to_string).collect();
    let mut parts = vec![pb::DocumentChanges { version, removed, ..Default::default() }];
    let mut bytes = 0;
    for (name, document) in &changes.set {
        if bytes > PART_BYTES {
            bytes = 0;
            parts.last_mut().expect("there is a first part").more = true;
            parts.push(pb::DocumentChanges { version, ..Default::default() });
        }
        bytes += document.text.len();
        parts.last_mut().expect("there is a first part").set.push((name, document).into());
    }
    parts
}

/// Puts the parts of changes together again.
#[derive(Debug, Default)]
pub struct DocumentAssembler {
    earlier_parts: DocumentChanges,
}

impl DocumentAssembler {
    /// Takes a part. Returns the changes with the last one.
    pub fn take(
        &mut self,
        part: pb::DocumentChanges,
    ) -> Result<Option<DocumentChanges>, WireError> {
        let version = read(part.version, "version")?;
        let mut changes = std::mem::take(&mut self.earlier_parts);
        let is_first = changes == DocumentChanges::default();
        if !is_first && changes.version != version {
            return Err(WireError::new("version", "changed between two parts"));
        }
        changes.version = version;
        changes.set.extend(read::<Vec<_>, _>(part.set, "set")?);
        changes.removed.extend(read::<Vec<_>, _>(part.removed, "removed")?);
        if changes.set.len() > DOCUMENTS_MAX {
            return Err(WireError::new("set", format!("has more than {DOCUMENTS_MAX} documents")));
        }
        if part.more {
            self.earlier_parts = changes;
            return Ok(None);
        }
        Ok(Some(changes))
    }
}

pair!((DocumentName, Generation) = DocumentRevision { name, revision });
pair!((DocumentName, Vec<DocumentVersion>) = DocumentHistory { name, versions });
message!(Documents = StoredDocuments { version; by_name = documents });
message!(DocumentEdit = EditDocument { name, text, if_version, set_at_ms, why });
message!(DocumentVersion = DocumentVersion { number, revision, set_at_ms, why, text });
nested!(DocumentStore = DocumentStore);

impl Field<pb::DocumentStore> for DocumentStore {
    fn to_wire(&self) -> pb::DocumentStore {
        pb::DocumentStore { version: self.version.to_wire(), documents: self.histories.to_wire() }
    }

    fn from_wire(store: pb::DocumentStore) -> Result<Self, WireError> {
        if store.documents.iter().any(|document| document.versions.is_empty()) {
            return Err(WireError::new("documents", "have one without versions"));
        }
        let histories = read(store.documents, "documents")?;
        Ok(Self { version: read(store.version, "version")?, histories })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn documents(number: u64, texts: &[(&str, usize)]) -> Documents {
        let version = Generation { incarnation: 1, number };
        let document = |&(name, bytes): &(&str, usize)| {
            let text = "x".repeat(bytes).into();
            (name.parse().unwrap(), Document { version: number, revision: version, text })
        };
        Documents { version, by_name: texts.iter().map(document).collect() }
    }

    #[test]
    fn large_changes_travel_in_parts() {
        let names: Vec<String> = (0..40).map(|n| format!("d{n:02}")).collect();
        let texts: Vec<(&str, usize)> =
            names.iter().map(|name| (&**name, DOCUMENT_MAX_BYTES)).collect();
        let before = documents(1, &[("gone", 1)]);
        let after = documents(2, &texts);
        let changes = after.changes_since(&before.revisions());
        let parts = change_messages(&changes);
        assert!(parts.len() >= 20, "{}", parts.len());
        let mut assembler = DocumentAssembler::default();
        let (last, others) = parts.split_last().unwrap();
        for part in others {
            assert!(prost::Message::encoded_len(part) < 600 << 10);
            assert_eq!(assembler.take(part.clone()).unwrap(), None);
        }
        let taken = assembler.take(last.clone()).unwrap().unwrap();
        assert_eq!(before.with_changes(taken), after);

        assembler.take(parts[0].clone()).unwrap();
        let other =
            pb::DocumentChanges { version: Some(Generation::ZERO.into()), ..parts[1].clone() };
        let error = assembler.take(other).unwrap_err();
        assert_eq!(error.to_string(), "version: changed between two parts");
    }

    #[test]
    fn stored_documents_and_revisions_come_back() {
        let all = documents(7, &[("a", 3), ("b/c.yaml", 0)]);
        assert_eq!(Documents::try_from(pb::StoredDocuments::from(&all)).unwrap(), all);
        let known = all.revisions();
        assert_eq!(revisions(revision_messages(&known)).unwrap(), known);
    }
}
