//! Reports the load that a caller offers to tasks, slice by slice, to the leader.
//!
//! A task counts only the requests it accepts. Refused or lost requests are known only to their
//! callers. Counting costs as much as in a task (see `counters` and `hot`), and never waits.
//!
//! When a slice is split, its counts are shared out as in a task: hot keys count where they lie,
//! and the rest by width. Counts that a thread adds to a replaced view are lost. These are a few
//! requests, and a count that is too low does no harm.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use mandoline_core::leader::caller_reports::{
    AVOIDED_MAX, CALLER_TEXTS_MAX, CallerId, CallerLoad, CallerReport, heaviest,
};
use mandoline_core::model::answers::CALLER_ANSWERS_MAX;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{Address, SessionId};
use mandoline_distributor::connect::Connector;
use mandoline_distributor::leader_client::LeaderClient;
use mandoline_proto::pb;
use mandoline_proto::task::caller_report_message;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::answer_log::AnswerLog;
use crate::counters::{SliceCounters, per_second, redistribute};
use crate::hot::HotKeyFinder;
use crate::last_requests::RequestCounters;
use crate::replica_choice::TaskHealthTable;
use crate::snapshot::Snapshot;
use crate::sockets::SocketTable;

/// The report interval until the leader sends the job's.
const INITIAL_PERIOD: Duration = Duration::from_secs(1);
/// The longest window of a report.
const WINDOW_MAX: Duration = Duration::from_secs(3_600);
/// The periods to skip after a refusal that a quick retry cannot fix, since thousands of callers
/// may get the same refusal. An idle caller skips as many after an empty report.
const PERIODS_SKIPPED: u32 = 12;
/// The time from a task's drain to the first report of its last requests. Its agent asks for them
/// after half a second.
const LAST_REQUESTS_AFTER: Duration = Duration::from_millis(150);

/// The counts of the offered load.
pub(crate) struct OfferCounters {
    view: ArcSwap<OfferView>,
    hot: HotKeyFinder,
    sockets: SocketTable,
    pub(super) requests: RequestCounters,
    pub(super) answers: AnswerLog<CALLER_ANSWERS_MAX>,
    /// Wakes the reporter at each assignment in which a task is drained.
    has_drained_task: Notify,
}

struct OfferView {
    snapshot: Arc<Snapshot>,
    offered: SliceCounters,
    failed: SliceCounters,
}

impl OfferView {
    fn new(snapshot: Arc<Snapshot>) -> Self {
        let slices = snapshot.assignment().slices.count();
        Self { snapshot, offered: SliceCounters::new(slices), failed: SliceCounters::new(slices) }
    }
}

impl OfferCounters {
    /// Makes counters at zero.
    pub(crate) fn new(snapshot: Arc<Snapshot>, sockets: SocketTable) -> Self {
        let view = ArcSwap::from_pointee(OfferView::new(snapshot));
        let requests = RequestCounters::default();
        Self {
            view,
            hot: HotKeyFinder::new(),
            sockets,
            requests,
            answers: AnswerLog::new(),
            has_drained_task: Notify::new(),
        }
    }

    /// Counts a request as it is sent.
    pub(crate) fn offer(&self, key: SliceKey, thousandths: u64) {
        let view = self.view.load();
        view.offered.add(view.snapshot.index_of(key), thousandths);
        self.hot.note(key, thousandths);
    }

    /// Stores the text of a key.
    pub(crate) fn name(&self, key: SliceKey, text: &[u8]) {
        self.hot.key_texts.note(key, text);
    }

    /// Counts the failure of an offered request.
    pub(crate) fn fail(&self, key: SliceKey, thousandths: u64) {
        let view = self.view.load();
        view.failed.add(view.snapshot.index_of(key), thousandths);
    }

    /// Switches to a new snapshot. One caller at a time.
    pub(crate) fn install(&self, snapshot: Arc<Snapshot>) {
        let new = Arc::new(OfferView::new(snapshot));
        let old = self.view.swap(Arc::clone(&new));
        if self.requests.install(new.snapshot.assignment()) {
            self.has_drained_task.notify_one();
        }
        let before = &old.snapshot.assignment().slices;
        let after = &new.snapshot.assignment().slices;
        // Read only if a slice was split, mostly around a hot key.
        let hot = LazyCell::new(|| self.hot.so_far());
        for (from, to) in [(&old.offered, &new.offered), (&old.failed, &new.failed)] {
            let mut counts = vec![0; after.count()];
            let counted = (0..before.count()).map(|index| (index, from.take(index)));
            for (index, count) in counted.filter(|(_, count)| *count > 0) {
                let slice = before.slice_at(index);
                let is_split = !after.get(slice.first()).0.contains(slice.last());
                redistribute(count, slice, after, if is_split { &hot } else { &[] }, &mut counts);
            }
            let counts = counts.into_iter().enumerate().filter(|(_, count)| *count > 0);
            counts.for_each(|(index, count)| to.add(index, count));
        }
    }

    /// Returns the requests under way at each drained task that has any.
    fn last_requests(&self) -> Vec<pb::RequestCount> {
        let view = self.view.load();
        let last =
            self.requests.at_stopping(view.snapshot.assignment()).into_iter().take(AVOIDED_MAX);
        last.map(|(SessionId(task), count)| pb::RequestCount { task, count }).collect()
    }

    /// Waits until a drained task has requests, and is not among those that were `reported`.
    async fn wait_for_new_last_requests(&self, reported: &[pb::RequestCount]) {
        loop {
            self.has_drained_task.notified().await;
            // Most requests are over by then.
            sleep(LAST_REQUESTS_AFTER).await;
            let is_new = |it: &pb::RequestCount| reported.iter().all(|old| old.task != it.task);
            if self.last_requests().iter().any(is_new) {
                return;
            }
        }
    }

    /// Returns the load of a window that ends now, and resets it.
    fn take(&self, caller: CallerId, window: Duration) -> CallerReport {
        let view = self.view.load();
        for (key, thousandths) in self.sockets.take_loads() {
            view.offered.add(view.snapshot.index_of(key), thousandths);
            self.hot.note_sum(key, thousandths);
        }
        let sockets = self.sockets.counts(view.snapshot.assignment(), None);
        let slices = &view.snapshot.assignment().slices;
        let part = |index| {
            let load = per_second(view.offered.take(index), window);
            // The failed request may have been offered in the window before.
            let failed = per_second(view.failed.take(index), window).min(load);
            CallerLoad { slice: slices.slice_at(index), load, failed }
        };
        let parts = (0..slices.count()).map(part).filter(|part| part.load > Load::ZERO);
        let slices = heaviest(parts.collect());

        let hot = self.hot.take().hot_keys(window);
        let mut keys: Vec<_> = hot.iter().filter(|hot| !hot.is_group).collect();
        keys.sort_unstable_by_key(|hot| Reverse(hot.load));
        let texts = self.hot.key_texts.of(keys.iter().take(CALLER_TEXTS_MAX).map(|hot| hot.key));
        let avoided = view.snapshot.avoided().map(|task| task.session).take(AVOIDED_MAX).collect();
        CallerReport {
            caller,
            window,
            slices,
            hot,
            texts,
            avoided,
            lacks_outcomes: false,
            sockets,
            answers: self.answers.take(),
        }
    }
}

/// The reporter of the offered load to the leader, period by period.
pub(crate) struct OfferReporter {
    job: JobName,
    caller: CallerId,
    leader: LeaderClient,
    every: Duration,
}

impl OfferReporter {
    /// Asks `sources` for the leader.
    pub(crate) fn new(
        job: JobName,
        number: u64,
        sources: Vec<Address>,
        connector: Connector,
    ) -> Self {
        let leader = LeaderClient::new("this caller's load report", connector, sources, number);
        Self { job, caller: CallerId(number), leader, every: INITIAL_PERIOD }
    }

    /// Sends reports until it is stopped.
    pub(crate) async fn run(
        mut self,
        offered: Arc<OfferCounters>,
        health: Arc<TaskHealthTable>,
        stop: CancellationToken,
    ) {
        let mut began = Instant::now();
        let mut periods_to_skip = 0_u32;
        let mut reported = Vec::new();
        let mut pause = Duration::MAX;
        loop {
            // An agent waits for these reports. Their pauses double, so each report is in force
            // until the next one comes.
            pause = tokio::select! {
                () = stop.cancelled() => return,
                () = sleep(self.every.min(pause)) => pause.saturating_mul(2),
                () = offered.wait_for_new_last_requests(&reported) => LAST_REQUESTS_AFTER * 2,
            };

            let now = Instant::now();
            let window = now.duration_since(began);
            began = now;
            let mut offer = offered.take(self.caller, window);
            let unreached = health.unreached();
            reported = offered.last_requests();
            let is_idle = offer.slices.is_empty()
                && reported.is_empty()
                && offer.hot.is_empty()
                && offer.avoided.is_empty()
                && unreached.is_empty();
            // After a suspend longer than the longest window, there is nothing useful to report.
            if periods_to_skip > 0 && (is_idle || self.leader.is_refused) || window > WINDOW_MAX {
                periods_to_skip = periods_to_skip.saturating_sub(1);
                continue;
            }
            if is_idle {
                // The leader forgets a caller after three windows, so the window covers the periods
                // without a report.
                offer.window = (self.every * PERIODS_SKIPPED).min(WINDOW_MAX);
            }

            let unreached = unreached.iter().take(AVOIDED_MAX).map(|session| session.0).collect();
            let offer = pb::Offer {
                unreached,
                last_requests: reported.clone(),
                ..caller_report_message(&self.job, &offer)
            };
            let every = self.every;
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.report(offer) => {}
            }
            // With a new interval, the window of this report does not cover the pause.
            let may_rest = is_idle && self.every == every;
            periods_to_skip = if may_rest || self.leader.is_refused { PERIODS_SKIPPED } else { 0 };
        }
    }

    /// Sends a report. If no assigner accepts it, the next period tries again with new counts.
    async fn report(&mut self, offer: pb::Offer) {
        if let Some(every) = self.leader.send_offer(offer).await {
            let is_sensible = (Duration::from_millis(10)..=WINDOW_MAX).contains(&every);
            self.every = if is_sensible { every } else { INITIAL_PERIOD };
            self.leader.set_interval(self.every);
        }
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::leader::caller_reports::CALLER_SLICES_MAX;
    use mandoline_core::model::assignment::Assignment;
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::report::HotKey;
    use mandoline_core::model::slice::Slice;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn snapshot(splits: &[u64]) -> Arc<Snapshot> {
        let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        splits.iter().for_each(|at| assignment.slices.split(SliceKey(*at)));
        Arc::new(Snapshot::of(Arc::new(assignment)))
    }

    fn slice(first: u64, last: u64) -> Slice {
        Slice::new(SliceKey(first), SliceKey(last)).unwrap()
    }

    fn part(slice: Slice, load: u64, failed: u64) -> CallerLoad {
        CallerLoad { slice, load: Load::from_milli(load), failed: Load::from_milli(failed) }
    }

    #[test]
    fn what_is_offered_is_told_once_with_what_failed_of_it() {
        let offered = OfferCounters::new(snapshot(&[100]), SocketTable::default());
        for _ in 0..6 {
            offered.offer(SliceKey(7), 1_000);
        }
        offered.offer(SliceKey(100), 500);
        offered.fail(SliceKey(7), 1_000);
        // It was offered in an earlier window.
        offered.fail(SliceKey(100), 2_000);
        let offer = offered.take(CallerId(1), SECOND * 2);
        assert_eq!(offer.check(), Ok(()));
        let low = slice(0, 99);
        let high = slice(100, u64::MAX);
        assert_eq!(offer.slices, [part(low, 3_000, 500), part(high, 250, 250)]);
        assert_eq!(offer.hot, [HotKey::new(SliceKey(7), Load::from_milli(3_000))]);
        assert!(offered.take(CallerId(1), SECOND).slices.is_empty());
    }

    #[test]
    fn counts_outlast_splits_and_merges() {
        let offered = OfferCounters::new(snapshot(&[100, 200]), SocketTable::default());
        for key in [7, 7, 7, 7, 8, 100, 200] {
            offered.offer(SliceKey(key), 1_000);
        }
        offered.install(snapshot(&[50, 100]));
        offered.offer(SliceKey(60), 1_000);
        let slice_loads = offered.take(CallerId(1), SECOND).slices;
        // The hot key counts where it lies, and its neighbour half on each side.
        let expected = [
            part(slice(0, 49), 4_500, 0),
            part(slice(50, 99), 1_500, 0),
            part(slice(100, u64::MAX), 2_000, 0),
        ];
        assert_eq!(slice_loads, expected);
    }

    #[test]
    fn the_heaviest_slices_are_told_in_their_order() {
        let count = CALLER_SLICES_MAX as u64 + 10;
        let all = (0..count).map(|n| part(slice(n, n), (n * 7) % count, 0)).collect();
        let selected = heaviest(all);
        assert_eq!(selected.len(), CALLER_SLICES_MAX);
        assert!(selected.is_sorted_by_key(|part| part.slice));
        assert!(selected.iter().all(|part| part.load.milli() >= 10));
    }

    #[test]
    fn counting_allocates_nothing() {
        let offered = OfferCounters::new(snapshot(&[100]), SocketTable::default());
        let count = || {
            for key in 0..5_000 {
                offered.offer(SliceKey(key), 1_000);
                offered.fail(SliceKey(key), 1_000);
            }
        };
        // A thread allocates at its first call.
        offered.offer(SliceKey(1), 1_000);
        assert_eq!(allocation_counter::measure(count).count_total, 0);
    }
}
