//! The reports of one caller since the last round, added up.

use std::ops::Add;
use std::time::Duration;

use crate::leader::caller_reports::{CallerLoad, CallerReport};
use crate::model::load::Load;
use crate::model::report::{HotKey, keep_hottest, merge_by_key};

/// A sum of reports. Its loads are amounts, not rates.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportSum {
    /// The number of reports without load. Their windows are unusable, because the window of an
    /// idle clerk also covers the silence that follows it. So each counts as long as the longest
    /// other one.
    idle_reports: u32,
    /// The sum of the other windows, and the longest one.
    span: Duration,
    longest: Duration,
    /// Sorted. Slices overlap if the assignment has changed between two reports.
    slices: Vec<CallerLoad>,
    hot: Vec<HotKey>,
}

impl ReportSum {
    /// Adds a report.
    pub(super) fn add(&mut self, report: &CallerReport) {
        if report.slices.is_empty() {
            self.idle_reports = self.idle_reports.saturating_add(1);
            return;
        }
        let window = report.window;
        self.span += window;
        self.longest = self.longest.max(window);
        let (slices, hot) = scaled(&report.slices, &report.hot, window.as_millis(), 1_000);
        self.slices.extend(slices);
        self.slices.sort_by_key(|part| part.slice);
        self.slices.dedup_by(|next, kept| {
            let is_same = next.slice == kept.slice;
            if is_same {
                kept.load += next.load;
                kept.failed += next.failed;
            }
            is_same
        });
        merge_by_key(&mut self.hot, &hot, Load::add);
        keep_hottest(&mut self.hot);
    }

    /// Returns the number of slices.
    pub(super) const fn slices(&self) -> usize {
        self.slices.len()
    }

    /// Returns true if no report had any load.
    pub(super) const fn is_empty(&self) -> bool {
        self.span.is_zero()
    }

    /// Returns the caller's mean load in a round of this length. Other fields are those of
    /// `newest`, without texts and sockets.
    ///
    /// The sum is divided by the time that it covers, so a report that comes twice or late changes
    /// no rate. But some callers send nothing while they are idle. So the round counts as covered,
    /// apart from one window that may still be open.
    pub(super) fn mean(&self, round: Duration, newest: &CallerReport) -> CallerReport {
        let covered = self.span + self.longest * self.idle_reports;
        let window = covered.max(round.saturating_sub(self.longest));
        let (slices, hot) = scaled(&self.slices, &self.hot, 1_000, window.as_millis().max(1));
        CallerReport {
            slices,
            hot,
            avoided: newest.avoided.clone(),
            lacks_outcomes: newest.lacks_outcomes,
            ..CallerReport::empty(newest.caller, window)
        }
    }
}

/// Multiplies all loads by a fraction.
fn scaled(
    slices: &[CallerLoad],
    hot: &[HotKey],
    numerator: u128,
    denominator: u128,
) -> (Vec<CallerLoad>, Vec<HotKey>) {
    let scale = |load: Load| load.share(numerator, denominator);
    let part =
        |it: &CallerLoad| CallerLoad { load: scale(it.load), failed: scale(it.failed), ..*it };
    let key = |it: &HotKey| HotKey { load: scale(it.load), ..*it };
    (slices.iter().map(part).collect(), hot.iter().map(key).collect())
}
