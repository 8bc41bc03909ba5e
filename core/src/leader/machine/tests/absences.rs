//! With `resume_within`, a silent owner keeps its session beyond its lease.

use super::exclusive_job::{Stage, spec};
use super::*;
use crate::log::feature::Feature;
use crate::model::abilities::{PeerTransport, Stickiness, TaskState};

const A: SessionId = SessionId(1);

/// Returns a job of three owners, of which `A` has been silent for 20 of its 30 seconds.
fn absent() -> Stage {
    let mut stage = Stage::new(3);
    stage.smooth = true;
    for feature in [Feature::Resume, Feature::ResumeWithin] {
        stage.agree(Command::EnableFeature { feature });
    }
    let spec = JobSpec { resume_within: Some(Duration::from_secs(30)), ..spec() };
    stage.agree(Command::ApplyJob { spec, if_version: None });
    stage.pass(1_000, &[]);
    stage.pass(20_000, &[A]);
    assert!(has_session(&stage));
    stage
}

fn has_session(stage: &Stage) -> bool {
    stage.assignment().tasks.contains_key(&A)
}

#[test]
fn the_same_process_resumes_its_slices_without_a_break() {
    let mut stage = absent();
    let before = stage.assignment();
    let info = before.tasks[&A].info.clone();
    stage.agree(Command::Register { job: kv(), info, stopped: Some(A) });

    let owned = |assignment: &Assignment, session| -> Vec<_> {
        let slices = assignment.slices.iter();
        slices.filter_map(|(slice, it)| Some((slice, it.replicas.of(session)?.since))).collect()
    };
    let resumed = owned(&stage.assignment(), SessionId(stage.state.last_session));
    assert!(!resumed.is_empty() && resumed == owned(&before, A));
}

#[test]
fn the_session_ends_when_the_time_is_over() {
    let mut stage = absent();
    stage.pass(8_000, &[A]);
    assert!(has_session(&stage));
    stage.pass(3_500, &[A]);
    assert!(!has_session(&stage));
}

#[test]
fn a_crash_or_a_new_process_of_that_name_ends_the_wait() {
    for event in [
        LeaderEvent::Crashed { job: kv(), session: A },
        LeaderEvent::NameContested { job: kv(), session: A },
    ] {
        let mut stage = absent();
        stage.happen(event);
        stage.pass(1_100, &[A]);
        assert!(!has_session(&stage));
    }
}

#[test]
fn a_new_leader_waits_too() {
    let mut stage = absent();
    stage.change_leader();
    stage.pass(20_000, &[A]);
    assert!(has_session(&stage));
}

#[test]
fn only_a_task_with_the_only_copy_is_awaited_by_default() {
    let transport = PeerTransport::Plain;
    for (state, resume_within, is_awaited) in [
        (TaskState::Carried(transport), None, true),
        (TaskState::Sticky(Stickiness::UntilDrain), None, true),
        (TaskState::Transferred, None, true),
        (TaskState::Stored { transport, store: "a".to_owned() }, None, false),
        (TaskState::Unmanaged, None, false),
        (TaskState::Carried(transport), Some(Duration::ZERO), false),
    ] {
        let mut stage = Stage::new(3);
        stage.smooth = true;
        stage.agree(Command::EnableFeature { feature: Feature::ResumeWithin });
        let spec = JobSpec { resume_within, ..spec() };
        stage.agree(Command::ApplyJob { spec, if_version: None });
        let mut info = TaskInfo::new("new".parse().unwrap(), 9, "new:1".parse().unwrap());
        info.abilities.state = state.clone();
        stage.agree(Command::Register { job: kv(), info, stopped: None });
        let new = SessionId(stage.state.last_session);

        stage.pass(1_000, &[]);
        stage.pass(20_000, &[new]);
        assert_eq!(stage.assignment().tasks.contains_key(&new), is_awaited, "{state:?}");
        stage.pass(12_000, &[new]);
        assert!(!stage.assignment().tasks.contains_key(&new), "{state:?}");
    }
}
