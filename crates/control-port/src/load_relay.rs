//! Passes load on to the leader, for programs that report it by plain HTTP. They need not know who
//! leads.
//!
//! The relay keeps only the newest report of each caller, and drops a report that no leader takes.
//! The next one follows within a second or so.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::leader::caller_reports::key_counts::KeyCounts;
use mandoline_core::leader::caller_reports::{CallerId, CallerReport};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_distributor::connect::Connector;
use mandoline_distributor::dial::random_seed;
use mandoline_distributor::hub::Hub;
use mandoline_distributor::leader_client::LeaderClient;
use mandoline_plumbing::lock::lock;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tracing::warn;

/// The window of the requests that this process counts itself.
const WINDOW: Duration = Duration::from_secs(1);
/// The most reports that wait for the leader. A large one has 130 KB.
const WAITING_MAX: usize = 1_000;
/// The time without a leader after which the log says so, and between two such warnings. An
/// election is shorter.
const WARN_AFTER: Duration = Duration::from_secs(30);
/// The load of a counted request.
const ONE_REQUEST: Load = Load::from_milli(1_000);

/// The load on its way to the leader. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct LoadRelay(Arc<RelayState>);

#[derive(Debug, Default)]
struct RelayState {
    counted: Mutex<BTreeMap<JobName, KeyCounts>>,
    waiting: Mutex<VecDeque<(JobName, CallerReport)>>,
    submitted: Notify,
}

/// Too many reports wait for the leader.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{WAITING_MAX} load reports wait for the leader here: send the next one to another node")]
pub(crate) struct RelayFull;

impl LoadRelay {
    /// Counts one request for a key.
    pub(crate) fn count(&self, assignment: &Assignment, key: SliceKey) {
        let mut counted = lock(&self.0.counted);
        counted.entry(assignment.job.clone()).or_default().add(assignment, key, ONE_REQUEST);
    }

    /// Takes a report. It replaces one of the same caller that is still waiting.
    pub(crate) fn submit(&self, job: JobName, report: CallerReport) -> Result<(), RelayFull> {
        let mut waiting = lock(&self.0.waiting);
        let is_same = |(of, it): &(JobName, CallerReport)| it.caller == report.caller && *of == job;
        match waiting.iter().position(is_same) {
            Some(index) => waiting[index].1 = report,
            None if waiting.len() == WAITING_MAX => return Err(RelayFull),
            None => waiting.push_back((job, report)),
        }
        self.0.submitted.notify_one();
        Ok(())
    }

    /// Sends all load to the leader, which it finds by `assigners`. Never returns.
    pub async fn run(self, hub: Hub, assigners: Vec<Address>, connector: Connector) {
        let leader = LeaderClient::new("a load report", connector, assigners, random_seed());
        tokio::join!(self.close_windows(&hub), self.send(leader));
    }

    /// Turns the counted requests into reports, window by window.
    async fn close_windows(&self, hub: &Hub) {
        let caller = CallerId(random_seed());
        let mut began = Instant::now();
        loop {
            sleep(WINDOW).await;
            let window = std::mem::replace(&mut began, Instant::now()).elapsed();
            let counted = std::mem::take(&mut *lock(&self.0.counted));
            for (job, counts) in counted {
                let Some(assignment) = hub.get(&job) else { continue };
                // If the relay is full, the next window has new counts.
                self.submit(job, counts.report(caller, window, &assignment)).ok();
            }
        }
    }

    async fn send(&self, mut leader: LeaderClient) {
        let mut failing_since = None;
        loop {
            let Some((job, report)) = self.next() else {
                self.0.submitted.notified().await;
                continue;
            };
            if leader.report_load(&job, &report).await.is_some() {
                leader.set_interval(WINDOW);
                failing_since = None;
            } else if failing_since.get_or_insert_with(Instant::now).elapsed() >= WARN_AFTER {
                warn!(%job, "No leader takes load reports: check that this process has the address of an assigner");
                failing_since = None;
            }
        }
    }

    fn next(&self) -> Option<(JobName, CallerReport)> {
        lock(&self.0.waiting).pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_has_one_place_in_the_queue_and_the_queue_has_a_limit() {
        let relay = LoadRelay::default();
        let submit = |caller: usize, seconds| {
            let caller = CallerId(caller as u64);
            let window = Duration::from_secs(seconds);
            relay.submit("kv".parse().unwrap(), CallerReport::empty(caller, window))
        };
        (0..WAITING_MAX).try_for_each(|caller| submit(caller, 1)).unwrap();
        assert_eq!((submit(WAITING_MAX, 1), submit(0, 2)), (Err(RelayFull), Ok(())));
        let (_, first) = relay.next().unwrap();
        assert_eq!((first.caller, first.window.as_secs()), (CallerId(0), 2));
    }
}
