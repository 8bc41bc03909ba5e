//! Every message there and back, truncated at every byte, and with corrupted bytes.

mod fixtures;
mod assignments;
mod specs;
mod reports;
mod pauses;
mod commands;
mod state;
mod schema;

use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::error::{WireError, decode};

/// Checks that a message survives a round trip, and that a cut or a flipped bit leads to an error
/// at worst.
fn check_round_trip<M, T>(value: &T, message: M, parse: impl Fn(M) -> Result<T, WireError>)
where
    M: Message + Default + Clone,
    T: PartialEq + std::fmt::Debug,
{
    let bytes = message.encode_to_vec();
    let read = |bytes: &[u8]| decode::<M>(bytes, "test").and_then(&parse);
    assert_eq!(read(&bytes).as_ref(), Ok(value));
    for end in 0..bytes.len() {
        // A cut between two fields may still be a message, but never the same one.
        assert_ne!(read(&bytes[..end]).as_ref(), Ok(value), "cut at {end}");
    }
    let mut prng = SplitMix64::seed_from_u64(bytes.len() as u64);
    for _ in 0..2_000 {
        let mut corrupted = bytes.clone();
        let at = prng.random_range(0..corrupted.len() as u64) as usize;
        corrupted[at] ^= 1 << prng.random_range(0..8_u64);
        drop(read(&corrupted));
    }
}
