//! The balancers in front of the caches. Each chooses the task of one request at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use mandoline_core::log::command::EndReason;
use mandoline_core::model::answers::{Answer, AnswerKind};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::task::SessionId;

use crate::fleet::FleetMember;
use crate::layout::Layout;
use crate::policy::ring::HashRing;
use crate::virtual_job::{Reporters, VirtualJob};

/// The virtual nodes of a task on a ring, as in nginx.
const RING_POINTS: u32 = 160;
/// A bounded ring passes over tasks above this multiple of the mean load.
const BOUND: f64 = 1.15;
/// A bounded ring resets its counts after this many seconds, the default length of a round.
const BOUND_SECONDS: u32 = 10;

/// A way to spread keys over tasks, which have numbers.
pub trait Balancer {
    /// Returns the name of the policy in the output.
    fn name(&self) -> &'static str;

    /// Adds a task.
    fn add(&mut self, task: u32);

    /// Removes a task gracefully.
    fn remove(&mut self, task: u32);

    /// Chooses the task of a request, if there is any.
    fn route(&mut self, key: SliceKey, cost: u64) -> Option<u32>;

    /// Takes the response to a request. Rings ignore it.
    fn record_response(&mut self, _response: &TaskResponse) {}

    /// Lets a second pass.
    fn tick(&mut self);

    /// Returns the tasks of all keys.
    fn layout(&self) -> Layout;

    /// Describes the evidence on which the balancer has acted. Rings have none.
    fn findings(&mut self) -> Vec<String> {
        Vec::new()
    }
}

/// The response of a task, on its way to a caller.
#[derive(Clone, Copy, Debug)]
pub struct TaskResponse {
    /// The request's key.
    pub key: SliceKey,
    /// The number of the task.
    pub task: u32,
    /// The time that the task took.
    pub took: Duration,
    /// What the response says about the task.
    pub kind: AnswerKind,
    /// The number of the caller.
    pub caller: usize,
    /// The time on the link between the two.
    pub delay: Duration,
}

/// Returns Mandoline, a ring and a bounded ring.
pub fn all(spec: &JobSpec, reporters: Reporters) -> [Box<dyn Balancer>; 3] {
    let bounded = Box::new(RingBalancer::new(Some(RecentLoad::default())));
    [mandoline(VirtualJob::new(spec.clone(), reporters)), ring(), bounded]
}

/// Returns the balancer of a job without tasks.
pub fn mandoline(job: VirtualJob) -> Box<dyn Balancer> {
    Box::new(JobBalancer { job, tasks: BTreeMap::new() })
}

/// Returns a plain ring.
pub fn ring() -> Box<dyn Balancer> {
    Box::new(RingBalancer::new(None))
}

/// Mandoline: a caller that follows the assignments of the real leader.
struct JobBalancer {
    job: VirtualJob,
    tasks: BTreeMap<SessionId, u32>,
}

impl Balancer for JobBalancer {
    fn name(&self) -> &'static str {
        "mandoline"
    }

    fn add(&mut self, task: u32) {
        self.tasks.insert(self.job.join(task), task);
    }

    fn remove(&mut self, task: u32) {
        for (session, _) in self.tasks.extract_if(.., |_, known| *known == task) {
            self.job.drain(session);
            self.job.end(session, EndReason::Left);
        }
    }

    fn route(&mut self, key: SliceKey, cost: u64) -> Option<u32> {
        let session = self.job.request(key, Load::from_milli(cost * 1_000))?;
        Some(self.tasks[&session])
    }

    fn record_response(&mut self, response: &TaskResponse) {
        let TaskResponse { key, took, kind, caller, delay, .. } = *response;
        if let Some((&task, _)) = self.tasks.iter().find(|(_, task)| **task == response.task) {
            self.job.answer(Answer { key, task, took, kind }, caller, delay);
        }
    }

    fn tick(&mut self) {
        let second = Duration::from_secs(1);
        let steps = second.div_duration_f64(self.job.spec().heartbeat).ceil() as u32;
        (0..steps).for_each(|_| self.job.step(second / steps));
    }

    fn layout(&self) -> Layout {
        self.job.assignment().slices.map(|_, assigned| {
            assigned.replicas.as_slice().iter().map(|it| self.tasks[&it.session]).collect()
        })
    }

    fn findings(&mut self) -> Vec<String> {
        self.job.findings()
    }
}

/// Consistent hashing, with or without bounded loads.
struct RingBalancer {
    ring: HashRing,
    members: Vec<FleetMember>,
    /// `None` if loads are not bounded.
    recent: Option<RecentLoad>,
}

/// The load that a bounded ring has counted since its last reset.
#[derive(Default)]
struct RecentLoad {
    tasks: BTreeMap<u32, u64>,
    total: u64,
    seconds: u32,
}

impl RingBalancer {
    fn new(recent: Option<RecentLoad>) -> Self {
        Self { ring: HashRing::new(RING_POINTS), members: Vec::new(), recent }
    }
}

impl Balancer for RingBalancer {
    fn name(&self) -> &'static str {
        if self.recent.is_some() { "bounded-ring" } else { "ring" }
    }

    fn add(&mut self, task: u32) {
        self.members.push(FleetMember { id: task, capacity: 1_000, revision: 0 });
        self.ring.set_members(&self.members);
    }

    fn remove(&mut self, task: u32) {
        self.members.retain(|member| member.id != task);
        self.ring.set_members(&self.members);
    }

    fn route(&mut self, key: SliceKey, cost: u64) -> Option<u32> {
        // A ring knows no groups: it hashes the whole key.
        let (before, after) =
            self.ring.points.split_at(self.ring.next(SliceKey::of(&key.0.to_le_bytes())));
        let mut clockwise = after.iter().chain(before).map(|(_, task)| *task);
        let Some(recent) = &mut self.recent else { return clockwise.next() };
        recent.total += cost;
        let bound = (BOUND * recent.total as f64 / self.members.len() as f64).ceil() as u64;
        let is_below_bound =
            |task: &u32| recent.tasks.get(task).is_none_or(|load| *load < bound.max(1));
        let task = clockwise.find(is_below_bound)?;
        *recent.tasks.entry(task).or_default() += cost;
        Some(task)
    }

    fn tick(&mut self) {
        if let Some(recent) = &mut self.recent {
            recent.seconds += 1;
            if recent.seconds == BOUND_SECONDS {
                *recent = RecentLoad::default();
            }
        }
    }

    fn layout(&self) -> Layout {
        self.ring.layout()
    }
}
