//! The name under which a task, its peers and the store know a key's state.

use std::borrow::Cow;
use std::sync::Arc;

use crate::model::key_hash::SliceKey;
use crate::model::name::KindName;

/// No UTF-8 text has this byte, so the row key of a named kind equals none of the unnamed kind.
const KIND_MARK: u8 = 0xff;

/// A key with its text. Keys are ordered by their slice keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamedKey {
    /// The slice key. Several keys may share one.
    pub hash: SliceKey,
    /// The key as the application knows it.
    pub text: Arc<str>,
    /// Keys of different kinds have separate states. Routing hashes only the text, so those with
    /// one text have one owner.
    pub kind: Option<KindName>,
}

impl NamedKey {
    /// Makes a key of the unnamed kind.
    pub fn new(text: &str) -> Self {
        Self { hash: SliceKey::of(text.as_bytes()), text: text.into(), kind: None }
    }

    /// Reads the result of [`Self::row_key`]. Returns `None` for bytes that no task has written.
    pub fn from_row_key(bytes: &[u8]) -> Option<Self> {
        let Some(rest) = bytes.strip_prefix(&[KIND_MARK]) else {
            return str::from_utf8(bytes).ok().map(Self::new);
        };
        let (kind, text) = rest.split_at(rest.iter().position(|byte| *byte == KIND_MARK)?);
        let kind = str::from_utf8(kind).ok()?.parse().ok()?;
        Some(Self { kind: Some(kind), ..Self::new(str::from_utf8(&text[1..]).ok()?) })
    }

    /// Returns the key of its row. A named kind puts 0xFF, its name and 0xFF before the text.
    pub fn row_key(&self) -> Cow<'_, [u8]> {
        let text = self.text.as_bytes();
        self.kind.as_ref().map_or(Cow::Borrowed(text), |kind| {
            [&[KIND_MARK], kind.as_str().as_bytes(), &[KIND_MARK], text].concat().into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_key_has_the_kind_and_the_hash_has_not() {
        let plain = NamedKey::new("ann");
        let wallet = NamedKey { kind: Some("wallet".parse().unwrap()), ..plain.clone() };
        for (key, bytes) in [(plain, &b"ann"[..]), (wallet, b"\xffwallet\xffann")] {
            assert_eq!(key.row_key(), bytes);
            assert_eq!(NamedKey::from_row_key(bytes), Some(key));
        }
    }

    #[test]
    fn other_bytes_are_no_key() {
        for bytes in [&b"\xfe"[..], b"\xffwallet", b"\xff\xffann", b"\xffa\xffb\xff"] {
            assert_eq!(NamedKey::from_row_key(bytes), None);
        }
    }
}
