//! A task runs a new server beside its old one, and its slices pass between their sessions.

use super::exclusive_job::{Stage, spec};
use super::*;
use crate::balance::forecast::Forecast;
use crate::balance::sizes::Sizes;
use crate::leader::health::{Health, HealthReport};
use crate::leader::hints::{HintKind, HintTracker};
use crate::leader::performance::PerformanceMonitor;
use crate::log::command::ClusterId;
use crate::log::feature::Feature;
use crate::model::abilities::Abilities;
use crate::model::consent::OwnerAnswer;
use crate::model::reload::SIBLINGS_MAX;
use crate::model::task::{SecretDigest, TaskPhase};

const OLD: SessionId = SessionId(1);
const OTHER: SessionId = SessionId(2);

/// Returns a job with three gates.
fn job(spec: JobSpec) -> Stage {
    let mut state = ClusterState::default();
    for feature in Feature::ALL {
        state.apply(Command::EnableFeature { feature: *feature }).unwrap();
    }
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    let mut stage = Stage::of(state);
    for task in 1..=3 {
        join(&mut stage, task, 0);
        stage.hand_over_all();
    }
    stage
}

fn all_kinds() -> [Stage; 3] {
    [spec(), JobSpec { local_disks: Some(3), ..spec() }, JobSpec::new(kv())].map(job)
}

fn gate(task: u64, reload: u64) -> TaskInfo {
    let [name, address] = [format!("t{task}"), format!("h:{task}")];
    let info = TaskInfo::new(name.parse().unwrap(), task * 100 + reload, address.parse().unwrap());
    let finish_within = Some(Duration::from_secs(300));
    let abilities = Abilities { reload, finish_within, ..Abilities::default() };
    TaskInfo { abilities, secret_digest: Some(SecretDigest(task.into())), ..info }
}

fn register(info: TaskInfo) -> Command {
    Command::Register { job: kv(), info, stopped: None }
}

fn join(stage: &mut Stage, task: u64, reload: u64) -> SessionId {
    stage.agree(register(gate(task, reload)));
    let session = SessionId(stage.state.last_session);
    stage.happen(LeaderEvent::Connected { job: kv(), session });
    report(stage, session, Health::Passing);
    session
}

fn report(stage: &mut Stage, session: SessionId, health: Health) {
    let report = HealthReport { health, age: Duration::ZERO };
    stage.happen(LeaderEvent::HealthChecked { job: kv(), session, report });
}

/// Completes half of the hand-offs.
fn pass_half(stage: &mut Stage) {
    let half = stage.transits().len() / 2;
    while let Some(transit) = stage.transits().get(half) {
        stage.answer(*transit);
    }
}

/// Returns the session of each of two hundred keys, as a digit.
fn owners(stage: &Stage) -> String {
    let assignment = stage.assignment();
    let owner = |key| assignment.get(key).1.replicas.as_slice()[0].session.0.to_string();
    (0..200).map(|nth| owner(SliceKey(u64::MAX / 200 * nth))).collect()
}

fn has_keys(stage: &Stage, session: SessionId) -> bool {
    stage.assignment().of(session).next().is_some()
}

fn replaced(owners: &str, old: SessionId, new: SessionId) -> String {
    owners.replace(&old.0.to_string(), &new.0.to_string())
}

#[test]
fn all_tasks_reload_at_once_and_no_key_changes_its_task() {
    for mut stage in all_kinds() {
        let mut expected = owners(&stage);
        let before = stage.assignment();
        for task in 1..=3 {
            expected = replaced(&expected, SessionId(task), join(&mut stage, task, 1));
        }
        stage.hand_over_all();
        for session in (1..=3).map(SessionId) {
            stage.agree(Command::EndSession { job: kv(), session, reason: EndReason::Left });
        }
        assert_eq!(owners(&stage), expected);
        assert!(stage.state.jobs[&kv()].departed.is_empty());
        for assigned in stage.assignment().slices.values() {
            let since = assigned.replicas.as_slice()[0].since;
            assert!(assigned.token > before.generation && since > before.generation);
        }
    }
}

#[test]
fn an_unhealthy_new_server_gives_its_keys_back_also_under_a_new_leader() {
    for mut stage in all_kinds() {
        let before = owners(&stage);
        let new = join(&mut stage, 1, 1);
        pass_half(&mut stage);
        assert!(has_keys(&stage, new));
        report(&mut stage, new, Health::Unhealthy);
        assert!(stage.transits().iter().all(|transit| transit.to == OLD));

        let under_way = stage.transits();
        stage.change_leader();
        for (session, health) in [(new, Health::Unhealthy), (OLD, Health::Passing)] {
            stage.happen(LeaderEvent::Connected { job: kv(), session });
            assert_eq!(stage.transits(), under_way);
            report(&mut stage, session, health);
        }
        stage.hand_over_all();
        assert_eq!(owners(&stage), before);
    }
}

#[test]
fn the_keys_of_a_server_that_crashes_go_to_its_sibling() {
    for is_new in [false, true] {
        for mut stage in all_kinds() {
            let before = owners(&stage);
            let new = join(&mut stage, 1, 1);
            pass_half(&mut stage);
            let (session, heir) = if is_new { (new, OLD) } else { (OLD, new) };
            stage.happen(LeaderEvent::Crashed { job: kv(), session });
            assert_eq!(owners(&stage), replaced(&before, OLD, heir));
            assert!(stage.state.jobs[&kv()].reserved.is_empty());
        }
    }
}

#[test]
fn a_tick_may_see_the_end_of_the_old_session_before_its_event() {
    let mut stage = job(spec());
    let new = join(&mut stage, 1, 1);
    stage.hand_over_all();
    let end = Command::EndSession { job: kv(), session: OLD, reason: EndReason::Left };
    stage.state.apply(end).unwrap();
    stage.tick();
    assert!(has_keys(&stage, new));
}

#[test]
fn a_reload_stops_balancing_for_a_limited_time() {
    let mut stage = job(spec());
    join(&mut stage, 1, 1);
    let holds = [599, 1].map(|seconds| {
        stage.now += Duration::from_secs(seconds);
        stage.leader.next_round(stage.now, &stage.state, &kv()).unwrap().hold
    });
    assert_eq!(holds, [Some(BalanceHold::Reload), None]);
}

#[test]
fn a_declined_slice_passes_a_few_seconds_later() {
    let mut stage = job(spec());
    let before = owners(&stage);
    let new = join(&mut stage, 1, 1);
    let busy = stage.transits()[0];
    stage.answer(busy);
    let answer = OwnerAnswer::Decline;
    stage.happen(LeaderEvent::Answered { job: kv(), session: OLD, id: busy.id, answer });
    stage.hand_over_all();
    assert!(has_keys(&stage, OLD));
    stage.now += Duration::from_secs(5);
    report(&mut stage, new, Health::Passing);
    stage.hand_over_all();
    assert_eq!(owners(&stage), replaced(&before, OLD, new));
}

#[test]
fn another_task_drains_to_the_new_server() {
    let mut stage = job(spec());
    let new = join(&mut stage, 1, 1);
    stage.drain(OTHER);
    stage.hand_over_all();
    assert_eq!([OLD, OTHER, new].map(|it| has_keys(&stage, it)), [false, false, true]);
}

#[test]
fn a_reload_does_not_end_a_drain() {
    let mut stage = job(spec());
    stage.drain(OLD);
    let new = join(&mut stage, 1, 1);
    stage.hand_over_all();
    assert_eq!(stage.assignment().tasks[&new].phase, TaskPhase::Draining);
    assert!(stage.assignment().has_nothing_for(new) && stage.assignment().has_nothing_for(OLD));
}

#[test]
fn a_backup_from_the_middle_of_a_reload_knows_the_disk_of_each_key() {
    let mut stage = job(JobSpec { local_disks: Some(3), ..spec() });
    let slices: Vec<Slice> = stage.assignment().of(OLD).map(|(slice, _)| slice).collect();
    join(&mut stage, 1, 1);
    pass_half(&mut stage);
    let restored = stage.state.restored(ClusterId(2), 2);
    assert_eq!(restored.jobs[&kv()].reserved[&gate(1, 0).name].slices, slices);
}

#[test]
fn only_the_same_process_gets_a_further_session() {
    let mut state = job(spec()).state;
    let is_taken = |state: &ClusterState, info| {
        matches!(state.clone().apply(register(info)), Err(CommandError::NameTaken { .. }))
    };
    for stranger in [
        TaskInfo { secret_digest: Some(SecretDigest(7)), ..gate(1, 1) },
        TaskInfo { secret_digest: None, ..gate(1, 1) },
        TaskInfo { address: "h:7".parse().unwrap(), ..gate(1, 1) },
        TaskInfo { incarnation: 7, ..gate(1, 0) },
    ] {
        assert!(is_taken(&state, stranger));
    }
    assert!(is_taken(&ClusterState { features: BTreeSet::new(), ..state.clone() }, gate(1, 1)));
    for reload in 1..SIBLINGS_MAX as u64 {
        state.apply(register(gate(1, reload))).unwrap();
    }
    assert!(matches!(state.apply(register(gate(1, 9))), Err(CommandError::Limit { .. })));
}

#[test]
fn an_empty_session_of_a_reloading_task_gets_no_hint() {
    for (task, reload, is_underused) in [(1, 1, false), (4, 0, true)] {
        let mut state = job(spec()).state;
        state.apply(register(gate(task, reload))).unwrap();
        let job = state.job(&kv()).unwrap();
        let forecast = Forecast::new(&job.assignment);
        let performance = PerformanceMonitor::new(Time::ZERO, &job.assignment);

        let mut tracker = HintTracker::default();
        for _ in 0..100 {
            tracker.end_round(job, &forecast, &Sizes::default(), &performance);
        }
        let has_hint = tracker.hints().iter().any(|hint| hint.kind == HintKind::TaskUnderused);
        assert_eq!(has_hint, is_underused, "t{task}");
    }
}
