//! The trace context of a request (W3C Trace Context).

use std::fmt;

use http::header::{HeaderMap, HeaderName, HeaderValue};

/// The header with the context.
pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// The header with what vendors add to a context.
pub const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");

/// The context of a span in a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace ID.
    pub trace: u128,
    /// The span ID.
    pub span: u64,
    /// The flags for a recorded trace and for a random trace ID. Other bits have no meaning yet and
    /// are not forwarded.
    pub flags: u8,
}

/// The flag of a recorded trace.
pub const SAMPLED: u8 = 1;
/// The flag of a random trace ID.
const RANDOM: u8 = 2;

impl TraceContext {
    /// Reads the context from the headers. Returns `None` if it is missing or invalid.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let mut lines = headers.get_all(&TRACEPARENT).iter();
        let (Some(line), None) = (lines.next(), lines.next()) else { return None };
        Self::read(line.as_bytes())
    }

    /// Parses `00-<trace>-<span>-<flags>`. Later versions may add more after another dash.
    fn read(line: &[u8]) -> Option<Self> {
        let (known, more) = line.split_at_checked(55)?;
        let version = hex(&known[..2])?;
        let is_whole =
            if version == 0 { more.is_empty() } else { more.is_empty() || more[0] == b'-' };
        let has_dashes = [known[2], known[35], known[52]].iter().all(|b| *b == b'-');
        let trace = hex(&known[3..35])?;
        let span = hex(&known[36..52])? as u64;
        let flags = hex(&known[53..])? as u8 & (SAMPLED | RANDOM);
        let is_valid = version != 0xff && is_whole && has_dashes && trace != 0 && span != 0;
        is_valid.then_some(Self { trace, span, flags })
    }

    /// Writes the context to the headers.
    pub fn put(self, headers: &mut HeaderMap) {
        let line = HeaderValue::try_from(self.to_string());
        headers.insert(TRACEPARENT, line.expect("the context is valid header text"));
    }

    /// Returns true if the trace is recorded.
    pub const fn is_sampled(self) -> bool {
        self.flags & SAMPLED != 0
    }
}

fn hex(digits: &[u8]) -> Option<u128> {
    // The specification does not allow upper case.
    if !digits.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    let text = str::from_utf8(digits).ok()?;
    u128::from_str_radix(text, 16).ok()
}

/// Writes a value such as `00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01`.
impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, self.flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn a_context_is_read_strictly() {
        let read = |line: &str| TraceContext::read(line.as_bytes());
        assert_eq!(read(GOOD).unwrap().to_string(), GOOD);
        let later = GOOD.replacen("00", "01", 1);
        assert!(read(&later).is_some() && read(&format!("{later}-more")).is_some());
        for (flags, passed) in [("ff", "03"), ("04", "00"), ("03", "03")] {
            let flagged = read(&format!("{}{flags}", &GOOD[..53])).unwrap().to_string();
            assert_eq!(&flagged[53..], passed, "{flags}");
        }
        for bad in [
            "",
            "00",
            &GOOD.to_uppercase(),
            &GOOD.replacen("00", "ff", 1),
            &format!("{GOOD}-more"),
            &format!("{later}more"),
            &GOOD.replace('-', "_"),
            &GOOD.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32)),
            &GOOD.replace("00f067aa0ba902b7", &"0".repeat(16)),
            &GOOD.replace("-01", "-0g"),
            &GOOD[..54],
        ] {
            assert_eq!(read(bad), None, "{bad}");
        }
        let twice = [GOOD; 2].map(|line| (TRACEPARENT, HeaderValue::from_static(line)));
        assert_eq!(TraceContext::of(&HeaderMap::from_iter(twice)), None);
    }
}
