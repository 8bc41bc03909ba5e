//! Times in logs, read as the time since 1970.

use std::time::Duration;

use chrono::{DateTime, NaiveDateTime, Utc};

/// Reads how long a request took, where `unit` is the seconds per unit. Logs have `-` or `-1` if it
/// got no response. A value above a day is ignored, too.
pub(super) fn span(text: &str, unit: f64) -> Option<Duration> {
    let seconds = text.parse::<f64>().ok()? * unit;
    if seconds > 86_400.0 {
        return None;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

/// Reads `10/Oct/2000:13:55:36 -0700`, the form of Apache and nginx.
pub(super) fn common(text: &str) -> Option<Duration> {
    with_zone(text, "%d/%b/%Y:%H:%M:%S %z")
}

/// Reads `06/Feb/2009:12:14:14.655`, the form of HAProxy. It has no zone and counts as UTC.
pub(super) fn haproxy(text: &str) -> Option<Duration> {
    without_zone(text, "%d/%b/%Y:%H:%M:%S%.f")
}

/// Reads `2026-07-20T08:26:40.345Z` and its variants: a space in place of the `T`, a zone such as
/// `+02:00`, or none (UTC).
pub(super) fn rfc3339(text: &str) -> Option<Duration> {
    let text = text.replacen(['t', ' '], "T", 1).replacen(',', ".", 1);
    with_zone(&text, "%Y-%m-%dT%H:%M:%S%.f%#z")
        .or_else(|| without_zone(&text, "%Y-%m-%dT%H:%M:%S%.f"))
}

/// Reads a number of seconds since 1970. Milli-, micro- and nanoseconds are recognised by their
/// size: as seconds they would be thousands of years off.
pub(super) fn epoch(number: f64) -> Option<Duration> {
    let scale = match number {
        n if n < 1e11 => 1.0,
        n if n < 1e14 => 1e3,
        n if n < 1e17 => 1e6,
        _ => 1e9,
    };
    Duration::try_from_secs_f64(number / scale).ok()
}

fn with_zone(text: &str, format: &str) -> Option<Duration> {
    since_1970(DateTime::parse_from_str(text, format).ok()?.to_utc())
}

fn without_zone(text: &str, format: &str) -> Option<Duration> {
    since_1970(NaiveDateTime::parse_from_str(text, format).ok()?.and_utc())
}

/// Time since 1970 has no leap seconds, so such a second falls on the next one.
fn since_1970(time: DateTime<Utc>) -> Option<Duration> {
    Some(Duration::new(time.timestamp().try_into().ok()?, time.timestamp_subsec_nanos()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(text: &str) -> Option<u64> {
        common(text).map(|at| at.as_secs())
    }

    #[test]
    fn times_are_read_over_leap_years_and_zones() {
        // The expected values come from `date -ud ... +%s`.
        for (text, expected) in [
            ("01/Jan/1970:00:00:00 +0000", 0),
            ("10/Oct/2000:13:55:36 -0700", 971_211_336),
            ("29/Feb/2000:23:59:59 +0000", 951_868_799),
            ("01/Mar/2000:00:00:00 +0000", 951_868_800),
            ("29/Feb/2024:12:00:00 +0530", 1_709_188_200),
            ("31/Dec/2023:23:59:60 +0000", 1_704_067_200),
            ("01/Mar/2100:00:00:00 +0000", 4_107_542_400),
            ("01/Jan/2025:00:30:00 +0100", 1_735_687_800),
        ] {
            assert_eq!(seconds(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn what_is_no_time_is_refused() {
        for bad in [
            "29/Feb/2100:00:00:00 +0000",
            "31/Apr/2001:00:00:00 +0000",
            "00/Jan/2001:00:00:00 +0000",
            "10/Okt/2000:13:55:36 -0700",
            "10/Oct/2000:24:00:00 -0700",
            "10/Oct/2000:13:60:00 -0700",
            "10/Oct/2000:13:55:61 -0700",
            "10/Oct/2000:13:55:36",
            "10/Oct/2000:13:55:36 0700",
            "10/Oct/2000:13:55:36 -7000",
            "10/Oct/2000:13:55 -0700",
            "+1/Oct/2000:13:55:36 -0700",
            "31/Dec/1969:00:00:00 +0000",
            "",
        ] {
            assert_eq!(seconds(bad), None, "{bad}");
        }
    }

    #[test]
    fn other_forms_give_the_same_moment() {
        let moment = Duration::from_millis(1_753_000_000_345);
        let expected = Some(moment);
        for text in [
            "2025-07-20T08:26:40.345Z",
            "2025-07-20 08:26:40,345",
            "2025-07-20T10:26:40.345000+02:00",
            "2025-07-20t04:26:40.345-0400",
        ] {
            assert_eq!(rfc3339(text), expected, "{text}");
        }
        assert_eq!(haproxy("20/Jul/2025:08:26:40.345"), expected);
        for number in [1_753_000_000.345, 1_753_000_000_345.0] {
            let found = epoch(number).unwrap();
            assert!(found.abs_diff(moment) < Duration::from_micros(1), "{found:?}");
        }
        for bad in [
            "2025-07-20",
            "2025-13-20T08:26:40Z",
            "2025-07-20T08:26Z",
            "20.7.2025 08:26:40",
            "é025-07-20T08:26:40Z",
        ] {
            assert_eq!(rfc3339(bad), None, "{bad}");
        }
        assert_eq!(epoch(-1.0), None);
        assert_eq!(epoch(f64::NAN), None);
    }
}
