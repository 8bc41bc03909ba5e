//! Flags, and the pause reports of proxies.

use mandoline_core::leader::caller_reports::CallerId;
use mandoline_core::proxies::pause_flags::{
    Flags, HOST_MAX_BYTES, METHOD_MAX_BYTES, METHODS_MAX, PATH_MAX_BYTES, PAUSES_MAX, Pause,
    PauseCounts, PauseId, PausePhase, PauseReport, WHY_MAX_BYTES,
};

use crate::error::decode;
use crate::flags::{self, encode_flags};
use crate::pb;
use crate::tests::check_round_trip;
use crate::tests::fixtures::{NOW, flags, order};

#[test]
fn flags_come_back() {
    check_round_trip(&flags(), pb::Flags::from(&flags()), Flags::try_from);
    assert_eq!(decode::<pb::Flags>(encode_flags(&flags()), "").unwrap(), (&flags()).into());
}

#[test]
fn as_many_pauses_as_there_may_be_fit_a_message_with_room_to_spare() {
    let long = |max: usize| "x".repeat(max);
    let mut order = order();
    order.scope.path = Some(format!("/{}", long(PATH_MAX_BYTES - 1)).into());
    order.scope.host = Some(long(HOST_MAX_BYTES).into());
    order.scope.job = Some(long(63).parse().unwrap());
    order.scope.methods = vec![long(METHOD_MAX_BYTES).into(); METHODS_MAX];
    order.why = long(WHY_MAX_BYTES).into();
    let pause = |id| {
        let id = PauseId(u64::MAX - id);
        (id, Pause { id, order: order.clone(), phase: PausePhase::Holding })
    };
    let flags = Flags { version: NOW, pauses: (0..PAUSES_MAX as u64).map(pause).collect() };
    let message = encode_flags(&flags);
    // gRPC accepts 4 MiB by default.
    assert!(message.len() < 3 << 20, "{}", message.len());
    assert_eq!(Flags::try_from(decode::<pb::Flags>(message, "").unwrap()), Ok(flags));
}

#[test]
fn flags_that_make_no_sense_are_refused_by_name() {
    type Corrupt = fn(&mut pb::Flags);
    let cases: [(Corrupt, &str); 9] = [
        (|m| m.version = None, "version: is missing"),
        (|m| m.pauses.swap(0, 1), "pauses: p3 is out of order"),
        (|m| m.pauses[0].id = 0, "pauses[0].id: is zero"),
        (|m| m.pauses[0].order = None, "pauses[0].order: is missing"),
        (
            |m| m.pauses[1].order.as_mut().unwrap().lasts_ms = 0,
            "pauses[1].order.pause: the pause lasts 0ns",
        ),
        (|m| m.pauses[1].order.as_mut().unwrap().at_end = 9, "pauses[1].order.at_end: is unknown"),
        (|m| m.pauses[1].order.as_mut().unwrap().scope = None, "pauses[1].order.scope: is missing"),
        (
            |m| m.pauses[1].order.as_mut().unwrap().scope = Some(pb::Scope::default()),
            "pauses[1].order.pause: the pause does not say which requests to hold",
        ),
        (
            |m| {
                let order = m.pauses[0].order.as_mut().unwrap();
                let slice = order.scope.as_mut().unwrap().slice.as_mut().unwrap();
                slice.first = 9;
                slice.last = 5;
            },
            "pauses[0].order.scope.",
        ),
    ];
    for (corrupt, message) in cases {
        let mut flags = pb::Flags::from(&flags());
        corrupt(&mut flags);
        let error = Flags::try_from(flags).unwrap_err().to_string();
        assert!(error.starts_with(message), "{error}");
    }
}

#[test]
fn what_proxies_say_comes_back() {
    let counts =
        [(2, 7), (9, 0)].map(|(id, n)| (PauseId(id), PauseCounts { in_flight: n, held: n + 1 }));
    let report = PauseReport { version: NOW, counts: counts.into() };
    let proxy = CallerId(5);
    let message = flags::pause_report_message(proxy, Some(&report));
    let mut odd = message.clone();
    odd.counts.swap(0, 1);
    assert_eq!(flags::pause_report(odd).unwrap_err().to_string(), "counts: p2 is out of order");
    check_round_trip(&(proxy, Some(report)), message, flags::pause_report);
    assert_eq!(flags::pause_report(flags::pause_report_message(proxy, None)), Ok((proxy, None)));
}
