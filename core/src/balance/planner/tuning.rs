//! All chosen constants of the balancer in one place, for studies that vary them.
//!
//! One set serves every workload; none is meant to be tuned per job. Operators use the job's spec
//! for that. Unless noted otherwise, values come from a study on twelve real traces and synthetic
//! load.

use crate::model::spec::Ratio;

/// The balancer's constants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// The initial number of slices per task.
    pub slices_min: u32,
    /// Cold neighbours are merged above this number of slices per task.
    pub slices_merge: u32,
    /// Hot slices are split up to this number of slices per task.
    pub slices_max: u32,
    /// Assumed load that lies evenly over all keys, as a share of the measured load. It spreads
    /// currently cold slices over all tasks.
    pub reserve: Ratio,
    /// A key with more than this share of the mean task load becomes a slice of its own.
    pub isolate_above: Ratio,
    /// How much the forecast error widens an adaptive band.
    pub error_widens: Ratio,
    /// How many deviations of forecast error to allow beyond those of the unluckiest task.
    pub error_margin: Ratio,
    /// How much recent surprises widen an adaptive band. No plan can be better than that.
    pub surprise_widens: Ratio,
    /// The widest adaptive band.
    pub band_max: Ratio,
    /// A task stops giving load at this share of the band's width. It is short of the limit, so
    /// that the task does not reach the limit again at once.
    pub give_to: Ratio,
    /// A task stops giving or taking load at this share of a fixed band's width.
    pub fixed_inner: Ratio,
    /// A task stops taking load at this share of the band's width. It is below `give_to`, so that
    /// the task does not pass the load on.
    pub take_to: Ratio,
    /// A replica with more than this share of the mean load is too heavy for balancing. So is a
    /// group.
    pub grow_above: Ratio,
    /// Replicas are added until none carries more than this share.
    pub grow_to: Ratio,
    /// As `grow_above`, for the long-run load of a slice. Small replicas mix well, so one key has
    /// little effect on one task. They are not worth the moves for a key that is hot only today.
    pub split_above: Ratio,
    /// Replicas are added until none carries more than this share in the long run.
    pub split_to: Ratio,
    /// A replica is removed if the others would then carry no more than this share. It is low, so
    /// that the replica does not return soon.
    pub shrink_below: Ratio,
    /// The cost of key space relative to load. At 100 %, moving a slice of average heat costs twice
    /// its load.
    pub space_costs: Ratio,
    /// The largest slice to move off a task, as a share of the task's excess. A larger one would
    /// leave the task too cold.
    pub overshoot: Ratio,
    /// Tasks below this share of the mean load are filled.
    pub fill_below: Ratio,
    /// Tasks are filled up to this share of the mean load. It is short of the mean, so that they
    /// need not give load away at once.
    pub fill_to: Ratio,
    /// Neighbours are merged if together they carry less than this share of the mean load. A heavy
    /// group is split into pieces that are as light.
    pub merge_below: Ratio,
}

impl Tuning {
    /// The values used for every job.
    pub const STANDARD: Self = Self {
        slices_min: 32,
        slices_merge: 64,
        slices_max: 150,
        reserve: Ratio::percent(1),
        isolate_above: Ratio::percent(2),
        error_widens: Ratio::percent(130),
        error_margin: Ratio::percent(130),
        surprise_widens: Ratio::percent(50),
        band_max: Ratio::percent(100),
        give_to: Ratio::percent(80),
        fixed_inner: Ratio::percent(45),
        take_to: Ratio::percent(30),
        grow_above: Ratio::percent(35),
        grow_to: Ratio::percent(30),
        split_above: Ratio::percent(10),
        split_to: Ratio::percent(8),
        shrink_below: Ratio::percent(4),
        space_costs: Ratio::percent(100),
        overshoot: Ratio::percent(110),
        fill_below: Ratio::percent(50),
        fill_to: Ratio::percent(95),
        merge_below: Ratio::percent(4),
    };
}
