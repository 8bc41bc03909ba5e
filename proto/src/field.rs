//! How each kind of value travels in a message.
//!
//! [`Field`] converts one value in both directions. The macros `message!`, `pair!` and `numbered!`
//! convert a whole type with it, so the code for most messages is a list of their fields.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::leader::caller_reports::CallerId;
use mandoline_core::log::command::ClusterId;
use mandoline_core::log::feature::Feature;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::origin::Operator;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::{Address, SessionId};
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::proxies::documents::DocumentName;
use mandoline_core::proxies::pause_flags::PauseId;

use crate::error::WireError;

/// A value that messages have in the form `W`.
pub(crate) trait Field<W>: Sized {
    /// Returns the value for a message.
    fn to_wire(&self) -> W;

    /// Reads and checks a value. The caller adds the name of the field to an error.
    fn from_wire(wire: W) -> Result<Self, WireError>;
}

/// Reads the field of a message. An error has its name.
pub(crate) fn read<T: Field<W>, W>(wire: W, name: &str) -> Result<T, WireError> {
    // Only Rust writes `r#move`.
    T::from_wire(wire).map_err(|error| error.within(name.trim_start_matches("r#")))
}

/// An error for a value whose field the caller names.
pub(crate) fn invalid(problem: impl std::fmt::Display) -> WireError {
    WireError::new("", problem)
}

/// The error for a value that only newer versions know.
pub(crate) fn unknown() -> WireError {
    invalid("is unknown to this version")
}

/// Converts a duration to whole milliseconds.
pub fn millis(length: Duration) -> u64 {
    u64::try_from(length.as_millis()).unwrap_or(u64::MAX)
}

/// Implements [`Field`] for single values: how each is written, and how it is read.
macro_rules! values {
    ($($type:ty as $wire:ty: $value:ident => $write:expr, $form:ident => $read:expr;)*) => {$(
        impl Field<$wire> for $type {
            fn to_wire(&self) -> $wire {
                let $value = self;
                $write
            }

            fn from_wire($form: $wire) -> Result<Self, WireError> {
                $read
            }
        }
    )*};
}
pub(crate) use values;

values! {
    bool as bool: it => *it, it => Ok(it);
    u32 as u32: it => *it, it => Ok(it);
    u64 as u64: it => *it, it => Ok(it);
    String as String: it => it.clone(), it => Ok(it);
    Arc<str> as String: it => it.to_string(), it => Ok(it.into());
    Box<str> as String: it => it.to_string(), it => Ok(it.into());
    Address as String: it => it.to_string(), it => it.parse().map_err(invalid);
    IpAddr as String: it => it.to_string(), it => it.parse().map_err(invalid);
    DocumentName as String: it => it.to_string(), it => it.parse().map_err(invalid);
    JobName as String: it => it.to_string(), it => it.parse().map_err(invalid);
    TaskName as String: it => it.to_string(), it => it.parse().map_err(invalid);
    Operator as String: it => it.to_string(), it => Ok(Self::new(&it));
    CallerId as u64: it => it.0, it => Ok(Self(it));
    SliceKey as u64: it => it.0, it => Ok(Self(it));
    SessionId as u64: it => it.0, it => not_zero(it).map(Self);
    PauseId as u64: it => it.0, it => not_zero(it).map(Self);
    Duration as u64: it => millis(*it), it => Ok(Self::from_millis(it));
    WallTime as u64: it => it.as_millis(), it => Ok(Self::from_millis(it));
    Ratio as u32: it => it.millionths(), it => Ok(Self::from_millionths(it));
    // Stored loads are whole thousandths. Measured ones are units.
    Load as u64: it => it.milli(), it => Ok(Self::from_milli(it));
    Load as f64: it => it.units(), it => Self::from_units(it).map_err(invalid);
    ClusterId as Bytes: it => Bytes::copy_from_slice(&it.0.to_be_bytes()), it => cluster_id(&it);
    Feature as u32: it => it.number(), it => feature(it);
}

fn not_zero(id: u64) -> Result<u64, WireError> {
    if id == 0 { Err(invalid("is zero")) } else { Ok(id) }
}

fn cluster_id(bytes: &[u8]) -> Result<ClusterId, WireError> {
    let id = bytes.try_into().map_err(|_| invalid(format!("has {} bytes, not 16", bytes.len())))?;
    Ok(ClusterId(u128::from_be_bytes(id)))
}

/// An unknown feature is an error, because this version would lose the data that follows.
fn feature(number: u32) -> Result<Feature, WireError> {
    Feature::from_number(number).ok_or_else(|| {
        invalid(format!("{number} is enabled, but only newer versions of mandoline support it"))
    })
}

/// A value that may be absent.
impl<T: Field<W>, W> Field<Option<W>> for Option<T> {
    fn to_wire(&self) -> Option<W> {
        self.as_ref().map(T::to_wire)
    }

    fn from_wire(wire: Option<W>) -> Result<Self, WireError> {
        wire.map(T::from_wire).transpose()
    }
}

/// An empty text stands for no value.
impl<T: Field<String>> Field<String> for Option<T> {
    fn to_wire(&self) -> String {
        self.as_ref().map_or_else(String::new, T::to_wire)
    }

    fn from_wire(text: String) -> Result<Self, WireError> {
        (!text.is_empty()).then(|| T::from_wire(text)).transpose()
    }
}

/// Zero stands for no value.
impl<T: Field<u64>> Field<u64> for Option<T> {
    fn to_wire(&self) -> u64 {
        self.as_ref().map_or(0, T::to_wire)
    }

    fn from_wire(number: u64) -> Result<Self, WireError> {
        (number != 0).then(|| T::from_wire(number)).transpose()
    }
}

impl<T: Field<W>, W> Field<W> for Arc<T> {
    fn to_wire(&self) -> W {
        T::to_wire(self)
    }

    fn from_wire(wire: W) -> Result<Self, WireError> {
        T::from_wire(wire).map(Self::new)
    }
}

/// An error has the index of its item.
impl<T: Field<W>, W> Field<Vec<W>> for Vec<T> {
    fn to_wire(&self) -> Vec<W> {
        self.iter().map(T::to_wire).collect()
    }

    fn from_wire(list: Vec<W>) -> Result<Self, WireError> {
        let one = |(index, wire)| {
            T::from_wire(wire).map_err(|error| error.within(format_args!("[{index}]")))
        };
        list.into_iter().enumerate().map(one).collect()
    }
}

/// A map travels as a list of pairs.
impl<K: Ord, V, W> Field<Vec<W>> for BTreeMap<K, V>
where
    (K, V): Field<W>,
    W: for<'a> From<(&'a K, &'a V)>,
{
    fn to_wire(&self) -> Vec<W> {
        self.iter().map(W::from).collect()
    }

    fn from_wire(list: Vec<W>) -> Result<Self, WireError> {
        Ok(Vec::from_wire(list)?.into_iter().collect())
    }
}

/// Lets a message be a required field of others.
macro_rules! required {
    ($($type:ty = $wire:ident),* $(,)?) => {$(
        impl $crate::field::Field<Option<$crate::pb::$wire>> for $type {
            fn to_wire(&self) -> Option<$crate::pb::$wire> {
                Some($crate::field::Field::to_wire(self))
            }

            fn from_wire(
                message: Option<$crate::pb::$wire>,
            ) -> Result<Self, $crate::error::WireError> {
                $crate::field::Field::from_wire($crate::error::need(message, "")?)
            }
        }
    )*};
}
pub(crate) use required;

/// Derives `From` and `TryFrom` from a type's [`Field`], and lets the type be a required field of
/// other messages.
macro_rules! nested {
    ($($type:ty = $wire:ident),* $(,)?) => {$(
        impl From<&$type> for $crate::pb::$wire {
            fn from(value: &$type) -> Self {
                $crate::field::Field::to_wire(value)
            }
        }

        impl TryFrom<$crate::pb::$wire> for $type {
            type Error = $crate::error::WireError;

            fn try_from(message: $crate::pb::$wire) -> Result<Self, $crate::error::WireError> {
                $crate::field::Field::from_wire(message)
            }
        }

        $crate::field::required!($type = $wire);
    )*};
}
pub(crate) use nested;

/// Converts a type to its message and back. After the semicolon are fields with another name in the
/// message: `ours = theirs`. With `checked as`, the function `check` of the type validates the
/// decoded value, and its errors have this name.
macro_rules! message {
    ($type:ty = $wire:ident { $($same:ident),* $(; $($field:ident = $name:ident),*)? }
        $(checked as $what:literal)?) => {
        impl $crate::field::Field<$crate::pb::$wire> for $type {
            fn to_wire(&self) -> $crate::pb::$wire {
                $crate::pb::$wire {
                    $($same: $crate::field::Field::to_wire(&self.$same),)*
                    $($($name: $crate::field::Field::to_wire(&self.$field),)*)?
                }
            }

            fn from_wire(message: $crate::pb::$wire) -> Result<Self, $crate::error::WireError> {
                let value = Self {
                    $($same: $crate::field::read(message.$same, stringify!($same))?,)*
                    $($($field: $crate::field::read(message.$name, stringify!($name))?,)*)?
                };
                $(value.check().map_err(|error| $crate::error::WireError::new($what, error))?;)?
                Ok(value)
            }
        }

        $crate::field::nested!($type = $wire);
    };
}
pub(crate) use message;

/// Converts two values that belong together to their message and back.
macro_rules! pair {
    (($first:ty, $second:ty) = $wire:ident { $one:ident, $other:ident }) => {
        impl From<(&$first, &$second)> for $crate::pb::$wire {
            fn from((one, other): (&$first, &$second)) -> Self {
                Self {
                    $one: $crate::field::Field::to_wire(one),
                    $other: $crate::field::Field::to_wire(other),
                }
            }
        }

        impl $crate::field::Field<$crate::pb::$wire> for ($first, $second) {
            fn to_wire(&self) -> $crate::pb::$wire {
                (&self.0, &self.1).into()
            }

            fn from_wire(message: $crate::pb::$wire) -> Result<Self, $crate::error::WireError> {
                let one = $crate::field::read(message.$one, stringify!($one))?;
                Ok((one, $crate::field::read(message.$other, stringify!($other))?))
            }
        }
    };
}
pub(crate) use pair;

/// Converts an enum to its number in messages and back. Other numbers come from newer versions.
macro_rules! numbered {
    ($type:ty = $wire:ident { $($variant:ident),* $(,)? }) => {
        impl $crate::field::Field<i32> for $type {
            fn to_wire(&self) -> i32 {
                match self {
                    $(Self::$variant => $crate::pb::$wire::$variant.into(),)*
                }
            }

            fn from_wire(number: i32) -> Result<Self, $crate::error::WireError> {
                match $crate::pb::$wire::try_from(number) {
                    $(Ok($crate::pb::$wire::$variant) => Ok(Self::$variant),)*
                    _ => Err($crate::field::unknown()),
                }
            }
        }
    };
}
pub(crate) use numbered;
