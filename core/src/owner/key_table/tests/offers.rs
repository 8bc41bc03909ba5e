//! The order of offers, where a violation loses nothing that a caller has seen, so that the model
//! cannot notice it.

use crate::owner::key_table::versions::{StateVersion, Versions};

#[test]
fn an_export_outdates_older_offers_even_if_its_save_is_in_doubt() {
    let mut versions = Versions::default();
    versions.note_response(StateVersion(5));
    versions.note_export(Some(StateVersion(7)));
    assert_eq!(versions.for_offer(), Some(StateVersion(7)));
}
