//! Documents in the log: their versions, and what makes room for others.

use super::*;
use crate::proxies::document_store::{DOCUMENT_VERSIONS_MAX, DocumentEdit, DocumentError};
use crate::proxies::documents::{
    DOCUMENT_MAX_BYTES, DOCUMENTS_MAX, DOCUMENTS_MAX_BYTES, DocumentName,
};

fn with_documents() -> ClusterState {
    let mut state = with_job();
    state.apply(Command::EnableFeature { feature: Feature::Documents }).unwrap();
    state
}

fn edit(name: &str, text: Option<&str>) -> DocumentEdit {
    DocumentEdit {
        name: name.parse().unwrap(),
        text: text.map(Into::into),
        if_version: None,
        set_at_ms: 0,
        why: "".into(),
    }
}

fn apply(state: &mut ClusterState, edit: DocumentEdit) -> u64 {
    let applied = state.apply(Command::EditDocument { edit }).unwrap();
    let CommandReply::Version(version) = applied.reply else { panic!("{applied:?}") };
    version
}

fn refused(state: &mut ClusterState, edit: DocumentEdit) -> DocumentError {
    match refuse(state, Command::EditDocument { edit }) {
        CommandError::Document(error) => error,
        other => panic!("{other}"),
    }
}

/// The documents as proxies have them, and the numbers of the stored versions.
fn shown(state: &ClusterState) -> String {
    let documents = state.documents.documents();
    let mut text = documents.version.to_string();
    for (name, versions) in &state.documents.histories {
        let newest = documents.by_name.get(name).map(|document| &*document.text);
        let numbers: Vec<u64> = versions.iter().map(|version| version.number).collect();
        text += &format!(" {name}={newest:?} {numbers:?}");
    }
    text
}

#[test]
fn a_document_keeps_its_versions_and_can_be_brought_back() {
    let mut state = with_documents();
    assert_eq!(shown(&state), "1.0");
    assert_eq!(apply(&mut state, edit("a", Some("one"))), 1);
    assert_eq!(apply(&mut state, edit("a", Some("two"))), 2);
    assert_eq!(apply(&mut state, edit("a", Some("two"))), 2, "nothing has changed");
    assert_eq!(shown(&state), "1.2 a=Some(\"two\") [1, 2]");
    apply(&mut state, edit("a", None));
    assert_eq!(shown(&state), "1.3 a=None [1, 2, 3]");
    let gone = DocumentError::NoSuchDocument("a".parse().unwrap());
    assert_eq!(refused(&mut state, edit("a", None)), gone);
    assert_eq!(apply(&mut state, edit("a", Some("one"))), 4);
    for number in 0..DOCUMENT_VERSIONS_MAX {
        apply(&mut state, edit("a", Some(&number.to_string())));
    }
    let versions = &state.documents.histories["a"];
    assert_eq!((versions.len(), versions[0].number), (DOCUMENT_VERSIONS_MAX, 5));
}

#[test]
fn an_edit_of_an_outdated_version_is_refused() {
    let mut state = with_documents();
    let at = |version, text| DocumentEdit { if_version: Some(version), ..edit("a", Some(text)) };
    let stale = |version, expected| DocumentError::Version {
        name: "a".parse().unwrap(),
        version,
        expected,
    };
    assert_eq!(refused(&mut state, at(1, "one")), stale(0, 1));
    assert_eq!(apply(&mut state, at(0, "one")), 1);
    assert_eq!(refused(&mut state, at(0, "two")), stale(1, 0));
    assert_eq!(apply(&mut state, at(1, "two")), 2);
    apply(&mut state, edit("a", None));
    assert_eq!(refused(&mut state, at(3, "three")), stale(0, 3), "a deleted one does not exist");
    assert_eq!(apply(&mut state, at(0, "three")), 4);
}

#[test]
fn large_documents_displace_old_versions_and_nothing_else() {
    let mut state = with_documents();
    let large = |text: &str| text.repeat(DOCUMENT_MAX_BYTES);
    let too_large = edit("a", Some(&(large("x") + "x")));
    let error = DocumentError::TooLarge(DOCUMENT_MAX_BYTES + 1);
    assert_eq!(refused(&mut state, too_large), error);

    let capacity = DOCUMENTS_MAX_BYTES / DOCUMENT_MAX_BYTES;
    apply(&mut state, edit("old", Some(&large("x"))));
    apply(&mut state, edit("old", Some("small")));
    for number in 2..capacity {
        apply(&mut state, edit(&format!("n{number}"), Some(&large("x"))));
    }
    let numbers = |state: &ClusterState| -> Vec<u64> {
        state.documents.histories["old"].iter().map(|version| version.number).collect()
    };
    assert_eq!(numbers(&state), [1, 2], "all have room");
    apply(&mut state, edit("n1", Some(&large("x"))));
    assert_eq!(numbers(&state), [2]);
    assert_eq!(refused(&mut state, edit("n0", Some(&large("x")))), DocumentError::Full);
    apply(&mut state, edit("n1", Some(&large("y"))));
    let versions = &state.documents.histories["n1"];
    assert_eq!((versions.len(), versions[0].number), (1, 2), "it displaces itself");
}

#[test]
fn a_new_name_displaces_the_one_deleted_first() {
    let mut state = with_documents();
    let name = |number: usize| format!("n{number}");
    for number in 0..DOCUMENTS_MAX {
        apply(&mut state, edit(&name(number), Some("")));
    }
    assert_eq!(refused(&mut state, edit("new", Some(""))), DocumentError::TooMany);
    apply(&mut state, edit("n7", None));
    apply(&mut state, edit("n5", None));
    apply(&mut state, edit("new", Some("")));
    let has =
        |name: &str| state.documents.histories.contains_key::<DocumentName>(&name.parse().unwrap());
    assert_eq!([has("n7"), has("n5"), has("new")], [false, true, true]);
}

#[test]
fn a_stored_edit_from_before_its_feature_stays_refused() {
    let mut state = with_job();
    let command = Command::EditDocument { edit: edit("a", Some("one")) };
    assert_eq!(refuse(&mut state, command), CommandError::FeatureOff(Feature::Documents));
}

#[test]
fn a_founded_or_restored_cluster_has_newer_documents_than_any_before() {
    let mut state = with_documents();
    let found = Command::FoundCluster { id: ClusterId(7), nodes: 1, incarnation: 9 };
    state.apply(found).unwrap();
    apply(&mut state, edit("a", Some("one")));
    let mut later = state.clone();
    apply(&mut later, edit("a", Some("two")));
    let restored = state.restored(ClusterId(8), 12);
    assert_eq!(shown(&restored), "12.1 a=Some(\"one\") [1]");
    let later = later.documents.documents();
    let restored = restored.documents.documents();
    assert!(restored.version > later.version);
    let changes = restored.changes_since(&later.revisions());
    assert_eq!(later.with_changes(changes), restored, "proxies go back to the backup");
}
