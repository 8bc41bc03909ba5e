//! A value in memory, with all that it takes to write it back whole, or to undo a change.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::keyed::codec::{Codec, discard};
use crate::keyed::error::Error;
use crate::keyed::fields::UnknownFields;

/// The value of a key.
#[derive(Default)]
pub(super) struct SlotValue<T> {
    value: T,
    unknown: UnknownFields,
    backup: Backup,
}

/// The state to which a value returns if an update fails.
#[derive(Default)]
enum Backup {
    /// The store has it, or updates are unchecked.
    #[default]
    None,
    Bytes(Box<[u8]>),
    /// An update has failed without a backup, so the value may be half changed.
    Missed,
}

impl<T: Serialize + DeserializeOwned> SlotValue<T> {
    /// Reads a value, and keeps its bytes as a backup if asked to.
    pub(super) fn decode(codec: Codec, bytes: &[u8], needs_backup: bool) -> Result<Self, String> {
        let (value, unknown) = codec.decode(bytes)?;
        let backup = if needs_backup { Backup::Bytes(bytes.into()) } else { Backup::None };
        Ok(Self { value, unknown, backup })
    }

    pub(super) fn encode(&self, codec: Codec) -> Result<Box<[u8]>, String> {
        self.value().map_err(|error| error.to_string())?;
        codec.encode(&self.value, &self.unknown)
    }

    pub(super) const fn value(&self) -> Result<&T, Error> {
        if self.is_damaged() { Err(Error::Damaged) } else { Ok(&self.value) }
    }

    pub(super) const fn value_mut(&mut self) -> Result<&mut T, Error> {
        if self.is_damaged() { Err(Error::Damaged) } else { Ok(&mut self.value) }
    }

    pub(super) fn into_value(self) -> T {
        self.value
    }

    /// Makes the present value the backup. Fails if it could not be read back.
    pub(super) fn back_up(&mut self, codec: Codec) -> Result<(), String> {
        self.backup = Backup::Bytes(self.encode(codec)?);
        Ok(())
    }

    /// Returns to the backup. Without one, this locks the value and returns false.
    pub(super) fn undo(&mut self, codec: Codec) -> bool {
        if let Backup::Bytes(bytes) = &self.backup
            && let Ok(before) = Self::decode(codec, bytes, true)
        {
            discard(std::mem::replace(self, before));
            return true;
        }
        self.backup = Backup::Missed;
        false
    }

    const fn is_damaged(&self) -> bool {
        matches!(self.backup, Backup::Missed)
    }
}
