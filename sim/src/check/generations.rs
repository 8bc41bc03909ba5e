//! Generations only grow: no process goes back to an older one, and no two different assignments
//! have the same one.

use std::collections::BTreeMap;
use std::sync::Arc;

use mandoline_core::model::assignment::{Assignment, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::slice::Slice;

use crate::check::{CheckResult, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "generations";
/// The number of assignments kept for comparison. Older ones are not compared.
const HISTORY_MAX: usize = 256;

/// The check that generations only grow.
#[derive(Debug, Default)]
pub(crate) struct Generations {
    newest: BTreeMap<usize, Generation>,
    known: BTreeMap<Generation, Arc<Assignment>>,
}

impl Generations {
    /// Checks each assignment that a process holds.
    pub(crate) fn observe(&mut self, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Started(process) => {
                self.newest.remove(process);
                Ok(())
            }
            Observation::Holds { process, assignment } => self.holds(*process, assignment),
            _ => Ok(()),
        }
    }

    fn holds(&mut self, process: usize, assignment: &Arc<Assignment>) -> CheckResult {
        let generation = assignment.generation;
        let before = self.newest.insert(process, generation);
        if let Some(before) = before.filter(|before| *before > generation) {
            return Err((
                format!("process {process} went from {before} back to {generation}"),
                None,
            ));
        }
        let Some(known) = self.known.get(&generation) else {
            self.known.insert(generation, Arc::clone(assignment));
            if self.known.len() > HISTORY_MAX {
                self.known.pop_first();
            }
            return Ok(());
        };
        if Arc::ptr_eq(known, assignment) {
            return Ok(());
        }
        // Loads are stored beside the assignment and may differ within a generation.
        let alike = |(a, assigned): (Slice, &SliceAssignment),
                     (b, other): (Slice, &SliceAssignment)| {
            a == b
                && assigned.replicas == other.replicas
                && assigned.token == other.token
                && assigned.transit == other.transit
        };
        let mut pairs = known.slices.iter().zip(assignment.slices.iter());
        let differs = pairs.find(|(a, b)| !alike(*a, *b)).map(|((slice, _), _)| slice);
        let counts = known.slices.count() == assignment.slices.count();
        if differs.is_none() && counts && known.tasks == assignment.tasks {
            return Ok(());
        }
        Err((
            format!(
                "generation {generation} has two assignments: process {process} holds another one"
            ),
            differs,
        ))
    }
}
