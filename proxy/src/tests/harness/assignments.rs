//! Assignments that a test publishes in place of an assigner.
//!
//! A run is `(first slice key, session, address)`, and reaches up to the next run.

use std::net::SocketAddr;
use std::sync::Arc;

use mandoline::{Clerk, Hub};
use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase, Transit};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::{SessionId, Task, TaskInfo};

use crate::tests::harness::waits::DEADLINE;

pub(crate) fn generation(number: u64) -> Generation {
    Generation { incarnation: 1, number }
}

/// The assignment of a test.
pub(crate) struct Owners {
    hub: Hub,
    clerk: Clerk,
}

impl Owners {
    /// Creates a job without an assignment.
    pub(crate) fn none() -> Self {
        Self::none_of("kv")
    }

    /// Creates a job with this name, without an assignment.
    pub(crate) fn none_of(job: &str) -> Self {
        let hub = Hub::new();
        let clerk = Clerk::follow_hub(&hub, job.parse().unwrap()).unwrap();
        Self { hub, clerk }
    }

    pub(crate) async fn all(address: SocketAddr) -> Self {
        let owners = Self::none();
        owners.assign(1, &[(0, 1, address)]).await;
        owners
    }

    /// Assigns everything to one task, at an address that need not be a socket's.
    pub(crate) async fn all_at(address: &str) -> Self {
        let owners = Self::none();
        let mut assignment = build_assignment(1, &[(0, 1, SocketAddr::from(([127, 0, 0, 1], 1)))]);
        let info = TaskInfo::new("t1".parse().unwrap(), 1, address.parse().unwrap());
        assignment.tasks.insert(SessionId(1), Arc::new(Task::new(SessionId(1), info)));
        owners.publish(assignment).await;
        owners
    }

    /// Assigns the keys from each position up to the next one to a session with an address.
    pub(crate) async fn assign(&self, number: u64, runs: &[(u64, u64, SocketAddr)]) {
        self.publish_runs(number, runs, None).await;
    }

    /// Does the same for a job with spill.
    pub(crate) async fn assign_with_spill(&self, number: u64, runs: &[(u64, u64, SocketAddr)]) {
        self.publish_runs(number, runs, Some(Ratio::percent(115))).await;
    }

    /// Does the same, with a region for each session.
    pub(crate) async fn assign_in_regions(
        &self,
        number: u64,
        runs: &[(u64, u64, SocketAddr, &str)],
    ) {
        self.publish(build_in_regions(number, runs)).await;
    }

    /// Assigns every key to all of these sessions, each in a region.
    pub(crate) async fn replicate_on<'a>(&self, number: u64, tasks: &[(u64, SocketAddr, &'a str)]) {
        let run = |(index, (id, address, region)): (usize, &(u64, SocketAddr, &'a str))| {
            (index as u64, *id, *address, *region)
        };
        let runs: Vec<_> = tasks.iter().enumerate().map(run).collect();
        let mut assignment = build_in_regions(number, &runs);
        let since = assignment.generation;
        let replica =
            |(id, ..): &(u64, SocketAddr, &'a str)| Replica { session: SessionId(*id), since };
        let replicas: Replicas = tasks.iter().map(replica).collect();
        assignment.slices =
            SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
        self.publish(assignment).await;
    }

    /// Assigns everything to one session. Another one has no slices.
    pub(crate) async fn assign_all_to(
        &self,
        number: u64,
        (session, address): (u64, SocketAddr),
        (idle, idle_address): (u64, SocketAddr),
    ) {
        let mut assignment = build_assignment(number, &[(0, session, address)]);
        assignment.tasks.extend(build_assignment(number, &[(0, idle, idle_address)]).tasks);
        self.publish(assignment).await;
    }

    /// Assigns every key of an exclusive job to one session.
    pub(crate) async fn assign_exclusively(&self, number: u64, session: u64, address: SocketAddr) {
        self.publish(exclusive_assignment(number, session, address)).await;
    }

    /// Does the same for a session of a gate. All such sessions are siblings.
    pub(crate) async fn assign_to_sibling(&self, number: u64, session: u64, address: SocketAddr) {
        let mut info =
            TaskInfo::new("gate".parse().unwrap(), session, address.to_string().parse().unwrap());
        info.secret_digest = Some(mandoline_core::model::task::SecretDigest(1));
        info.abilities.reload = session;
        let mut assignment = exclusive_assignment(number, session, address);
        let session = SessionId(session);
        assignment.tasks.insert(session, Arc::new(Task::new(session, info)));
        self.publish(assignment).await;
    }

    /// Does the same for a session of one process. Each such session resumes the one before.
    pub(crate) async fn assign_to_resumed(&self, number: u64, session: u64, address: SocketAddr) {
        let info = TaskInfo::new("gate".parse().unwrap(), 0, address.to_string().parse().unwrap());
        let mut assignment = exclusive_assignment(number, session, address);
        let session = SessionId(session);
        assignment.tasks.insert(session, Arc::new(Task::new(session, info)));
        self.publish(assignment).await;
    }

    /// Publishes a task without any slices.
    pub(crate) async fn assign_nothing(&self, number: u64, session: u64, address: SocketAddr) {
        let mut assignment = build_assignment(number, &[(0, session, address)]);
        assignment.slices = SliceMap::uniform(SliceAssignment::default());
        self.publish(assignment).await;
    }

    /// Begins to move all slices of one session to another.
    pub(crate) async fn hand_over(
        &self,
        number: u64,
        step: HandOffPhase,
        (from, old_address): (u64, SocketAddr),
        (to, new_address): (u64, SocketAddr),
    ) {
        let mut assignment = build_assignment(number, &[(0, to, new_address)]);
        let [from, to] = [from, to].map(SessionId);
        let task =
            TaskInfo::new("old".parse().unwrap(), 1, old_address.to_string().parse().unwrap());
        assignment.tasks.insert(from, Arc::new(Task::new(from, task)));
        let id = HandOffId { began: generation(number), first: SliceKey(0) };
        let since = assignment.generation;
        assignment.slices = SliceMap::uniform(SliceAssignment {
            replicas: Replicas::One(Replica { session: from, since }),
            transit: Some(Arc::new(Transit { id, from: Some(from), to, step })),
            ..SliceAssignment::default()
        });
        self.publish(assignment).await;
    }

    async fn publish_runs(
        &self,
        number: u64,
        runs: &[(u64, u64, SocketAddr)],
        spill: Option<Ratio>,
    ) {
        self.publish(Assignment { spill, ..build_assignment(number, runs) }).await;
    }

    pub(crate) async fn publish(&self, mut assignment: Assignment) {
        assignment.job = self.clerk.job().clone();
        let generation = assignment.generation;
        self.hub.publish(Arc::new(assignment), None);
        self.clerk.wait_for(generation, DEADLINE).await.unwrap();
    }

    pub(crate) fn router(&self) -> Clerk {
        self.clerk.clone()
    }
}

pub(crate) fn build_assignment(number: u64, runs: &[(u64, u64, SocketAddr)]) -> Assignment {
    let mut assignment = Assignment::new(job(), generation(number));
    let mut slices = Vec::new();
    for &(first, session, address) in runs {
        let name = format!("t{session}").parse().unwrap();
        let address = address.to_string().parse().unwrap();
        let session = SessionId(session);
        let info = TaskInfo::new(name, 1, address);
        assignment.tasks.insert(session, Arc::new(Task::new(session, info)));
        let replicas = Replicas::One(Replica { session, since: assignment.generation });
        slices.push((SliceKey(first), SliceAssignment { replicas, ..SliceAssignment::default() }));
    }
    if !slices.is_empty() {
        assignment.slices = SliceMap::from_runs(slices).unwrap();
    }
    assignment
}

fn build_in_regions(number: u64, runs: &[(u64, u64, SocketAddr, &str)]) -> Assignment {
    let plain: Vec<_> =
        runs.iter().map(|(first, id, address, _)| (*first, *id, *address)).collect();
    let mut assignment = build_assignment(number, &plain);
    for (_, session, _, region) in runs {
        let task = assignment.tasks.get_mut(&SessionId(*session)).unwrap();
        let labels = &mut Arc::make_mut(task).info.labels;
        labels.insert("region".to_owned(), (*region).to_owned());
    }
    assignment
}

fn job() -> JobName {
    "kv".parse().unwrap()
}

pub(crate) fn exclusive_assignment(number: u64, session: u64, address: SocketAddr) -> Assignment {
    let mut assignment = build_assignment(number, &[(0, session, address)]);
    let owner = Replica { session: SessionId(session), since: assignment.generation };
    let replicas = Replicas::Owner(Some(owner));
    assignment.slices =
        SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
    assignment
}
