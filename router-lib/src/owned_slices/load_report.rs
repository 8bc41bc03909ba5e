//! The report of a task to the leader: the load of each slice, the hot keys, and the sizes from the
//! application.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::model::load::Load;
use mandoline_core::model::report::{Report, Size};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::METRICS_MAX;
use mandoline_core::session::FIRST_REPORT_EVERY;
use mandoline_plumbing::lock::lock;
use tokio::time::{Instant, sleep_until};

use crate::counters::per_second;
use crate::owned_slices::view::OwnershipView;
use crate::owned_slices::{OwnedSlices, SliceMeter};

/// The most entries of a report (some 3 MB of the 4 MiB limit for messages). Beyond it neighbours
/// are reported together, as if their load were even.
const REPORT_MAX_SLICES: usize = 100_000;
/// The bytes that slices, sockets and sizes may take in a report, so that it stays below 4 MiB.
const REPORT_MAX_BYTES: usize = 3_900_000;

// The estimated size of each kind of entry on the wire.
const SLICE_BYTES: usize = 31;
const SOCKET_COUNT_BYTES: usize = 40;
const SIZE_BYTES: usize = 40;
const METRIC_BYTES: usize = 8;

/// The current report period: turns counts into a report at its end.
pub(crate) struct ReportPeriod {
    began: Instant,
    /// The generation that was installed when the period began. The leader ignores the load of
    /// slices that this task got later, because they were counted for only a part of the period.
    generation: Generation,
    every: Duration,
    ends: Instant,
}

impl ReportPeriod {
    /// Starts the first period.
    pub(crate) fn begin(owned: &OwnedSlices, now: Instant) -> Self {
        let generation = owned.view().assignment().generation;
        let every = FIRST_REPORT_EVERY;
        Self { began: now, generation, every, ends: now + every }
    }

    /// Waits for the end of the period.
    pub(crate) async fn ended(&self) {
        sleep_until(self.ends).await;
    }

    /// Takes the interval from the job's spec.
    pub(crate) fn set_interval(&mut self, every: Duration, now: Instant) {
        if every != self.every {
            self.ends = now + every;
            self.every = every;
        }
    }

    /// Ends the period and starts the next one. There is no report without a session.
    pub(crate) fn close(&mut self, owned: &OwnedSlices, now: Instant) -> Option<Report> {
        self.ends = now + self.every;

        // A period this short cannot be measured. Its counts go into the next one.
        let window = now.duration_since(self.began);
        if window < Duration::from_millis(1) {
            return None;
        }

        let (view, mut slice_counts) = owned.view.take_counts();
        for (key, thousandths) in owned.sockets.take_loads() {
            slice_counts[view.index_of(key)] += thousandths;
            view.hot.note_sum(key, thousandths);
        }
        let sample = view.hot.take();
        let generation = std::mem::replace(&mut self.generation, view.assignment().generation);
        self.began = now;

        // We check this only after taking the counts, so that requests from a time without a
        // session do not inflate the first report of the next one.
        let session = view.session?;
        let slices = merge_neighbours(slice_loads(&view, &slice_counts, window), REPORT_MAX_SLICES);
        let mut report = Report::new(session, generation, window, slices);

        // The leader refuses a report with a hot key outside of its slices.
        let mut hot = sample.hot_keys(window);
        hot.retain(|hot| hot.is_group || view.owns(hot.key));
        hot.retain(|hot| report.load_around(hot.slice()).is_some());
        let keys = hot.iter().filter(|hot| !hot.is_group).map(|hot| hot.key);
        report.texts = view.hot.key_texts.of(keys.clone());
        owned.sockets.add_texts(keys, &mut report.texts);
        report.hot = hot;

        // A hot key can appear to have more load than its slice, because its load is estimated from
        // a sample, and the sample and the counters are not read at the same instant.
        report.clamp();

        report.sockets = owned.sockets.counts(view.assignment(), Some(session));
        report.misrouting = lock(&owned.misrouting).callers(now);
        report.answers = owned.answers.take();

        // Sizes come last, because they get the room that is left in the message.
        if let Some(meter) = &owned.meter {
            let used =
                report.slices.len() * SLICE_BYTES + report.sockets.len() * SOCKET_COUNT_BYTES;
            report.sizes = measured_sizes(meter, &view, REPORT_MAX_BYTES.saturating_sub(used));
        }
        Some(report)
    }
}

/// Returns the load of each slice that the task has, or has counted requests for. Its idle slices
/// are included, because to the leader a missing slice means "unknown", and not "no load".
fn slice_loads(view: &OwnershipView, counts: &[u64], window: Duration) -> Vec<(Slice, Load)> {
    let slices = &view.assignment().slices;
    (0..counts.len())
        .filter(|index| view.mine[*index] || counts[*index] > 0)
        .map(|index| (slices.slice_at(index), per_second(counts[index], window)))
        .collect()
}

/// Returns the application's sizes for the task's slices: sorted, each once, and as many as fit.
fn measured_sizes(meter: &SliceMeter, view: &OwnershipView, budget_bytes: usize) -> Vec<Size> {
    let held: Vec<Slice> = view.held().into_iter().map(|(slice, _)| slice).collect();

    // The callback belongs to the application: its panic must not end the session.
    let Ok(mut sizes) = catch_unwind(AssertUnwindSafe(|| meter(&held))) else {
        tracing::error!(slices = held.len(), "The meter panicked; the report has no sizes");
        return Vec::new();
    };

    // The leader refuses a whole report if its sizes overlap or have too many metrics. A mistake in
    // the callback should not cost us the load figures, so we drop such sizes here.
    let measured = sizes.len();
    sizes.retain(|size| {
        held.binary_search(&size.slice).is_ok() && size.metrics.len() <= METRICS_MAX
    });
    sizes.sort_by_key(|size| size.slice);
    sizes.dedup_by_key(|size| size.slice);

    let mut used_bytes = 0;
    sizes.retain(|size| {
        used_bytes += SIZE_BYTES + METRIC_BYTES * size.metrics.len();
        used_bytes <= budget_bytes
    });

    if sizes.len() < measured {
        tracing::warn!(
            told = measured,
            reported = sizes.len(),
            "Dropped some sizes from the meter: return each owned slice once, with at most {METRICS_MAX} metrics, and only as many as fit a report"
        );
    }
    sizes
}

/// Merges neighbours in pairs until few enough are left.
fn merge_neighbours(mut slices: Vec<(Slice, Load)>, max: usize) -> Vec<(Slice, Load)> {
    while slices.len() > max {
        let before = slices.len();
        let mut fewer: Vec<(Slice, Load)> = Vec::with_capacity(before / 2 + 1);
        let mut may_join = false;
        for (slice, load) in slices {
            match fewer.last_mut() {
                Some((first, sum)) if may_join && first.last().next() == Some(slice.first()) => {
                    *first = Slice::new(first.first(), slice.last()).expect("the end only grows");
                    *sum += load;
                    may_join = false;
                }
                _ => {
                    fewer.push((slice, load));
                    may_join = true;
                }
            }
        }

        slices = fewer;
        if slices.len() == before {
            // No neighbours are left. Slices beyond the limit are not reported, and keep their last
            // stored load.
            slices.truncate(max);
        }
    }
    slices
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::assignment::Assignment;
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::report::HotKey;
    use mandoline_core::model::task::SessionId;

    use super::*;
    use crate::owned_slices::SlicesCallback;
    use crate::owned_slices::tests::{assignment, number, owned, slice};

    #[tokio::test(start_paused = true)]
    async fn a_hot_key_has_the_text_of_its_socket() {
        let (owned, _) = owned();
        owned.install(Some(SessionId(1)), assignment(2, &[(0, 1, 2)]), |_| ());
        let mut window = ReportPeriod::begin(&owned, Instant::now());
        let sockets = [1, 1, 2].map(|key| owned.sockets.open(SliceKey(key), None, true, |_| ()));
        sockets[0].name(b"room");
        sockets[1].name(b"room");
        tokio::time::advance(Duration::from_secs(5)).await;
        for socket in &sockets {
            socket.count_traffic(1_000, 0);
        }

        let report = window.close(&owned, Instant::now()).unwrap();
        assert_eq!((report.check(), report.hot.len()), (Ok(()), 2));
        let room = mandoline_core::model::key_hash::KeyText::new(b"room");
        assert_eq!(report.texts, [(SliceKey(1), room)]);
    }

    #[tokio::test(start_paused = true)]
    async fn counts_survive_a_change_and_are_reported_once() {
        let (owned, _) = owned();
        owned.install(Some(SessionId(1)), assignment(2, &[(0, 1, 2)]), |_| ());
        let mut window = ReportPeriod::begin(&owned, Instant::now());
        for key in [0, 1, u64::MAX] {
            assert!(owned.view().claim(SliceKey(key), 1_000));
        }
        // One thread keeps the view that is about to be replaced.
        let late = owned.view();
        owned.install(Some(SessionId(1)), assignment(3, &[(0, 1, 2), (1 << 63, 2, 3)]), |_| ());
        late.claim(SliceKey(5), 1_000);
        assert!(
            !owned.view().claim(SliceKey(1 << 63), 2_000),
            "misrouted, and counted all the same"
        );
        tokio::time::advance(Duration::from_secs(1)).await;
        let report = window.close(&owned, Instant::now()).unwrap();
        assert_eq!(report.check(), Ok(()));
        assert_eq!((report.generation, report.window), (number(2), Duration::from_secs(1)));
        let loads: Vec<u64> = report.slices.iter().map(|(_, load)| load.milli()).collect();
        assert_eq!(
            loads,
            [2_000, 4_000],
            "three and the late one, shared by width, and two misrouted"
        );

        late.claim(SliceKey(5), 8_000);
        drop(late);
        tokio::time::advance(Duration::from_secs(1)).await;
        let report = window.close(&owned, Instant::now()).unwrap();
        assert_eq!(report.generation, number(3));
        assert_eq!(report.slices.iter().map(|(_, load)| load.milli()).sum::<u64>(), 8_000);
        assert!(owned.view.retired() == 0, "nobody can count there any more");
    }

    #[tokio::test(start_paused = true)]
    async fn hot_keys_are_named_once_and_by_those_who_serve_them() {
        let (owned, _) = owned();
        owned.install(Some(SessionId(1)), assignment(2, &[(0, 1, 2), (1 << 63, 2, 2)]), |_| ());
        let mut window = ReportPeriod::begin(&owned, Instant::now());
        let hot = [7, 1 << 40, 1 << 63];
        for n in 0..300 {
            for key in hot {
                let mine = owned.view().claim(SliceKey(key), 1_000);
                assert_eq!(mine, key < 1 << 63);
            }
            // A new assignment loses nothing.
            if n == 100 {
                owned.install(
                    Some(SessionId(1)),
                    assignment(3, &[(0, 1, 2), (1 << 63, 2, 2)]),
                    |_| (),
                );
            }
            owned.view().claim(SliceKey((1_000 + n) << 32), 1_000);
        }
        tokio::time::advance(Duration::from_secs(3)).await;
        let report = window.close(&owned, Instant::now()).unwrap();
        assert_eq!(report.check(), Ok(()));
        let expected =
            [7, 1 << 40].map(|key| HotKey::new(SliceKey(key), Load::from_milli(100_000)));
        assert_eq!(report.hot, expected);
        tokio::time::advance(Duration::from_secs(3)).await;
        assert!(window.close(&owned, Instant::now()).unwrap().hot.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_is_set_apart_keeps_what_it_carried() {
        let (owned, _) = owned();
        owned.install(Some(SessionId(1)), assignment(2, &[(0, 1, 2)]), |_| ());
        let mut window = ReportPeriod::begin(&owned, Instant::now());
        for n in 0..1_000_u64 {
            let key = if n % 2 == 0 { 500 } else { n << 50 };
            owned.view().claim(SliceKey(key), 1_000);
        }
        owned.install(
            Some(SessionId(1)),
            assignment(3, &[(0, 1, 2), (500, 1, 2), (501, 1, 2)]),
            |_| (),
        );
        tokio::time::advance(Duration::from_secs(1)).await;
        let report = window.close(&owned, Instant::now()).unwrap();
        let load = |index: usize| report.slices[index].1.milli() / 1_000;
        assert_eq!((load(0), load(1), load(2)), (0, 500, 500));
    }

    fn metered_by(meter: impl Fn(&[Slice]) -> Vec<Size> + Send + Sync + 'static) -> Vec<Size> {
        let start = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        let nothing = || -> SlicesCallback { Box::new(|_| ()) };
        let mut owned = OwnedSlices::new(start, nothing(), nothing());
        owned.meter = Some(Box::new(meter));
        let now = Instant::now();
        owned.install(
            Some(SessionId(1)),
            assignment(2, &[(0, 1, 2), (100, 1, 2), (200, 2, 2)]),
            |_| (),
        );
        let mut window = ReportPeriod::begin(&owned, now);
        let report = window.close(&owned, now + Duration::from_secs(1)).unwrap();
        assert_eq!((report.check(), report.slices.len()), (Ok(()), 2));
        report.sizes
    }

    fn size(slice: Slice, metrics: usize) -> Size {
        Size { slice, metrics: vec![Load::ZERO; metrics], move_cost: Some(9) }
    }

    #[test]
    fn what_the_meter_says_is_reported_in_order() {
        let sizes = metered_by(|slices| slices.iter().rev().map(|one| size(*one, 2)).collect());
        assert_eq!(sizes, [size(slice(0, 99), 2), size(slice(100, 199), 2)]);
    }

    #[test]
    fn what_a_meter_gets_wrong_costs_only_that() {
        let sizes = metered_by(|slices| {
            let foreign = slice(200, 299);
            vec![size(slices[1], 1), size(slices[0], 9), size(foreign, 1), size(slices[1], 1)]
        });
        assert_eq!(sizes, [size(slice(100, 199), 1)]);
        assert_eq!(metered_by(|_| panic!("the application's bug")), []);
    }

    #[tokio::test(start_paused = true)]
    async fn views_that_nobody_holds_go_before_any_report() {
        let (owned, _) = owned();
        owned.install(Some(SessionId(1)), assignment(2, &[(0, 1, 2)]), |_| ());
        let mut window = ReportPeriod::begin(&owned, Instant::now());
        for generation in 3..50 {
            owned.view().claim(SliceKey(7), 1_000);
            // Every other view has new borders.
            let runs = [(0, 1, 2), (1 << 63, 1, 2)];
            let runs = &runs[..if generation % 4 < 2 { 1 } else { 2 }];
            owned.install(Some(SessionId(1)), assignment(generation, runs), |_| ());
            assert!(owned.view.retired() == 0, "generation {generation}");
        }
        tokio::time::advance(Duration::from_secs(1)).await;
        let report = window.close(&owned, Instant::now()).unwrap();
        assert_eq!(report.slices, [(Slice::FULL, Load::from_milli(47_000))], "nothing is lost");
    }

    #[tokio::test(start_paused = true)]
    async fn a_thread_in_an_old_view_counts_after_its_borders_were_shared_and_replaced() {
        let (owned, _) = owned();
        let halves = [(0, 1, 2), (1 << 63, 1, 2)];
        owned.install(Some(SessionId(1)), assignment(2, &halves), |_| ());
        let mut window = ReportPeriod::begin(&owned, Instant::now());
        let late = owned.view();
        owned.install(Some(SessionId(1)), assignment(3, &halves), |_| ());
        // As many slices, but another border.
        owned.install(Some(SessionId(1)), assignment(4, &[(0, 1, 2), (1 << 62, 1, 2)]), |_| ());
        late.claim(SliceKey(u64::MAX), 1_000);
        owned.view().claim(SliceKey(1 << 62), 2_000);
        tokio::time::advance(Duration::from_secs(1)).await;
        let report = window.close(&owned, Instant::now()).unwrap();
        let loads: Vec<u64> = report.slices.iter().map(|(_, load)| load.milli()).collect();
        assert_eq!(loads, [0, 3_000]);
    }

    #[test]
    fn a_report_of_too_many_slices_joins_neighbours() {
        let slices = (0..10).map(|n| (slice(n * 10, n * 10 + 9), Load::from_milli(n))).collect();
        let fewer = merge_neighbours(slices, 3);
        assert_eq!(fewer.len(), 3);
        assert_eq!(fewer[0], (slice(0, 39), Load::from_milli(6)));
        let apart = (0..10).map(|n| (slice(n * 10, n * 10), Load::ZERO)).collect();
        assert_eq!(merge_neighbours(apart, 3).len(), 3);
    }
}
