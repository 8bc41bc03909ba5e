//! Spill: sends a key to another task while its own task is loaded above a cap.
//!
//! The planner evens out foreseeable load. Callers even out the rest request by request, such as a
//! key that suddenly becomes hot. This is for jobs whose keys may be served elsewhere for a while.
//! Callers do not coordinate. Each has a `SpillRouter` of its own, which goes by two things in this
//! order:
//!
//! 1. *The caller's own requests.* If every caller keeps its requests to a task below the cap times
//!    its own mean, the task stays below the cap. This is the caller's own share, and it needs no
//!    information from others.
//! 2. *The tasks' responses.* Each response includes the total number of requests served by the
//!    task. If other callers use less than their share, this caller may use its part of the
//!    remaining capacity. If the task is full, the caller holds back.
//!
//! Requests sent since the response left the task are charged to that capacity. Otherwise every
//! response would grant the same capacity again, and callers with slow responses would flood a task
//! (measured: 1.7 times the mean, permanently).
//!
//! Loads are counted in windows, against a *line* that rises with the mean. A task may have taken
//! `cap * mean` so far, plus a few standard deviations of counting noise. This extra shrinks
//! towards the end of the window. So a task ends each window at the cap, but is not cut off for a
//! handful of early requests. A window is as long as a balancing round. It is shorter if a task
//! still gets `WINDOW_REQUESTS` requests, but at least a quarter of a second.
//!
//! This does not oscillate. Only the requests above the line go elsewhere, and the line keeps
//! rising during the window. A spilled key returns to the same second task while requests for it
//! continue (`memory`). A new one goes to the first task of its rendezvous order that is below the
//! mean. Mostly hot keys spill, and a key too hot for two tasks goes on to a third.
//!
//! Counts of requests do not show a slow task, or costly keys. So a task is also full while it is
//! *backed up*: this caller has far more requests under way there than at the other tasks. That
//! rule comes first. If the other tasks are above the line, because they do the work of a slow one,
//! they still take its requests.
//!
//! At least three requests must be under way for that. The proxy counts a request until the head of
//! its response, and a gRPC call until its end. A program with a clerk counts from `Target::begin`
//! on.
//!
//! A request also spills if its owners cannot be reached: see [`second_choice`].
//!
//! `sim` tests this with callers that each see a part of the requests and get responses late:
//! `policy::spill`.

mod window;
mod gauge;
mod memory;

use std::collections::BTreeMap;
use std::time::Duration;

use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::caller::replica_choice::draw_two;
use crate::caller::spill::gauge::TaskGauge;
use crate::caller::spill::memory::{NO_TASK, SpillMemory};
use crate::caller::spill::window::LoadWindow;
use crate::model::assignment::Assignment;
use crate::model::exemption::Exemption;
use crate::model::key_hash::SliceKey;
use crate::model::region::REGION;
use crate::model::spec::Ratio;
use crate::model::task::{SessionId, Task, TaskPhase};
use crate::model::time::Time;

/// The shortest window, several times the response time. With windows of more than a
/// second, a mostly idle task could be filled at the end of one window, and again at the start of
/// the next: 1.5 times the mean over a second.
const WINDOW_MIN: Duration = Duration::from_millis(250);
/// By how many standard deviations the requests under way at a task may exceed the cap. Without
/// this margin a few requests that meet by chance would spill, and miss their cache. With three, a
/// short queue overflows first.
const IN_FLIGHT_DEVIATIONS: f64 = 2.0;
/// The default number of spilled keys to remember.
pub const MEMORY_SLOTS: usize = 1 << 14;

/// A task that requests can go to.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SpillTask {
    /// The session. A new session has served nothing yet.
    pub session: u64,
    /// A stable value such as a hash of the task's name. It sets the task's rank in every key's
    /// order.
    pub name: u64,
    /// The capacity relative to other tasks. Must be above zero.
    pub capacity: f64,
    /// The region. Keys spill only within a region: some may not leave it, and none is served
    /// better far away.
    pub region: u64,
    /// Whether keys may spill to the task. A leaving task serves only its own keys.
    pub is_open: bool,
}

impl SpillTask {
    /// Describes a task of an assignment.
    pub fn of(task: &Task) -> Self {
        let hash = |text: &str| SliceKey::of(text.as_bytes()).0;
        Self {
            session: task.session.0,
            name: hash(task.info.name.as_str()),
            capacity: f64::from(task.info.capacity.thousandths()) / 1_000.0,
            region: task.info.labels.get(REGION).map_or(0, |region| hash(region)),
            is_open: task.phase == TaskPhase::Serving
                && task.info.exemption != Exemption::Quarantine,
        }
    }

    /// Returns true if the task may serve keys of another.
    const fn may_relieve(&self, holder: &Self) -> bool {
        self.is_open && self.region == holder.region
    }

    /// Returns the task's rank in a key's order. The highest comes first.
    const fn rank(&self, key: SliceKey) -> u64 {
        mix(key.0 ^ self.name)
    }
}

/// Returns the task that serves a key while its owner `unreached` cannot be reached. It depends
/// only on the assignment, so all callers agree without a leader, and fill one cache.
///
/// There is none in a job without spill, for an exempt key, or if the key has left that owner.
pub fn second_choice(
    assignment: &Assignment,
    key: SliceKey,
    unreached: SessionId,
) -> Option<SessionId> {
    assignment.spill?;
    let owners = &assignment.get(key).1.replicas;
    let is_owner = |task: &Task| owners.of(task.session).is_some();
    let owner = SpillTask::of(assignment.tasks.get(&unreached).filter(|task| is_owner(task))?);
    let tasks = assignment.tasks.values();
    if tasks.clone().any(|task| is_owner(task) && task.info.exemption.covers(key)) {
        return None;
    }
    let others = tasks.filter(|task| !is_owner(task)).map(|task| SpillTask::of(task));
    let first = others.filter(|task| task.may_relieve(&owner)).max_by_key(|task| task.rank(key))?;
    Some(SessionId(first.session))
}

/// The task for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpillChoice {
    /// The index of the task.
    pub seat: u32,
    /// Whether the request goes to a task that does not hold the key.
    pub spilled: bool,
    /// To be passed to `record_answer` with the response.
    pub sent_mark: SentMark,
}

/// The total sent by a caller to a task, up to and including one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SentMark(u64);

/// One caller's view of the tasks' loads, and its choice of tasks.
#[derive(Clone, Debug)]
pub struct SpillRouter {
    // Above 1.
    cap: f64,
    // The longest window.
    round: Duration,
    gauges: Vec<TaskGauge>,
    // One over the total capacity.
    per_capacity: f64,
    window: LoadWindow,
    regions: Vec<RegionTotals>,
    // The cost of one request.
    cost: u64,
    memory: SpillMemory,
    prng: SplitMix64,
}

impl SpillRouter {
    /// Starts without any information. `round` is the interval between balancing rounds.
    pub fn new(cap: Ratio, round: Duration, seed: u64) -> Self {
        let round = round.max(WINDOW_MIN);
        Self {
            cap: (f64::from(cap.millionths()) / 1e6).max(1.0),
            round,
            gauges: Vec::new(),
            per_capacity: 0.0,
            // The first window is short, because the best length is unknown.
            window: LoadWindow::first(WINDOW_MIN),
            regions: Vec::new(),
            cost: 1,
            memory: SpillMemory::new(MEMORY_SLOTS),
            prng: SplitMix64::seed_from_u64(seed),
        }
    }

    /// Sets the current tasks. Known sessions keep their counts under their new index.
    pub fn set_tasks(&mut self, tasks: &[SpillTask]) {
        debug_assert!(tasks.iter().all(|task| task.capacity > 0.0), "each task can take load");
        let old = std::mem::take(&mut self.gauges);
        let sessions = old.iter().map(|gauge| gauge.task.session);
        let known: BTreeMap<u64, usize> = sessions.zip(0..).collect();
        let mut moved = vec![NO_TASK; old.len()];
        for (index, task) in tasks.iter().enumerate() {
            let mut gauge = TaskGauge::new(*task);
            if let Some(&old_index) = known.get(&task.session) {
                moved[old_index] = index as u32;
                gauge = old[old_index].clone();
                gauge.task = *task;
            }
            self.gauges.push(gauge);
        }
        self.memory.follow(&moved);
        let capacity: f64 = self.gauges.iter().map(|gauge| gauge.task.capacity).sum();
        self.per_capacity = 1.0 / capacity.max(f64::MIN_POSITIVE);
        self.window.own = self.gauges.iter().map(TaskGauge::own).sum();
        self.window.load = self.gauges.iter().map(TaskGauge::load).sum();
        self.sum_regions();
    }

    fn sum_regions(&mut self) {
        let mut region_indexes = BTreeMap::new();
        self.regions.clear();
        for gauge in &mut self.gauges {
            gauge.region = *region_indexes.entry(gauge.task.region).or_insert_with(|| {
                self.regions.push(RegionTotals::default());
                self.regions.len() - 1
            });
            let region = &mut self.regions[gauge.region];
            region.in_flight += u64::from(gauge.in_flight);
            region.capacity += gauge.task.capacity;
        }
    }

    /// Sets the number of this caller's requests that a task has not answered yet.
    pub fn set_in_flight(&mut self, task_index: u32, requests: u32) {
        let gauge = &mut self.gauges[task_index as usize];
        let before = std::mem::replace(&mut gauge.in_flight, requests);
        let all = &mut self.regions[gauge.region].in_flight;
        *all = *all - u64::from(before) + u64::from(requests);
    }

    /// Sets the average cost of a request in the units that tasks count. The initial value is 1,
    /// and zero counts as 1.
    pub fn set_request_cost(&mut self, cost: u64) {
        self.cost = cost.max(1);
    }

    /// Chooses a task for a number of requests for the same key. `holders` are the indexes of the
    /// tasks that hold the key, at least one.
    pub fn choose(
        &mut self,
        now: Time,
        key: SliceKey,
        holders: &[u32],
        requests: u64,
    ) -> SpillChoice {
        debug_assert!(!holders.is_empty(), "a task holds the key");
        self.advance(now);
        let cost = requests * self.cost;
        let halfway = (1.0 + self.cap) / 2.0;
        let draw = self.prng.random::<f64>();
        let request = |line: LoadLine| SpillRequest { line, cost, draw };

        let holder = self.less_loaded(holders);
        let is_full = self.is_above(holder, request(LoadLine::Holder(self.cap)));
        if !is_full && !self.is_above(holder, request(LoadLine::Holder(halfway))) {
            return self.send(holder, cost, false);
        }

        if let Some((task_index, since)) = self.memory.recall(key, now, self.round)
            && !holders.contains(&task_index)
            && self.may_take(task_index, holder)
        {
            // A task that has served the key since an earlier window is as good as a holder, so it
            // gets its part early.
            let early = (since < self.window.began).then_some(LoadLine::Plain(halfway));
            let line = if is_full { Some(LoadLine::Other(self.cap)) } else { early };
            if line.is_some_and(|line| !self.is_above(task_index, request(line))) {
                self.memory.touch(key, now);
                return self.send(task_index, cost, true);
            }
        }

        if !is_full {
            return self.send(holder, cost, false);
        }
        if let Some(other) = self.least_loaded(holders)
            && !self.is_above(other, request(LoadLine::Holder(self.cap)))
        {
            return self.send(other, cost, false);
        }

        // Tasks below the mean come first. A task filled to the cap would spill keys of its own.
        let lines = [LoadLine::Plain(1.0), LoadLine::Plain(halfway), LoadLine::Other(self.cap)];
        let below = |line| {
            self.first_in_key_order(key, holder, holders, |it| !self.is_above(it, request(line)))
        };
        let relief = || {
            if !self.is_backed_up(holder) {
                return None;
            }
            self.first_in_key_order(key, holder, holders, |it| !self.is_backed_up(it))
        };
        match lines.into_iter().find_map(below).or_else(relief) {
            Some(task_index) => {
                self.memory.note(key, task_index, now);
                self.send(task_index, cost, true)
            }
            // As far as known, all tasks are full. Then none is better than the holder.
            None => self.send(holder, cost, false),
        }
    }

    /// Chooses one of `holders` for a request that must not spill.
    pub fn choose_holder(&mut self, now: Time, holders: &[u32]) -> SpillChoice {
        self.advance(now);
        let holder = self.less_loaded(holders);
        self.send(holder, self.cost, false)
    }

    /// Records a response. `served` is the task's total for all callers since its session began.
    pub fn record_answer(&mut self, now: Time, task_index: u32, sent_mark: SentMark, served: u64) {
        self.advance(now);
        let Some(gauge) = self.gauges.get_mut(task_index as usize) else { return };
        let before = gauge.others();
        gauge.learn(now, self.window.began, sent_mark, served);
        self.window.load = self.window.load - before + gauge.others();
    }

    /// Begins a new window if the last one is over, and updates the line.
    fn advance(&mut self, now: Time) {
        if self.window.advance(now, self.per_capacity, self.round, self.cost) {
            self.gauges.iter_mut().for_each(TaskGauge::begin);
        }
    }

    /// Returns true if a task has far more requests under way than the others of its region,
    /// relative to its capacity.
    fn is_backed_up(&self, task_index: u32) -> bool {
        let gauge = &self.gauges[task_index as usize];
        let own = f64::from(gauge.in_flight);
        let region = self.regions[gauge.region];
        // The task itself is left out of the mean, or its own queue would raise its limit.
        let others = region.capacity - gauge.task.capacity;
        if own <= IN_FLIGHT_DEVIATIONS || others <= 0.0 {
            return false;
        }
        let usual = (region.in_flight as f64 - own) * gauge.task.capacity / others;
        own > self.cap * usual + IN_FLIGHT_DEVIATIONS * (usual + 1.0).sqrt()
    }

    /// Returns true if a request would put the task above a line, or this caller above its own
    /// share of it.
    fn is_above(&self, task_index: u32, SpillRequest { line, cost, draw }: SpillRequest) -> bool {
        let gauge = &self.gauges[task_index as usize];
        let window = &self.window;
        let capacity = gauge.task.capacity;
        let bound =
            line.cap() * window.mean * capacity + window.noise * line.noise(1.0) * capacity.sqrt();
        if (gauge.load() + cost) as f64 > bound || self.is_backed_up(task_index) {
            return true;
        }
        let share = window.share;
        if share >= 1.0 {
            return false;
        }
        let noise = window.noise * line.noise(share) * capacity.sqrt();
        let due = line.cap() * window.own as f64 * self.per_capacity * capacity + noise;
        // Alternatively, the caller may use its share of the capacity that was free at the last
        // response. Its own requests since then are charged to that capacity, and so are those of
        // others.
        let known = gauge.known_own as f64 + share * (bound - gauge.known_load as f64);
        // Random rounding: otherwise many callers with less than one request due would each send
        // one.
        gauge.own() as f64 + draw * cost as f64 > due.max(known)
    }

    /// Returns true if a task may serve keys of another.
    fn may_take(&self, task_index: u32, holder: u32) -> bool {
        self.gauges[task_index as usize].task.may_relieve(&self.gauges[holder as usize].task)
    }

    /// Returns the less loaded of two random holders. This is nearly as even as the least loaded of
    /// all.
    fn less_loaded(&mut self, holders: &[u32]) -> u32 {
        let [first, _, ..] = holders else { return holders[0] };
        let draws = [(self.prng.next_u64() >> 32) as u32, (self.prng.next_u64() >> 32) as u32];
        let Some((one, other)) = draw_two(holders.len(), draws) else { return *first };
        self.least_loaded(&[holders[one], holders[other]]).unwrap_or(*first)
    }

    fn least_loaded(&self, holders: &[u32]) -> Option<u32> {
        let relative = |task_index: &u32| {
            let gauge = &self.gauges[*task_index as usize];
            let load = gauge.load() as f64 / gauge.task.capacity;
            if self.is_backed_up(*task_index) { f64::INFINITY } else { load }
        };
        holders.iter().copied().min_by(|a, b| relative(a).total_cmp(&relative(b)))
    }

    /// Finds the first task in the key's order that has capacity, in one pass. The order is a hash
    /// of key and task (rendezvous hashing), so a task that joins or leaves does not change the
    /// order of the others.
    fn first_in_key_order(
        &self,
        key: SliceKey,
        holder: u32,
        holders: &[u32],
        has_capacity: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let mut best = None;
        for (task_index, gauge) in (0..).zip(&self.gauges) {
            let rank = gauge.task.rank(key);
            if best.is_none_or(|(first, _)| rank > first)
                && self.may_take(task_index, holder)
                && has_capacity(task_index)
                && !holders.contains(&task_index)
            {
                best = Some((rank, task_index));
            }
        }
        best.map(|(_, task_index)| task_index)
    }

    fn send(&mut self, task_index: u32, cost: u64, spilled: bool) -> SpillChoice {
        self.window.send(cost);
        SpillChoice {
            seat: task_index,
            spilled,
            sent_mark: self.gauges[task_index as usize].send(cost),
        }
    }
}

/// Sums over the tasks of a region. Requests to other regions take longer, or go through a gateway
/// and are not counted.
#[derive(Clone, Copy, Debug, Default)]
struct RegionTotals {
    in_flight: u64,
    capacity: f64,
}

/// A request, and the line that its task must stay below.
#[derive(Clone, Copy, Debug)]
struct SpillRequest {
    line: LoadLine,
    cost: u64,
    // A random number in `[0, 1)`.
    draw: f64,
}

/// A limit for the load that a task may have taken by now: a factor for the mean so far, with an
/// extra for counting noise.
#[derive(Clone, Copy, Debug)]
enum LoadLine {
    /// No extra.
    Plain(f64),
    /// For a task that holds the key: the full extra. A single caller gets the noise of its own
    /// requests, so all callers together may exceed it until they know better.
    Holder(f64),
    /// For any other task: the full extra. A single caller gets only its share, so that a task that
    /// does not hold a hot key is not flooded by all callers at once.
    Other(f64),
}

impl LoadLine {
    /// Returns the factor for the mean so far.
    const fn cap(self) -> f64 {
        let (Self::Plain(cap) | Self::Holder(cap) | Self::Other(cap)) = self;
        cap
    }

    /// Returns the part of the extra for a caller with this share of all requests.
    fn noise(self, share: f64) -> f64 {
        match self {
            Self::Plain(_) => 0.0,
            Self::Holder(_) => share.sqrt(),
            Self::Other(_) => share,
        }
    }
}

/// Mixes all bits (the finalizer of SplitMix64).
pub const fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests;
