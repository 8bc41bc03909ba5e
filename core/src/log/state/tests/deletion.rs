//! Jobs that are deleted, and made again.

use super::*;

fn delete(force: bool) -> Command {
    Command::DeleteJob { job: kv(), force }
}

fn with_tasks(consistency: Consistency) -> ClusterState {
    let mut state = ClusterState::default();
    state.apply(Command::EnableFeature { feature: Feature::Origins }).unwrap();
    let spec = JobSpec { consistency, ..JobSpec::new(kv()) };
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    let a = register(&mut state, info("a", 1, 1)).unwrap();
    give_all(&mut state, a).unwrap();
    state
}

#[test]
fn a_job_with_tasks_is_deleted_only_by_force() {
    let mut state = with_tasks(Consistency::Affinity);
    let refused = refuse(&mut state, delete(false));
    assert_eq!(refused, CommandError::JobHasTasks(kv(), 1));
    state.apply(delete(true)).unwrap();
    assert!(state.jobs.is_empty());
    assert_eq!(
        refuse(&mut state, delete(true)),
        CommandError::NoSuchJob { job: kv(), meant: None }
    );
}

#[test]
fn a_job_that_is_made_again_is_newer_than_the_deleted_one() {
    let mut state = with_tasks(Consistency::Affinity);
    let last = state.jobs[&kv()].assignment.generation;
    state.apply(delete(true)).unwrap();
    for name in ["kv", "other"] {
        let spec = JobSpec::new(name.parse().unwrap());
        state.apply(Command::ApplyJob { spec, if_version: Some(0) }).unwrap();
        let job = &state.jobs[&name.parse().unwrap()];
        assert_eq!((job.assignment.generation, job.version), (last.next(), 1), "{name}");
    }
}

#[test]
fn an_exclusive_job_stays_until_its_leases_are_over() {
    let mut state = with_tasks(Consistency::Exclusive);
    let remove = Command::RemoveJob { job: kv() };
    assert_eq!(refuse(&mut state, remove.clone()), CommandError::JobStays(kv()));
    state.apply(delete(true)).unwrap();
    let join = Command::Register { job: kv(), info: info("b", 1, 2), stopped: None };
    let spec = JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(kv()) };
    for command in [join, Command::ApplyJob { spec, if_version: None }] {
        assert_eq!(refuse(&mut state, command), CommandError::JobIsDeleted(kv()));
    }
    state.apply(remove).unwrap();
    assert!(state.jobs.is_empty());
}

#[test]
fn a_stored_deletion_from_before_its_feature_stays_refused() {
    let mut state = with_job();
    assert_eq!(refuse(&mut state, delete(false)), CommandError::FeatureOff(Feature::Origins));
}
