//! Which rows a listing wants, and how it skips the others without reading them.
//!
//! The row keys of one kind have the same beginning, so they form one section of a job's rows.

use mandoline_core::model::name::KindName;
use mandoline_core::owner::named_key::NamedKey;

/// A byte that no text has. After the beginning of a section, it is above all keys in there.
const ABOVE_TEXTS: u8 = 0xff;

#[derive(Debug)]
pub(crate) struct KeyFilter<'a> {
    text: &'a str,
    is_prefix: bool,
    /// The beginning of the only section that is wanted, if there is one.
    section: Option<Vec<u8>>,
}

impl<'a> KeyFilter<'a> {
    pub(crate) const fn beginning_with(text: &'a str) -> Self {
        Self { text, is_prefix: true, section: None }
    }

    pub(crate) const fn equal_to(text: &'a str) -> Self {
        Self { text, is_prefix: false, section: None }
    }

    pub(crate) fn keep_only(&mut self, kind: Option<KindName>) {
        self.section = Some(NamedKey { kind, ..NamedKey::new("") }.row_key().into_owned());
    }

    /// Returns the lowest row key that may be wanted.
    pub(crate) fn first(&self) -> Vec<u8> {
        [self.section.as_deref().unwrap_or_default(), self.text.as_bytes()].concat()
    }

    pub(crate) fn wants(&self, row_key: &[u8]) -> bool {
        let (section, text) = split(row_key);
        let rest = text.strip_prefix(self.text.as_bytes());
        rest.is_some_and(|rest| self.is_prefix || rest.is_empty())
            && self.section.as_ref().is_none_or(|wanted| wanted == section)
    }

    /// Returns the lowest row key that may be wanted, above one that is not.
    pub(crate) fn next_after(&self, row_key: &[u8]) -> Option<Vec<u8>> {
        if self.section.is_some() {
            return None;
        }
        let (section, text) = split(row_key);
        let is_early = text < self.text.as_bytes();
        let next = [section, if is_early { self.text.as_bytes() } else { &[ABOVE_TEXTS] }].concat();
        // A row that no task has written may lie above that.
        Some(next.max([row_key, &[0]].concat()))
    }
}

/// Returns the beginning of a row key's section, and its text.
fn split(row_key: &[u8]) -> (&[u8], &[u8]) {
    let last_mark = row_key.iter().rposition(|byte| *byte == ABOVE_TEXTS);
    row_key.split_at(last_mark.map_or(0, |at| at + 1))
}
