//! The settings of Dicer's algorithm.

/// The settings of a Dicer target, and its constants.
#[derive(Clone, Debug, PartialEq)]
pub struct DicerConfig {
    /// The allowed distance from the mean load, as a share of the hint: 0.025, 0.10 or 0.40 in
    /// Dicer.
    pub tolerance: f64,
    /// The greatest load for a task of capacity 1. If unset, it follows the load at `utilisation`.
    pub max_load_hint: Option<f64>,
    /// The mean load as a share of the hint, if none is set.
    pub utilisation: f64,
    /// Even load added before balancing, as a share of all hints together: 0.01, 0.10, 0.20 or 0.40
    /// in Dicer.
    pub reservation: f64,
    /// The cost of moved load in the objective, in relation to load on a task above its bound.
    pub churn_penalty: f64,
    /// The minimum number of slice replicas for each task. The most are twice as many.
    pub replicas_per_task: u32,
    /// The minimum number of tasks for a slice, if there are as many.
    pub replicas_min: u32,
    /// The maximum number of tasks for a slice; all of them if unset.
    pub replicas_max: Option<u32>,
    /// The number of emptiest tasks to try as targets.
    pub targets: usize,
}

impl Default for DicerConfig {
    fn default() -> Self {
        Self {
            tolerance: 0.10,
            max_load_hint: None,
            utilisation: 0.7,
            reservation: 0.01,
            churn_penalty: 0.25,
            replicas_per_task: 32,
            replicas_min: 1,
            replicas_max: None,
            targets: 24,
        }
    }
}
