//! The loop that reads alarms from the store, and rings those that are due.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Fuse, FusedFuture as _};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::alarms::{OVERDUE_PAUSE, RINGS_MAX, RingEnd};
use mandoline_core::owner::key_table::{KeyRight, NamedKey, Pressure};
use mandoline_core::owner::store::ListedAlarm;
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio::time::{Instant, sleep, timeout};

use crate::key_engine::alarms::{Alarms, LOOK_EVERY};
use crate::key_engine::loaded_keys::LoadedKeys;
use crate::key_engine::saver::Saver;
use crate::startup_warning::warn_or_print;

/// A handler that hangs must not keep its place, nor its key from moving. This leaves time for a
/// load and a save that both wait for a failover.
const RING_TIMEOUT: Duration = Duration::from_secs(30);
/// A heartbeat takes a report along about as often.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Rings the alarms of a task.
pub(super) struct Ringer<'a> {
    keys: &'a LoadedKeys,
    alarms: &'a Alarms,
    saver: Option<&'a Saver>,
    failure_log: LogThrottle,
}

impl<'a> Ringer<'a> {
    /// Waits until the application is known to have alarms, possibly for ever.
    pub(super) async fn new(keys: &'a LoadedKeys, saver: Option<&'a Saver>) -> Self {
        let alarms = keys.alarms.wait().await;
        Self { keys, alarms, saver, failure_log: LogThrottle::default() }
    }

    /// Runs for ever. `ring` uses a key as a request does, and its error is for operators.
    pub(super) async fn run<F>(&self, ring: impl Fn(NamedKey) -> F)
    where
        F: Future<Output = Result<RingEnd, String>>,
    {
        let Alarms { clock, has_work, questions, answered, .. } = self.alarms;
        let mut rings = FuturesUnordered::new();
        let mut read = pin!(Fuse::terminated());
        loop {
            let question = questions.load(Ordering::SeqCst);
            let now = clock.now();
            let rings_max = self.rings_max();
            self.follow_gains();
            if rings_max > 0
                && let Some(after) = self.alarms.schedule().begin_read(now)
            {
                read.set(self.read_page(after).fuse());
            }
            let mut pause_min = Duration::ZERO;
            while rings.len() < rings_max {
                if !self.take_turn(now) {
                    pause_min = OVERDUE_PAUSE;
                    break;
                }
                let Some(key) = self.next_open_key(now) else { break };
                rings.push(self.await_ring(key.clone(), ring(key)));
            }
            if rings.is_empty() && read.is_terminated() {
                answered.send_replace(question);
            }

            let deadline = self.alarms.schedule().deadline().filter(|_| rings.len() < rings_max);
            let pause =
                deadline.map_or(LOOK_EVERY, |at| at.since(now).clamp(pause_min, LOOK_EVERY));
            tokio::select! {
                Some(()) = rings.next() => {}
                () = &mut read => {}
                () = has_work.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Tells the leader of late alarms, for ever.
    pub(super) async fn report(&self) {
        loop {
            let report = self.alarms.schedule().report(self.alarms.clock.now());
            if let Some(slicelet) = self.keys.status.slicelet() {
                slicelet.report_alarms(report);
            }
            sleep(REPORT_EVERY).await;
        }
    }

    /// Nobody waits for an alarm, so alarms yield to requests while the store is slow.
    fn rings_max(&self) -> usize {
        let LoadedKeys { status, backlogs, .. } = self.keys;
        let is_serving = status.slicelet().is_some_and(|it| it.lease().is_some())
            && status.conditions().pressure() == Pressure::None;
        if !is_serving || backlogs.claims.is_full() || backlogs.saves.is_full() {
            return 0;
        }
        backlogs.saves.window().map_or(RINGS_MAX, |window| window.min(RINGS_MAX))
    }

    fn take_turn(&self, now: WallTime) -> bool {
        let busy_keys = self.saver.map_or(0, |it| it.running_chains.load(Ordering::Relaxed));
        self.alarms.schedule().take_turn(now, busy_keys)
    }

    /// Rereads the rows once new slices are served. An earlier read would take them for foreign.
    fn follow_gains(&self) {
        let is_served = |key: &mut _| self.keys.status.right_to(*key) != KeyRight::Gone;
        if lock(&self.alarms.gained).take_if(is_served).is_some() {
            self.alarms.schedule().reread_rows();
        }
    }

    async fn read_page(&self, after: ListedAlarm) {
        let saver = self.saver.expect("only a schedule with a store reads rows");
        saver.follow_orders();
        let page = saver.ask_store(saver.store.alarms_after(&saver.job, &after)).await.ok();
        let is_own = |key| self.may_own(key);
        self.alarms.schedule().end_read(self.alarms.clock.now(), page.as_deref(), is_own);
    }

    /// Begins the next ring that can go at once. Keys that are moving would only take up places.
    fn next_open_key(&self, now: WallTime) -> Option<NamedKey> {
        let status = &self.keys.status;
        loop {
            let key = self.alarms.schedule().begin_ring(now)?;
            let end = match status.slicelet().map(|it| it.acquire_at(key.hash, 0.0)) {
                Some(Ok(_)) => return Some(key),
                _ if self.may_own(key.hash) => RingEnd::Postponed,
                _ => RingEnd::NotOwned,
            };
            self.alarms.schedule().end_ring(now, &key, end);
        }
    }

    /// A move may be cancelled even after its release has timed out. The task then gains no slice,
    /// and reads no rows again, so it has to keep the alarms of keys in transit.
    fn may_own(&self, key: SliceKey) -> bool {
        let status = &self.keys.status;
        status.slicelet().is_some_and(|it| it.assignment().get(key).1.transit.is_some())
            || status.right_to(key) != KeyRight::Gone
    }

    async fn await_ring(&self, key: NamedKey, ring: impl Future<Output = Result<RingEnd, String>>) {
        let too_slow = |_| Err(format!("its handler has not ended within {RING_TIMEOUT:?}"));
        let end =
            timeout(RING_TIMEOUT, ring).await.unwrap_or_else(too_slow).unwrap_or_else(|why| {
                if self.failure_log.is_due(Instant::now()) {
                    // The key's text may be a secret.
                    let hash = key.hash;
                    warn_or_print(&format!(
                        "the alarm of key @{hash} has failed, and is retried: {why}"
                    ));
                }
                RingEnd::Failed
            });
        self.alarms.schedule().end_ring(self.alarms.clock.now(), &key, end);
    }
}
