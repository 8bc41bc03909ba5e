//! The header in which a gate says what a traced request has waited for. The proxy turns it into
//! spans, so a gate needs no collector of its own.

use std::fmt;
use std::time::Duration;

use http::{HeaderName, HeaderValue};
use mandoline_core::named_enum;

/// In a response: a list such as `move=0+1200, load=1200+450`, in microseconds.
pub const WAITS: HeaderName = HeaderName::from_static("mandoline-waits");
/// A request waits for each cause once, and a few times more if a reload interrupts it.
const WAITS_MAX: usize = 8;

named_enum! {
    /// What a request waits for in a gate.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum WaitCause {
        /// Its key is moving, or is being evicted.
        Move = "move",
        /// The server is getting the key's state.
        Load = "load",
        /// The store does not have the state that the response shows yet.
        Save = "save",
    }
}

/// One wait of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// What the request has waited for.
    pub cause: WaitCause,
    /// The time from the request's arrival at the gate to the start of the wait.
    pub after: Duration,
    /// The length of the wait.
    pub lasted: Duration,
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cause, after, lasted } = self;
        write!(f, "{}={}+{}", cause.as_str(), after.as_micros(), lasted.as_micros())
    }
}

/// Returns the value of the header.
pub fn write_waits(waits: &[Wait]) -> HeaderValue {
    let items: Vec<String> = waits.iter().map(Wait::to_string).collect();
    HeaderValue::try_from(items.join(", ")).expect("words and numbers fit a header")
}

/// Reads the header, and skips the items that it does not know.
pub fn read_waits(value: &HeaderValue) -> impl Iterator<Item = Wait> {
    let read = |item: &str| {
        let (name, times) = item.trim().split_once('=')?;
        let (after, lasted) = times.split_once('+')?;
        let cause = WaitCause::ALL.into_iter().find(|cause| cause.as_str() == name)?;
        let time = |micros: &str| micros.parse().ok().map(Duration::from_micros);
        Some(Wait { cause, after: time(after)?, lasted: time(lasted)? })
    };
    value.to_str().unwrap_or_default().split(',').filter_map(read).take(WAITS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_and_valid_items_are_read() {
        let value = HeaderValue::from_static("move=0+12, nap=1+2, load=-1+2,save=7+9, save=7");
        assert_eq!(write_waits(&read_waits(&value).collect::<Vec<_>>()), "move=0+12, save=7+9");
    }
}
