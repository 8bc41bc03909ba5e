//! The order of all statements about one key in the store.
//!
//! A statement can be delayed for any time, such as in a connection that its task has given up. So
//! each one carries a stamp, the key's row keeps the highest stamp that it has seen, and the store
//! refuses lower ones.

use crate::model::generation::Generation;

/// The position of a statement among all others for its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp {
    /// The fencing token of the key's owner. It orders the statements of different owners.
    pub token: Generation,
    /// A count that the owner raises for each statement. It orders the statements of one owner.
    pub count: u64,
}

impl Stamp {
    /// The version of a key that was never saved. No statement has this stamp.
    pub const ZERO: Self = Self { token: Generation::ZERO, count: 0 };

    /// Returns 24 bytes that sort like stamps, so a database can compare them.
    pub fn to_be_bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..16].copy_from_slice(&self.token.to_be_bytes());
        bytes[16..].copy_from_slice(&self.count.to_be_bytes());
        bytes
    }

    /// Parses the bytes of [`Self::to_be_bytes`]. Returns `None` for any other length.
    pub fn from_be_bytes(bytes: &[u8]) -> Option<Self> {
        let (token, count) = bytes.split_first_chunk()?;
        let count = u64::from_be_bytes(count.try_into().ok()?);
        Some(Self { token: Generation::from_be_bytes(*token), count })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_sort_like_stamps_and_are_read_back() {
        let rising = [(0, 0, 0), (1, 1, 255), (1, 1, 256), (1, 2, 0), (1, 256, 0), (2, 0, 0)];
        let stamps = rising.map(|(incarnation, number, count)| Stamp {
            token: Generation { incarnation, number },
            count,
        });
        assert!(stamps.is_sorted() && stamps.map(Stamp::to_be_bytes).is_sorted());
        assert_eq!(stamps.map(|it| Stamp::from_be_bytes(&it.to_be_bytes()).unwrap()), stamps);
        assert_eq!([23, 25].map(|length| Stamp::from_be_bytes(&vec![0; length])), [None; 2]);
    }
}
