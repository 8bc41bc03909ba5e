//! Tests of the leader, one topic a module. This file has the `Scene` that they share.

mod rounds;
mod brake;
mod crashes;
mod exclusive_job;
mod leases;
mod absences;
mod handoffs;
mod consent;
mod pauses;
mod deletion;
mod replaced;
mod reports;
mod odd_callers;
mod plans;
mod rollouts;
mod former_slices;
mod local_disks;
mod metrics;
mod hints;
mod last_tasks;
mod sockets;
mod health;
mod stores;
mod answers;
mod evidence;
mod reloads;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::balance::planner::{self, Round};
use crate::leader::caller_reports::{CallerId, CallerLoad, CallerReport};
use crate::log::command::EndReason;
use crate::log::state::{CommandError, CommandReply};
use crate::model::answers::CallerAnswers;
use crate::model::assignment::Assignment;
use crate::model::hand_off::{HandOffId, HandOffPhase, Transit};
use crate::model::key_hash::SliceKey;
use crate::model::load::Load;
use crate::model::report::Report;
use crate::model::slice::Slice;
use crate::model::spec::{Consistency, JobSpec, Ratio};
use crate::model::task::TaskInfo;

/// A leader, and the log of a single node that applies commands at once.
pub(super) struct Scene {
    pub(super) state: ClusterState,
    pub(super) leader: Leader,
    pub(super) now: Time,
    pub(super) drained: Vec<SessionId>,
    granted: Vec<(SessionId, u64)>,
}

pub(super) fn kv() -> JobName {
    "kv".parse().unwrap()
}

impl Scene {
    pub(super) fn new() -> Self {
        let state = ClusterState::default();
        let now = Time::from_millis(1_000);
        let leader = Leader::new(now, &state);
        let mut scene = Self { state, leader, now, drained: Vec::new(), granted: Vec::new() };
        scene.propose(Command::ApplyJob { spec: JobSpec::new(kv()), if_version: None });
        scene
    }

    pub(super) fn propose(&mut self, command: Command) -> Option<SessionId> {
        let applied = self.state.apply(command.clone());
        let event = if applied.is_ok() {
            LeaderEvent::Applied { job: kv() }
        } else {
            LeaderEvent::ProposalFailed(command)
        };
        self.happen(event);
        self.happen(LeaderEvent::FlagsChanged);
        match applied.ok()?.reply {
            CommandReply::Session(session) => Some(session),
            _ => None,
        }
    }

    pub(super) fn happen(&mut self, event: LeaderEvent) {
        let mut out = Vec::new();
        self.leader.handle(self.now, &self.state, event, &mut out);
        self.carry_out(out);
    }

    fn carry_out(&mut self, actions: Vec<LeaderAction>) {
        for action in actions {
            match action {
                LeaderAction::Propose(command) => drop(self.propose(command)),
                LeaderAction::Plan(round) => {
                    let plan = planner::plan(&round);
                    self.happen(LeaderEvent::Planned { job: kv(), plan });
                }
                LeaderAction::Drained { session, .. } => self.drained.push(session),
                LeaderAction::ConfirmLeadership => {
                    self.happen(LeaderEvent::LeadershipConfirmed(true));
                }
                LeaderAction::Grant { session, request, .. } => {
                    self.granted.push((session, request));
                }
            }
        }
    }

    /// Lets time pass. All tasks but the `silent` ones send heartbeats, and report the load that
    /// `load` gives for their slices.
    pub(super) fn pass(&mut self, seconds: u64, silent: &[SessionId], load: impl Fn(Slice) -> u64) {
        for second in 0..seconds * 10 {
            self.now += Duration::from_millis(100);
            let assignment = Arc::clone(&self.state.jobs[&kv()].assignment);
            for session in
                assignment.tasks.keys().copied().filter(|session| !silent.contains(session))
            {
                self.happen(LeaderEvent::Heartbeat { job: kv(), session });
                if second % 50 == 0 {
                    let slices = assignment
                        .of(session)
                        .map(|(s, _)| (s, Load::from_milli(load(s))))
                        .collect();
                    let generation = assignment.generation;
                    let window = Duration::from_secs(5);
                    let report = Report::new(session, generation, window, slices);
                    let report = report.try_into().unwrap();
                    self.happen(LeaderEvent::Reported { job: kv(), report });
                }
            }
            let mut out = Vec::new();
            if self.leader.deadline().is_some_and(|deadline| deadline <= self.now) {
                self.leader.tick(self.now, &self.state, &mut out);
            }
            self.carry_out(out);
        }
    }

    fn register(&mut self, id: u64) -> SessionId {
        let info = TaskInfo::new(
            format!("t{id}").parse().unwrap(),
            id,
            format!("h:{id}").parse().unwrap(),
        );
        self.join(info)
    }

    pub(super) fn join(&mut self, info: TaskInfo) -> SessionId {
        let session = self.propose(Command::Register { job: kv(), info, stopped: None }).unwrap();
        self.happen(LeaderEvent::Connected { job: kv(), session });
        session
    }

    pub(super) fn load_of(&self, session: SessionId) -> f64 {
        self.leader.load_of(&kv(), session).units()
    }

    pub(super) fn keys_of(&self, session: SessionId) -> f64 {
        let keys: u128 =
            self.state.jobs[&kv()].assignment.of(session).map(|(slice, _)| slice.width()).sum();
        keys as f64 / (1_u128 << 64) as f64
    }
}

fn even(slice: Slice) -> u64 {
    (slice.width() >> 44) as u64
}

/// Returns the task that serves a key, or `None` while the key waits.
fn holder(scene: &Scene, key: SliceKey) -> Option<SessionId> {
    let job = &scene.state.jobs[&kv()];
    job.assignment.slices.get(key).1.replicas.as_slice().first().map(|replica| replica.session)
}

fn name_of(scene: &Scene, session: SessionId) -> u64 {
    let task = &scene.state.jobs[&kv()].assignment.tasks[&session];
    task.info.name.as_str()[1..].parse().unwrap()
}
