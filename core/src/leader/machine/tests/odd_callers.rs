//! Odd reports of callers cause no wave of moves.
//!
//! The job has four tasks that count nothing, as behind an agent. Each of two callers has the keys
//! of two tasks, so a wrong count of one caller makes the load look uneven.

use std::sync::Arc;
use std::time::Duration;

use crate::balance::planner::Tuning;
use crate::leader::caller_reports::key_counts::KeyCounts;
use crate::leader::caller_reports::{CallerId, CallerLoad, CallerReport};
use crate::leader::machine::LeaderEvent;
use crate::leader::machine::tests::{Scene, kv};
use crate::model::assignment::Assignment;
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::report::{HOT_MAX, Report};
use crate::model::slice::Slice;
use crate::model::task::SessionId;

const WINDOW: Duration = Duration::from_secs(5);

struct CalledJob {
    scene: Scene,
    /// The keys of each caller. All keys together have 200 requests a second.
    keys: [Vec<Slice>; 2],
}

impl CalledJob {
    /// Starts the job, and lets it settle.
    fn new() -> Self {
        let mut scene = Scene::new();
        let tasks = [1, 2, 3, 4].map(|id| scene.register(id));
        let assignment = &scene.state.jobs[&kv()].assignment;
        let keys = |tasks: &[SessionId]| {
            let slices = tasks.iter().flat_map(|task| assignment.of(*task));
            slices.map(|(slice, _)| slice).collect()
        };
        let mut job = Self { keys: [keys(&tasks[..2]), keys(&tasks[2..])], scene };
        job.run(24, |_, report| vec![report]);
        job
    }

    fn assignment(&self) -> Arc<Assignment> {
        Arc::clone(&self.scene.state.jobs[&kv()].assignment)
    }

    /// Lets windows pass, and returns the share of the keys that moved. `distort` makes the first
    /// caller's reports of a window from the right one.
    fn run(
        &mut self,
        windows: u32,
        distort: impl Fn(u32, CallerReport) -> Vec<CallerReport>,
    ) -> f64 {
        let before = self.scene.state.jobs[&kv()].churn.keys;
        for window in 0..windows {
            let [first, second] = [0, 1].map(|caller| self.report(caller));
            self.pass_window(distort(window, first).into_iter().chain([second]));
        }
        (self.scene.state.jobs[&kv()].churn.keys - before) as f64 / 1e6
    }

    fn report(&self, caller: usize) -> CallerReport {
        let assignment = self.assignment();
        let part = |(slice, _): (Slice, _)| {
            let own = self.keys[caller].iter().filter_map(|keys| keys.overlap(slice));
            let load =
                Load::from_milli(200_000).share(own.map(Slice::width).sum(), Slice::FULL.width());
            CallerLoad { slice, load, failed: Load::ZERO }
        };
        let slices =
            assignment.slices.iter().map(part).filter(|part| part.load > Load::ZERO).collect();
        let empty = KeyCounts::default().report(CallerId(caller as u64), WINDOW, &assignment);
        CallerReport { slices, ..empty }
    }

    fn pass_window(&mut self, reports: impl IntoIterator<Item = CallerReport>) {
        let assignment = self.assignment();
        let scene = &mut self.scene;
        scene.now += WINDOW;
        for session in assignment.tasks.keys().copied() {
            scene.happen(LeaderEvent::Heartbeat { job: kv(), session });
            let slices = assignment.of(session).map(|(slice, _)| (slice, Load::ZERO)).collect();
            let report = Report::new(session, assignment.generation, WINDOW, slices);
            scene.happen(LeaderEvent::Reported { job: kv(), report: report.try_into().unwrap() });
        }
        for report in reports {
            let report = report.try_into().unwrap();
            scene.leader.receive_caller_report(scene.now, &kv(), report).unwrap().unwrap();
        }
        let mut out = Vec::new();
        scene.leader.tick(scene.now, &scene.state, &mut out);
        scene.carry_out(out);
    }
}

#[test]
fn reports_that_come_twice_late_or_from_a_new_process_move_nothing() {
    type Distortion = fn(u32, CallerReport) -> Vec<CallerReport>;
    let cases: [(&str, Distortion); 5] = [
        ("twice", |_, report| vec![report; 2]),
        ("late", |window, report| vec![report; if window % 3 == 2 { 3 } else { 0 }]),
        ("a window of an hour", |_, report| vec![CallerReport { window: WINDOW * 720, ..report }]),
        ("a restart under its name", |window, report| vec![report; usize::from(window > 1)]),
        ("a restart under another", |_, report| {
            vec![CallerReport { caller: CallerId(7), ..report }]
        }),
    ];
    for (case, distort) in cases {
        assert_eq!(CalledJob::new().run(36, distort), 0.0, "{case}");
    }
}

#[test]
fn a_caller_whose_clock_is_slow_looks_like_more_load_and_the_job_settles() {
    let slow_clock = |_, mut report: CallerReport| {
        report.window /= 3;
        report.slices.iter_mut().for_each(|part| part.load = part.load.share(3, 1));
        vec![report]
    };
    let mut job = CalledJob::new();
    let moved = job.run(180, slow_clock);
    assert!(moved < 0.3, "{moved}");
    assert_eq!(job.run(36, slow_clock), 0.0);
}

#[test]
fn thousands_of_hot_groups_make_few_slices_and_few_moves() {
    let mut job = CalledJob::new();
    let before = job.scene.state.jobs[&kv()].churn.keys;
    for window in 0..60_u32 {
        // Forty other groups are hot in each window, each with one request for each of 25 members.
        let mut counts = KeyCounts::default();
        let assignment = job.assignment();
        for member in 0..1_000_u32 {
            let group = window * 40 + member / 25;
            let key = SliceKey::grouped(&group.to_le_bytes(), &member.to_le_bytes());
            counts.add(&assignment, key, Load::from_milli(1_000));
        }
        let reports = [0, 1].map(|caller| job.report(caller));
        let groups = counts.report(CallerId(2), WINDOW, &assignment);
        assert!(groups.hot.iter().any(|hot| hot.is_group));
        job.pass_window(reports.into_iter().chain([groups]));
        assert!(job.assignment().slices.count() <= 4 * Tuning::STANDARD.slices_max as usize);
    }
    let Scene { leader, state, now, .. } = &mut job.scene;
    let round = leader.next_round(*now, state, &kv()).unwrap().round.unwrap();
    assert!(round.hot.len() <= 4 * HOT_MAX, "{}", round.hot.len());
    let moved = state.jobs[&kv()].churn.keys - before;
    assert!(moved < 100_000, "{moved} millionths of the keys");
}

#[test]
fn a_job_that_is_idle_for_a_week_stays_as_it_is() {
    let mut job = CalledJob::new();
    let before = job.assignment().generation;
    for _ in 0..7 * 24 * 720 {
        job.pass_window([]);
    }
    assert_eq!(job.scene.leader.caller_totals(&kv()).unwrap().callers, 0);
    assert_eq!(job.assignment().generation, before);
    assert_eq!(job.run(36, |_, report| vec![report]), 0.0);
}
