//! A value in memory, with all that it takes to write it back whole, or to undo a change.

use mandoline_core::owner::remembered::RememberedRequests;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::key_engine::STATE_MAX_BYTES;
use crate::keyed::codec::{Codec, discard};
use crate::keyed::error::Error;
use crate::keyed::fields::UnknownFields;

/// The state of a key.
#[derive(Default)]
pub(super) struct SlotValue<T> {
    /// `None` for a new key, and for a deleted one that still remembers requests.
    value: Option<T>,
    unknown: UnknownFields,
    pub(super) requests: RememberedRequests,
    /// Whether the key has had no value at some time since its load. Its row may then have the
    /// alarm for its requests.
    pub(super) was_deleted: bool,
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

impl<T: Default + Serialize + DeserializeOwned> SlotValue<T> {
    /// Reads a state, and keeps its bytes as a backup if asked to.
    pub(super) fn decode(codec: Codec, bytes: &[u8], needs_backup: bool) -> Result<Self, String> {
        let (requests, value) = RememberedRequests::split(bytes).ok_or(DAMAGED_REQUESTS)?;
        let (value, unknown) =
            (!value.is_empty()).then(|| codec.decode(value)).transpose()?.unzip();
        let backup = if needs_backup { Backup::Bytes(bytes.into()) } else { Backup::None };
        let (unknown, was_deleted) = (unknown.unwrap_or_default(), value.is_none());
        Ok(Self { value, unknown, requests, was_deleted, backup })
    }

    pub(super) fn encode(&self, codec: Codec) -> Result<Box<[u8]>, String> {
        let value = self.value().map_err(|error| error.to_string())?;
        let value = value.map(|value| codec.encode(value, &self.unknown)).transpose()?;
        let state = self.requests.join(value.unwrap_or_default().into());
        if state.len() > STATE_MAX_BYTES {
            let limit = STATE_MAX_BYTES >> 20;
            return Err(format!("its value and its request ids together are over {limit} MiB"));
        }
        Ok(state.into())
    }

    pub(super) const fn value(&self) -> Result<Option<&T>, Error> {
        if self.is_damaged() { Err(Error::Damaged) } else { Ok(self.value.as_ref()) }
    }

    pub(super) fn value_or_default(&mut self) -> &mut T {
        self.value.get_or_insert_default()
    }

    /// Returns true if there is nothing to keep.
    pub(super) const fn is_empty(&self) -> bool {
        self.value.is_none() && self.requests.is_empty()
    }

    /// Replaces or deletes the value, and returns the old one. A deletion ends any damage.
    pub(super) fn replace(&mut self, value: Option<T>) -> Option<T> {
        if value.is_none() {
            self.was_deleted = true;
            self.unknown = UnknownFields::default();
            if self.is_damaged() {
                self.backup = Backup::None;
            }
        }
        std::mem::replace(&mut self.value, value)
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

const DAMAGED_REQUESTS: &str = "its list of request ids is damaged: replace or delete the key";
