//! Draws faults and their length. Each kind comes at random by itself, and all stop before the calm
//! period at the end.

use std::time::Duration;

use mandoline_core::model::time::Time;
use rand::{Rng, RngExt};
use rand_xoshiro::SplitMix64;

use crate::cluster::broken_links::{self, BrokenLink};
use crate::cluster::environment::{ClusterEvent, DISK, Environment, ProcessHealth};
use crate::cluster::fault_scenario::{ClusterSetup, FaultKind, HOLD_OFF};
use crate::cluster::network::NetworkConditions;

/// The faults of a run.
#[derive(Debug)]
pub(crate) struct FaultSchedule {
    /// The setup of the cluster.
    pub(crate) setup: ClusterSetup,
    /// The time at which every fault must be over.
    until: Time,
    /// How many faults of each kind last at the moment. The newest decides on the details, and the
    /// last one ends the effect.
    active: [u32; FaultKind::ALL.len()],
    flapping: Option<FlappingLinks>,
}

/// Links that fail and work by turns.
#[derive(Debug)]
struct FlappingLinks {
    links: Vec<BrokenLink>,
    are_up: bool,
}

impl FaultSchedule {
    /// Draws the first fault of each kind. All faults end by `until`.
    pub(crate) fn new(setup: ClusterSetup, until: Time, env: &mut Environment) -> Self {
        for (kind, every) in &setup.every {
            let first = draw_gap(*every, &mut env.prng);
            env.schedule(first, ClusterEvent::Fault(*kind));
        }
        Self { setup, until, active: [0; FaultKind::ALL.len()], flapping: None }
    }

    /// Returns true if this fault still happens, and draws the next one of its kind.
    pub(crate) fn admit_and_reschedule(&self, kind: FaultKind, env: &mut Environment) -> bool {
        // A restored cluster first waits out its hold-off: the calm period begins after that.
        let ends_at = if kind == FaultKind::Restore { env.now + HOLD_OFF } else { env.now };
        if ends_at >= self.until {
            return false;
        }
        let every = self.setup.every.iter().find(|(other, _)| *other == kind);
        if let Some((_, every)) = every {
            let next = draw_gap(*every, &mut env.prng);
            env.schedule(next, ClusterEvent::Fault(kind));
        }
        env.tally.fault(kind);
        true
    }

    /// Draws the length of a fault: mostly around `usual_length`, sometimes up to ten times as
    /// long, never past the end.
    pub(crate) fn draw_length(&self, usual_length: Duration, env: &mut Environment) -> Duration {
        let scale = if env.prng.random_range(0..6_u64) == 0 { 10.0 } else { 1.0 };
        let length = usual_length.mul_f64(scale * (0.02 + env.prng.random::<f64>()));
        length.min(self.until.since(env.now))
    }

    /// Draws the length of a pause: mostly short, sometimes longer than any lease, rarely ten
    /// minutes.
    pub(crate) fn draw_pause(&self, env: &mut Environment) -> Duration {
        let max_millis = match env.prng.random_range(0..20_u64) {
            0 => 600_000,
            1..=5 => 30_000,
            _ => 4_000,
        };
        let length = Duration::from_millis(10 + env.prng.random_range(0..max_millis));
        length.min(self.until.since(env.now))
    }

    /// Lets the assigners stand still for four fifths of the time during the fault, as on a crowded
    /// machine.
    pub(crate) fn stall_assigners(&self, env: &mut Environment) {
        let duration = self.draw_length(Duration::from_secs(15), env);
        for machine_id in 0..self.setup.assigners {
            let mut at = Duration::ZERO;
            while at < duration {
                let length =
                    Duration::from_millis(env.prng.random_range(1..800)).min(duration - at);
                env.schedule(at, ClusterEvent::Pause { machine_id, length });
                at += length + Duration::from_millis(env.prng.random_range(1..200));
            }
        }
    }

    /// Begins a fault of the network or of the disks, and schedules its end.
    pub(crate) fn begin(&mut self, kind: FaultKind, env: &mut Environment) {
        let usual_length = match kind {
            FaultKind::Partition | FaultKind::OneWay => {
                self.partition(kind, env);
                Duration::from_secs(6)
            }
            FaultKind::Stall => {
                self.slow_down_disks(env);
                Duration::from_secs(5)
            }
            _ => Duration::from_secs(10),
        };
        self.active[kind as usize] += 1;
        self.update_conditions(env);
        let duration = self.draw_length(usual_length, env);
        env.schedule(duration, ClusterEvent::FaultEnds(kind));
    }

    /// Draws a group of machines, as a bit mask, and cuts it off from the others.
    fn partition(&self, kind: FaultKind, env: &mut Environment) {
        let all = (1_u32 << env.machines.len()) - 1;
        let assigner = 1_u32 << env.prng.random_range(0..self.setup.assigners as u64);
        let group = match env.prng.random_range(0..5_u64) {
            0 => 1 << env.prng.random_range(0..env.machines.len() as u64),
            1 => assigner,
            2 => env.prng.next_u64() as u32 & all,
            // One assigner, perhaps the leader, together with some tasks and clerks that
            // still take it for the leader.
            _ => {
                assigner
                    | (env.prng.next_u64() as u32 & all) >> self.setup.assigners
                        << self.setup.assigners
            }
        };
        env.record_at(0, None, || format!("{} cuts {group:b}", kind.as_str()));
        env.network.cut(group, all & !group);
        if kind == FaultKind::Partition {
            env.network.cut(all & !group, group);
        }
    }

    /// Slows down the disks of some assigners, at least one.
    fn slow_down_disks(&self, env: &mut Environment) {
        let slow_mask = 1 + env.prng.random_range(0..(1_u64 << self.setup.assigners) - 1);
        let disk = Duration::from_millis(100 + env.prng.random_range(0..1_400));
        env.record_at(0, None, || format!("disks {slow_mask:b} take {disk:?} for a write"));
        for machine_id in
            (0..self.setup.assigners).filter(|machine_id| slow_mask >> machine_id & 1 == 1)
        {
            env.machines[machine_id].disk = disk;
        }
    }

    /// Breaks other links in place of those before, until the next change. Now and then they flap.
    pub(crate) fn change_links(&mut self, leader: usize, env: &mut Environment) {
        let links = broken_links::draw(&self.setup, leader, env);
        let flaps = env.prng.random_range(0..8_u64) == 0;
        env.record_at(0, None, || {
            let links = links.iter().map(|(these, those)| format!(" {these:b}-{those:b}"));
            format!("links {}:{}", if flaps { "flap" } else { "break" }, links.collect::<String>())
        });
        env.network.heal();
        links.iter().for_each(|(these, those)| env.network.separate(*these, *those));
        self.flapping = flaps.then_some(FlappingLinks { links, are_up: false });
        self.active[FaultKind::Links as usize] += 1;
        env.schedule(self.until.since(env.now), ClusterEvent::FaultEnds(FaultKind::Links));
    }

    /// Mends the flapping links, or breaks them again.
    pub(crate) fn flap(&mut self, env: &mut Environment) {
        let Some(FlappingLinks { links, are_up }) = &mut self.flapping else { return };
        *are_up = !*are_up;
        env.network.heal();
        if *are_up {
            return;
        }
        for (these, those) in &*links {
            env.network.separate(*these, *those);
        }
    }

    /// Returns true if links flap, messages are lost or slow, or disks stall.
    pub(crate) fn is_unsteady(&self) -> bool {
        let active = [FaultKind::Loss, FaultKind::Slow, FaultKind::Stall];
        self.flapping.is_some() || active.iter().any(|kind| self.active[*kind as usize] > 0)
    }

    /// Returns true if any link is broken.
    pub(crate) fn has_broken_links(&self) -> bool {
        let active = [FaultKind::Partition, FaultKind::OneWay, FaultKind::Links];
        active.iter().any(|kind| self.active[*kind as usize] > 0)
    }

    /// Ends a fault.
    pub(crate) fn end(&mut self, kind: FaultKind, env: &mut Environment) {
        self.active[kind as usize] -= 1;
        if !self.has_broken_links() {
            self.flapping = None;
            env.network.heal();
        }
        if self.active[FaultKind::Stall as usize] == 0 {
            env.machines.iter_mut().for_each(|machine| machine.disk = DISK);
        }
        self.update_conditions(env);
    }

    fn update_conditions(&self, env: &mut Environment) {
        let mut conditions = NetworkConditions::FAIR;
        // Only the calm scenario has just two kinds of event: drains and shifts of load.
        if self.setup.every.len() > 2 {
            conditions.lost = 2;
            conditions.twice = 5;
            conditions.late = 5;
        }
        if self.active[FaultKind::Loss as usize] > 0 {
            conditions.lost = 200;
            conditions.twice = 100;
        }
        if self.active[FaultKind::Slow as usize] > 0 {
            conditions.delay = Duration::from_millis(60);
            conditions.late = 50;
        }
        env.network.set_conditions(conditions);
    }

    /// Draws a clock rate, mostly the slowest or fastest that the scenario allows.
    pub(crate) fn drift(&self, prng: &mut SplitMix64) -> i64 {
        let max_drift = self.setup.drift;
        match prng.random_range(0..4_u64) {
            0 => max_drift,
            1 => -max_drift,
            _ => prng.random_range(0..2 * max_drift as u64 + 1) as i64 - max_drift,
        }
    }

    /// Draws one of these machines. Returns nothing if its process does not run.
    pub(crate) fn pick(
        &self,
        machine_ids: std::ops::Range<usize>,
        env: &mut Environment,
    ) -> Option<usize> {
        let machine_id =
            machine_ids.start + env.prng.random_range(0..machine_ids.len() as u64) as usize;
        (env.machines[machine_id].health == ProcessHealth::Up).then_some(machine_id)
    }
}

/// Draws the time to the next event, for events that are `every` apart on average.
fn draw_gap(every: Duration, prng: &mut SplitMix64) -> Duration {
    every.mul_f64(-(1.0 - prng.random::<f64>()).ln())
}
