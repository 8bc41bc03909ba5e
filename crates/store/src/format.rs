//! The formats of a store's tables.
//!
//! Format 2 adds the column `alarm`. It also adds `base` and `patch`, and so lets a row hold a
//! compressed state. A task that took such a row for one of format 1 would serve wrong state, and a
//! task of 0.1.1 checks the format only at its start. So format 2 appends a byte to each job's
//! binding. A claim in format 1 then finds its job unbound, and loads nothing.

use std::sync::Mutex;

use mandoline_core::owner::store::NEWEST_FORMAT;
use mandoline_plumbing::lock::lock;

use crate::error::Error;

/// The format of a store's tables. A change of them needs a new number, and a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// Each row has a plain state. Mandoline 0.1.1 knows only this one.
    One = 1,
    /// A row may have a compressed base, a patch and an alarm. New stores begin with this one.
    #[default]
    Two = NEWEST_FORMAT as isize,
}

/// The format that a process has last seen. A statement in the wrong one has no effect.
#[derive(Default)]
pub(crate) struct KnownFormat(Mutex<Format>);

impl Format {
    /// Returns the one of two pieces of SQL that belongs to this format.
    pub(crate) const fn choose<'a>(self, in_one: &'a str, in_two: &'a str) -> &'a str {
        match self {
            Self::One => in_one,
            Self::Two => in_two,
        }
    }
}

impl TryFrom<i32> for Format {
    type Error = Error;

    fn try_from(number: i32) -> Result<Self, Error> {
        let known = [Self::One, Self::Two].into_iter().find(|it| *it as i32 == number);
        known.ok_or(Error::NewerFormat(number))
    }
}

impl KnownFormat {
    pub(crate) fn current(&self) -> Format {
        *lock(&self.0)
    }

    pub(crate) fn set(&self, format: Format) {
        *lock(&self.0) = format;
    }
}
