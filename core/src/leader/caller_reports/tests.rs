//! Callers' reports beside those of tasks, on small assignments.

use std::sync::Arc;

use super::*;
use crate::model::assignment::{Replica, Replicas, SliceAssignment};
use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::report::{HOT_MAX, Report};
use crate::model::slice_map::SliceMap;
use crate::model::task::{Task, TaskInfo};

const FIVE: Duration = Duration::from_secs(5);

fn slice(first: u64, last: u64) -> Slice {
    Slice::new(SliceKey(first), SliceKey(last)).unwrap()
}

fn units(units: u64) -> Load {
    Load::from_milli(units * 1_000)
}

/// An assignment with slices of a hundred keys. The n-th belongs to session n+1, and the last one
/// reaches to the end.
fn assignment(slices: u64) -> Assignment {
    let run = |nth: u64| {
        let replica = Replica { session: SessionId(nth + 1), since: Generation::ZERO };
        let replicas = Replicas::One(replica);
        (SliceKey(nth * 100), SliceAssignment { replicas, ..SliceAssignment::default() })
    };
    let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
    assignment.slices = SliceMap::from_runs((0..slices).map(run).collect()).unwrap();
    assignment
}

/// The tasks' reports of served load.
fn table(assignment: &Assignment, served: &[u64]) -> LoadTable {
    let mut table = LoadTable::default();
    for ((slice, assigned), served) in assignment.slices.iter().zip(served) {
        let session = assigned.replicas.as_slice()[0].session;
        let slices = vec![(slice, units(*served))];
        let report = Report::new(session, Generation::ZERO, FIVE, slices);
        table.receive(report.try_into().unwrap());
    }
    table
}

fn receive(offers: &mut CallerReports, offer: CallerReport) -> Result<(), CallerLimitError> {
    offers.receive(Time::ZERO, offer.try_into().unwrap())
}

fn offer(caller: u64, slices: &[(Slice, u64)]) -> CallerReport {
    let part =
        |&(slice, load): &(Slice, u64)| CallerLoad { slice, load: units(load), failed: Load::ZERO };
    let slices = slices.iter().map(part).collect();
    CallerReport {
        texts: vec![],
        caller: CallerId(caller),
        window: FIVE,
        slices,
        hot: vec![],
        avoided: vec![],
        lacks_outcomes: false,
        answers: CallerAnswers::EMPTY,
        sockets: Vec::new(),
    }
}

/// Returns the load of each slice after the callers' reports were considered.
fn weighed(assignment: &Assignment, table: &mut LoadTable, offers: &mut CallerReports) -> Vec<u64> {
    offers.weigh(Time::ZERO, assignment, table);
    let of = |(slice, assigned): (Slice, &SliceAssignment)| {
        let session = assigned.replicas.as_slice()[0].session;
        table.measured(session, Generation::ZERO, slice).map_or(0, |(_, load)| load.milli() / 1_000)
    };
    assignment.slices.iter().map(of).collect()
}

fn offered(assignment: &Assignment, loads: &[u64]) -> CallerReports {
    let mut offers = CallerReports::default();
    let slices: Vec<(Slice, u64)> =
        assignment.slices.iter().zip(loads).map(|((slice, _), load)| (slice, *load)).collect();
    receive(&mut offers, offer(1, &slices)).unwrap();
    offers
}

#[test]
fn a_task_that_cannot_keep_up_has_the_load_that_it_was_offered() {
    let assignment = assignment(4);
    let mut served = table(&assignment, &[100, 100, 100, 100]);
    let mut offers = offered(&assignment, &[101, 90, 400, 99]);
    assert_eq!(weighed(&assignment, &mut served, &mut offers), [100, 100, 400, 100]);
    assert_eq!(served.offered(slice(200, 299)), Some(units(400)));
    assert_eq!(served.offered(slice(200, 250)), None);
    let totals = &offers.totals;
    assert_eq!((totals.callers, totals.load, totals.suspects.len()), (1, units(690), 0));
    served = LoadTable::default();
    assert_eq!(served.offered(slice(200, 299)), None, "weighed anew for each round");
}

#[test]
fn what_several_callers_offer_adds_up() {
    let assignment = assignment(2);
    let mut served = table(&assignment, &[100, 100]);
    let mut offers = offered(&assignment, &[60, 100]);
    receive(&mut offers, offer(2, &[(slice(0, 49), 40), (slice(50, 99), 70)])).unwrap();
    receive(&mut offers, offer(2, &[(slice(0, 49), 120), (slice(50, 99), 70)])).unwrap();
    assert_eq!(weighed(&assignment, &mut served, &mut offers), [210, 100]);
}

/// A report on the only slice: when it comes and its window, both in seconds, and its requests.
type TimedCount = (u64, u64, u64);

/// Returns the offered load in thousandths, in rounds that end after 10 and 20 s.
fn offered_in_two_rounds(reports: &[TimedCount]) -> [u64; 2] {
    let at = |second: u64| Time::from_millis(second * 1_000);
    let mut offers = CallerReports::default();
    [10, 20].map(|end| {
        for (second, window, count) in reports.iter().filter(|it| (end - 10..end).contains(&it.0)) {
            let load = Load::from_milli(count * 1_000 / window);
            let part =
                (*count > 0).then_some(CallerLoad { slice: Slice::FULL, load, failed: load });
            let window = Duration::from_secs(*window);
            let slices = part.into_iter().collect();
            let report = CallerReport { window, slices, ..offer(1, &[]) };
            offers.receive(at(*second), report.try_into().unwrap()).unwrap();
        }
        offers.weigh(at(end), &assignment(1), &mut LoadTable::default());
        offers.totals.load.milli()
    })
}

#[test]
fn all_reports_of_a_round_count_by_the_time_that_they_cover() {
    let cases: [(&str, &[TimedCount], [u64; 2]); 7] = [
        ("a burst", &[(2, 5, 100), (7, 5, 0), (12, 5, 0), (17, 5, 100)], [10_000, 10_000]),
        ("one comes twice", &[(2, 5, 50), (2, 5, 50), (7, 5, 50), (12, 5, 50)], [10_000, 10_000]),
        ("one is late", &[(2, 5, 50), (11, 5, 50), (12, 5, 50), (17, 5, 50)], [10_000, 10_000]),
        ("an hour's window", &[(2, 3_600, 36_000)], [10_000, 10_000]),
        ("no reports while idle", &[(1, 1, 4), (5, 1, 5)], [1_000, 0]),
        ("an idle clerk's long window", &[(2, 5, 100), (7, 60, 0)], [10_000, 0]),
        ("the clerk wakes up", &[(1, 60, 0), (12, 60, 0), (17, 5, 100)], [0, 10_000]),
    ];
    for (what, reports, expected) in cases {
        assert_eq!(offered_in_two_rounds(reports), expected, "{what}");
    }
}

#[test]
fn the_sum_of_a_round_has_a_bound() {
    let mut offers = CallerReports::default();
    for report in 0..400 {
        let key = |nth: u64| report * CALLER_SLICES_MAX as u64 + nth;
        let keys = || (0..CALLER_SLICES_MAX as u64).map(key);
        let slices: Vec<(Slice, u64)> = keys().map(|key| (slice(key, key), 1)).collect();
        let hot = keys().take(HOT_MAX).map(|key| HotKey::new(SliceKey(key), units(1)));
        let report = CallerReport { hot: hot.collect(), ..offer(report / 4, &slices) };
        receive(&mut offers, report).unwrap();
    }
    assert!((SLICES_MAX - CALLER_SLICES_MAX..=SLICES_MAX).contains(&offers.summed_slices));
    let sums = offers.end_round(Time::ZERO);
    assert!(sums.iter().all(|sum| sum.hot.len() == HOT_MAX));
}

#[test]
fn tasks_that_count_something_else_are_taken_at_their_word() {
    let assignment = assignment(3);
    for served in [[10, 10, 10], [3_000, 2_000, 9_000]] {
        let mut table = table(&assignment, &served);
        let mut offers = offered(&assignment, &[100, 400, 100]);
        assert_eq!(weighed(&assignment, &mut table, &mut offers), served);
    }
}

#[test]
fn where_no_task_counts_what_callers_offered_is_the_load() {
    let assignment = assignment(4);
    let mut table = table(&assignment, &[0, 0, 0, 0]);
    // The last one is small enough to be chance, if a task had reported another value.
    let mut offers = offered(&assignment, &[100, 400, 0, 1]);
    assert_eq!(weighed(&assignment, &mut table, &mut offers), [100, 400, 0, 1]);
    let mut few = offered(&assignment, &[1, 0, 0, 0]);
    assert_eq!(weighed(&assignment, &mut table, &mut few), [1, 0, 0, 0], "five requests count");
}

#[test]
fn with_few_requests_only_silent_tasks_go_by_their_callers() {
    let assignment = assignment(3);
    // The first task counts bytes.
    let mut table = table(&assignment, &[5_000, 0, 0]);
    let mut offers = offered(&assignment, &[1, 2, 0]);
    assert_eq!(weighed(&assignment, &mut table, &mut offers), [5_000, 2, 0]);
    assert_eq!(offers.totals.suspects.len(), 0);
}

#[test]
fn tasks_that_count_stand_beside_some_that_do_not() {
    let assignment = assignment(4);
    let mut table = table(&assignment, &[100, 0, 0, 0]);
    let mut offers = offered(&assignment, &[100, 400, 300, 2]);
    assert_eq!(weighed(&assignment, &mut table, &mut offers), [100, 400, 300, 2]);
    assert_eq!(offers.totals.suspects.len(), 0, "who counts is no liar");
}

#[test]
fn a_silent_tasks_slice_that_callers_knew_as_part_of_another_is_not_taken_for_idle() {
    let assignment = assignment(4);
    let mut table = table(&assignment, &[0, 0, 0, 0]);
    let mut offers = CallerReports::default();
    let spoken = [(slice(0, 99), 100), (slice(100, 199), 50), (slice(200, 399), 900)];
    receive(&mut offers, offer(1, &spoken)).unwrap();
    offers.weigh(Time::ZERO, &assignment, &mut table);
    let load = |nth: u64| {
        let first = nth * 100;
        let last = nth * 100 + 99;
        table.measured(SessionId(nth + 1), Generation::ZERO, slice(first, last))
    };
    assert_eq!(load(1), Some((FIVE, units(50))));
    assert_eq!(load(2), None, "its last known load stands");
}

#[test]
fn a_word_on_a_wider_slice_raises_nothing() {
    let assignment = assignment(4);
    let mut table = table(&assignment, &[100, 100, 100, 100]);
    let mut offers = CallerReports::default();
    let spoken = [(slice(0, 99), 100), (slice(100, 299), 900), (slice(300, 399), 100)];
    receive(&mut offers, offer(1, &spoken)).unwrap();
    assert_eq!(weighed(&assignment, &mut table, &mut offers), [100, 100, 100, 100]);
}

#[test]
fn a_task_that_lies_is_believed_as_far_as_its_callers_bear_it_out() {
    let assignment = assignment(4);
    let mut served = table(&assignment, &[100, 1_000_000_000, 100, 100]);
    let mut offers = offered(&assignment, &[100, 120, 100, 100]);
    assert_eq!(weighed(&assignment, &mut served, &mut offers), [100, 120, 100, 100]);
    assert_eq!(offers.totals.suspects, BTreeSet::from([SessionId(2)]));
    // Without callers nothing contradicts the report.
    let mut served = table(&assignment, &[100, 1_000_000_000, 100, 100]);
    let alone = weighed(&assignment, &mut served, &mut CallerReports::default());
    assert_eq!(alone, [100, 1_000_000_000, 100, 100]);
}

#[test]
fn a_lie_on_a_slice_that_nobody_spoke_of_is_no_measurement() {
    let assignment = assignment(4);
    let mut table = table(&assignment, &[100, 1_000_000, 100, 100]);
    let extra = Report::new(
        SessionId(2),
        Generation::ZERO,
        FIVE,
        vec![(slice(100, 199), units(1_000_000)), (slice(500, 599), units(7))],
    );
    table.receive(extra.try_into().unwrap());
    let mut offers = offered(&assignment, &[100, 100, 100, 100]);
    offers.weigh(Time::ZERO, &assignment, &mut table);
    assert_eq!(table.measured(SessionId(2), Generation::ZERO, slice(500, 599)), None);
}

#[test]
fn a_task_that_says_nothing_has_what_it_was_offered() {
    let assignment = assignment(3);
    let mut table = table(&assignment, &[100, 100]);
    let mut offers = offered(&assignment, &[100, 100, 70]);
    assert_eq!(weighed(&assignment, &mut table, &mut offers), [100, 100, 70]);
    let mut offers = offered(&assignment, &[100, 100, 0]);
    offers.weigh(Time::ZERO, &assignment, &mut table);
    assert_eq!(table.measured(SessionId(3), Generation::ZERO, slice(200, u64::MAX)), None);
}

#[test]
fn tasks_that_callers_avoid_are_named_and_nothing_else_is_done() {
    let mut assignment = assignment(3);
    for id in 1..=3 {
        let info = TaskInfo::new(format!("t{id}").parse().unwrap(), id, "h:1".parse().unwrap());
        assignment.tasks.insert(SessionId(id), Arc::new(Task::new(SessionId(id), info)));
    }
    let mut table = table(&assignment, &[100, 100, 100]);
    let before = table.clone();
    let mut offers = CallerReports::default();
    for (caller, avoided) in [(1, vec![2]), (2, vec![2, 3]), (3, vec![]), (4, vec![99])] {
        let avoided = avoided.into_iter().map(SessionId).collect();
        receive(&mut offers, CallerReport { avoided, ..offer(caller, &[]) }).unwrap();
    }
    offers.weigh(Time::ZERO, &assignment, &mut table);
    // The task that has left is not listed.
    assert_eq!(offers.totals.outliers, [(SessionId(2), 2), (SessionId(3), 1)].into());
    assert_eq!(table.served(&assignment), before.served(&assignment));
    // Callers that do not mention a task any longer do not avoid it.
    offers.weigh(Time::ZERO + FIVE * 3, &assignment, &mut table);
    assert!(offers.totals.outliers.is_empty());
}

#[test]
fn hot_keys_have_the_greater_load() {
    let hot = |key, load| HotKey::new(SliceKey(key), units(load));
    let assignment = assignment(2);
    let mut table = table(&assignment, &[100, 100]);
    let slices = vec![(slice(0, 99), units(100))];
    let report = Report::new(SessionId(1), Generation::ZERO, FIVE, slices);
    let report = Report { hot: vec![hot(3, 60), hot(5, 30)], ..report };
    table.receive(report.try_into().unwrap());
    let mut offers = offered(&assignment, &[40, 50]);
    for caller in 2..4 {
        let offer = CallerReport {
            hot: vec![hot(3, 20), hot(101, 9)],
            ..offer(caller, &[(slice(0, 9), 30), (slice(100, 109), 25)])
        };
        receive(&mut offers, offer).unwrap();
    }
    offers.weigh(Time::ZERO, &assignment, &mut table);
    // The first of two reports named no hot keys, so 60 and 30 count half.
    assert_eq!(table.hot_keys(), [hot(3, 40), hot(5, 15), hot(101, 18)]);
}

#[test]
fn callers_that_fall_silent_are_forgotten() {
    let assignment = assignment(2);
    let mut offers = offered(&assignment, &[100, 100]);
    offers.weigh(Time::ZERO + FIVE * 2, &assignment, &mut LoadTable::default());
    assert_eq!(offers.totals.callers, 1);
    offers.weigh(Time::ZERO + FIVE * 3, &assignment, &mut LoadTable::default());
    assert_eq!((&offers.totals, offers.slices), (&CallerTotals::default(), 0));
}

#[test]
fn callers_say_of_whom_they_are_served() {
    let mut assignment = assignment(5);
    let offer = |caller, parts: &[(u64, u64, u64)]| {
        let part = |&(nth, load, failed): &(u64, u64, u64)| CallerLoad {
            slice: slice(nth * 100, nth * 100 + 99),
            load: units(load),
            failed: units(failed),
        };
        let slices = parts.iter().map(part).collect();
        let hot = vec![];
        let avoided = vec![];
        CallerReport {
            texts: vec![],
            caller: CallerId(caller),
            window: FIVE,
            slices,
            hot,
            avoided,
            lacks_outcomes: false,
            answers: CallerAnswers::EMPTY,
            sockets: Vec::new(),
        }
    };
    let mut offers = CallerReports::default();
    receive(&mut offers, offer(1, &[(0, 10, 10), (1, 10, 8), (3, 10, 10)])).unwrap();
    receive(&mut offers, offer(2, &[(0, 10, 9), (1, 10, 10), (2, 3, 3)])).unwrap();
    // A report without outcomes neither outweighs failures nor makes a verdict of its own.
    let blind = CallerReport { lacks_outcomes: true, ..offer(3, &[(0, 99, 0), (2, 99, 0)]) };
    receive(&mut offers, blind).unwrap();
    let of: BTreeSet<SessionId> = [1, 2, 3].map(SessionId).into();
    let expected = BTreeMap::from([
        (SessionId(1), CallerVerdict::Failing),
        (SessionId(2), CallerVerdict::Served),
    ]);
    assert_eq!(offers.verdicts(Time::ZERO, &assignment, &of), expected, "of 15 requests nothing");
    assert_eq!(offers.verdicts(Time::ZERO + FIVE * 3, &assignment, &of), BTreeMap::new());
    // If another task serves the slice too, the failures cannot be attributed.
    let both =
        [1, 5].map(|session| Replica { session: SessionId(session), since: Generation::ZERO });
    let both =
        SliceAssignment { replicas: both.into_iter().collect(), ..SliceAssignment::default() };
    assignment.slices.set(slice(0, 99), both);
    assert_eq!(offers.verdicts(Time::ZERO, &assignment, &of).get(&SessionId(1)), None);
}

#[test]
fn offers_that_make_no_sense_are_refused_by_name() {
    let good = offer(1, &[(slice(0, 9), 5), (slice(10, 19), 5)]);
    assert!(CheckedCallerReport::try_from(good.clone()).is_ok());
    let check = |offer: CallerReport, error: CallerReportError| {
        assert_eq!(CheckedCallerReport::try_from(offer), Err(error));
    };
    let never = Duration::ZERO;
    check(CallerReport { window: never, ..good.clone() }, ReportError::Window(never).into());
    let overlap = offer(1, &[(slice(0, 9), 5), (slice(9, 19), 5)]);
    check(overlap, ReportError::Order(slice(9, 19)).into());
    let many: Vec<(Slice, u64)> =
        (0..=CALLER_SLICES_MAX as u64).map(|n| (slice(n, n), 1)).collect();
    check(offer(1, &many), CallerReportError::Many(CALLER_SLICES_MAX + 1));
    let mut failed = good.clone();
    failed.slices[1].failed = units(6);
    check(failed, CallerReportError::Failed(slice(10, 19)));
    let hot = |key| HotKey::new(SliceKey(key), Load::ZERO);
    check(
        CallerReport { hot: vec![hot(2), hot(1)], ..good.clone() },
        ReportError::HotOrder(SliceKey(1)).into(),
    );
    let many = vec![hot(1); HOT_MAX + 1];
    check(CallerReport { hot: many, ..good.clone() }, ReportError::ManyHot(HOT_MAX + 1).into());
    let avoided = vec![SessionId(2), SessionId(2)];
    check(CallerReport { avoided, ..good.clone() }, CallerReportError::Avoided(2));
    let avoided: Vec<_> = (0..=AVOIDED_MAX as u64).map(SessionId).collect();
    check(CallerReport { avoided, ..good }, CallerReportError::Avoided(AVOIDED_MAX + 1));
}

#[test]
fn callers_and_what_they_report_have_a_bound() {
    let mut offers = CallerReports::default();
    for caller in 0..CALLERS_MAX as u64 {
        receive(&mut offers, offer(caller, &[])).unwrap();
    }
    let one_more = offer(u64::MAX, &[]);
    assert_eq!(receive(&mut offers, one_more), Err(CallerLimitError::Callers));
    assert_eq!(receive(&mut offers, offer(7, &[])), Ok(()), "known already");
    let many: Vec<(Slice, u64)> = (0..CALLER_SLICES_MAX as u64).map(|n| (slice(n, n), 1)).collect();
    let refused = (0..400).find_map(|caller| receive(&mut offers, offer(caller, &many)).err());
    assert_eq!(refused, Some(CallerLimitError::Slices));
}
