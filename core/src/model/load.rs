//! Loads as integers, so that sums are exact and the same everywhere.

use std::fmt;
use std::iter::Sum;
use std::ops::{Add, AddAssign, Sub};

/// The highest load that a report may claim for a slice, in units a second. A million such slices
/// still add up in a `u64`.
pub const LOAD_MAX_UNITS: f64 = 1e9;

/// A load in thousandths of a unit a second. A unit is a request, or anything else that the
/// application counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Load(u64);

/// The error for an invalid load.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
#[error("{0} is no load: give 0 to {LOAD_MAX_UNITS:e} units a second")]
pub struct LoadError(pub f64);

impl Load {
    /// No load.
    pub const ZERO: Self = Self(0);

    /// Creates a load from thousandths of a unit a second.
    pub const fn from_milli(milli: u64) -> Self {
        Self(milli)
    }

    /// Creates a load from units a second. Fails for NaN, and for values below 0 or above
    /// `LOAD_MAX_UNITS`.
    pub fn from_units(units: f64) -> Result<Self, LoadError> {
        if (0.0..=LOAD_MAX_UNITS).contains(&units) {
            Ok(Self((units * 1_000.0).round() as u64))
        } else {
            Err(LoadError(units))
        }
    }

    /// Returns the load in thousandths of a unit a second.
    pub const fn milli(self) -> u64 {
        self.0
    }

    /// Returns the load in units a second.
    pub fn units(self) -> f64 {
        self.0 as f64 / 1_000.0
    }

    /// Returns `numerator / denominator` of the load, rounded down. The denominator must not be
    /// zero.
    #[must_use]
    pub fn share(self, numerator: u128, denominator: u128) -> Self {
        debug_assert!(denominator > 0, "a share needs a whole");
        // Widths go up to 2^64, so the product could overflow. Halve both until it fits.
        let mut n = numerator;
        let mut d = denominator;
        while n > u128::from(u64::MAX) {
            n >>= 1;
            d >>= 1;
        }
        Self(u64::try_from(u128::from(self.0) * n / d.max(1)).unwrap_or(u64::MAX))
    }

    /// Returns the load of each of some replicas, or the whole load if there is none.
    pub(crate) const fn each_of(self, replicas: usize) -> Self {
        if replicas <= 1 { self } else { Self(self.0 / replicas as u64) }
    }

    /// Subtracts a load, stopping at zero.
    #[must_use]
    pub const fn saturating_sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

impl Add for Load {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sub for Load {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self(self.0.checked_sub(other.0).expect("load that was added can be taken away"))
    }
}

impl Sum for Load {
    fn sum<I: Iterator<Item = Self>>(loads: I) -> Self {
        loads.fold(Self::ZERO, Add::add)
    }
}

/// Prints the load in units a second.
impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_multiple_of(1_000) {
            write!(f, "{}", self.0 / 1_000)
        } else {
            write!(f, "{}", self.units())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_number_is_no_load() {
        assert_eq!(Load::from_units(1.5), Ok(Load::from_milli(1_500)));
        for bad in [-0.1, f64::NAN, f64::INFINITY, 2e9] {
            assert!(Load::from_units(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn shares_of_wide_slices_are_exact() {
        let load = Load::from_milli(1_000_000);
        assert_eq!(load.share(1 << 63, 1 << 64), Load::from_milli(500_000));
        assert_eq!(load.share(1 << 64, 1 << 64), load);
        assert_eq!(load.share(1, 3), Load::from_milli(333_333));
    }
}
