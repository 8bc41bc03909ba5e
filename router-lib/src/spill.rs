//! Spill on the request path: applies `core::spill` to a snapshot, for one thread or several.
//!
//! A router has a `SpillRouter` of its own. A clerk shared by threads has one for each lane of
//! threads, behind a lock with little contention. Each acts as a separate caller: it knows only its
//! own requests and the loads in the responses. `core::spill` is made for such callers. None is
//! created before the first request of a job with spill.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::str::FromStr;
use std::sync::Mutex;
use std::time::Duration;

use mandoline_core::caller::spill::{SpillChoice, SpillRouter, SpillTask};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::SessionId;
use mandoline_core::model::text::parse_digits;
use mandoline_distributor::clock::TokioClock;
use mandoline_plumbing::lock::lock;
use tracing::debug;

use crate::counters::{ONE_UNIT, lane, lanes};
use crate::snapshot::{NoTask, SendReceipt, Snapshot};

/// The default balancing interval of a job. A window of spill is at most as long, and mostly
/// shorter.
const DEFAULT_ROUND: Duration = Duration::from_secs(10);
/// 2^32 divided by the golden ratio: steps of this size visit the replicas of a slice evenly,
/// whatever their number.
pub(crate) const TURN_STEP: u32 = 0x9E37_79B9;

/// The total load that a task has served since it began, as in its responses:
/// `requests=5120, units=5120.5`.
///
/// It only grows, so a caller that misses responses loses nothing, and needs no clock in common
/// with the task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Utilisation {
    /// The number of requests.
    pub requests: u64,
    /// Their total cost, in thousandths of a unit.
    pub thousandths: u64,
}

impl fmt::Display for Utilisation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = self.thousandths / ONE_UNIT;
        let rest = self.thousandths % ONE_UNIT;
        write!(f, "requests={}, units={whole}.{rest:03}", self.requests)
    }
}

/// The error for an invalid load text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid load {0:?}: write `requests=5120, units=5120.5`")]
pub struct UtilisationError(String);

impl FromStr for Utilisation {
    type Err = UtilisationError;

    fn from_str(text: &str) -> Result<Self, UtilisationError> {
        let parse = || {
            let mut requests = None;
            let mut thousandths = None;
            for field in text.split(',') {
                match field.trim().split_once('=')? {
                    ("requests", number) => requests = Some(parse_digits(number)?),
                    ("units", number) => thousandths = Some(parse_thousandths(number)?),
                    // A field of a later version.
                    _ => {}
                }
            }
            Some(Self { requests: requests?, thousandths: thousandths? })
        };
        parse().ok_or_else(|| UtilisationError(text.chars().take(100).collect()))
    }
}

fn parse_thousandths(text: &str) -> Option<u64> {
    let (units, fraction) = text.split_once('.').unwrap_or((text, "0"));
    if !(1..=3).contains(&fraction.len()) {
        return None;
    }
    let rest = parse_digits::<u64>(fraction)? * 10_u64.pow(3 - fraction.len() as u32);
    parse_digits::<u64>(units)?.checked_mul(ONE_UNIT)?.checked_add(rest)
}

/// The chosen task for a key.
pub(crate) struct SpillRoute {
    /// The index of the task in the snapshot.
    pub(crate) found: u32,
    pub(crate) sent: SendReceipt,
    pub(crate) is_spilled: bool,
}

/// The spill state of one caller.
#[derive(Debug)]
pub(crate) struct CallerSpill {
    router: SpillRouter,
    cap: Ratio,
    /// The generation of the tasks in `router`.
    generation: Generation,
    clock: TokioClock,
    lane: u16,
    /// The number and the total cost of recent requests, for their mean cost.
    requests: u64,
    thousandths: u64,
    /// The last load of each task.
    last_loads: Vec<TaskLoad>,
    /// The task whose requests under way were read last, in turn.
    polled: u32,
}

/// The load in a task's last response. It is zero before the first one.
#[derive(Debug)]
struct TaskLoad {
    session: SessionId,
    utilisation: Utilisation,
}

impl CallerSpill {
    fn new(cap: Ratio, lane: u16) -> Self {
        // Different seeds, so that callers do not choose alike.
        let seed = RandomState::new().hash_one(lane);
        Self {
            router: SpillRouter::new(cap, DEFAULT_ROUND, seed),
            cap,
            generation: Generation::ZERO,
            clock: TokioClock::start(),
            lane,
            requests: 0,
            thousandths: 0,
            last_loads: Vec::new(),
            polled: 0,
        }
    }

    /// Chooses the task for a key, and creates the spill state at the first call. `cap` is the
    /// snapshot's.
    #[inline(never)]
    pub(crate) fn route(
        spill: &mut Option<Box<Self>>,
        cap: Ratio,
        lane: u16,
        snapshot: &Snapshot,
        key: SliceKey,
    ) -> Result<SpillRoute, NoTask> {
        if spill.as_ref().is_none_or(|spill| spill.cap != cap) {
            *spill = Some(Box::new(Self::new(cap, lane)));
        }
        let spill = spill.as_mut().expect("it was made just now");
        if spill.generation != snapshot.assignment().generation {
            spill.follow(snapshot);
        }

        let holders = snapshot.holders(key)?;
        spill.read_in_flight(snapshot, holders);
        let now = spill.clock.now();
        let must_stay = holders
            .iter()
            .any(|task_index| snapshot.tasks[*task_index as usize].info.exemption.covers(key));
        let mut choice = if must_stay {
            spill.router.choose_holder(now, holders)
        } else {
            spill.router.choose(now, key, holders, 1)
        };
        // A failing task is avoided even below the load cap.
        if snapshot.is_avoided(choice.seat) {
            let turn = || (choice.seat + 1).wrapping_mul(TURN_STEP);
            choice = SpillChoice { seat: snapshot.find(key, turn)?, spilled: false, ..choice };
        }

        let session = snapshot.tasks[choice.seat as usize].session;
        if choice.spilled {
            debug!(job = %snapshot.assignment().job, %key, %session, "Request spills, because its owner is above the cap");
        }
        let sent = SendReceipt { session, ticket: choice.sent_mark, lane: spill.lane };
        Ok(SpillRoute { found: choice.seat, sent, is_spilled: choice.spilled })
    }

    /// Reads the requests under way at a key's first holders, and at a few other tasks in turn. So
    /// the work does not grow with the job, and the counts of a small job are all fresh.
    fn read_in_flight(&mut self, snapshot: &Snapshot, holders: &[u32]) {
        let tasks = snapshot.tasks.len();
        for task_index in holders.iter().take(POLLED_MAX) {
            self.router.set_in_flight(*task_index, snapshot.in_flight(*task_index));
        }
        for _ in 0..tasks.min(POLLED_MAX) {
            self.polled = (self.polled + 1) % tasks as u32;
            self.router.set_in_flight(self.polled, snapshot.in_flight(self.polled));
        }
    }

    /// Records the load in a response.
    pub(crate) fn record(&mut self, sent: SendReceipt, utilisation: Utilisation) {
        let position = self.last_loads.binary_search_by_key(&sent.session, |load| load.session);
        // The task has left.
        let Ok(task_index) = position else { return };
        self.update_cost(task_index, utilisation);
        self.router.record_answer(
            self.clock.now(),
            task_index as u32,
            sent.ticket,
            utilisation.thousandths,
        );
    }

    /// Updates the mean cost of a request from the loads in two responses.
    fn update_cost(&mut self, task_index: usize, utilisation: Utilisation) {
        let before = std::mem::replace(&mut self.last_loads[task_index].utilisation, utilisation);
        if before == Utilisation::default() {
            return;
        }
        self.requests += utilisation.requests.saturating_sub(before.requests);
        self.thousandths = self
            .thousandths
            .saturating_add(utilisation.thousandths.saturating_sub(before.thousandths));
        if self.requests >= REQUESTS_PER_COST_UPDATE {
            self.router.set_request_cost(self.thousandths / self.requests);
            // Halve the sums, so that new requests count for half.
            self.requests /= 2;
            self.thousandths /= 2;
        }
    }

    fn follow(&mut self, snapshot: &Snapshot) {
        let tasks = &snapshot.tasks;
        self.router.set_tasks(&tasks.iter().map(|task| SpillTask::of(task)).collect::<Vec<_>>());
        let known = |session| {
            let position = self.last_loads.binary_search_by_key(&session, |load| load.session);
            position.map_or_else(
                |_| Utilisation::default(),
                |position| self.last_loads[position].utilisation,
            )
        };
        // Tasks are sorted by session.
        self.last_loads = tasks
            .iter()
            .map(|task| TaskLoad { session: task.session, utilisation: known(task.session) })
            .collect();
        self.generation = snapshot.assignment().generation;
        self.router
            .set_request_cost(self.thousandths.checked_div(self.requests).unwrap_or(ONE_UNIT));
    }
}

/// How many tasks' counts to read for a request. Other threads write them, so each may be a cache
/// miss.
const POLLED_MAX: usize = 4;
/// The number of requests between two updates of the mean cost.
const REQUESTS_PER_COST_UPDATE: u64 = 1_000;

/// The spill state of threads that share a clerk.
#[derive(Debug)]
pub(crate) struct SharedSpill {
    lanes: Box<[Mutex<Option<Box<CallerSpill>>>]>,
}

impl SharedSpill {
    pub(crate) fn new() -> Self {
        Self { lanes: (0..lanes()).map(|_| Mutex::default()).collect() }
    }

    pub(crate) fn route(
        &self,
        cap: Ratio,
        snapshot: &Snapshot,
        key: SliceKey,
    ) -> Result<SpillRoute, NoTask> {
        let lane = lane() & (self.lanes.len() - 1);
        let mut spill = lock(&self.lanes[lane]);
        CallerSpill::route(&mut spill, cap, lane as u16, snapshot, key)
    }

    pub(crate) fn record(&self, sent: SendReceipt, utilisation: Utilisation) {
        let Some(lane) = self.lanes.get(usize::from(sent.lane)) else { return };
        let mut spill = lock(lane);
        if let Some(spill) = &mut *spill {
            spill.record(sent, utilisation);
        }
    }
}

/// The lane number of a router, which has no lane.
pub(crate) const ROUTER_LANE: u16 = u16::MAX;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mandoline_core::model::assignment::{Assignment, Replica, SliceAssignment};
    use mandoline_core::model::exemption::Exemption;
    use mandoline_core::model::slice_map::SliceMap;
    use mandoline_core::model::task::{Task, TaskInfo};

    use super::*;
    use crate::clerk::Clerk;
    use crate::slicelet::{Claim, Slicelet};

    /// Returns an assignment of three tasks; the first one owns all keys.
    fn assignment(spill: Option<Ratio>) -> Arc<Assignment> {
        let generation = Generation { incarnation: 1, number: 1 };
        let mut fixture = Assignment::new("kv".parse().unwrap(), generation);
        for id in 1..=3 {
            let address = format!("10.0.0.{id}:80").parse().unwrap();
            let info = TaskInfo::new(format!("t{id}").parse().unwrap(), id, address);
            let task = Task::new(SessionId(id), info);
            fixture.tasks.insert(task.session, Arc::new(task));
        }
        let replica = Replica { session: SessionId(1), since: generation };
        fixture.slices = SliceMap::uniform(SliceAssignment {
            replicas: [replica].into_iter().collect(),
            ..SliceAssignment::default()
        });
        fixture.spill = spill;
        Arc::new(fixture)
    }

    const CAP: Option<Ratio> = Some(Ratio::percent(115));

    #[test]
    fn a_utilisation_is_read_as_it_was_written() {
        let utilisation = Utilisation { requests: 5_120, thousandths: 5_120_007 };
        assert_eq!(utilisation.to_string(), "requests=5120, units=5120.007");
        assert_eq!(utilisation.to_string().parse(), Ok(utilisation));
        let short = Utilisation { requests: 1, thousandths: 2_500 };
        assert_eq!("units=2.5,requests=1, later=x".parse(), Ok(short));
        for bad in [
            "",
            "requests=1",
            "units=1",
            "requests=1, units=-1",
            "requests=+1, units=1",
            "requests=1, units=NaN",
            "requests=1, units=1.",
            "requests=1, units=1.0000",
            "requests=1, units=99999999999999999999",
            "requests=1, units=18446744073709551615",
            "requests 1, units 1",
        ] {
            assert!(bad.parse::<Utilisation>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_clerk_and_a_router_spill_what_one_task_cannot_carry() {
        let clerk = Clerk::frozen(assignment(CAP));
        let mut router = clerk.router();
        let mut by_clerk = [0; 3];
        let mut by_router = [0; 3];
        for n in 0..3_000_u64 {
            let key = n.to_be_bytes();
            let target = clerk.route(&key).unwrap();
            assert_eq!(target.is_spilled(), target.session() != SessionId(1));
            assert_eq!(target.replicas().count(), 1);
            by_clerk[target.session().0 as usize - 1] += 1;
            by_router[router.route(&key).unwrap().session().0 as usize - 1] += 1;
        }
        for counts in [by_clerk, by_router] {
            assert!(counts.iter().all(|count| (800..=1_300).contains(count)), "{counts:?}");
        }
        let holder = router.route_to_holder(SliceKey(1)).unwrap();
        assert!(holder.session() == SessionId(1) && !holder.is_spilled());
    }

    #[test]
    fn what_answers_tell_keeps_a_caller_off_a_loaded_task() {
        let clerk = Clerk::frozen(assignment(CAP));
        let mut router = clerk.router();
        let mut served = [0_u64; 3];
        let mut mine = [0; 3];
        for n in 0..4_000_u64 {
            let target = router.route(&n.to_be_bytes()).unwrap();
            let sent = target.sent().unwrap();
            let task = target.session().0 as usize - 1;
            served[task] += 1;
            mine[task] += 1;
            // Others load the second task, and each request costs three units.
            served[1] += 1;
            let utilisation =
                Utilisation { requests: served[task], thousandths: 3_000 * served[task] };
            router.record_utilisation(sent, utilisation);
        }
        assert!(mine[1] < 1_000, "{mine:?} of {served:?}");
        // A receipt for a missing task or from another caller does no harm.
        let sent = clerk.route(b"x").unwrap().sent().unwrap();
        router.record_utilisation(
            SendReceipt { session: SessionId(9), ..sent },
            Utilisation::default(),
        );
        clerk.record_utilisation(SendReceipt { lane: 999, ..sent }, Utilisation::default());
        clerk.record_utilisation(sent, Utilisation { requests: 1, thousandths: 1_000 });
    }

    #[test]
    fn a_task_that_does_not_answer_gets_no_more_until_it_does() {
        let clerk = Clerk::frozen(assignment(Some(Ratio::percent(1_000))));
        let mut unanswered = Vec::new();
        for n in 0..100_u64 {
            let target = clerk.route(&n.to_be_bytes()).unwrap();
            let call = target.begin();
            if !target.is_spilled() {
                unanswered.push(call);
            }
        }
        assert_eq!(unanswered.len(), 3);
        unanswered.clear();
        assert!(!clerk.route(b"x").unwrap().is_spilled());
    }

    #[test]
    fn without_spill_nothing_spills_and_nothing_is_heard() {
        let clerk = Clerk::frozen(assignment(None));
        let target = clerk.route(b"x").unwrap();
        assert!(target.sent().is_none() && !target.is_spilled());
    }

    #[test]
    fn a_task_takes_what_was_spilled_to_it_if_its_job_says_so() {
        let taker = Slicelet::frozen(SessionId(2), assignment(CAP));
        assert!(matches!(taker.claim(b"x"), Claim::Elsewhere(_)));
        assert_eq!(taker.claim_spilled(b"x"), Claim::Mine);
        assert_eq!(taker.claim_spilled_at(SliceKey(1), 2.5), Ok(Claim::Mine));
        assert!(taker.claim_spilled_at(SliceKey(1), -1.0).is_err());
        assert_eq!(taker.utilisation(), Utilisation { requests: 2, thousandths: 3_500 });

        let strict = Slicelet::frozen(SessionId(2), assignment(None));
        assert!(matches!(strict.claim_spilled(b"x"), Claim::Elsewhere(_)));
        assert_eq!(strict.utilisation(), Utilisation::default());
        let owner = Slicelet::frozen(SessionId(1), assignment(None));
        assert_eq!(owner.claim_spilled(b"x"), Claim::Mine, "it is its own");
    }

    #[test]
    fn an_exempt_key_stays_with_its_overloaded_owner() {
        let mut fixture = Arc::unwrap_or_clone(assignment(CAP));
        let owner = Arc::make_mut(fixture.tasks.get_mut(&SessionId(1)).unwrap());
        owner.info.exemption = Exemption::Quarantine;
        let clerk = Clerk::frozen(Arc::new(fixture));
        assert!((0..1_000).all(|_| clerk.route(b"x").unwrap().session() == SessionId(1)));
    }
}
