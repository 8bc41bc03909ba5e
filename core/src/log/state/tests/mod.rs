//! Tests of commands, grouped by topic.

mod sessions;
mod plans;
mod specs;
mod pins;
mod second_choice;
mod cluster;
mod transcript;
mod handoffs;
mod restore;
mod flags;
mod documents;
mod records;
mod deletion;
mod random;

use std::time::Duration;

use super::*;
use crate::balance::plan::{Edit, Move, Plan, Reason};
use crate::log::command::EndReason;
use crate::model::assignment::{Assignment, Replica, SliceAssignment};
use crate::model::hand_off::{HandOffId, HandOffPhase, HandOffStep, Transit};
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::name::TaskName;
use crate::model::slice::Slice;
use crate::model::spec::{Band, Consistency, JobSpec, PINS_MAX, Pin, Ratio, Spill};
use crate::model::task::TaskInfo;
use crate::proxies::pause_flags::PauseError;

fn kv() -> JobName {
    "kv".parse().unwrap()
}

fn info(name: &str, incarnation: u64, port: u16) -> TaskInfo {
    TaskInfo::new(name.parse().unwrap(), incarnation, format!("h:{port}").parse().unwrap())
}

fn with_job() -> ClusterState {
    let mut state = ClusterState::default();
    let spec = JobSpec::new(kv());
    state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
    state
}

fn register(state: &mut ClusterState, info: TaskInfo) -> Result<SessionId, CommandError> {
    let applied = state.apply(Command::Register { job: kv(), info, stopped: None })?;
    let CommandReply::Session(session) = applied.reply else { panic!("{applied:?}") };
    Ok(session)
}

fn give_all(state: &mut ClusterState, to: SessionId) -> Result<ApplyResult, CommandError> {
    let base = state.jobs[&kv()].assignment.generation;
    let none = Load::ZERO;
    let slice = Slice::FULL;
    let reason = Reason::First;
    let step =
        Move { slice, from: None, to: Some(to), reason, load: none, before: none, after: none };
    let even = Ratio::from_millionths(1_000_000);
    let plan = Plan {
        base,
        edits: vec![Edit::Move(step)],
        imbalance: (even, even),
        total: none,
        patience: 0,
    };
    state.apply(Command::ApplyPlan { job: kv(), plan })
}

/// Applies a command that must be refused, and checks that the state is unchanged.
fn refuse(state: &mut ClusterState, command: Command) -> CommandError {
    let before = state.clone();
    let refused = state.apply(command).unwrap_err();
    assert_eq!(*state, before);
    refused
}
