//! Fault scenarios: the faults that a cluster must survive, and how often each kind comes.

use std::str::FromStr;
use std::time::Duration;

use mandoline_core::model::name::JobName;
use mandoline_core::named_enum;
use rand::RngExt;
use rand_xoshiro::SplitMix64;

named_enum! {
    /// The faults that a cluster must survive.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum FaultScenario {
        /// No faults: only an ordinary network, draining tasks and shifting load.
        Calm = "calm",
        /// Processes crash and start again.
        Crashes = "crashes",
        /// The network splits and heals, in one direction or both.
        Partitions = "partitions",
        /// Processes pause for up to ten minutes.
        Pauses = "pauses",
        /// Clocks drift further than the protocol allows. Two tasks may own a key at once, and
        /// fencing must still hold.
        Drift = "drift",
        /// The cluster is restored from a backup.
        Restore = "restore",
        /// Crashes, partitions and pauses together, with clocks within the allowed drift.
        Mixed = "mixed",
        /// Single links break for minutes, among nodes, tasks, clerks and regions. The job must be
        /// served meanwhile.
        Links = "links",
    }
}

/// The name of a scenario is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "there is no scenario {0:?}: use calm, crashes, partitions, pauses, drift, restore, mixed or links"
)]
pub struct FaultScenarioError(String);

impl FromStr for FaultScenario {
    type Err = FaultScenarioError;

    fn from_str(text: &str) -> Result<Self, FaultScenarioError> {
        let named = Self::ALL.into_iter().find(|scenario| scenario.as_str() == text);
        named.ok_or_else(|| FaultScenarioError(text.chars().take(40).collect()))
    }
}

named_enum! {
    /// A kind of fault, or another event that disturbs a cluster.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum FaultKind {
        /// The process of a task dies, and another one starts later under its name.
        TaskCrash = "task_crashes",
        /// The process of an assigner dies, and starts again from its disk.
        AssignerCrash = "assigner_crashes",
        /// A process pauses, and goes on without noticing.
        Pause = "pauses",
        /// Two groups of machines cannot reach each other.
        Partition = "partitions",
        /// One group of machines cannot reach another, but the other can reach it.
        OneWay = "one_way_partitions",
        /// Datagrams get lost or arrive twice.
        Loss = "loss_bursts",
        /// Messages are slow and overtake each other.
        Slow = "slow_spells",
        /// A stream breaks.
        Break = "broken_streams",
        /// A clock changes its rate.
        Rate = "clock_changes",
        /// The disks of some assigners are slow, or of all.
        Stall = "disk_stalls",
        /// A task drains and stops, and another one starts under its name. This is no fault, but it
        /// moves many slices.
        Drain = "drains",
        /// The load shifts. This is no fault either.
        Shift = "load_shifts",
        /// The cluster is lost and restored from a backup.
        Restore = "restores",
        /// Other links break in place of those before.
        Links = "link_changes",
        /// All assigners stand still again and again, each time for less than a second.
        ShortStalls = "short_stalls",
    }
}

/// The setup of a cluster, drawn from a seed.
#[derive(Clone, Debug)]
pub struct ClusterSetup {
    /// The number of assigner nodes.
    pub assigners: usize,
    /// The number of tasks.
    pub tasks: usize,
    /// The number of extra processes that use the name of the first task by mistake.
    pub twins: usize,
    /// The number of tasks whose slices move only with their consent, in an exclusive job.
    pub finishing_tasks: usize,
    /// The number of clerks.
    pub clerks: usize,
    /// How long an owner may serve after its last request for a renewal; nothing in an affinity
    /// job.
    pub lease: Option<Duration>,
    /// The length of the run.
    pub length: Duration,
    /// The calm period at the end, in which the cluster must recover.
    pub calm: Duration,
    /// The largest drift of a clock from true time, in millionths.
    pub drift: i64,
    /// The usual time until a process starts again after a crash.
    pub downtime: Duration,
    /// The mean time between two events of each kind.
    pub every: Vec<(FaultKind, Duration)>,
}

/// The length of the calm period at the end.
const CALM: Duration = Duration::from_secs(75);
/// How long a restored cluster assigns nothing: the longest lease, its margin, and an election.
/// Each new leader waits anew.
pub const HOLD_OFF: Duration = Duration::from_secs(70);
/// The shortest run: there must be time for faults before the calm period.
pub const LENGTH_MIN: Duration = Duration::from_secs(180);
/// The leases in use: the shortest allowed one, the default, and longer ones with wider margins.
const LEASES: [Duration; 5] = [
    Duration::from_secs(2),
    Duration::from_secs(3),
    Duration::from_secs(5),
    Duration::from_secs(5),
    Duration::from_secs(12),
];
/// The largest drift that the protocol allows: one in a hundred.
const DRIFT: i64 = 10_000;
/// A drift beyond it.
const DRIFT_BEYOND: i64 = 60_000;

impl ClusterSetup {
    /// Returns the name of the job.
    pub fn job(&self) -> JobName {
        JobName::new("kv").expect("it is short and plain")
    }

    /// Draws a setup for a scenario, with at least three assigners and two tasks.
    pub fn draw(scenario: FaultScenario, length: Duration, prng: &mut SplitMix64) -> Self {
        use FaultKind::{
            AssignerCrash, Break, Drain, Links, Loss, OneWay, Partition, Pause, Rate, Restore,
            Shift, ShortStalls, Slow, Stall, TaskCrash,
        };
        let secs = |kinds: &[(FaultKind, u64)]| -> Vec<(FaultKind, Duration)> {
            kinds.iter().map(|(kind, secs)| (*kind, Duration::from_secs(*secs))).collect()
        };
        let mut every = secs(&[(Drain, 60), (Shift, 30)]);
        every.extend(secs(match scenario {
            FaultScenario::Calm => &[],
            FaultScenario::Crashes => &[(TaskCrash, 20), (AssignerCrash, 25), (Stall, 40)],
            FaultScenario::Partitions => {
                &[(Partition, 25), (OneWay, 25), (Loss, 60), (Slow, 60), (Break, 15)]
            }
            FaultScenario::Links => &[(Links, 90), (TaskCrash, 150), (AssignerCrash, 400)],
            FaultScenario::Pauses => &[(Pause, 12), (ShortStalls, 90)],
            FaultScenario::Drift => &[(Pause, 20), (Partition, 40), (TaskCrash, 60), (Rate, 60)],
            FaultScenario::Restore => &[(Restore, 300), (TaskCrash, 120), (Partition, 120)],
            FaultScenario::Mixed => &[
                (TaskCrash, 60),
                (AssignerCrash, 80),
                (Pause, 30),
                (Partition, 60),
                (OneWay, 60),
                (Loss, 90),
                (Slow, 90),
                (Break, 30),
                (Rate, 60),
                (Stall, 90),
                (ShortStalls, 240),
            ],
        }));
        // Each seed gets its own mix of faults.
        for (_, every) in &mut every {
            *every = every.mul_f64(0.5 + 1.5 * prng.random::<f64>());
        }
        let (assigners, fewest_tasks, affinity_of_four) = match scenario {
            FaultScenario::Links => (if prng.random() { 3 } else { 5 }, 2, 2),
            FaultScenario::Mixed => (3, 4, 0),
            _ => (3, 4, 1),
        };
        Self {
            assigners,
            tasks: fewest_tasks + prng.random_range(0..4_u64) as usize,
            twins: usize::from(prng.random_range(0..4_u64) == 0),
            lease: (prng.random_range(0..4_u64) >= affinity_of_four)
                .then(|| LEASES[prng.random_range(0..LEASES.len() as u64) as usize]),
            finishing_tasks: [0, 0, 4, usize::MAX][prng.random_range(0..4_u64) as usize],
            clerks: 2 + prng.random_range(0..2_u64) as usize,
            length: length.max(LENGTH_MIN),
            calm: if scenario == FaultScenario::Restore { CALM + HOLD_OFF } else { CALM },
            drift: if scenario == FaultScenario::Drift { DRIFT_BEYOND } else { DRIFT },
            // A task that stays away refuses no request, so it tells no clerk of a newer
            // assignment.
            downtime: Duration::from_secs(if scenario == FaultScenario::Links { 120 } else { 6 }),
            every,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenarios_go_by_their_names() {
        for scenario in FaultScenario::ALL {
            assert_eq!(scenario.to_string().parse(), Ok(scenario));
        }
        let error = "mixd".parse::<FaultScenario>().unwrap_err();
        assert!(error.to_string().contains("\"mixd\": use calm, "), "{error}");
    }

    #[test]
    fn kinds_stand_in_their_order() {
        assert!(FaultKind::ALL.iter().enumerate().all(|(at, kind)| *kind as usize == at));
    }
}
