//! Works out what a cluster owes its clerks over the present links, and what it gives them.

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice::{Slice, union};

use crate::check::{ClerkService, ServiceView};
use crate::cluster::assigner::SimulatedAssigner;
use crate::cluster::clerk::SimulatedClerk;
use crate::cluster::environment::{Environment, ProcessHealth};
use crate::cluster::messages::machine_at;
use crate::cluster::task::SimulatedTask;

/// All processes of a cluster. Their machines are numbered in this order.
pub(crate) struct Processes<'a> {
    pub(crate) job: JobName,
    pub(crate) env: &'a Environment,
    pub(crate) assigners: &'a [SimulatedAssigner],
    pub(crate) tasks: &'a [SimulatedTask],
    pub(crate) clerks: &'a [SimulatedClerk],
}

impl Processes<'_> {
    /// Returns the node that leads and reaches a majority, with its term.
    pub(crate) fn leader(&self) -> Option<(usize, u64)> {
        let nodes = self.nodes().filter(|node| self.is_majority(*node, |_| true));
        let leaders =
            nodes.filter_map(|node| Some((node, self.assigners[node].log().leading_term()?)));
        leaders.max_by_key(|(_, term)| *term)
    }

    /// Returns the view of this moment.
    pub(crate) fn view(&self) -> ServiceView {
        let leader = self.leader();
        let last = |node: usize| self.assigners[node].log().last();
        let is_electable = |node| self.is_majority(node, |voter| last(voter) <= last(node));
        let is_isolated =
            |task| self.is_up(task) && !self.nodes().any(|node| self.reaches(task, node));
        let assignment = leader.and_then(|(leader, _)| self.assigners[leader].assignment());
        ServiceView {
            leader,
            may_elect: self.nodes().any(is_electable),
            clerks: leader.map_or_else(Vec::new, |(leader, _)| self.owed_clerks(leader)),
            are_tasks_isolated: self.task_machines().all(is_isolated),
            affinity_assignment: assignment.filter(|it| !it.is_exclusive()).cloned(),
        }
    }

    /// Returns the clerks that must be served: they reach all live tasks, and they and these tasks
    /// have a way to the leader.
    fn owed_clerks(&self, leader: usize) -> Vec<ClerkService> {
        let live = || self.task_machines().filter(|task| self.is_up(*task));
        let has_way =
            |from| self.nodes().any(|via| self.reaches(from, via) && self.reaches(via, leader));
        // A draining task takes no keys, and neither does a process that waits for its name.
        let tasks = || live().map(|machine_id| &self.tasks[machine_id - self.assigners.len()]);
        let drains = |name| tasks().any(|task| task.name() == name && task.is_draining());
        let has_taker = tasks().any(|task| !drains(task.name()));
        if !has_taker {
            return Vec::new();
        }

        let Some(exempt) = self.exempt_slices(leader) else {
            return Vec::new();
        };
        let clerks = (self.task_machines().end..).zip(self.clerks);
        let owed = clerks.filter(|(clerk, _)| {
            has_way(*clerk) && live().all(|task| has_way(task) && self.reaches(*clerk, task))
        });
        let service = |(process, clerk): (usize, &SimulatedClerk)| {
            let served = clerk.known().map_or_else(Vec::new, |known| self.served_by(known));
            ClerkService { process, served: union([served, exempt.clone()].concat()) }
        };
        owed.map(service).collect()
    }

    /// Returns the slices that need not be served. Returns `None` if none need to be: after a
    /// restore, and while the brake holds an exclusive job.
    fn exempt_slices(&self, leader: usize) -> Option<Vec<Slice>> {
        let node = &self.assigners[leader];
        let job = &self.job;
        if node.state().hold_off {
            return None;
        }
        let known = node.state().job(job).ok()?;
        let assignment = &known.assignment;
        let hold = node.leader()?.brake_hold(job);
        if hold.is_some() && assignment.is_exclusive() {
            return None;
        }

        // Simulated clerks send no reports that would end the hold of a dead task.
        let held = hold.into_iter().flat_map(|hold| hold.missing.keys());
        let dead = held
            .filter_map(|session| assignment.tasks.get(session))
            .filter(|held| !self.is_up(machine_at(&held.info.address)));
        let of_dead = dead.flat_map(|dead| assignment.of(dead.session).map(|(slice, _)| slice));
        let quarantined = known.quarantines.iter().map(|quarantine| quarantine.slice);
        Some(of_dead.chain(quarantined).chain(known.reserved_slices()).collect())
    }

    /// Returns the slices for which an assignment names a task that accepts their requests.
    fn served_by(&self, assignment: &Assignment) -> Vec<Slice> {
        let of_task = assignment.tasks.values().filter_map(|named| {
            let machine_id = machine_at(&named.info.address);
            if !self.is_up(machine_id) {
                return None;
            }
            let task = &self.tasks[machine_id - self.assigners.len()];
            let accepted = union(task.served_slices(self.env.local_time(machine_id)));
            let sent = assignment.of(named.session).map(|(slice, _)| slice);
            Some(
                sent.filter(move |sent| accepted.iter().any(|it| it.overlap(*sent) == Some(*sent))),
            )
        });
        of_task.flatten().collect()
    }

    /// Returns true if a node reaches a majority of nodes that count, itself included.
    fn is_majority(&self, node: usize, counts: impl Fn(usize) -> bool) -> bool {
        let reached = self.nodes().filter(|other| self.reaches(node, *other) && counts(*other));
        reached.count() > self.assigners.len() / 2
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.is_up(from) && self.is_up(to) && self.env.network.are_linked(from, to)
    }

    fn is_up(&self, machine_id: usize) -> bool {
        self.env.machines[machine_id].health == ProcessHealth::Up
    }

    const fn nodes(&self) -> std::ops::Range<usize> {
        0..self.assigners.len()
    }

    const fn task_machines(&self) -> std::ops::Range<usize> {
        self.assigners.len()..self.assigners.len() + self.tasks.len()
    }
}
