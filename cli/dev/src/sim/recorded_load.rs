//! Reads a recorded load for the simulator: cuts it into intervals, and notes oddities.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use mandoline_cli_support::progress::ProgressLine;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::access_log::{AccessLogFormat, KeyPart};
use mandoline_sim::input_lines::{InputError, InputProblem};
use mandoline_sim::interval::{self, FoldError, Interval};
use mandoline_sim::log_reader::SkippedLines;
use mandoline_sim::replay::LoadReplay;
use mandoline_sim::timed_request::TimedRequest;

use crate::sim::failure;

/// A file with a recorded load, and how to read it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordedLoadFile<'a> {
    /// The file.
    pub(crate) path: &'a Path,
    /// The part of a log line that is the key.
    pub(crate) key: Option<&'a KeyPart>,
    /// The log's format, if its lines do not show it.
    pub(crate) format: Option<&'a AccessLogFormat>,
    /// Skips malformed lines of a trace.
    pub(crate) lenient: bool,
}

/// A recorded load, cut into intervals.
#[derive(Debug)]
pub(crate) struct RecordedLoad {
    pub(crate) intervals: Vec<Interval>,
    /// Notes for the user about oddities, one sentence each.
    pub(crate) remarks: Vec<String>,
}

impl RecordedLoadFile<'_> {
    /// Reads the file, and calls `each` for every request. Returns notes about oddities.
    pub(crate) fn events(
        self,
        each: &mut dyn FnMut(&TimedRequest),
    ) -> Result<Vec<String>, UserError> {
        let mut replay = self.open()?;
        let progress = ProgressLine::new("requests", None);
        for event in replay.by_ref() {
            each(&event.map_err(|error| explain_error(&error.into()))?);
            progress.add(1);
        }
        Ok(remarks(&replay))
    }

    /// Reads the file into at most `count` intervals of this length, and calls `each` for every
    /// request.
    pub(crate) fn intervals(
        self,
        length: Duration,
        count: Option<usize>,
        each: &mut dyn FnMut(&TimedRequest),
    ) -> Result<RecordedLoad, UserError> {
        let mut replay = self.open()?;
        let progress = ProgressLine::new("requests", None);
        let events = replay.by_ref().inspect(|event| {
            if let Ok(event) = event {
                progress.add(1);
                each(event);
            }
        });
        let intervals = interval::cut(events, length, count.unwrap_or(usize::MAX))
            .map_err(|error| explain_error(&error))?;
        Ok(RecordedLoad { intervals, remarks: remarks(&replay) })
    }

    fn open(self) -> Result<LoadReplay, UserError> {
        let replay = LoadReplay::open_as(self.path, self.key, self.format)
            .map_err(|error| failure(&error))?;
        Ok(if self.lenient { replay.lenient() } else { replay })
    }
}

fn explain_error(error: &FoldError) -> UserError {
    let user_error = failure(error);
    match error {
        FoldError::Input(InputError {
            problem: InputProblem::Trace(_) | InputProblem::Unsorted { .. },
            ..
        }) => user_error.try_this("--lenient skips malformed lines and counts them"),
        _ => user_error,
    }
}

impl RecordedLoad {
    /// Returns the number of keys.
    pub(crate) fn keys(&self) -> usize {
        let keys = |interval: &Interval| -> Vec<SliceKey> {
            interval.loads().iter().map(|(key, _)| *key).collect()
        };
        self.intervals.iter().flat_map(keys).collect::<HashSet<_>>().len()
    }
}

/// Returns notes about the detected format, and about skipped and corrected lines.
fn remarks(replay: &LoadReplay) -> Vec<String> {
    let notes = replay.notes();
    let SkippedLines { malformed, without_key, far_off, late } = notes.skipped;
    let mut remarks = Vec::new();
    if let Some(format) = replay.format() {
        remarks.push(format!("read as an access log in the format {format}"));
    }
    if let Some((line, problem)) = &notes.first_malformed {
        remarks.push(format!(
            "skipped {malformed} malformed line(s), the first is line {line}: {problem}"
        ));
    }
    if without_key > 0 {
        remarks.push(format!("skipped {without_key} line(s) without the key"));
    }
    if let Some(line) = notes.first_far_off {
        remarks.push(format!(
            "skipped {far_off} request(s) with a time days or years from their neighbours', the first in line {line}"
        ));
    }
    if late > 0 {
        remarks.push(format!(
            "{late} request(s) out of order: each counts at the time of the one before"
        ));
    }
    if notes.is_timeless {
        remarks.push(
            "the lines have no time: assuming 1000 requests per second, evenly spread".to_owned(),
        );
    }
    remarks
}

/// Returns a note if there are fewer keys than tasks, or only one key.
pub(crate) fn few_keys(keys: u64, tasks: u32) -> Option<String> {
    match keys {
        1 => Some("there is only one key: without replicas, one task gets all the load".to_owned()),
        _ if keys < u64::from(tasks) => Some(format!(
            "there are more tasks ({tasks}) than keys ({keys}): without replicas, some tasks stay idle"
        )),
        _ => None,
    }
}

/// Prints notes on stderr, apart from the results.
pub(crate) fn remark(remarks: impl IntoIterator<Item = String>) {
    remarks.into_iter().for_each(|remark| eprintln!("note: {remark}"));
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn read(text: &str, lenient: bool) -> Result<RecordedLoad, UserError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        let interval = Duration::from_secs(10);
        let reading = RecordedLoadFile { path: file.path(), key: None, format: None, lenient };
        reading.intervals(interval, Some(3), &mut |_| {})
    }

    #[test]
    fn a_broken_line_ends_the_reading_or_is_counted() {
        let text = "0 a\n1 b x\n15 a\n14 b\n39 c\n";
        let user_error = read(text, false).unwrap_err().to_string();
        assert!(
            user_error.contains(":2: the weight \"x\"") && user_error.contains("try: --lenient")
        );
        let read = read(text, true).unwrap();
        assert_eq!((read.intervals.len(), read.keys()), (3, 2));
        let remarks = read.remarks;
        assert!(remarks[0].starts_with("skipped 1 malformed line(s), the first is line 2: "));
        assert!(remarks[1].starts_with("1 request(s) out of order"), "{remarks:?}");
    }

    #[test]
    fn few_keys_are_remarked_on() {
        assert!(few_keys(1, 1).unwrap().starts_with("there is only one key"));
        assert!(few_keys(3, 4).unwrap().starts_with("there are more tasks (4) than keys (3)"));
        assert_eq!(few_keys(4, 4), None);
    }
}
