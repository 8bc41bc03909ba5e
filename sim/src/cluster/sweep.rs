//! Runs many seeds of one scenario on several threads, and sums up violations and events.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mandoline_plumbing::lock::lock;

use crate::check::PropertyViolation;
use crate::cluster::event_counts::EventCounts;
use crate::cluster::fault_scenario::{FaultScenario, LENGTH_MIN};
use crate::cluster::flaw::Flaw;
use crate::cluster::simulated_cluster;

/// The longest run of one seed: a day.
const LENGTH_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The length of each run when searching for a seed that shows a flaw.
const HUNT_LENGTH: Duration = Duration::from_secs(600);

/// Many seeds of one scenario.
#[derive(Clone, Debug)]
pub struct SeedSweep {
    scenario: FaultScenario,
    seeds: Range<u64>,
    length: Duration,
}

/// The reason why a sweep cannot run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SweepError {
    /// The number of seeds is zero.
    #[error("there are no seeds: run at least one")]
    NoSeeds,
    /// The seeds go beyond the largest one.
    #[error("{count} seeds from {first} on go past the greatest seed, {}", u64::MAX)]
    TooManySeeds {
        /// The first seed.
        first: u64,
        /// The number of seeds.
        count: u64,
    },
    /// The length of a run is out of range.
    #[error("{0:?} is out of range: run each seed between {LENGTH_MIN:?} and {LENGTH_MAX:?}")]
    Length(Duration),
}

/// A seed with a violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedSeed {
    /// The seed.
    pub seed: u64,
    /// The violation.
    pub violation: PropertyViolation,
}

/// The result of a sweep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SweepReport {
    /// The number of finished seeds.
    pub seeds: u64,
    /// The seeds with violations, in order.
    pub failed_seeds: Vec<FailedSeed>,
    /// The simulated time of all runs together.
    pub simulated: Duration,
    /// Counts of events in all runs.
    pub tally: EventCounts,
}

impl SeedSweep {
    /// Prepares `count` seeds from `first` on, each with a run of this length.
    pub fn new(
        scenario: FaultScenario,
        first: u64,
        count: u64,
        length: Duration,
    ) -> Result<Self, SweepError> {
        if count == 0 {
            return Err(SweepError::NoSeeds);
        }
        let end = first.checked_add(count).ok_or(SweepError::TooManySeeds { first, count })?;
        if !(LENGTH_MIN..=LENGTH_MAX).contains(&length) {
            return Err(SweepError::Length(length));
        }
        Ok(Self { scenario, seeds: first..end, length })
    }

    /// Runs all seeds, and calls `done` after each. After `stop` is set no further run begins.
    pub fn run(
        &self,
        threads: NonZeroUsize,
        stop: &AtomicBool,
        done: &(dyn Fn() + Sync),
    ) -> SweepReport {
        let next = AtomicU64::new(self.seeds.start);
        let report = Mutex::new(SweepReport::default());
        std::thread::scope(|scope| {
            for _ in 0..threads.get() {
                scope.spawn(|| {
                    while !stop.load(Ordering::Relaxed) {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if !self.seeds.contains(&seed) {
                            break;
                        }
                        let seed_run =
                            simulated_cluster::run(self.scenario, seed, self.length, false, None);
                        lock(&report).add(seed, seed_run);
                        done();
                    }
                });
            }
        });
        let mut report = report.into_inner().expect("adding up does not panic");
        report.failed_seeds.sort_unstable_by_key(|violation| violation.seed);
        report
    }
}

/// Searches the seeds from 1 on for one in which a check catches the flaw. Returns that seed and
/// the violation.
pub fn hunt(flaw: Flaw, seeds: u64, stop: &AtomicBool) -> Option<FailedSeed> {
    (1..=seeds).take_while(|_| !stop.load(Ordering::Relaxed)).find_map(|seed| {
        let seed_run =
            simulated_cluster::run(flaw.scenario(), seed, HUNT_LENGTH, false, Some(flaw));
        let breach =
            seed_run.violation.filter(|breach| flaw.caught_by().contains(&breach.check))?;
        Some(FailedSeed { seed, violation: breach })
    })
}

impl SweepReport {
    fn add(&mut self, seed: u64, seed_run: simulated_cluster::SeedRun) {
        self.seeds += 1;
        self.simulated += seed_run.lasted;
        self.tally += &seed_run.tally;
        self.failed_seeds
            .extend(seed_run.violation.map(|violation| FailedSeed { seed, violation }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_of_nothing_is_refused() {
        let second = Duration::from_secs(1);
        let sweep = |first, count, secs: u32| {
            SeedSweep::new(FaultScenario::Calm, first, count, second * secs)
        };
        assert_eq!(sweep(1, 0, 600).unwrap_err(), SweepError::NoSeeds);
        let many = SweepError::TooManySeeds { first: 2, count: u64::MAX };
        assert_eq!(sweep(2, u64::MAX, 600).unwrap_err(), many);
        assert_eq!(sweep(1, 1, 1).unwrap_err(), SweepError::Length(second));
        assert!(sweep(1, 1, 600).is_ok());
    }

    #[test]
    fn threads_change_nothing_and_a_stop_ends_it() {
        let sweep = SeedSweep::new(FaultScenario::Crashes, 1, 4, LENGTH_MIN).unwrap();
        let threads = |count| NonZeroUsize::new(count).unwrap();
        let stop = AtomicBool::new(false);
        let one = sweep.run(threads(1), &stop, &|| ());
        assert_eq!((one.seeds, one.simulated), (4, LENGTH_MIN * 4));
        assert_eq!(sweep.run(threads(3), &stop, &|| ()), one);
        let first = sweep.run(threads(1), &stop, &|| stop.store(true, Ordering::Relaxed));
        assert_eq!(first.seeds, 1);
    }

    /// These flaws show quickly. `--self-test` covers all of them, but takes longer.
    #[test]
    fn what_is_broken_on_purpose_is_caught() {
        for flaw in [
            Flaw::AcknowledgesEarly,
            Flaw::DeltaOverGap,
            Flaw::SplitWhileReleasing,
            Flaw::NoAdvance,
        ] {
            assert!(hunt(flaw, 5, &AtomicBool::new(false)).is_some(), "{}", flaw.as_str());
        }
    }
}
