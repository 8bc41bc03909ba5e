//! Mandoline's own planner: the forecast and the plan of the real assigner, fed with simulated
//! reports.
//!
//! By default a report has a length of one second, so counts are loads for any length of the
//! interval. Tasks report keys with more than a fiftieth of a mean task's load, as their sketches
//! do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::balance::forecast::{Forecast, Smoothing};
use mandoline_core::balance::load_table::LoadTable;
use mandoline_core::balance::plan::{self, Edit, Move};
use mandoline_core::balance::planner::{self, BalancePolicy, Round as Planning, Tuning};
use mandoline_core::model::assignment::{Assignment, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::load::Load;
use mandoline_core::model::report::{HOT_MAX, HotKey, Report};
use mandoline_core::model::spec::{Band, JobSpec, Ratio, ReplicaBounds};
use mandoline_core::model::task::{Capacity, SessionId, Task, TaskInfo};

use crate::fleet::{self, FleetMember};
use crate::interval::Interval;
use crate::layout::Layout;
use crate::policy::{Planner, PolicyRound};

/// A key is reported if it has more than one part in this many of a mean task's load.
const HOT_KEY_DIVISOR: u64 = 50;

/// Mandoline's planner.
#[derive(Debug)]
pub struct Mandoline {
    spec: JobSpec,
    tuning: Tuning,
    assignment: Arc<Assignment>,
    forecast: Forecast,
    loads: Vec<Load>,
    usual: Vec<Load>,
    /// The session of each task. A task that comes back gets a new one.
    sessions: BTreeMap<u32, SessionId>,
    last_session: u64,
    /// The steps of the last plan.
    edits: Vec<Edit>,
    clairvoyant: bool,
    /// The length of an interval in the reports, and the thousandths of a unit that each of its
    /// counts stands for.
    window: Duration,
    count_milli: u64,
}

impl Mandoline {
    /// Makes the planner with the default spec. A slice may have `replicas_max` replicas, by
    /// default one on every task.
    pub fn new(replicas_max: Option<u32>) -> Self {
        let mut spec = JobSpec::new("sim".parse().expect("it is a name"));
        spec.replicas = ReplicaBounds { min: 1, max: replicas_max.unwrap_or(ReplicaBounds::ALL) };
        Self::with(spec, Tuning::STANDARD, Smoothing::STANDARD)
    }

    /// Makes the planner with this spec and these constants.
    pub fn with(spec: JobSpec, tuning: Tuning, smoothing: Smoothing) -> Self {
        let first = Generation { incarnation: 1, number: 1 };
        let assignment = Arc::new(Assignment::new(spec.name.clone(), first));
        let forecast = Forecast::with(&assignment, smoothing);
        Self {
            spec,
            tuning,
            assignment,
            forecast,
            loads: vec![Load::ZERO],
            usual: Vec::new(),
            sessions: BTreeMap::new(),
            last_session: 0,
            edits: Vec::new(),
            clairvoyant: false,
            window: Duration::from_secs(1),
            count_milli: 1_000,
        }
    }

    /// Makes the planner for intervals of this length, which count thousandths of a unit. Its
    /// assignments have the cap of the spec.
    pub(crate) fn for_costs(spec: JobSpec, window: Duration) -> Self {
        let mut this = Self::with(spec, Tuning::STANDARD, Smoothing::STANDARD);
        Arc::make_mut(&mut this.assignment).spill = this.spec.spill.map(|spill| spill.cap);
        Self { window, count_milli: 1, ..this }
    }

    /// Makes a planner that sees the coming interval in place of the last one. No real planner can,
    /// so it serves for comparison.
    pub fn clairvoyant(replicas_max: Option<u32>) -> Self {
        let mut this = Self::new(replicas_max);
        this.spec.band = Band::Adaptive(Ratio::percent(2));
        this.clairvoyant = true;
        this
    }

    /// Returns the assignment of the last plan.
    pub(crate) fn assignment(&self) -> &Assignment {
        &self.assignment
    }

    /// Returns the moves of the last plan, in order.
    pub(crate) fn moves(&self) -> impl Iterator<Item = &Move> {
        self.edits.iter().filter_map(|edit| match edit {
            Edit::Move(step) => Some(step),
            Edit::Split { .. } | Edit::Merge(_) => None,
        })
    }

    /// Returns the load that the last plan has expected for all slices together.
    pub(crate) fn forecast_total(&self) -> Load {
        self.loads.iter().copied().sum()
    }

    /// Returns the fleet's id of each session.
    pub(crate) fn task_ids(&self) -> BTreeMap<SessionId, u32> {
        self.sessions.iter().map(|(id, session)| (*session, *id)).collect()
    }

    fn set_members(&mut self, members: &[FleetMember]) {
        let is_gone = |id: &u32| fleet::index_of(members, *id).is_none();
        let gone: Vec<(u32, SessionId)> =
            self.sessions.iter().map(|(id, s)| (*id, *s)).filter(|(id, _)| is_gone(id)).collect();
        let new: Vec<FleetMember> =
            members.iter().copied().filter(|m| !self.sessions.contains_key(&m.id)).collect();
        if gone.is_empty() && new.is_empty() {
            return;
        }

        let mut assignment = Assignment::clone(&self.assignment);
        assignment.generation = assignment.generation.next();
        for (id, session) in gone {
            self.sessions.remove(&id);
            assignment.tasks.remove(&session);
        }
        let tasks = &assignment.tasks;
        assignment.slices = assignment.slices.map(|_, assigned| {
            let replicas = assigned.replicas.as_slice().iter().copied();
            let stay = replicas.filter(|replica| tasks.contains_key(&replica.session));
            SliceAssignment { replicas: stay.collect(), ..assigned.clone() }
        });

        for member in new {
            self.last_session += 1;
            let session = SessionId(self.last_session);
            self.sessions.insert(member.id, session);
            assignment.tasks.insert(session, Arc::new(task(member, session)));
        }
        self.assignment = Arc::new(assignment);
    }

    /// The clairvoyant planner has no forecast error.
    fn unless_clairvoyant(&self, error: Ratio) -> Ratio {
        if self.clairvoyant { Ratio::from_millionths(0) } else { error }
    }

    fn reports(&self, previous: &Interval, silent: &[u32]) -> LoadTable {
        let loads = previous.by_slice(&self.assignment.slices);
        let mean = previous.total() / (self.assignment.tasks.len() as u64).max(1);
        let hot = previous.hotter_than(mean / HOT_KEY_DIVISOR);
        let report = |(_, session): (&u32, &SessionId)| {
            (*session, Report::new(*session, self.assignment.generation, self.window, Vec::new()))
        };
        let reporters = self.sessions.iter().filter(|(id, _)| !silent.contains(id));
        let mut reports: BTreeMap<SessionId, Report> = reporters.map(report).collect();

        let each = |load: u64, replicas: usize| {
            let milli = load.saturating_mul(self.count_milli) / replicas.max(1) as u64;
            Load::from_milli((milli as f64 / self.window.as_secs_f64()) as u64)
        };
        for ((slice, assigned), load) in self.assignment.slices.iter().zip(&loads) {
            let replicas = assigned.replicas.as_slice();
            for replica in replicas {
                if let Some(report) = reports.get_mut(&replica.session) {
                    report.slices.push((slice, each(*load, replicas.len())));
                }
            }
        }

        for (key, load) in hot {
            let (_, assigned) = self.assignment.get(key);
            let replicas = assigned.replicas.as_slice();
            for replica in replicas {
                if let Some(report) = reports.get_mut(&replica.session)
                    && report.hot.len() < HOT_MAX
                {
                    report.hot.push(HotKey::new(key, each(load, replicas.len())));
                }
            }
        }

        let mut table = LoadTable::default();
        // Tasks without slices have nothing to report.
        for mut report in reports.into_values().filter(|report| !report.slices.is_empty()) {
            report.hot.sort_unstable_by_key(|hot| hot.key);
            table.receive(report.try_into().expect("the report is well made"));
        }
        table
    }
}

fn task(member: FleetMember, session: SessionId) -> Task {
    let name = format!("t{}", session.0).parse().expect("it is a name");
    let address = format!("t{}:1", session.0).parse().expect("it is an address");
    let mut info = TaskInfo::new(name, session.0, address);
    info.capacity = Capacity::new(f64::from(member.capacity) / 1_000.0).expect("it is not zero");
    info.revision = member.revision.to_string();
    Task::new(session, info)
}

impl Planner for Mandoline {
    fn name(&self) -> String {
        if self.clairvoyant { "clairvoyant" } else { "mandoline" }.to_owned()
    }

    fn observe(&mut self, round: &PolicyRound<'_>) {
        if self.clairvoyant {
            self.set_members(round.members);
            let table = self.reports(round.next, &[]);
            self.forecast = Forecast::new(&self.assignment);
            self.forecast.update(&self.assignment, &table);
            self.loads = self.forecast.loads(&self.assignment);
            return;
        }
        if let Some(previous) = round.previous {
            let table = self.reports(previous, round.silent);
            self.forecast.update(&self.assignment, &table);
        }
        self.set_members(round.members);
        (self.loads, self.usual) = self.forecast.loads_now_and_usual(&self.assignment);
    }

    fn plan(&mut self, _: &PolicyRound<'_>) {
        let mut policy = BalancePolicy::from(&self.spec);
        let replicas = &mut policy.spec.replicas;
        replicas.max = replicas.max.min(self.assignment.tasks.len() as u32).max(1);
        let planning = Planning {
            usual: self.usual.clone(),
            hot: self.forecast.hot().to_vec(),
            forecast_error: self.unless_clairvoyant(self.forecast.error()),
            surprise: self.unless_clairvoyant(self.forecast.surprise()),
            fresh: self.forecast.is_fresh(),
            ..Planning::new(Arc::clone(&self.assignment), self.loads.clone(), policy)
        };
        self.edits = planner::plan_with(&planning, &self.tuning).edits;
        drop(planning);
        if self.edits.is_empty() {
            return;
        }
        let generation = self.assignment.generation.next();
        let (slices, _) =
            plan::apply(&self.edits, &self.assignment.slices, generation, &plan::never_hands_over)
                .expect("the plan fits");
        let assignment = Arc::make_mut(&mut self.assignment);
        assignment.slices = slices;
        assignment.generation = generation;
    }

    fn layout(&self) -> Layout {
        let ids = self.task_ids();
        self.assignment.slices.map(|_, assigned| {
            assigned.replicas.as_slice().iter().map(|replica| ids[&replica.session]).collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::key_hash::SliceKey;
    use rand::{Rng, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;
    use crate::fleet::Fleet;
    use crate::policy::planned;

    /// The requests of a task in a round. With so few, chance alone makes one task in six 10 %
    /// hotter than the mean.
    const REQUESTS: u64 = 100;

    /// Returns the number of moves under an even load, after the first round has placed everything.
    /// Each request has a key of its own, so only chance makes one part of the keys hotter than
    /// another.
    fn moves_under_even_load(tasks: u32, rounds: usize) -> u64 {
        let fleet = Fleet::steady(tasks).unwrap();
        let members = fleet.members(0);
        let mut policy = planned(Mandoline::new(None));
        let mut prng = SplitMix64::seed_from_u64(u64::from(tasks));
        let mut previous: Option<Interval> = None;
        let mut moves = 0;
        for interval in 0..=rounds {
            let requests = 0..u64::from(tasks) * REQUESTS;
            let next = Interval::new(requests.map(|_| (SliceKey(prng.next_u64()), 1)).collect());
            let members = &members[..];
            let round = PolicyRound {
                members,
                previous: previous.as_ref(),
                silent: &[],
                next: &next,
                interval,
            };
            policy.observe(&round);
            policy.plan(&round);
            let served = policy.serve(members, &next);
            assert_eq!(served.unserved, 0.0, "{tasks} tasks, round {interval}");
            moves += if interval == 0 { 0 } else { served.churn.moves };
            previous = Some(next);
        }
        moves
    }

    #[test]
    fn chance_alone_moves_nothing() {
        for (tasks, rounds) in [(10, 400), (100, 200)] {
            assert_eq!(moves_under_even_load(tasks, rounds), 0, "{tasks} tasks");
        }
    }

    #[test]
    #[ignore = "slow: a hundred million requests"]
    fn chance_alone_moves_hardly_anything_in_a_thousand_rounds() {
        for tasks in [10, 100, 1_000] {
            let moves = moves_under_even_load(tasks, 1_000);
            assert!(moves <= u64::from(tasks) / 10, "{tasks} tasks: {moves} moves");
        }
    }
}
