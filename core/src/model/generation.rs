//! The order of assignments. Each change has a greater generation than the one before, even after a
//! backup is restored.

use std::fmt;
use std::str::FromStr;

/// The version of an assignment. Only `ClusterState::apply` mints generations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation {
    /// Raised when a backup is restored, so that no generation is ever reused.
    pub incarnation: u64,
    /// Raised by one with each change.
    pub number: u64,
}

impl Generation {
    /// The generation before the first change.
    pub const ZERO: Self = Self { incarnation: 0, number: 0 };

    /// Returns the next generation.
    #[must_use]
    pub const fn next(self) -> Self {
        Self { incarnation: self.incarnation, number: self.number + 1 }
    }

    /// Returns 16 bytes that sort like generations, with the incarnation first. Storage can compare
    /// them.
    #[must_use]
    pub const fn to_be_bytes(self) -> [u8; 16] {
        ((self.incarnation as u128) << 64 | self.number as u128).to_be_bytes()
    }

    /// Parses the bytes written by [`to_be_bytes`](Self::to_be_bytes).
    #[must_use]
    pub const fn from_be_bytes(bytes: [u8; 16]) -> Self {
        let both = u128::from_be_bytes(bytes);
        Self { incarnation: (both >> 64) as u64, number: both as u64 }
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { incarnation, number } = self;
        write!(f, "{incarnation}.{number}")
    }
}

/// The error for an invalid generation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no generation: give incarnation.number, such as 1.42")]
pub struct GenerationError(String);

impl FromStr for Generation {
    type Err = GenerationError;

    fn from_str(text: &str) -> Result<Self, GenerationError> {
        let parts =
            text.split_once('.').and_then(|(i, n)| Some((i.parse().ok()?, n.parse().ok()?)));
        let (incarnation, number) = parts.ok_or_else(|| GenerationError(text.to_owned()))?;
        Ok(Self { incarnation, number })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_backup_is_newer_than_all_that_was_before() {
        let last: Generation = "1.900".parse().unwrap();
        let restored: Generation = "2.3".parse().unwrap();
        assert!(last < last.next() && last.next() < restored);
        assert!("1".parse::<Generation>().is_err());
    }

    #[test]
    fn bytes_sort_as_generations_do_and_read_back() {
        let parts = [0, 1, 255, 256, 1 << 32, u64::MAX];
        let all: Vec<Generation> = parts
            .iter()
            .flat_map(|&incarnation| parts.map(|number| Generation { incarnation, number }))
            .collect();
        assert!(all.windows(2).all(|pair| pair[0] < pair[1]));
        assert!(all.windows(2).all(|pair| pair[0].to_be_bytes() < pair[1].to_be_bytes()));
        assert!(all.iter().all(|one| Generation::from_be_bytes(one.to_be_bytes()) == *one));
        let spelled = Generation { incarnation: 1, number: 0x0203 }.to_be_bytes();
        assert_eq!(spelled, [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 2, 3]);
    }
}
