//! The deadline of a gRPC call, from its header `grpc-timeout` (specified in gRPC over HTTP/2).

use std::time::Duration;

use http::header::HeaderMap;
use mandoline_core::model::text::parse_digits;

const GRPC_TIMEOUT: &str = "grpc-timeout";

/// Returns the timeout of a call, if it has a valid one.
pub fn of(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(GRPC_TIMEOUT)?.to_str().ok()?;
    let unit = text.chars().next_back()?;
    let number = &text[..text.len() - unit.len_utf8()];
    // At most eight digits, so no product of these overflows.
    let number = parse_digits::<u64>(number).filter(|_| number.len() <= 8)?;
    Some(match unit {
        'H' => Duration::from_secs(number * 3_600),
        'M' => Duration::from_secs(number * 60),
        'S' => Duration::from_secs(number),
        'm' => Duration::from_millis(number),
        'u' => Duration::from_micros(number),
        'n' => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_are_read_in_all_units_and_nonsense_is_none() {
        let of = |text: &str| {
            of(&HeaderMap::from_iter([(GRPC_TIMEOUT.parse().unwrap(), text.parse().unwrap())]))
        };
        for (text, millis) in
            [("1H", 3_600_000), ("2M", 120_000), ("3S", 3_000), ("4m", 4), ("5000u", 5)]
        {
            assert_eq!(of(text), Some(Duration::from_millis(millis)), "{text}");
        }
        assert_eq!(of("99999999n"), Some(Duration::from_nanos(99_999_999)));
        assert_eq!(of("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        for bad in ["", "S", "1", "1s", "-1S", "999999999S", "1.5S", "1 S", "1SS"] {
            assert_eq!(of(bad), None, "{bad}");
        }
        assert_eq!(super::of(&HeaderMap::new()), None);
    }
}
