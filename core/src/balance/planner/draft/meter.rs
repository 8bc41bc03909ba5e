//! One kind of load to even out: the weight of each part, the total of each holder, and the limits.
//!
//! The first meter is the job's load. Others, such as memory, are reported by the application.
//! Holders are compared by *pressure*: the load that would make an ordinary task equally busy.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

use crate::balance::planner::band::PressureLimits;
use crate::balance::planner::draft::replicas::PartReplicas;
use crate::balance::planner::ids::{HolderId, MeterId, PartId};
use crate::balance::planner::proportion::scale;
use crate::balance::planner::round::MetricLoads;
use crate::balance::planner::tuning::Tuning;

/// One kind of load.
#[derive(Debug)]
pub(crate) struct LoadMeter {
    /// The pressures between which holders are kept.
    pub(crate) limits: PressureLimits,
    /// The weight of each part, summed over its replicas.
    weight: Vec<u64>,
    /// The weight that each holder carries.
    held: Vec<u64>,
    /// The capacity of each holder, in thousandths of an ordinary task. Zero if it may not be given
    /// anything.
    capacity: Vec<u64>,
    /// Serving holders by pressure, computed on first use.
    order: Option<BTreeSet<(u64, HolderId)>>,
    /// The holder that `detach` has taken out of `order`.
    detached: Option<HolderId>,
}

impl LoadMeter {
    /// Creates a meter from the weight of each part, and the weight and capacity of each holder.
    pub(super) const fn new(
        limits: PressureLimits,
        weight: Vec<u64>,
        held: Vec<u64>,
        capacity: Vec<u64>,
    ) -> Self {
        Self { limits, weight, held, capacity, order: None, detached: None }
    }

    /// Creates the meter of a metric other than the main one.
    pub(super) fn of_metric(
        metric: &MetricLoads,
        tuning: &Tuning,
        replicas: &PartReplicas,
        capacity: &[u64],
    ) -> Self {
        let weight: Vec<u64> = metric.loads.iter().map(|load| load.milli()).collect();
        let mut held = vec![0; capacity.len()];
        for (part, weight) in weight.iter().enumerate() {
            let holders = replicas.of(PartId::at(part));
            for holder in holders {
                held[holder.index()] += weight / holders.len() as u64;
            }
        }
        let mean = scale(weight.iter().sum(), 1_000, capacity.iter().sum());
        let limits = PressureLimits::of_metric(tuning, mean, metric.band);
        Self::new(limits, weight, held, capacity.to_vec())
    }

    /// Returns the weight of a part, summed over its replicas.
    pub(crate) fn weight(&self, part: PartId) -> u64 {
        self.weight[part.index()]
    }

    /// Returns the weight that a holder carries.
    pub(crate) fn held(&self, holder: HolderId) -> u64 {
        self.held[holder.index()]
    }

    /// Returns the pressure of a holder.
    pub(crate) fn pressure(&self, holder: HolderId) -> u64 {
        self.for_ordinary(holder, self.held[holder.index()])
    }

    /// Converts an amount on this holder to the equivalent on an ordinary task.
    pub(crate) fn for_ordinary(&self, holder: HolderId, amount: u64) -> u64 {
        let capacity = self.capacity[holder.index()];
        if capacity == ORDINARY { amount } else { scale(amount, ORDINARY, capacity) }
    }

    /// Returns true if a holder may be given anything.
    pub(crate) fn takes(&self, holder: HolderId) -> bool {
        self.capacity[holder.index()] > 0
    }

    /// Returns the weight at which a holder reaches a pressure.
    pub(crate) fn weight_at(&self, holder: HolderId, pressure: u64) -> u64 {
        let capacity = self.capacity[holder.index()];
        if capacity == ORDINARY { pressure } else { scale(pressure, capacity, ORDINARY) }
    }

    /// Returns the weight that a holder can take before it reaches a pressure.
    pub(crate) fn headroom(&self, holder: HolderId, pressure: u64) -> u64 {
        self.weight_at(holder, pressure).saturating_sub(self.held[holder.index()])
    }

    /// Returns the weight that a holder has above a pressure.
    pub(crate) fn above(&self, holder: HolderId, pressure: u64) -> u64 {
        self.held[holder.index()].saturating_sub(self.weight_at(holder, pressure))
    }

    /// Returns the total capacity of the serving holders, in thousandths of an ordinary task.
    pub(crate) fn capacity(&self) -> u64 {
        self.capacity.iter().sum()
    }

    /// Returns the highest pressure among serving holders.
    pub(crate) fn peak(&self) -> u64 {
        self.serving().map(|holder| self.pressure(holder)).max().unwrap_or(0)
    }

    /// Returns the lowest pressure among serving holders.
    pub(crate) fn trough(&self) -> u64 {
        self.serving().map(|holder| self.pressure(holder)).min().unwrap_or(0)
    }

    fn serving(&self) -> impl Iterator<Item = HolderId> {
        (0..self.held.len()).map(HolderId::at).filter(|holder| self.takes(*holder))
    }

    /// Sorts the serving holders by pressure, unless they are sorted. They stay in order from then
    /// on.
    pub(crate) fn sort(&mut self) {
        if self.order.is_none() {
            let order = self.serving().map(|holder| (self.pressure(holder), holder)).collect();
            self.order = Some(order);
        }
    }

    /// Returns the serving holders by pressure, lowest first. Returns nothing before
    /// [`sort`](Self::sort).
    pub(crate) fn ordered(&self) -> impl DoubleEndedIterator<Item = (u64, HolderId)> {
        self.order.iter().flatten().copied()
    }

    /// Takes a holder out of the order while it gives much away, which saves updating its position
    /// each time.
    pub(crate) fn detach(&mut self, holder: HolderId) {
        debug_assert_eq!(self.detached, None, "one holder at a time is out of the order");
        let pressure = self.pressure(holder);
        if let Some(order) = &mut self.order {
            order.remove(&(pressure, holder));
            self.detached = Some(holder);
        }
    }

    /// Puts the detached holder back into the order.
    pub(crate) fn attach(&mut self) {
        if let Some(holder) = self.detached.take() {
            let pressure = self.pressure(holder);
            self.order.as_mut().expect("it was taken out of it").insert((pressure, holder));
        }
    }

    /// Adds weight to a holder.
    pub(super) fn add(&mut self, holder: HolderId, weight: u64) {
        self.set(holder, self.held[holder.index()].saturating_add(weight));
    }

    /// Takes weight from a holder.
    pub(super) fn take(&mut self, holder: HolderId, weight: u64) {
        self.set(holder, self.held[holder.index()].saturating_sub(weight));
    }

    /// Moves the weight of a part from its old holders to the new ones.
    pub(super) fn reassign(&mut self, part: PartId, old: &[HolderId], new: &[HolderId]) {
        let weight = self.weight[part.index()];
        old.iter().for_each(|holder| self.take(*holder, weight / old.len() as u64));
        new.iter().for_each(|holder| self.add(*holder, weight / new.len() as u64));
    }

    /// Divides the weight of a part between its lower piece and a new part.
    pub(super) fn cut(&mut self, part: PartId, [lower, upper]: [u64; 2], holders: &[HolderId]) {
        let old = std::mem::replace(&mut self.weight[part.index()], lower);
        self.weight.push(upper);
        // Rounding may leave a difference of a few thousandths.
        let each = holders.len().max(1) as u64;
        for holder in holders {
            self.take(*holder, old / each);
            self.add(*holder, lower / each + upper / each);
        }
    }

    fn set(&mut self, holder: HolderId, held: u64) {
        let before = self.pressure(holder);
        self.held[holder.index()] = held;
        let after = self.pressure(holder);
        if let Some(order) = &mut self.order
            && self.capacity[holder.index()] > 0
            && self.detached != Some(holder)
        {
            order.remove(&(before, holder));
            order.insert((after, holder));
        }
    }
}

/// The capacity of an ordinary task, in thousandths.
const ORDINARY: u64 = 1_000;

/// The meter of the job's load, and one for each of its other metrics.
pub(crate) struct Meters(Vec<LoadMeter>);

impl Meters {
    pub(super) fn new(load: LoadMeter, metrics: impl Iterator<Item = LoadMeter>) -> Self {
        Self(std::iter::once(load).chain(metrics).collect())
    }

    /// Returns all meters, with the load first.
    pub(crate) fn all(&self) -> impl Iterator<Item = MeterId> + use<> {
        (0..self.0.len()).map(MeterId::at)
    }

    /// Returns the meters other than the load.
    pub(crate) fn metrics(&self) -> impl Iterator<Item = MeterId> + use<> {
        self.all().skip(1)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &LoadMeter> {
        self.0.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut LoadMeter> {
        self.0.iter_mut()
    }
}

impl Index<MeterId> for Meters {
    type Output = LoadMeter;

    fn index(&self, meter: MeterId) -> &LoadMeter {
        &self.0[meter.index()]
    }
}

impl IndexMut<MeterId> for Meters {
    fn index_mut(&mut self, meter: MeterId) -> &mut LoadMeter {
        &mut self.0[meter.index()]
    }
}
