//! Proportions in whole numbers, and the share of a slice in an even load.

use crate::model::load::Load;
use crate::model::slice::Slice;

/// Returns `value * numerator / denominator`, saturating.
pub(super) fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    // Most products fit in 64 bits, where a division costs far less.
    if let Some(product) = value.checked_mul(numerator) {
        return product / denominator.max(1);
    }
    u64::try_from(u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1)))
        .unwrap_or(u64::MAX)
}

/// Returns the share of an even load that lies on a slice.
pub(super) fn even_share(whole: u64, slice: Slice) -> u64 {
    // At most 2^64 * 2^64 / 2^64, and the widest slice is all of it.
    match slice.width() {
        width if width >> 64 != 0 => whole,
        width => ((u128::from(whole) * width) >> 64) as u64,
    }
}

/// Returns the share of a slice's load that lies on a part of the slice, if the load is even.
pub(super) fn part_share(load: u64, part: Slice, whole: Slice) -> u64 {
    Load::from_milli(load).share(part.width(), whole.width()).milli()
}

/// Returns a slice's share of the key space, in units of 2^20 keys.
pub(super) const fn space_of(slice: Slice) -> u64 {
    (slice.width() >> 20) as u64
}
