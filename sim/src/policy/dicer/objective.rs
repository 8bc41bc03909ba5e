//! The part of Dicer's objective that penalises a task for too little or too much load.

/// The bounds of a task's load.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoadBounds {
    pub(super) min: f64,
    pub(super) max: f64,
}

impl LoadBounds {
    /// Returns the penalty of a task in the objective.
    pub(super) fn penalty(self, load: f64, slices: usize) -> f64 {
        let mut penalty = 0.0;
        if load < self.min {
            let under = self.min - load;
            penalty += UNDERSHOOT * (1.0 + under / self.min).powi(2) * under;
        }
        if load > self.max {
            penalty += OVERSHOOT * (load / self.max).powi(2) * (load - self.max);
        }
        if slices == 0 {
            penalty += EMPTY * self.max;
        }
        penalty
    }
}

/// The penalties for a task with too little load, too much load or no slice, from Dicer's
/// `PlacementPhase.scala`.
const UNDERSHOOT: f64 = 4.0;
const OVERSHOOT: f64 = 16.0;
const EMPTY: f64 = 100.0;
