//! The header in which a server names the time of a key's alarm.
//!
//! A server with alarms sends it for each key, with `none` if there is no time. So the gate learns
//! at its start whether the server has alarms, and no other server pays for them. A version
//! that has alarms only for its request ids sends `unknown` for state that a newer one may have
//! written, so that a rollback erases no time.

use http::header::{HeaderMap, HeaderName};
use mandoline::key_engine::{RowAlarm, WallTime};
use mandoline_core::owner::store::LAST_ALARM;

pub(super) const ALARM: HeaderName = HeaderName::from_static("mandoline-alarm");

/// Reads the header, which a server has if and only if it `has_alarms`. The error continues a
/// sentence about the call.
pub(super) fn read_alarm(headers: &HeaderMap, has_alarms: bool) -> Result<RowAlarm, &'static str> {
    let mut values = headers.get_all(ALARM).into_iter();
    match (values.next(), values.next()) {
        (None, _) if !has_alarms => Ok(RowAlarm::None),
        (None, _) => Err("lacks the header mandoline-alarm: send `none` if the key has no alarm"),
        (Some(value), None) if value == "none" => Ok(RowAlarm::None),
        (Some(value), None) if value == "unknown" => Ok(RowAlarm::Kept),
        (Some(_), _) if !has_alarms => Err(
            "has the header mandoline-alarm, which it lacked at the gate's start: send `none` for each key without an alarm, also for an unknown one",
        ),
        (Some(value), second) => {
            let millis = value.to_str().ok().and_then(|it| it.parse::<f64>().ok());
            let millis = millis.filter(|it| it.is_finite() && second.is_none()).ok_or(
                "has an invalid header mandoline-alarm: send milliseconds since 1970, or `none`",
            )?;
            Ok(RowAlarm::At(LAST_ALARM.min(WallTime::from_millis(millis.ceil() as u64))))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_is_a_time_and_all_else_has_advice() {
        let at = |millis| Ok(RowAlarm::At(WallTime::from_millis(millis)));
        for (values, has_alarms, expected) in [
            (&[][..], false, Ok(RowAlarm::None)),
            (&["none"], false, Ok(RowAlarm::None)),
            (&["none"], true, Ok(RowAlarm::None)),
            (&["unknown"], true, Ok(RowAlarm::Kept)),
            (&["1800000000000"], true, at(1_800_000_000_000)),
            (&["7.2"], true, at(8)),
            (&["-5"], true, at(0)),
            (&["1e300"], true, Ok(RowAlarm::At(LAST_ALARM))),
            (&[], true, Err("lacks")),
            (&["7"], false, Err("at the gate's start")),
            (&["NaN"], true, Err("invalid")),
            (&["Infinity"], true, Err("invalid")),
            (&["tomorrow"], true, Err("invalid")),
            (&["none", "7"], true, Err("invalid")),
        ] {
            let headers = values.iter().map(|it| (ALARM, it.parse().unwrap())).collect();
            match (read_alarm(&headers, has_alarms), expected) {
                (Err(why), Err(advice)) => assert!(why.contains(advice), "{values:?}: {why}"),
                (read, expected) => assert_eq!(read, expected, "{values:?}"),
            }
        }
    }
}
