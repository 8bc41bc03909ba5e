//! Values with a unit: durations `5s`, shares `10%`, sizes `64MiB`. A number without a unit is an
//! error, because its meaning would be unclear to readers of the file.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use mandoline_core::model::spec::Ratio;
use serde::Serializer;
use serde::de::{Deserialize, Deserializer, Error as _};

use crate::number;
use crate::text::parse_text;

/// A length of time: `500ms`, `5s`, `2m`, `1h`, `7d`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HumanDuration(pub Duration);

/// A share of a whole: `10%`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Percentage(pub Ratio);

/// A factor: `1.15`, or the same as `115%`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Factor(pub Ratio);

/// A number of bytes: `512B`, `64KiB`, `64MiB`, `1GiB`; or `64MB`, in thousands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteSize(pub u64);

const DURATION_UNITS: &[(&str, f64)] =
    &[("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3_600.0), ("d", 86_400.0)];
const SIZE_UNITS: &[(&str, f64)] = &[
    ("B", 1.0),
    ("KiB", 1024.0),
    ("MiB", 1_048_576.0),
    ("GiB", 1_073_741_824.0),
    ("kB", 1e3),
    ("KB", 1e3),
    ("MB", 1e6),
    ("GB", 1e9),
];

const PERCENT: &[(&str, f64)] = &[("%", 10_000.0)];

/// Lets a type read itself from text and from files. `$read` returns `None` for text that is not
/// `$allowed`.
macro_rules! with_unit {
    ($type:ident, $read:ident, $allowed:literal) => {
        impl FromStr for $type {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                $read(text).ok_or_else(|| {
                    let found: String = text.chars().take(80).collect();
                    format!("{found:?} is no {}", $allowed)
                })
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                parse_text(from, concat!("a ", $allowed))
            }
        }
    };
}

with_unit!(
    HumanDuration,
    read_duration,
    "duration: give a number and a unit of ms, s, m, h or d, such as 500ms or 5s"
);
with_unit!(Percentage, read_percentage, "share: give percent, such as 10%");
with_unit!(Factor, read_factor, "factor: give a number or percent, such as 1.15 or 115%");
with_unit!(
    ByteSize,
    read_size,
    "size: give a number and a unit of B, KiB, MiB or GiB, such as 64MiB"
);

fn read_duration(text: &str) -> Option<HumanDuration> {
    let seconds = parse_with_unit(text, DURATION_UNITS)?;
    // 3.2e9 s are a century. A longer duration is a typo.
    (seconds <= 3.2e9).then(|| HumanDuration(Duration::from_secs_f64(seconds)))
}

fn read_percentage(text: &str) -> Option<Percentage> {
    ratio(parse_with_unit(text, PERCENT)?).map(Percentage)
}

fn read_factor(text: &str) -> Option<Factor> {
    let is_bare = text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    let millionths = if is_bare {
        number::parse_float(text)? * 1_000_000.0
    } else {
        parse_with_unit(text, PERCENT)?
    };
    ratio(millionths).map(Factor)
}

fn read_size(text: &str) -> Option<ByteSize> {
    // Zero needs no unit.
    if text == "0" {
        return Some(ByteSize(0));
    }
    let bytes = parse_with_unit(text, SIZE_UNITS)?.round();
    // Up to 2^53 bytes a float is exact, and no machine has more.
    (bytes <= 9.0e15).then_some(ByteSize(bytes as u64))
}

fn ratio(millionths: f64) -> Option<Ratio> {
    let millionths = millionths.round();
    let is_small = millionths <= f64::from(u32::MAX);
    is_small.then(|| Ratio::from_millionths(millionths as u32))
}

/// Splits `1.5s` into its number and unit, and returns the product.
fn parse_with_unit(text: &str, units: &[(&str, f64)]) -> Option<f64> {
    let end = text.find(|c: char| !(c.is_ascii_digit() || matches!(c, '.' | '_')))?;
    let (number, unit) = text.split_at(end);
    let number = number::parse_float(number)?;
    let (_, factor) = units.iter().find(|(name, _)| *name == unit.trim_start())?;
    Some(number * factor)
}

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = self.0.as_millis();
        match millis {
            0 => write!(f, "0s"),
            _ if !millis.is_multiple_of(1_000) => write!(f, "{millis}ms"),
            _ if !millis.is_multiple_of(60_000) => write!(f, "{}s", millis / 1_000),
            _ if !millis.is_multiple_of(3_600_000) => write!(f, "{}m", millis / 60_000),
            _ => write!(f, "{}h", millis / 3_600_000),
        }
    }
}

/// Writes how long ago something was, in its largest unit: `12m` for 12 minutes and 40 seconds.
pub fn age(length: Duration) -> String {
    match length.as_secs() {
        seconds @ 0..60 => format!("{seconds}s"),
        seconds @ 60..3_600 => format!("{}m", seconds / 60),
        seconds @ 3_600..86_400 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

impl fmt::Display for Percentage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, factor) = match self.0 {
            0 => ("B", 1),
            n if n.is_multiple_of(1 << 30) => ("GiB", 1 << 30),
            n if n.is_multiple_of(1 << 20) => ("MiB", 1 << 20),
            n if n.is_multiple_of(1 << 10) => ("KiB", 1 << 10),
            _ => ("B", 1),
        };
        write!(f, "{}{name}", self.0 / factor)
    }
}

/// For `#[serde(with)]`: a `Duration` that files write as a [`HumanDuration`].
#[derive(Debug)]
pub struct AsDuration;

impl AsDuration {
    /// Reads the duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        HumanDuration::deserialize(from).map(|HumanDuration(length)| length)
    }

    /// Writes the duration, such as a default in a schema.
    pub fn serialize<S: Serializer>(length: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&HumanDuration(*length))
    }
}

/// For `#[serde(with)]`: a number that files write as a [`ByteSize`].
#[derive(Debug)]
pub struct AsBytes;

impl AsBytes {
    /// Reads the number.
    pub fn deserialize<'de, D: Deserializer<'de>, N: TryFrom<u64>>(from: D) -> Result<N, D::Error> {
        let ByteSize(bytes) = ByteSize::deserialize(from)?;
        N::try_from(bytes).map_err(|_| D::Error::custom(format!("{bytes} bytes are too many here")))
    }

    /// Writes the number, such as a default in a schema.
    pub fn serialize<S: Serializer, N: Copy + TryInto<u64>>(
        bytes: &N,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_str(&ByteSize((*bytes).try_into().unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_a_number_and_its_unit() {
        for (text, millis) in [("500ms", 500), ("5s", 5_000), ("1.5s", 1_500), ("2m", 120_000)] {
            assert_eq!(text.parse(), Ok(HumanDuration(Duration::from_millis(millis))), "{text}");
        }
        assert_eq!("7d".parse::<HumanDuration>(), "168h".parse());
        assert_eq!("10%".parse(), Ok(Percentage(Ratio::percent(10))));
        assert_eq!("0.5%".parse(), Ok(Percentage(Ratio::from_millionths(5_000))));
        assert_eq!("64MiB".parse(), Ok(ByteSize(64 << 20)));
        assert_eq!("0".parse(), Ok(ByteSize(0)));
        assert_eq!("10MB".parse(), Ok(ByteSize(10_000_000)));
        assert_eq!("1_500 kB".parse(), Ok(ByteSize(1_500_000)));
        for (text, percent) in [("1.15", 115), ("115%", 115), ("2", 200)] {
            assert_eq!(text.parse(), Ok(Factor(Ratio::percent(percent))), "{text}");
        }
    }

    #[test]
    fn a_wrong_unit_is_refused_with_what_is_allowed() {
        for bad in ["5", "", "s", "5 parsecs", "-1s", "1e3s", "5S", "1.2.3s", "9999999h", "NaNs"] {
            let error = bad.parse::<HumanDuration>().unwrap_err().to_string();
            assert!(error.contains("unit of ms, s, m, h or d"), "{error}");
        }
        for bad in ["10", "0.1", "5s", "%", "500000%"] {
            assert!(
                bad.parse::<Percentage>().unwrap_err().to_string().contains("percent"),
                "{bad}"
            );
        }
        for bad in ["", "x", "1x", "1.15s", ".", "-1", "9999"] {
            assert!(
                bad.parse::<Factor>().unwrap_err().to_string().contains("1.15 or 115%"),
                "{bad}"
            );
        }
        for bad in ["64", "64M", "64 mib"] {
            assert!(bad.parse::<ByteSize>().unwrap_err().to_string().contains("MiB"), "{bad}");
        }
    }

    #[test]
    fn what_is_printed_reads_back() {
        for text in ["0s", "500ms", "5s", "90s", "2m", "1h"] {
            assert_eq!(text.parse::<HumanDuration>().unwrap().to_string(), text);
        }
        for text in ["0B", "7B", "64KiB", "64MiB", "1GiB"] {
            assert_eq!(text.parse::<ByteSize>().unwrap().to_string(), text);
        }
        assert_eq!("12.5%".parse::<Percentage>().unwrap().to_string(), "12.5%");
    }
}
