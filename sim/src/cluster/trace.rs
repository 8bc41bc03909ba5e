//! The trace of a run, line by line, for the analysis of a seed with a violation. A sweep runs
//! without traces. The same seed with a trace gives the same run.

use std::fmt;

use mandoline_core::model::slice::Slice;
use mandoline_core::model::time::Time;

/// A line of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceLine {
    /// The true time.
    pub at: Time,
    /// The name of the process.
    pub process: String,
    /// The slice in question, if any.
    pub slice: Option<Slice>,
    /// The event in words.
    pub text: String,
}

impl fmt::Display for TraceLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>12} {:<10} {}", self.at.to_string(), self.process, self.text)?;
        match self.slice {
            Some(slice) => write!(f, " {slice}"),
            None => Ok(()),
        }
    }
}

/// The lines of a trace; nothing if the trace is off.
#[derive(Clone, Debug, Default)]
pub struct Trace(Option<Vec<TraceLine>>);

impl Trace {
    /// Makes a trace that is on or off.
    pub fn new(on: bool) -> Self {
        Self(on.then(Vec::new))
    }

    /// Records a line. Builds it only if the trace is on.
    pub fn record(&mut self, line: impl FnOnce() -> TraceLine) {
        if let Some(lines) = &mut self.0 {
            lines.push(line());
        }
    }

    /// Returns all lines.
    pub fn lines(&self) -> &[TraceLine] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Returns the newest lines about a slice, with those about no slice in particular, oldest
    /// first.
    pub fn about(&self, slice: Option<Slice>, count: usize) -> Vec<&TraceLine> {
        let touches = |line: &&TraceLine| match (line.slice, slice) {
            (Some(of), Some(slice)) => of.overlap(slice).is_some(),
            _ => true,
        };
        let mut lines: Vec<&TraceLine> =
            self.lines().iter().rev().filter(touches).take(count).collect();
        lines.reverse();
        lines
    }
}
