//! The events of a run, and their cost in each phase.

use std::ops::Range;

/// One job, and the time that it runs.
#[derive(Clone, Copy, Debug)]
pub struct OutageScenario {
    /// The tasks, spread evenly over the regions.
    pub tasks: u32,
    /// The regions. The first one fails.
    pub regions: u32,
    /// The replicas of each slice, each in another region.
    pub replicas: u32,
    /// The length of the run.
    pub seconds: u64,
    /// Decides on the load of the keys, and on the start of the deploys.
    pub seed: u64,
}

/// A part of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutagePhase {
    /// Only deploys.
    Deploys,
    /// The tasks of one region are silent.
    RegionDown,
    /// The region's tasks have started again. The phase is as long as the outage.
    RegionBack,
}

/// The results of a phase. Shares and multiples refer to the job's whole load.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PhaseCost {
    /// The length.
    pub seconds: u64,
    /// The load that went to another task, as a multiple.
    pub moved: f64,
    /// The share without a living task, added up over the seconds.
    pub unserved: f64,
    /// The seconds in which some key had no living task.
    pub unserved_seconds: u64,
    /// The busiest task's load over the mean of the living tasks, at the end.
    pub imbalance: f64,
    /// The new generations.
    pub updates: u64,
    /// The bytes for one watcher.
    pub watcher_bytes: u64,
    /// The bytes for all tasks, with the whole assignment for each new one.
    pub task_bytes: u64,
}

impl OutagePhase {
    /// All phases. A run has its results in this order.
    pub const ALL: [Self; 3] = [Self::Deploys, Self::RegionDown, Self::RegionBack];

    /// Returns the name for tables.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Deploys => "deploys",
            Self::RegionDown => "region-down",
            Self::RegionBack => "region-back",
        }
    }
}

impl OutageScenario {
    /// Returns the seconds of the outage. It begins in the middle of the run.
    pub(super) fn outage(&self) -> Range<u64> {
        let start = self.seconds / 2;
        start..start + OUTAGE_SECONDS.min(self.seconds / 4)
    }

    pub(super) fn phase(&self, second: u64) -> OutagePhase {
        let Range { start, end } = self.outage();
        match second {
            _ if (start..end).contains(&second) => OutagePhase::RegionDown,
            _ if (end..2 * end - start).contains(&second) => OutagePhase::RegionBack,
            _ => OutagePhase::Deploys,
        }
    }

    /// Returns how many restarts have begun by this second.
    pub(super) fn restarts_until(&self, second: u64) -> u64 {
        (second * u64::from(self.tasks) + self.seed.wrapping_mul(2_473) % DEPLOY_SECONDS)
            / DEPLOY_SECONDS
    }
}

/// Long enough for the job to settle without the region.
const OUTAGE_SECONDS: u64 = 300;
/// A deploy restarts one task in a hundred each minute. The next deploy follows at once: that is 14
/// in a day.
const DEPLOY_SECONDS: u64 = 6_000;
