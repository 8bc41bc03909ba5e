//! The load reports of tasks.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::ops::{Add, Deref};
use std::time::Duration;

use crate::model::answers::TaskAnswers;
use crate::model::generation::Generation;
use crate::model::key_hash::{KeyText, SliceKey};
use crate::model::load::Load;
use crate::model::slice::Slice;
use crate::model::sockets::{SOCKET_COUNTS_MAX, SocketCount};
use crate::model::spec::METRICS_MAX;
use crate::model::task::SessionId;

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
    /// The hottest keys and groups, sorted. Each overlaps a slice of the report.
    pub hot: Vec<HotKey>,
    /// The text of some of these keys, for people. May be empty.
    pub texts: Vec<(SliceKey, KeyText)>,
    /// The application's own measurements, sorted by slice, without overlap. Empty if the
    /// application reports none.
    pub sizes: Vec<Size>,
    /// The task's open sockets, if it counts them.
    pub sockets: Vec<SocketCount>,
    /// Callers that keep sending keys of other tasks.
    pub misrouting: Vec<IpAddr>,
    /// Some of the task's answers, if it times them.
    pub answers: TaskAnswers,
}

/// A key with much load, or a group of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HotKey {
    /// The hash of the key, or the first key in the range of the group.
    pub key: SliceKey,
    /// Whether this is a group. Its load is that of its members, apart from those that are hot
    /// themselves.
    pub is_group: bool,
    /// The measured load. If it is wrong, it is too low.
    pub load: Load,
}

impl HotKey {
    /// Creates a single key.
    pub const fn new(key: SliceKey, load: Load) -> Self {
        Self { key, is_group: false, load }
    }

    /// Creates the group that has this member.
    pub const fn group(member: SliceKey, load: Load) -> Self {
        Self { key: Slice::group_around(member).first(), is_group: true, load }
    }

    /// Returns its range of the key space.
    pub fn slice(&self) -> Slice {
        if self.is_group {
            Slice::group_around(self.key)
        } else {
            Slice::new(self.key, self.key).expect("one key is a range")
        }
    }

    /// Returns the sort key, which is unique within a list.
    pub const fn place(&self) -> (SliceKey, bool) {
        (self.key, self.is_group)
    }

    /// Returns its load within a range. The members of a group lie evenly, since they are hashed.
    pub fn load_on(&self, range: Slice) -> Load {
        let own = self.slice();
        own.overlap(range).map_or(Load::ZERO, |common| self.load.share(common.width(), own.width()))
    }

    /// Returns the entries of a sorted list that overlap a range.
    pub fn overlapping(sorted: &[Self], range: Slice) -> impl Iterator<Item = &Self> {
        let group = Slice::group_around(range.first());
        let from = sorted.partition_point(|hot| hot.key < group.first());
        let near = sorted[from..].iter().take_while(move |hot| hot.key <= range.last());
        near.filter(move |hot| hot.slice().overlap(range).is_some())
    }

    /// Makes the sorted list of a report from hot keys, and from groups with the load of all their
    /// members.
    ///
    /// The reporter does not know whether keys are grouped, so each hot key looks like a hot group.
    /// A group is listed only if it has `min_load` load beyond its hot keys.
    pub fn list(
        mut hot: Vec<Self>,
        groups: impl Iterator<Item = Self>,
        min_load: Load,
    ) -> Vec<Self> {
        hot.sort_unstable();
        let others = |group: Self| {
            let named = Self::overlapping(&hot, group.slice()).map(|key| key.load).sum();
            Self { load: group.load.saturating_sub(named), ..group }
        };
        let groups: Vec<Self> = groups.map(others).filter(|group| group.load >= min_load).collect();
        hot.extend(groups);
        keep_hottest(&mut hot);
        hot
    }
}

/// The application's measurements of one slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Size {
    /// The slice.
    pub slice: Slice,
    /// The load for each metric of the job's spec, in order.
    pub metrics: Vec<Load>,
    /// The cost of moving the slice, in a unit of the application's choice: bytes, or milliseconds
    /// of warm-up.
    pub move_cost: Option<u64>,
}

/// The most hot keys and groups in one report. Tasks report those with more than 1/256 of their
/// load, and there are never more of those.
pub const HOT_MAX: usize = 256;

/// The most misrouting callers in one report. A few are enough to find the fault.
pub const MISROUTING_MAX: usize = 8;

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
    /// There are too many counts of sockets.
    #[error("the report has {0} counts of sockets: send the {SOCKET_COUNTS_MAX} largest")]
    ManySockets(usize),
}

impl Report {
    /// Creates a report from loads by slice, without hot keys and sizes.
    pub const fn new(
        session: SessionId,
        generation: Generation,
        window: Duration,
        slices: Vec<(Slice, Load)>,
    ) -> Self {
        Self {
            session,
            generation,
            window,
            slices,
            hot: Vec::new(),
            texts: Vec::new(),
            sizes: Vec::new(),
            sockets: Vec::new(),
            misrouting: Vec::new(),
            answers: TaskAnswers::EMPTY,
        }
    }

    /// Checks the limits and the order of a report.
    pub fn check(&self) -> Result<(), ReportError> {
        check_window(self.window)?;
        if let Some(at) = out_of_order(self.slices.iter().map(|(slice, _)| *slice)) {
            return Err(ReportError::Order(at));
        }
        check_hot(&self.hot)?;
        check_sockets(&self.sockets)?;
        if let Some(hot) = self.hot.iter().find(|hot| self.load_around(hot.slice()).is_none()) {
            return Err(ReportError::HotOutside(hot.key));
        }
        if let Some(at) = out_of_order(self.sizes.iter().map(|size| size.slice)) {
            return Err(ReportError::SizeOrder(at));
        }
        let long = self.sizes.iter().find(|size| size.metrics.len() > METRICS_MAX);
        long.map_or(Ok(()), |size| Err(ReportError::ManyMetrics(size.slice, size.metrics.len())))
    }

    /// Limits the load of each hot key to the load of its slice. Returns the number of keys that
    /// exceeded it.
    pub fn clamp(&mut self) -> usize {
        let mut hot = std::mem::take(&mut self.hot);
        let mut clamped = 0;
        for key in &mut hot {
            let whole = self.load_around(key.slice()).unwrap_or_default();
            clamped += usize::from(key.load > whole);
            key.load = key.load.min(whole);
        }
        self.hot = hot;
        clamped
    }

    /// Returns the load of the reported slices that overlap a range, if there are any.
    pub fn load_around(&self, range: Slice) -> Option<Load> {
        let from = self.slices.partition_point(|(slice, _)| slice.last() < range.first());
        let around = self.slices[from..].iter().take_while(|(it, _)| it.first() <= range.last());
        around.map(|(_, load)| *load).reduce(Load::add)
    }

    /// Returns a function that estimates the loads of slices, which have to come in rising order.
    /// It returns `None` if the report does not cover all of a slice. If a reported slice has been
    /// split since, its hot keys count where they lie, and the rest is assumed to lie evenly.
    pub fn load_cursor(&self) -> impl FnMut(Slice) -> Option<Load> {
        let mut from = 0;
        move |slice| {
            let is_before = |(part, _): &&(Slice, Load)| part.last() < slice.first();
            from += self.slices[from..].iter().take_while(is_before).count();
            self.load_from(from, slice)
        }
    }

    /// `from` is the index of the first reported slice that does not end before `slice`.
    fn load_from(&self, from: usize, slice: Slice) -> Option<Load> {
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

/// Returns the load on a part of a slice. Hot keys and groups count where they lie, and the rest
/// lies evenly. `hot` is sorted.
pub(crate) fn load_within(part: Slice, whole: Slice, load: Load, hot: &[HotKey]) -> Load {
    debug_assert_eq!(part.overlap(whole), Some(part), "the part lies in the slice");
    if part == whole {
        return load;
    }
    let hot = |range| HotKey::overlapping(hot, range).map(|hot| hot.load_on(range)).sum::<Load>();
    let rest = load.saturating_sub(hot(whole));
    (hot(part) + rest.share(part.width(), whole.width())).min(load)
}

/// A report that is in order and within its limits. The conversion from [`Report`] is the only
/// check on the way to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedReport {
    pub(crate) report: Report,
    /// The number of hot keys that had more load than their slices. They count with the load of
    /// their slices.
    pub clamped_keys: usize,
}

impl TryFrom<Report> for CheckedReport {
    type Error = ReportError;

    fn try_from(mut report: Report) -> Result<Self, ReportError> {
        report.check()?;
        report.misrouting.truncate(MISROUTING_MAX);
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
    let is_valid = (Duration::from_millis(1)..=Duration::from_secs(3_600)).contains(&window);
    if is_valid { Ok(()) } else { Err(ReportError::Window(window)) }
}

/// Checks the number and the order of hot keys.
pub(crate) fn check_hot(hot: &[HotKey]) -> Result<(), ReportError> {
    if hot.len() > HOT_MAX {
        return Err(ReportError::ManyHot(hot.len()));
    }
    let late = hot.windows(2).find(|pair| pair[0].place() >= pair[1].place());
    late.map_or(Ok(()), |pair| Err(ReportError::HotOrder(pair[1].key)))
}

/// Checks the number of counts of sockets.
pub(crate) const fn check_sockets(counts: &[SocketCount]) -> Result<(), ReportError> {
    match counts.len() {
        0..=SOCKET_COUNTS_MAX => Ok(()),
        many => Err(ReportError::ManySockets(many)),
    }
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

/// Sorts a list, and drops its lightest entries if there are more than a report may have.
pub(crate) fn keep_hottest(hot: &mut Vec<HotKey>) {
    if hot.len() > HOT_MAX {
        hot.sort_unstable_by_key(|hot| (Reverse(hot.load), hot.place()));
        hot.truncate(HOT_MAX);
    }
    hot.sort_unstable();
}

/// Adds hot keys to a sorted list. `combine` combines the loads of a key that is in both.
pub(crate) fn merge_by_key(
    into: &mut Vec<HotKey>,
    more: &[HotKey],
    combine: fn(Load, Load) -> Load,
) {
    if more.is_empty() {
        return;
    }
    into.extend(more);
    into.sort_by_key(HotKey::place);
    into.dedup_by(|next, kept| {
        let same = next.place() == kept.place();
        if same {
            kept.load = combine(kept.load, next.load);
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
        HotKey::new(SliceKey(key), Load::from_milli(milli))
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
        assert_eq!(report.load_cursor()(slice(5, 14)), Some(Load::from_milli(70)));
        assert_eq!(report.load_cursor()(slice(0, 19)), Some(Load::from_milli(140)));
        assert_eq!(report.load_cursor()(slice(15, 20)), None);
    }

    #[test]
    fn a_hot_key_weighs_on_the_part_that_it_lies_in() {
        let hot = vec![hot(5, 60), hot(17, 10)];
        let report = Report { hot, ..report(vec![(slice(0, 19), Load::from_milli(90))]) };
        let load = |first, last| report.load_cursor()(slice(first, last)).unwrap().milli();
        assert_eq!((load(0, 4), load(5, 5), load(6, 19), load(0, 19)), (5, 61, 24, 90));
    }

    const GROUP: u64 = 7 << 32;

    fn group(milli: u64) -> HotKey {
        HotKey::group(SliceKey(GROUP), Load::from_milli(milli))
    }

    #[test]
    fn a_hot_group_weighs_evenly_on_its_range() {
        let hot = vec![group(60), hot(GROUP + 1, 10)];
        let report = Report { hot, ..report(vec![(Slice::FULL, Load::from_milli(90))]) };
        let load = |first, last| report.load_cursor()(slice(first, last)).unwrap().milli();
        let middle = GROUP + (1 << 31);
        let parts = [load(0, GROUP - 1), load(GROUP, middle - 1), load(middle, u64::MAX)];
        assert_eq!(parts, [0, 40, 49]);
    }

    #[test]
    fn a_group_is_listed_with_the_load_beyond_its_hot_keys() {
        let list = |whole| {
            let keys = vec![hot(GROUP + 5, 30), hot(GROUP, 20), hot(1, 90)];
            HotKey::list(keys, [group(whole)].into_iter(), Load::from_milli(10))
        };
        assert_eq!(list(59), [hot(1, 90), hot(GROUP, 20), hot(GROUP + 5, 30)]);
        assert_eq!(list(80), [hot(1, 90), hot(GROUP, 20), group(30), hot(GROUP + 5, 30)]);
        assert_eq!(check_hot(&list(80)), Ok(()));
    }

    #[test]
    fn of_thousands_of_groups_the_hottest_are_listed() {
        let group = |nth: u64| HotKey::group(SliceKey(nth << 32), Load::from_milli(nth));
        let listed = HotKey::list(vec![], (0..5_000).map(group), Load::ZERO);
        assert_eq!(listed, (5_000 - HOT_MAX as u64..5_000).map(group).collect::<Vec<_>>());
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
