//! The statements about one key, of which a database takes many at a time.

use bytes::Bytes;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::row_layout::{RowColumns, RowContent};
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::RowAlarm;

use crate::error::Error;

/// A claim returns a state up to this size at once. For a larger one it reports the size, and is
/// repeated with room for it. So a batch of claims has a bound before any size is known.
const UNKNOWN_STATE_MAX_BYTES: usize = 32 << 10;

/// One key's part of a batch.
#[derive(Clone)]
pub(crate) struct RowRequest<S> {
    pub(crate) key: Bytes,
    /// The size of the state that is sent or expected, as the row has it. Zero if it is unknown.
    pub(crate) state_bytes: usize,
    pub(crate) statement: S,
}

/// Raises a row's stamp, and returns the row. It creates a missing row.
#[derive(Clone)]
pub(crate) struct Claim(pub(crate) Stamp);

/// Writes a state, with the stamp as its version.
#[derive(Clone)]
pub(crate) struct Save {
    pub(crate) stamp: Stamp,
    pub(crate) content: RowContent<Bytes>,
    /// `Row::saved_at`, in milliseconds since 1970, or zero.
    pub(crate) saved_at: i64,
    pub(crate) alarm: RowAlarm,
}

/// Reads a row's version.
#[derive(Clone)]
pub(crate) struct Check;

/// A row as the database has it.
pub(crate) struct PackedRow {
    pub(crate) version: Stamp,
    pub(crate) columns: RowColumns<Bytes>,
    pub(crate) alarm: RowAlarm,
}

/// What a batch has done for one key.
pub(crate) enum RowOutcome<T> {
    Done(Result<T, Error>),
    /// Another transaction has the row, so the batch has left it out.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code))]
    Locked,
    /// The row's state has this size, for which the claim had no room.
    Larger(usize),
}

/// The reason why a batch has failed as a whole. It may have taken effect all the same.
#[derive(Clone)]
pub(crate) enum BatchError {
    /// One of its rows may be the cause, so a part of the batch may succeed.
    Row(Error),
    /// Any other batch would have failed too.
    Database(Error),
}

/// An outcome for each request of a batch, in their order.
pub(crate) type BatchResult<T> = Result<Vec<RowOutcome<T>>, BatchError>;

impl From<BatchError> for Error {
    fn from((BatchError::Row(error) | BatchError::Database(error)): BatchError) -> Self {
        error
    }
}

impl PackedRow {
    /// Takes the columns `version`, `state`, `base`, `patch` and `alarm`. A base's name of a wrong
    /// length becomes one that no save has, so the row is found damaged.
    pub(crate) fn new(
        version: &[u8],
        state: Vec<u8>,
        base: Option<&[u8]>,
        patch: Option<Vec<u8>>,
        alarm: Option<i64>,
    ) -> Result<Self, Error> {
        let base = base.map(|it| Stamp::from_be_bytes(it).unwrap_or(Stamp::ZERO));
        let columns = RowColumns { state: state.into(), base, patch: patch.map(Bytes::from) };
        Ok(Self { version: read_stamp(version)?, columns, alarm: alarm.map(read_time).into() })
    }
}

impl Save {
    /// Returns the parameter for the expression `nullif(coalesce(PARAMETER, alarm), -1)`.
    pub(crate) const fn alarm_parameter(&self) -> Option<i64> {
        match self.alarm {
            RowAlarm::None => Some(-1),
            RowAlarm::At(time) => Some(time.as_millis().cast_signed()),
            RowAlarm::Kept => None,
        }
    }
}

impl RowRequest<Claim> {
    /// Returns the size of the largest state that this claim may return.
    pub(crate) fn room_bytes(&self) -> usize {
        self.state_bytes.max(UNKNOWN_STATE_MAX_BYTES)
    }
}

/// Reads the column `alarm`.
pub(crate) fn read_time(millis: i64) -> WallTime {
    WallTime::from_millis(millis.max(0).cast_unsigned())
}

/// Reads the column `stamp` or `version`.
pub(crate) fn read_stamp(bytes: &[u8]) -> Result<Stamp, Error> {
    Stamp::from_be_bytes(bytes).ok_or_else(|| {
        let length = bytes.len();
        Error::Database(format!(
            "a row of mandoline_state has a stamp of {length} bytes, not 24: restore the row from a backup"
        ))
    })
}
