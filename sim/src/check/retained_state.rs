//! Retained state is current: a task may keep its state after its lease has ended. It may use that
//! state again only if no other task has had the slice since.

use mandoline_core::model::generation::Generation;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;

use crate::check::{CheckResult, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "memory";

/// The newest task to open each slice, and the generation since which it has the slice. A task that
/// learns late of an older assignment may open a slice too, but it cannot serve: its lease is over.
#[derive(Debug)]
pub(crate) struct RetainedState(SliceMap<Option<Opener>>);

/// The task that has opened a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Opener {
    process: usize,
    since: Generation,
}

impl Default for RetainedState {
    fn default() -> Self {
        Self(SliceMap::uniform(None))
    }
}

impl RetainedState {
    /// Checks each slice that a task resumes with retained state.
    pub(crate) fn observe(&mut self, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Opened { process, slice, since, .. } => {
                let older = self
                    .0
                    .touching(*slice)
                    .filter(|(_, last)| last.is_none_or(|last| last.since <= *since));
                let parts: Vec<Slice> =
                    older.filter_map(|(part, _)| part.overlap(*slice)).collect();
                let opener = Opener { process: *process, since: *since };
                parts.into_iter().for_each(|part| self.0.set(part, Some(opener)));
            }
            Observation::UsesRetainedState { process, slice } => {
                let other = self
                    .0
                    .touching(*slice)
                    .find(|(_, last)| last.map(|last| last.process) != Some(*process));
                if let Some((part, last)) = other {
                    let last =
                        last.map_or_else(|| "nobody".to_owned(), |last| last.process.to_string());
                    let message = format!(
                        "process {process} uses old state of a slice that process {last} has had since"
                    );
                    return Err((message, Some(part)));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
