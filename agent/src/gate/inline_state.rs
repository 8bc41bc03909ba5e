//! The headers by which a response says which state it shows, and brings that state along. They
//! spare the GET after the response. The rules are in `key_table::versions` of `core`.
//!
//! A header that is missing or invalid only costs that GET.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use mandoline::key_engine::{HashedState, RowAlarm, StateVersion};
use mandoline_upstream::waits::WAITS;

use crate::gate::alarm_header::{ALARM, read_alarm};
use crate::gate::key_headers::{MARK, STATE, VERSION};

/// The most bytes of state in a response. In base64 they fit into the 8 KiB that some frameworks
/// allow for a head.
pub(super) const INLINE_MAX_BYTES: usize = 4 << 10;

/// The headers of a server's response that are only for the gate, or that only the gate may set.
static PRIVATE: [HeaderName; 5] = [MARK, VERSION, STATE, ALARM, WAITS];

/// A state that a response has brought.
pub(super) struct Offer {
    pub(super) version: StateVersion,
    bytes: Bytes,
    alarm: RowAlarm,
}

impl Offer {
    /// Reads the state of a response with this version. An empty one may be the sign of a
    /// serialiser that has failed, so only a GET can say that a key has no state.
    pub(super) fn read(
        headers: &HeaderMap,
        version: StateVersion,
        has_alarms: bool,
    ) -> Option<Self> {
        let bytes = STANDARD.decode(only(headers, &STATE)?).ok()?;
        let alarm = read_alarm(headers, has_alarms).ok()?;
        (1..=INLINE_MAX_BYTES).contains(&bytes.len()).then(|| Self {
            version,
            bytes: bytes.into(),
            alarm,
        })
    }

    pub(super) fn into_state(self) -> HashedState {
        state_with_alarm(self.bytes, self.alarm)
    }
}

pub(super) fn state_with_alarm(bytes: Bytes, alarm: RowAlarm) -> HashedState {
    HashedState { is_alarm_known: alarm != RowAlarm::Kept, ..HashedState::new(bytes, alarm.time()) }
}

pub(super) fn read_version(headers: &HeaderMap) -> Option<StateVersion> {
    only(headers, &VERSION)?.to_str().ok()?.parse().ok().map(StateVersion)
}

/// Removes what a caller must not see from the head or the trailers of a response.
pub(super) fn remove_private(headers: &mut HeaderMap) {
    while let Some(name) = headers.keys().find_map(|name| PRIVATE.iter().find(|it| *it == name)) {
        headers.remove(name);
    }
}

fn only<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a HeaderValue> {
    let mut values = headers.get_all(name).into_iter();
    values.next().filter(|_| values.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_whole_state_of_a_small_size_is_an_offer() {
        let [full, large] = [0, 1].map(|more| STANDARD.encode(vec![7; INLINE_MAX_BYTES + more]));
        for (values, has_alarms, expected) in [
            (&["YWI="][..], false, Some(2)),
            (&[&full], false, Some(INLINE_MAX_BYTES)),
            (&[&large], false, None),
            (&[""], false, None),
            (&["YWI"], false, None),
            (&["[object Object]"], false, None),
            (&["YWI=", "YWI="], false, None),
            (&["YWI="], true, None),
        ] {
            let headers = values.iter().map(|it| (STATE, it.parse().unwrap())).collect();
            let offer = Offer::read(&headers, StateVersion(1), has_alarms);
            assert_eq!(offer.map(|it| it.bytes.len()), expected, "{values:?}");
        }
    }
}
