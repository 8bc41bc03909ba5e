//! Load reports of tasks, and how far the leader trusts them.

use super::*;
use crate::leader::caller_reports::{CallerId, CallerLoad, CallerReport};
use crate::model::key_hash::{KeyText, SliceKey};
use crate::model::report::HotKey;

impl Scene {
    /// Lets a minute pass. Each task reports the load that `load` gives for its slices.
    fn minute(&mut self, load: impl Fn(SessionId, Slice) -> u64) {
        for _ in 0..60 {
            self.now += Duration::from_secs(1);
            let assignment = Arc::clone(&self.state.jobs[&kv()].assignment);
            for session in assignment.tasks.keys().copied() {
                let slices = assignment.of(session).map(|(slice, _)| slice);
                let slices = slices.map(|s| (s, Load::from_milli(load(session, s)))).collect();
                let window = Duration::from_secs(1);
                let report = Report::new(session, assignment.generation, window, slices);
                self.happen(LeaderEvent::Heartbeat { job: kv(), session });
                let report = report.try_into().unwrap();
                self.happen(LeaderEvent::Reported { job: kv(), report });
            }
            let mut out = Vec::new();
            self.leader.tick(self.now, &self.state, &mut out);
            self.carry_out(out);
        }
    }
}

#[test]
fn a_task_that_reports_far_too_much_keeps_its_part_of_the_keys_and_is_named() {
    let mut scene = Scene::new();
    let honest = scene.register(1);
    let odd = scene.register(2);
    scene.minute(|session, slice| if session == odd { 1_000_000_000_000 } else { even(slice) });
    for session in [honest, odd] {
        assert!((0.4..0.6).contains(&scene.keys_of(session)), "{}", scene.keys_of(session));
    }
    assert_eq!(scene.leader.caller_totals(&kv()).unwrap().suspects, BTreeSet::from([odd]));
    scene.minute(|_, slice| even(slice));
    assert!(
        scene.leader.caller_totals(&kv()).unwrap().suspects.is_empty(),
        "it has come to its senses"
    );
}

#[test]
fn moves_to_a_task_that_has_left_are_not_recent() {
    let mut scene = Scene::new();
    let [.., last] = [1, 2, 3].map(|id| scene.register(id));
    scene.minute(|_, slice| even(slice));
    let end = Command::EndSession { job: kv(), session: last, reason: EndReason::Left };
    scene.propose(end);
    scene.minute(|_, slice| even(slice));
    let now = scene.now;
    scene.leader.balance_now(now, &kv());
    let round = scene.leader.next_round(now, &scene.state, &kv()).unwrap().round.unwrap();
    assert_eq!(round.ongoing.recent_moves, []);
}

#[test]
fn an_excess_moves_slices_only_if_it_lasts_for_four_rounds() {
    let moves = |seconds| {
        let mut scene = Scene::new();
        let [hot, _] = [1, 2].map(|id| scene.register(id));
        let moves = |scene: &Scene| scene.state.jobs[&kv()].churn.moves;
        let spike: Vec<Slice> = scene.state.jobs[&kv()].assignment.of(hot).map(|it| it.0).collect();
        scene.minute(|_, slice| even(slice));
        let before = moves(&scene);
        scene.pass(seconds, &[], |slice| even(slice) * if spike.contains(&slice) { 5 } else { 1 });
        scene.minute(|_, slice| even(slice));
        moves(&scene) - before
    };
    assert_eq!(moves(20), 0);
    assert!(moves(50) > 0);
}

#[test]
fn a_skewed_job_moves_nothing_while_it_is_idle_and_when_it_wakes_up() {
    let mut scene = Scene::new();
    let sessions = [1, 2, 3, 4].map(|id| scene.register(id));
    let hot = scene.state.jobs[&kv()].assignment.of(sessions[0]).next().unwrap().0;
    let skewed = |slice: Slice| even(slice) * if slice.overlap(hot).is_some() { 30 } else { 1 };
    scene.pass(300, &[], skewed);
    let keys = |scene: &Scene| sessions.map(|session| scene.keys_of(session));
    let before = keys(&scene);
    assert!(before[0] < 0.2 || before.iter().any(|keys| *keys > 0.3), "{before:?}");
    scene.pass(3_600, &[], |_| 0);
    assert_eq!(keys(&scene), before);
    scene.pass(120, &[], skewed);
    assert_eq!(keys(&scene), before);
}

#[test]
fn the_loads_of_a_job_are_stored_as_soon_as_there_are_any() {
    let mut scene = Scene::new();
    scene.register(1);
    let stored = |scene: &Scene| -> Load {
        scene.state.jobs[&kv()].assignment.slices.iter().map(|(_, known)| known.load).sum()
    };
    scene.pass(30, &[], |_| 0);
    assert_eq!(stored(&scene), Load::ZERO);
    scene.pass(21, &[], even);
    assert!(stored(&scene) > Load::ZERO, "people look at them");
}

#[test]
fn the_hottest_keys_of_a_job_are_known_with_their_tasks() {
    let mut scene = Scene::new();
    let one = scene.register(1);
    let two = scene.register(2);
    let key = scene.state.jobs[&kv()].assignment.of(two).next().unwrap().0.first();
    let (busiest, _) = scene.leader.hottest(&scene.state, &kv(), 5);
    assert!(busiest.is_empty(), "nobody has said anything");
    scene.pass(12, &[], even);
    let (busiest, total) = scene.leader.hottest(&scene.state, &kv(), 5);
    assert!(
        busiest.len() == 5 && busiest.iter().all(|hot| hot.slice.width() > 1 && hot.load < total)
    );
    // The load ends. The slices show the forecast, which falls more slowly, so their total must
    // come from it, too.
    scene.pass(1, &[], |_| 1);
    let (all, total) = scene.leader.hottest(&scene.state, &kv(), usize::MAX);
    assert_eq!(all.iter().map(|hot| hot.load).sum::<Load>(), total);
    let assignment = Arc::clone(&scene.state.jobs[&kv()].assignment);
    let slices = assignment.of(two).map(|(slice, _)| (slice, Load::from_milli(9_000))).collect();
    let hot = HotKey::new(key, Load::from_milli(8_000));
    let report = Report::new(two, assignment.generation, Duration::from_secs(5), slices);
    let report = Report { hot: vec![hot], ..report };
    scene.happen(LeaderEvent::Reported { job: kv(), report: report.try_into().unwrap() });
    let (hottest, _) = scene.leader.hottest(&scene.state, &kv(), 5);
    let found: Vec<_> = hottest.iter().map(|hot| (hot.slice.first(), &hot.tasks[..])).collect();
    assert_eq!(found, [(key, &[two][..])]);
    assert!(one < two);
}

#[test]
fn hot_keys_and_their_total_come_from_the_same_reports() {
    let mut scene = Scene::new();
    let task = scene.register(1);
    let window = Duration::from_secs(5);
    let hot = |key, milli| vec![HotKey::new(SliceKey(key), Load::from_milli(milli))];
    let texts = |key| vec![(SliceKey(key), KeyText::new(b"text"))];
    // The load of each key and whether its text is private, and the total.
    let shown = |scene: &Scene, limit| {
        let (keys, total) = scene.leader.hottest(&scene.state, &kv(), limit);
        let keys = keys.into_iter().map(|hot| (hot.load.milli(), hot.text.unwrap().is_private()));
        (keys.collect::<Vec<_>>(), total.milli())
    };
    let load = Load::from_milli(1_000);
    let offer = CallerReport {
        slices: vec![CallerLoad { slice: Slice::FULL, load, failed: Load::ZERO }],
        hot: hot(1, 800),
        texts: texts(1),
        ..CallerReport::empty(CallerId(1), window)
    };
    let offer = offer.try_into().unwrap();
    scene.leader.receive_caller_report(scene.now, &kv(), offer).unwrap().unwrap();
    assert_eq!(shown(&scene, 5), (vec![(800, true)], 1_000), "no round has seen the report");

    // Another key was hot in the task's window.
    let assignment = Arc::clone(&scene.state.jobs[&kv()].assignment);
    let slices = vec![(assignment.get(SliceKey(2)).0, load)];
    let report = Report::new(task, assignment.generation, window, slices);
    let report = Report { hot: hot(2, 700), texts: texts(2), ..report };
    scene.happen(LeaderEvent::Reported { job: kv(), report: report.try_into().unwrap() });
    assert_eq!(shown(&scene, 5), (vec![(800, true), (700, false)], 1_500));
    assert_eq!(shown(&scene, 1), (vec![(800, true)], 1_500));
}
