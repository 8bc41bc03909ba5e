//! The second choice of a key, as callers find it in the assignment.

use super::*;
use crate::caller::spill::second_choice;
use crate::model::exemption::Exemption;

const OWNER: SessionId = SessionId(1);

/// Returns a job with spill and the tasks `owner`, b and c. The first one has all keys.
fn spilling(owner: TaskInfo) -> ClusterState {
    let mut state = with_job();
    state.apply(Command::EnableFeature { feature: Feature::SpillExemptions }).unwrap();
    for task in [owner, info("b", 1, 2), info("c", 1, 3)] {
        register(&mut state, task).unwrap();
    }
    give_all(&mut state, OWNER).unwrap();
    apply(&mut state, set_spill(true));
    state
}

fn set_spill(is_on: bool) -> Command {
    let spill = is_on.then(|| Spill { cap: Ratio::percent(115) });
    Command::ApplyJob { spec: JobSpec { spill, ..JobSpec::new(kv()) }, if_version: None }
}

fn only(key: u64) -> Slice {
    Slice::new(SliceKey(key), SliceKey(key)).unwrap()
}

fn pin(key: u64) -> Command {
    Command::Pin { job: kv(), slice: only(key), task: "a".parse().unwrap() }
}

fn quarantine(task: &str) -> Command {
    let task = task.parse().unwrap();
    Command::Quarantine { job: kv(), slices: vec![only(7)], task, crashes: vec![] }
}

/// Applies a command, and checks that its delta brings callers to the same assignment.
#[track_caller]
fn apply(state: &mut ClusterState, command: Command) {
    let before = Arc::clone(&state.jobs[&kv()].assignment);
    let delta = state.apply(command).unwrap().delta.unwrap();
    assert_eq!(delta.apply_to(&before).unwrap(), *state.jobs[&kv()].assignment);
}

fn choice(state: &ClusterState, key: u64) -> Option<u64> {
    second_choice(&state.jobs[&kv()].assignment, SliceKey(key), OWNER).map(|session| session.0)
}

fn choices(state: &ClusterState) -> BTreeSet<u64> {
    (0..100).filter_map(|key| choice(state, key)).collect()
}

fn exempt_keys(state: &ClusterState) -> Vec<u64> {
    (0..100).filter(|key| choice(state, *key).is_none()).collect()
}

#[test]
fn keys_spread_over_the_other_serving_tasks_of_the_region_only_with_spill() {
    let mut state = spilling(info("a", 1, 1));
    let mut far = info("far", 1, 4);
    far.labels.insert("region".to_owned(), "us".to_owned());
    register(&mut state, far).unwrap();
    assert_eq!(choices(&state), [2, 3].into());
    let no_owner = SessionId(2);
    assert_eq!(second_choice(&state.jobs[&kv()].assignment, SliceKey(7), no_owner), None);
    apply(&mut state, Command::Drain { job: kv(), session: no_owner });
    assert_eq!(choices(&state), [3].into());
    apply(&mut state, set_spill(false));
    assert!(choices(&state).is_empty());
}

#[test]
fn pinned_keys_have_no_second_choice_however_many_they_are() {
    let mut state = spilling(info("a", 1, 1));
    for key in [10, 50, 52] {
        apply(&mut state, pin(key));
    }
    assert_eq!(exempt_keys(&state), [10, 50, 52]);
    apply(&mut state, pin(90));
    assert_eq!(exempt_keys(&state), [10, 50, 51, 52, 90]);
    apply(&mut state, Command::Unpin { job: kv(), slice: only(50) });
    apply(&mut state, set_spill(false));
    assert_eq!(state.jobs[&kv()].assignment.tasks[&OWNER].info.exemption, Exemption::None);
    apply(&mut state, set_spill(true));
    assert_eq!(exempt_keys(&state), [10, 52, 90]);
}

#[test]
fn no_key_leaves_or_enters_a_quarantine_even_after_its_task_restarts() {
    let mut state = spilling(info("a", 1, 1));
    apply(&mut state, quarantine("a"));
    assert_eq!(choice(&state, 7), None);
    apply(&mut state, quarantine("b"));
    let stopped = Some(SessionId(2));
    apply(&mut state, Command::Register { job: kv(), info: info("b", 2, 2), stopped });
    assert_eq!(choices(&state), [3].into());
    apply(&mut state, Command::EndQuarantine { job: kv(), slice: only(7) });
    assert_eq!(choices(&state), [3, 4].into());
}

#[test]
fn an_exemption_needs_the_feature_and_room() {
    let mut state = spilling(info("a", 1, 1));
    state.features.clear();
    assert_eq!(state.apply(pin(7)).unwrap().delta, None);
    let mut state = spilling(TaskInfo { exemption: Exemption::NoRoom, ..info("a", 1, 1) });
    assert_eq!(state.apply(pin(7)).unwrap().delta, None);
}

#[test]
fn a_pin_from_before_an_update_is_exempt_once_the_loads_are_stored() {
    let mut state = spilling(info("a", 1, 1));
    state.features.remove(&Feature::SpillExemptions);
    state.apply(pin(7)).unwrap();
    state.apply(Command::EnableFeature { feature: Feature::SpillExemptions }).unwrap();
    assert_eq!(exempt_keys(&state), [0; 0]);
    let assignment = &state.jobs[&kv()].assignment;
    let loads = assignment.slices.iter().map(|_| Load::from_milli(1_000)).collect();
    let store = Command::StoreLoads { job: kv(), base: assignment.generation, loads };
    assert_eq!(state.apply(store).unwrap().delta.unwrap().tasks.len(), 1);
    assert_eq!(exempt_keys(&state), [7]);
}
