//! The load reports of tasks and callers.

use std::time::Duration;

use mandoline_core::leader::caller_reports::{
    CallerId, CallerLoad, CallerReport, CheckedCallerReport,
};
use mandoline_core::model::answers::{Answer, AnswerKind, CallerAnswers};
use mandoline_core::model::key_hash::{KeyText, SliceKey};
use mandoline_core::model::load::Load;
use mandoline_core::model::report::{CheckedReport, HotKey, Report, Size};
use mandoline_core::model::sockets::SocketCount;
use mandoline_core::model::task::SessionId;

use crate::pb;
use crate::task;
use crate::tests::check_round_trip;
use crate::tests::fixtures::{NOW, slice};

fn socket_count() -> SocketCount {
    SocketCount { slice: slice(0, 9), task: SessionId(4), closes_on_move: true, count: 70 }
}

#[test]
fn reports_come_back() {
    let slices = vec![(slice(0, 9), Load::from_milli(1_500)), (slice(10, u64::MAX), Load::ZERO)];
    let window = Duration::from_millis(5_000);
    let hot = [(3, 1_200), (9, 300)];
    let hot = hot.map(|(key, milli)| HotKey::new(SliceKey(key), Load::from_milli(milli)));
    let metrics = vec![Load::from_milli(7), Load::ZERO];
    let sizes = vec![
        Size { slice: slice(0, 4), metrics, move_cost: Some(0) },
        Size { slice: slice(5, 9), metrics: vec![], move_cost: None },
    ];
    let report = Report::new(SessionId(4), NOW, window, slices);
    let texts = vec![(SliceKey(9), KeyText::new(b"user-9"))];
    let sockets = vec![socket_count()];
    let misrouting = vec![[10, 0, 0, 7].into()];
    let report = Report { hot: hot.to_vec(), texts, sizes, sockets, misrouting, ..report };
    let message = pb::Report::from(&report);
    let checked = CheckedReport::try_from(report).unwrap();
    check_round_trip(&checked, message, |message| task::report(SessionId(4), message));
}

#[test]
fn offers_come_back() {
    let part = |first, last, failed| CallerLoad {
        slice: slice(first, last),
        load: Load::from_milli(1_500),
        failed: Load::from_milli(failed),
    };
    let answer = |kind| Answer {
        key: SliceKey(7),
        task: SessionId(3),
        took: Duration::from_micros(9),
        kind,
    };
    let offer = CallerReport {
        caller: CallerId(u64::MAX),
        window: Duration::from_millis(5_000),
        slices: vec![part(0, 9, 0), part(10, u64::MAX, 1_500)],
        hot: vec![
            HotKey::group(SliceKey(7), Load::from_milli(5)),
            HotKey::new(SliceKey(7), Load::from_milli(9)),
        ],
        texts: vec![(SliceKey(7), KeyText::new(b"user-7"))],
        avoided: vec![SessionId(3), SessionId(8)],
        sockets: vec![socket_count()],
        lacks_outcomes: true,
        answers: CallerAnswers::new(
            [AnswerKind::Timed, AnswerKind::Untimed, AnswerKind::Failed].map(answer),
            70,
        ),
    };
    let job: mandoline_core::model::name::JobName = "kv".parse().unwrap();
    let message = task::caller_report_message(&job, &offer);
    let checked = CheckedCallerReport::try_from(offer).unwrap();
    check_round_trip(&(job, checked), message, task::caller_report);
}

#[test]
fn offers_that_make_no_sense_are_named() {
    let offer = |job: &str, load: f64, failed: f64, window_ms: u64| {
        let slices = vec![pb::SliceOffer { slice: Some(slice(0, 9).into()), load, failed }];
        let job = job.to_owned();
        let offer = pb::Offer { job, caller: 1, window_ms, slices, ..Default::default() };
        task::caller_report(offer).map_err(|error| error.to_string())
    };
    assert!(offer("kv", 2.0, 1.0, 1_000).is_ok());
    let cases = [
        (offer("a/b", 2.0, 1.0, 1_000), "the name \"a/b\" has '/'"),
        (offer("kv", f64::NAN, 1.0, 1_000), "slices[0].load: NaN is no load"),
        (offer("kv", 2.0, f64::INFINITY, 1_000), "slices[0].failed: inf is no load"),
        (offer("kv", 2.0, 3.0, 1_000), "failed than was offered"),
        (offer("kv", 2.0, 1.0, 0), "window is 0ns"),
    ];
    for (found, message) in cases {
        let error = found.unwrap_err();
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn loads_that_are_no_numbers_are_refused() {
    let report = |load: f64, window_ms: u64| {
        let slices = vec![pb::SliceLoad { slice: Some(slice(0, 9).into()), load }];
        let generation = Some(NOW.into());
        let report = pb::Report { generation, window_ms, slices, ..pb::Report::default() };
        task::report(SessionId(1), report)
    };
    assert!(report(1.5, 1_000).is_ok());
    for bad in [f64::NAN, f64::INFINITY, -1.0, 1e300] {
        let error = report(bad, 1_000).unwrap_err();
        assert_eq!(error.field, "slices[0].load", "{error}");
    }
    assert_eq!(report(1.0, 0).unwrap_err().field, "report");
}

#[test]
fn hot_keys_and_sizes_that_make_no_sense_are_named() {
    let report = |hot: &[(u64, f64)], metrics: Vec<f64>| {
        let slice: pb::Slice = slice(0, 9).into();
        let report = pb::Report {
            generation: Some(NOW.into()),
            window_ms: 1_000,
            slices: vec![pb::SliceLoad { slice: Some(slice), load: 5.0 }],
            hot: hot
                .iter()
                .map(|&(key, load)| pb::HotKey { key, load, ..Default::default() })
                .collect(),
            sizes: vec![pb::Size { slice: Some(slice), metrics, move_cost: None }],
            ..pb::Report::default()
        };
        task::report(SessionId(1), report).map_err(|error| error.to_string())
    };
    assert!(report(&[(1, 1.0), (9, 4.0)], vec![1.0]).is_ok());
    type Case<'a> = (&'a [(u64, f64)], Vec<f64>, &'a str);
    let cases: [Case<'_>; 6] = [
        (&[(1, f64::NAN)], vec![], "hot[0].load: NaN is no load"),
        (&[(1, 1.0), (2, 1e300)], vec![], "hot[1].load: "),
        (&[(2, 1.0), (1, 1.0)], vec![], "hot keys are out of order or come twice at"),
        (&[(10, 1.0)], vec![], "lies in none of its slices"),
        (&[], vec![-1.0], "sizes[0].metrics[0]: -1 is no load"),
        (&[], vec![1.0; 9], "has 9 metrics"),
    ];
    for (hot, metrics, message) in cases {
        let error = report(hot, metrics).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
    let many: Vec<(u64, f64)> = (0..257).map(|_| (1, 1.0)).collect();
    assert!(report(&many, vec![]).unwrap_err().contains("names 257 hot keys"));
}
