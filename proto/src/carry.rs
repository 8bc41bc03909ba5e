//! The messages by which a gate carries its server's memory to the next owner.

use std::io::{self, Write};

use bytes::Bytes;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::stamp::Stamp;
use prost::Message as _;

use crate::error::WireError;
use crate::field::{Field, invalid, message, values};
use crate::pb;

/// An owner's request that the next owner pulls a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CarryOffer {
    /// The id for the pull. It has the generation in which the keys' hand-off began.
    pub batch: HandOffId,
    /// The batch has the state of all keys in these ranges, and replaces earlier batches for them.
    pub ranges: Vec<Slice>,
    /// The most bytes that the encoded batch has.
    pub bytes: u64,
}

/// The state of all keys in some ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CarriedBatch {
    /// The keys that have state, in the order of their hashes.
    pub keys: Vec<CarriedKey>,
}

/// A key with its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CarriedKey {
    /// The slice key.
    pub hash: SliceKey,
    /// The key with its kind. Version 0.1.1 reads this as a text, and so refuses a named kind.
    pub row_key: Bytes,
    /// The bytes that the server gave.
    pub state: Bytes,
    /// The version in which the job's store has these bytes. `None` if the owner has no store.
    pub version: Option<Stamp>,
    /// Whether the owner cannot reach the store. The bytes may then have changes beyond that
    /// version, and the store may have another one.
    pub is_unflushed: bool,
    /// The state's last change, if it expires and the owner has no store.
    pub changed_at: Option<WallTime>,
}

/// What the next owner has done with a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CarryReceipt {
    /// The number of keys that it has tried. It had no time for the others.
    pub tried: u32,
    /// The keys among them that it has not taken.
    pub refused: Vec<CarryRefusal>,
}

/// A key that the next owner has not taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CarryRefusal {
    /// Its index in the batch.
    pub index: u32,
    /// The cause, and what to do.
    pub why: String,
}

impl CarriedBatch {
    /// Writes the batch key by key, so that it is never in memory twice. Messages that follow each
    /// other read as one.
    pub fn write_to(&self, out: &mut impl Write) -> io::Result<()> {
        for key in &self.keys {
            out.write_all(&pb::CarriedBatch { keys: vec![key.into()] }.encode_to_vec())?;
        }
        Ok(())
    }

    /// Reads a batch. The states share the memory of `bytes`.
    pub fn read(bytes: Bytes) -> Result<Self, WireError> {
        pb::CarriedBatch::decode(bytes).map_err(|error| WireError::new("batch", error))?.try_into()
    }
}

impl CarriedKey {
    /// Returns the most bytes that the key takes in an encoded batch.
    pub fn wire_bytes(&self) -> usize {
        // The hash takes nine, and three tags with their lengths take at most six each. A version
        // takes 24, and two for its tag and length. The flag takes two, and a date at most eleven.
        let optional = self.version.map_or(0, |_| 26) + self.changed_at.map_or(0, |_| 11);
        self.row_key.len() + self.state.len() + 29 + optional
    }
}

values! {
    Bytes as Bytes: it => it.clone(), it => Ok(it);
    Option<Stamp> as Bytes: it => write_version(*it), it => read_version(&it);
}
message!(CarryOffer = CarryOffer { batch, ranges, bytes });
message!(CarriedBatch = CarriedBatch { keys });
message!(CarriedKey = CarriedKey { hash, row_key, state, version, is_unflushed; changed_at = changed_at_ms });
message!(CarryReceipt = CarryReceipt { tried, refused });
message!(CarryRefusal = CarryRefusal { index, why });

fn write_version(version: Option<Stamp>) -> Bytes {
    version.map(|it| Bytes::copy_from_slice(&it.to_be_bytes())).unwrap_or_default()
}

fn read_version(bytes: &[u8]) -> Result<Option<Stamp>, WireError> {
    let wrong_length = || invalid(format!("has {} bytes, not 24", bytes.len()));
    (!bytes.is_empty()).then(|| Stamp::from_be_bytes(bytes).ok_or_else(wrong_length)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_that_is_written_key_by_key_reads_as_one() {
        let key = |length: usize| CarriedKey {
            hash: SliceKey(u64::MAX - length as u64),
            row_key: "ä".repeat(length.min(500)).into(),
            state: vec![0xff; length].into(),
            version: (length != 1).then_some(Stamp { count: length as u64, ..Stamp::ZERO }),
            is_unflushed: length > 1,
            changed_at: (length > 0).then_some(WallTime::from_millis(u64::MAX)),
        };
        for lengths in [&[][..], &[0], &[1, 0, 3 << 20]] {
            let batch = CarriedBatch { keys: lengths.iter().copied().map(key).collect() };
            let mut bytes = Vec::new();
            batch.write_to(&mut bytes).unwrap();
            assert!(bytes.len() <= batch.keys.iter().map(CarriedKey::wire_bytes).sum());
            assert!(CarriedBatch::read(bytes.into()).unwrap() == batch, "{lengths:?}");
        }
    }
}
