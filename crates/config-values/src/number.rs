//! Reads numbers and booleans in the notations of YAML, in the same way for every file.

use std::borrow::Cow;

/// Reads a whole number: decimal, `0x`, `0o` or `0b`, with optional `_` between digits.
pub fn parse_integer(text: &str) -> Option<i128> {
    let (is_negative, digits) = split_sign(text);
    let (radix, digits) = match digits.get(..2) {
        Some("0x" | "0X") => (16, &digits[2..]),
        Some("0o" | "0O") => (8, &digits[2..]),
        Some("0b" | "0B") => (2, &digits[2..]),
        _ => (10, digits),
    };
    let number = i128::from_str_radix(&without_separators(digits)?, radix).ok()?;
    Some(if is_negative { -number } else { number })
}

/// Reads a number with or without a decimal point.
pub fn parse_float(text: &str) -> Option<f64> {
    let (is_negative, digits) = split_sign(text);
    let number: f64 = without_separators(digits)?.parse().ok()?;
    // Rust also parses words such as `infinity`.
    let is_number = number.is_finite() && digits.contains(|c: char| c.is_ascii_digit());
    is_number.then_some(if is_negative { -number } else { number })
}

/// Splits off the sign. Returns true for a minus, and the rest.
fn split_sign(text: &str) -> (bool, &str) {
    let text = text.trim();
    match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    }
}

/// Removes `_` between digits. Returns `None` if one is in another place.
fn without_separators(digits: &str) -> Option<Cow<'_, str>> {
    let is_valid =
        !digits.starts_with(['_', '+', '-']) && !digits.ends_with('_') && !digits.contains("__");
    let plain = || {
        if digits.contains('_') {
            Cow::Owned(digits.replace('_', ""))
        } else {
            Cow::Borrowed(digits)
        }
    };
    is_valid.then(plain)
}

/// Reads a boolean in any notation of YAML 1.1 and 1.2.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_people_write_them() {
        for (text, number) in [
            ("3", 3),
            (" 1_000 ", 1_000),
            ("+5", 5),
            ("-7", -7),
            ("0640", 640),
            ("0x10", 16),
            ("0o640", 416),
        ] {
            assert_eq!(parse_integer(text), Some(number), "{text}");
        }
        for bad in ["", "_1", "1_", "1__0", "--1", "+-1", "3x", "3.0", "\u{663}"] {
            assert_eq!(parse_integer(bad), None, "{bad}");
        }
        assert_eq!(parse_float("1_000.5"), Some(1_000.5));
        assert_eq!((parse_float("1e3"), parse_float("-.5")), (Some(1_000.0), Some(-0.5)));
        for bad in ["", "inf", "nan", "1e999", ".", "1,5"] {
            assert_eq!(parse_float(bad), None, "{bad}");
        }
        assert_eq!(
            (parse_bool("Yes"), parse_bool("off"), parse_bool("maybe")),
            (Some(true), Some(false), None)
        );
    }
}
