//! Hashes keys with XXH3-64 and seed 0, to a `u64`.
//!
//! The hash has a written specification and an implementation in nearly every language
//! (<https://github.com/Cyan4973/xxHash/blob/dev/doc/xxhash_spec.md>), so all callers agree on it.
//!
//! Such libraries are `xxhash` in Python, `zeebo/xxh3` in Go, `zero-allocation-hashing` in Java and
//! `hash-wasm` in JavaScript. The empty key has a hash like any other. Proxies reject it only
//! because it usually means that a client forgot the key.

use std::fmt;
use std::str::FromStr;

use xxhash_rust::xxh3::xxh3_64;

/// The longest key of a request, in bytes: 8 KiB, the usual limit of servers for a header line.
pub const KEY_MAX_BYTES: usize = 8 * 1024;

/// The hash of a key. Slices divide the range of these values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SliceKey(pub u64);

impl SliceKey {
    /// The lowest slice key.
    pub const MIN: Self = Self(0);
    /// The highest slice key.
    pub const MAX: Self = Self(u64::MAX);

    /// Hashes a key's bytes.
    #[inline]
    pub fn of(key: &[u8]) -> Self {
        Self(xxh3_64(key))
    }

    /// Reads a hash as lists of hot keys, alarms and logs show it: `@` and all its 16 digits.
    pub fn from_shown(text: &str) -> Option<Self> {
        text.strip_prefix('@').filter(|digits| digits.len() == 16)?.parse().ok()
    }

    /// Hashes a member of a group. All members of a group lie together in a range of 2^32 values,
    /// which can still be split.
    pub fn grouped(group: &[u8], member: &[u8]) -> Self {
        Self((xxh3_64(group) & 0xFFFF_FFFF_0000_0000) | (xxh3_64(member) >> 32))
    }

    /// Returns the next slice key, unless this is the highest.
    pub fn next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self)
    }

    /// Returns the previous slice key, unless this is the lowest.
    pub fn previous(self) -> Option<Self> {
        self.0.checked_sub(1).map(Self)
    }
}

// Prints sixteen hex digits, so that the text sorts like the values.
impl fmt::Display for SliceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(hash) = self;
        write!(f, "{hash:016x}")
    }
}

/// The longest reported part of a key, in bytes. It is enough to recognize the key, and keeps a
/// report of 256 keys small.
pub const TEXT_MAX: usize = 64;

/// The length of a new key or a session's cookie, in hexadecimal digits.
const DRAWN_ID_DIGITS: usize = 32;

/// The beginning of a key as the application writes it, at most `TEXT_MAX` bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyText {
    bytes: Box<[u8]>,
    is_private: bool,
}

impl KeyText {
    /// Takes the beginning of a key.
    pub fn new(key: &[u8]) -> Self {
        Self { bytes: key[..key.len().min(TEXT_MAX)].into(), is_private: false }
    }

    /// Takes the beginning of a key, unless it has the form of an id that a proxy has drawn. Such
    /// an id is often the only secret of its room or document. Only its first request says that it
    /// was drawn, so the form has to decide.
    pub fn unless_drawn(key: &[u8]) -> Option<Self> {
        let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let has_id = key.split(|byte| !is_digit(byte)).any(|run| run.len() >= DRAWN_ID_DIGITS);
        (!has_id).then(|| Self::new(key))
    }

    /// Returns true if only operators may read the text. A text from a request's URL is private,
    /// because a link can be a secret.
    pub const fn is_private(&self) -> bool {
        self.is_private
    }

    pub(crate) const fn make_private(&mut self) {
        self.is_private = true;
    }

    /// Returns the bytes.
    pub const fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// The error for an invalid slice key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no slice key: give 1 to 16 hex digits")]
pub struct SliceKeyError(String);

impl FromStr for SliceKey {
    type Err = SliceKeyError;

    fn from_str(text: &str) -> Result<Self, SliceKeyError> {
        let digits = text.len() <= 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
        let hash = digits.then(|| u64::from_str_radix(text, 16).ok()).flatten();
        hash.map(Self).ok_or_else(|| SliceKeyError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_hash_after_an_at_sign_is_no_key() {
        let texts = ["@00000000000000ff", "@ff", "00000000000000ff", "@annannannannanna"];
        assert_eq!(texts.map(SliceKey::from_shown), [Some(SliceKey(255)), None, None, None]);
    }

    #[test]
    fn a_drawn_id_has_no_text() {
        let id = "ba7816bf8f01cfea414140de5dae2223";
        for (key, has_text) in
            [(id, false), (&format!("{id}.json"), false), (&id[1..], true), ("ann", true)]
        {
            assert_eq!(KeyText::unless_drawn(key.as_bytes()).is_some(), has_text, "{key}");
        }
    }

    #[test]
    fn keys_land_where_the_specification_says() {
        // Values from the reference implementation of XXH3, with seed 0.
        assert_eq!(SliceKey::of(b"").to_string(), "2d06800538d394c2");
        assert_eq!(SliceKey::of(b"a").to_string(), "e6c632b61e964e1f");
        assert_eq!(SliceKey::of(b"abc").to_string(), "78af5f94892f3950");
    }

    #[test]
    fn a_group_lies_together() {
        let a = SliceKey::grouped(b"tenant", b"1");
        let b = SliceKey::grouped(b"tenant", b"2");
        assert_eq!(a.0 >> 32, b.0 >> 32);
        assert_ne!(a, b);
    }

    #[test]
    fn text_forms_come_back() {
        assert_eq!("00ff".parse(), Ok(SliceKey(255)));
        assert_eq!(SliceKey::MAX.to_string().parse(), Ok(SliceKey::MAX));
        for bad in ["", "+1", "00000000000000001", "xyz"] {
            assert!(bad.parse::<SliceKey>().is_err(), "{bad}");
        }
    }
}
