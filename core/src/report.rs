//! The load reports of tasks.

use std::ops::Deref;
use std::time::Duration;

use crate::generation::Generation;
use crate::key_hash::{KeyText, SliceKey};
use crate::load::Load;
use crate::slice::Slice;
use crate::spec::METRICS_MAX;
use crate::task::SessionId;

/// The load measured by a task on its slices over a window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The session of the task.
    pub session: SessionId,
    /// The generation that the task had installed when the window began.
    pub generation: Generation,
    /// The length of the window.
    pub window: Duration,
    /// The load by slice, sorted, without overlap.
    pub slices: Vec<(Slice, Load)>,
    /// The hottest keys, sorted. Each lies in a slice of the report.
    pub hot: Vec<HotKey>,
    /// The text of some of these keys, for people. May be empty.
    pub texts: Vec<(SliceKey, KeyText)>,
    /// The application's own measurements, sorted by slice, without overlap. Empty if the application reports none.
    pub sizes: Vec<Size>,
}

/// A key with much load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HotKey {
    /// The hash of the key.
    pub key: SliceKey,
    /// The measured load. If it is wrong, it is too low.
    pub load: Load,
}

/// The application's measurements of one slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Size {
    /// The slice.
    pub slice: Slice,
    /// The load for each metric of the job's spec, in order.
    pub metrics: Vec<Load>,
    /// The cost of moving the slice, in a unit of the application's choice: bytes, or milliseconds of warm-up.
    pub move_cost: Option<u64>,
}

/// The most hot keys in one report. Tasks report keys with more than 1/256 of their load, and there are never more of
/// those.
pub const HOT_MAX: usize = 256;

/// Why a report was refused. The previous report stays in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    /// Slices are out of order or overlap.
    #[error("the report's slices are out of order or overlap at {0}")]
    Order(Slice),
    /// The window is empty, or longer than an hour.
    #[error("the report's window is {0:?}: measure over 1ms to 1h")]
    Window(Duration),
    /// There are too many hot keys.
    #[error("the report names {0} hot keys: name the {HOT_MAX} heaviest")]
    ManyHot(usize),
    /// Hot keys are out of order or repeated.
    #[error("the report's hot keys are out of order or come twice at {0}")]
    HotOrder(SliceKey),
    /// A hot key lies in no slice of the report.
    #[error("the report's hot key {0} lies in none of its slices")]
    HotOutside(SliceKey),
    /// Sizes are out of order or overlap.
    #[error("the report's sizes are out of order or overlap at {0}")]
    SizeOrder(Slice),
    /// A size has too many metrics.
    #[error("the report's size of {0} has {1} metrics: give at most {METRICS_MAX}")]
    ManyMetrics(Slice, usize),
}

impl Report {
    /// Creates a report from loads by slice, without hot keys and sizes.
    pub const fn new(
        session: SessionId,
        generation: Generation,
        window: Duration,
        slices: Vec<(Slice, Load)>,
    ) -> Self {
        let texts = Vec::new();
        Self { session, generation, window, slices, hot: Vec::new(), texts, sizes: Vec::new() }
    }

    /// Checks the limits and the order of a report.
    pub fn check(&self) -> Result<(), ReportError> {
        check_window(self.window)?;
        if let Some(at) = out_of_order(self.slices.iter().map(|(slice, _)| *slice)) {
            return Err(ReportError::Order(at));
        }
        check_hot(&self.hot)?;
        if let Some(hot) = self.hot.iter().find(|hot| self.load_around(hot.key).is_none()) {
            return Err(ReportError::HotOutside(hot.key));
        }
        if let Some(at) = out_of_order(self.sizes.iter().map(|size| size.slice)) {
            return Err(ReportError::SizeOrder(at));
        }
        let long = self.sizes.iter().find(|size| size.metrics.len() > METRICS_MAX);
        long.map_or(Ok(()), |size| Err(ReportError::ManyMetrics(size.slice, size.metrics.len())))
    }

    /// Limits the load of each hot key to the load of its slice. Returns the number of keys that exceeded it.
    pub fn clamp(&mut self) -> usize {
        let mut hot = std::mem::take(&mut self.hot);
        let mut clamped = 0;
        for key in &mut hot {
            let whole = self.load_around(key.key).unwrap_or_default();
            clamped += usize::from(key.load > whole);
            key.load = key.load.min(whole);
        }
        self.hot = hot;
        clamped
    }

    /// Returns the load of the reported slice that contains `key`.
    pub fn load_around(&self, key: SliceKey) -> Option<Load> {
        let at = self.slices.partition_point(|(slice, _)| slice.last() < key);
        self.slices.get(at).filter(|(slice, _)| slice.contains(key)).map(|(_, load)| *load)
    }

    /// Estimates the load of `slice`. Returns `None` if the report does not cover all of it. If a reported slice has
    /// been split since, its hot keys count where they lie, and the rest is assumed to lie evenly.
    pub fn load_of(&self, slice: Slice) -> Option<Load> {
        let from = self.slices.partition_point(|(part, _)| part.last() < slice.first());
        let mut covered = 0;
        let mut load = Load::ZERO;
        for (part, measured) in &self.slices[from..] {
            if *part == slice {
                return Some(*measured);
            }
            let Some(common) = part.overlap(slice) else { break };
            covered += common.width();
            load += load_within(common, *part, *measured, &self.hot);
        }
        (covered == slice.width()).then_some(load)
    }
}

/// Returns the load on a part of a slice. Hot keys count where they lie, and the rest is assumed to lie evenly. `hot`
/// is sorted.
pub(crate) fn load_within(part: Slice, whole: Slice, load: Load, hot: &[HotKey]) -> Load {
    debug_assert_eq!(part.overlap(whole), Some(part), "the part lies in the slice");
    if part == whole {
        return load;
    }
    let hot = |range: Slice| -> Load {
        let from = hot.partition_point(|hot| hot.key < range.first());
        hot[from..].iter().take_while(|hot| range.contains(hot.key)).map(|hot| hot.load).sum()
    };
    let rest = load.saturating_sub(hot(whole));
    (hot(part) + rest.share(part.width(), whole.width())).min(load)
}

/// A report that is in order and within its limits. The conversion from [`Report`] is the only check on the way to the
/// leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedReport {
    pub(crate) report: Report,
    /// The number of hot keys that had more load than their slices. They count with the load of their slices.
    pub clamped_keys: usize,
}

impl TryFrom<Report> for CheckedReport {
    type Error = ReportError;

    fn try_from(mut report: Report) -> Result<Self, ReportError> {
        report.check()?;
        let clamped_keys = report.clamp();
        Ok(Self { report, clamped_keys })
    }
}

impl Deref for CheckedReport {
    type Target = Report;

    fn deref(&self) -> &Report {
        &self.report
    }
}

/// Checks the length of a window.
pub(crate) fn check_window(window: Duration) -> Result<(), ReportError> {
    let good = (Duration::from_millis(1)..=Duration::from_secs(3_600)).contains(&window);
    if good { Ok(()) } else { Err(ReportError::Window(window)) }
}

/// Checks the number and the order of hot keys.
pub(crate) fn check_hot(hot: &[HotKey]) -> Result<(), ReportError> {
    if hot.len() > HOT_MAX {
        return Err(ReportError::ManyHot(hot.len()));
    }
    let late = hot.windows(2).find(|pair| pair[0].key >= pair[1].key);
    late.map_or(Ok(()), |pair| Err(ReportError::HotOrder(pair[1].key)))
}

/// Returns the first slice that overlaps or precedes the one before it.
pub(crate) fn out_of_order(slices: impl Iterator<Item = Slice>) -> Option<Slice> {
    let mut before = None;
    for slice in slices {
        if before.is_some_and(|before: Slice| before.last() >= slice.first()) {
            return Some(slice);
        }
        before = Some(slice);
    }
    None
}

/// Adds hot keys to a sorted list. `both` combines the loads of a key that is in both.
pub(crate) fn merge_by_key(into: &mut Vec<HotKey>, more: &[HotKey], both: fn(Load, Load) -> Load) {
    if more.is_empty() {
        return;
    }
    into.extend(more);
    into.sort_by_key(|hot| hot.key);
    into.dedup_by(|next, kept| {
        let same = next.key == kept.key;
        if same {
            kept.load = both(kept.load, next.load);
        }
        same
    });
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const FIVE: Duration = Duration::from_secs(5);

    pub(crate) fn slice(first: u64, last: u64) -> Slice {
        Slice::new(SliceKey(first), SliceKey(last)).unwrap()
    }

    pub(crate) fn report(slices: Vec<(Slice, Load)>) -> Report {
        Report::new(SessionId(1), Generation::ZERO, FIVE, slices)
    }

    pub(crate) fn hot(key: u64, milli: u64) -> HotKey {
        HotKey { key: SliceKey(key), load: Load::from_milli(milli) }
    }

    #[test]
    fn hot_keys_that_make_no_sense_are_refused_by_name() {
        let good = report(vec![(slice(0, 9), Load::from_milli(9)), (slice(20, 29), Load::ZERO)]);
        let with = |hot| Report { hot, ..good.clone() }.check();
        assert_eq!(with(vec![hot(0, 9), hot(9, 9), hot(20, 0)]), Ok(()));
        assert_eq!(with(vec![hot(3, 1), hot(2, 1)]), Err(ReportError::HotOrder(SliceKey(2))));
        assert_eq!(with(vec![hot(3, 1), hot(3, 1)]), Err(ReportError::HotOrder(SliceKey(3))));
        assert_eq!(with(vec![hot(3, 1), hot(10, 1)]), Err(ReportError::HotOutside(SliceKey(10))));
        assert_eq!(with(vec![hot(30, 1)]), Err(ReportError::HotOutside(SliceKey(30))));
        assert_eq!(with(vec![hot(3, 1); HOT_MAX + 1]), Err(ReportError::ManyHot(HOT_MAX + 1)));
    }

    #[test]
    fn sizes_that_make_no_sense_are_refused_by_name() {
        let size = |slice, metrics: usize| Size {
            slice,
            metrics: vec![Load::ZERO; metrics],
            move_cost: None,
        };
        let with = |sizes| Report { sizes, ..report(vec![]) }.check();
        assert_eq!(with(vec![size(slice(0, 4), 1), size(slice(5, 9), METRICS_MAX)]), Ok(()));
        let overlap = vec![size(slice(0, 5), 1), size(slice(5, 9), 1)];
        assert_eq!(with(overlap), Err(ReportError::SizeOrder(slice(5, 9))));
        let many = Err(ReportError::ManyMetrics(slice(0, 5), METRICS_MAX + 1));
        assert_eq!(with(vec![size(slice(0, 5), METRICS_MAX + 1)]), many);
    }

    #[test]
    fn a_hot_key_carries_no_more_than_its_slice() {
        let slices = vec![(slice(0, 9), Load::from_milli(70))];
        let report = Report { hot: vec![hot(2, 50), hot(3, 90)], ..report(slices) };
        let checked = CheckedReport::try_from(report).unwrap();
        assert_eq!(checked.clamped_keys, 1);
        assert_eq!(checked.hot, [hot(2, 50), hot(3, 70)]);
    }

    #[test]
    fn a_report_speaks_only_for_slices_that_it_covers() {
        let report = report(vec![
            (slice(0, 9), Load::from_milli(100)),
            (slice(10, 19), Load::from_milli(40)),
        ]);
        assert_eq!(report.load_of(slice(5, 14)), Some(Load::from_milli(70)));
        assert_eq!(report.load_of(slice(0, 19)), Some(Load::from_milli(140)));
        assert_eq!(report.load_of(slice(15, 20)), None);
    }

    #[test]
    fn a_hot_key_weighs_on_the_part_that_it_lies_in() {
        let hot = vec![hot(5, 60), hot(17, 10)];
        let report = Report { hot, ..report(vec![(slice(0, 19), Load::from_milli(90))]) };
        let load = |first, last| report.load_of(slice(first, last)).unwrap().milli();
        assert_eq!((load(0, 4), load(5, 5), load(6, 19), load(0, 19)), (5, 61, 24, 90));
    }

    #[test]
    fn slices_out_of_order_and_endless_windows_are_refused_by_name() {
        let overlap = report(vec![(slice(0, 9), Load::ZERO), (slice(9, 12), Load::ZERO)]);
        assert_eq!(CheckedReport::try_from(overlap), Err(ReportError::Order(slice(9, 12))));
        let window = Duration::from_secs(4_000);
        let endless = Report { window, ..report(vec![(slice(0, 9), Load::ZERO)]) };
        assert_eq!(CheckedReport::try_from(endless), Err(ReportError::Window(window)));
    }
}
