//! Reports the proxy's *standing* to the leader: its request counts for each pause.

use std::time::Duration;

use mandoline_core::leader::caller_reports::CallerId;
use mandoline_core::leader::pause_tracker::PAUSE_REPORT_EVERY;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::task::Address;
use mandoline_core::proxies::pause_flags::{PauseCounts, PauseReport};
use mandoline_distributor::connect::Connector;
use mandoline_distributor::dial::random_seed;
use mandoline_distributor::leader_client::LeaderClient;
use mandoline_proto::flags::pause_report_message;
use mandoline_proto::pb;
use mandoline_proto::pb::proxies_client::ProxiesClient;
use mandoline_proto::pb::standing_reply::Reply;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// The delay of a report about a change that is not urgent.
const REPORT_DELAY: Duration = Duration::from_millis(500);
/// The timeout of the last report of a proxy that stops.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// The reporter of the proxy's counts to the leader.
pub(super) struct StandingReporter {
    proxy: CallerId,
    name: String,
    rejected: watch::Receiver<Vec<pb::RejectedDocument>>,
    leader: LeaderClient,
    newest: LeaderVersions,
}

/// The leader's newest versions of the flags and the documents.
pub(super) struct LeaderVersions {
    pub(super) flags: watch::Sender<Generation>,
    pub(super) documents: watch::Sender<Generation>,
}

impl StandingReporter {
    /// Asks `sources` for the leader. Sends the leader's versions to `newest`.
    pub(super) fn new(
        connector: Connector,
        sources: Vec<Address>,
        newest: LeaderVersions,
        name: String,
        rejected: watch::Receiver<Vec<pb::RejectedDocument>>,
    ) -> Self {
        let number = random_seed();
        let what = "this proxy's report about pauses";
        let leader = LeaderClient::new(what, connector, sources, number);
        Self { proxy: CallerId(number), name, rejected, leader, newest }
    }

    /// Sends reports until it is stopped. The last report says that the proxy has stopped.
    pub(super) async fn run(
        mut self,
        mut standing: watch::Receiver<PauseReport>,
        stop: CancellationToken,
    ) {
        let mut last_report = PauseReport::default();
        let mut due = Instant::now();
        let mut reported_at = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = sleep_until(due) => {}
                Ok(()) = self.rejected.changed() => {}
                changed = standing.changed() => if changed.is_ok() {
                    let urgent = is_urgent(&last_report, &standing.borrow_and_update());
                    let soon = if urgent { Duration::ZERO } else { REPORT_DELAY };
                    due = due.min(reported_at + soon);
                    continue;
                } else {
                    stop.cancelled().await;
                    break;
                },
            }
            let report = standing.borrow_and_update().clone();
            let outcome = tokio::select! {
                () = stop.cancelled() => break,
                outcome = self.report(Some(&report)) => outcome,
            };
            reported_at = Instant::now();
            if outcome.is_ok() {
                last_report = report;
            }
            due = reported_at + outcome.unwrap_or_else(|pause| pause);
        }
        // If this report fails, the leader finds the proxy gone by its silence.
        drop(timeout(LEAVE_TIMEOUT, self.report(None)).await);
    }

    /// Sends a report. Returns the time until the next one: the leader's choice, or a pause if no
    /// assigner accepted it.
    async fn report(&mut self, standing: Option<&PauseReport>) -> Result<Duration, Duration> {
        let mut message = pause_report_message(self.proxy, standing);
        message.rejected.clone_from(&self.rejected.borrow_and_update());
        if !message.rejected.is_empty() {
            message.name.clone_from(&self.name);
        }
        let send = |channel, request| async move {
            Ok(match ProxiesClient::new(channel).stand(request).await?.into_inner().reply {
                Some(Reply::Heard(reply)) => Ok(reply),
                Some(Reply::Redirect(leader)) => Err(Some(leader)),
                None => Err(None),
            })
        };
        let reply = self.leader.report(message, send).await?;
        let every = Duration::from_millis(reply.every_ms);
        let every = every.clamp(Duration::from_millis(100), PAUSE_REPORT_EVERY);
        self.leader.set_interval(every);
        let version = |version: Option<pb::Generation>| version.map(Into::into).unwrap_or_default();
        self.newest.flags.send_replace(version(reply.version));
        self.newest.documents.send_replace(version(reply.documents));
        Ok(every)
    }
}

/// Returns true if an operator may wait for this change: a new version, a new or ended pause, or
/// the first or last request in flight.
fn is_urgent(last_report: &PauseReport, report: &PauseReport) -> bool {
    let is_quiet = |count: &PauseCounts| count.in_flight == 0;
    last_report.version != report.version
        || last_report.counts.len() != report.counts.len()
        || report.counts.iter().any(|(id, count)| {
            last_report.counts.get(id).is_none_or(|before| is_quiet(before) != is_quiet(count))
        })
}

#[cfg(test)]
mod tests {
    use mandoline_core::proxies::pause_flags::PauseId;

    use super::*;

    #[test]
    fn the_leader_hears_at_once_of_what_somebody_may_wait_for() {
        let standing = |number, in_flight: &[u64]| PauseReport {
            version: Generation { incarnation: 1, number },
            counts: (1..)
                .zip(in_flight)
                .map(|(id, in_flight)| {
                    (PauseId(id), PauseCounts { in_flight: *in_flight, held: 3 + in_flight })
                })
                .collect(),
        };
        let last_report = standing(3, &[5, 0]);
        for (now, urgent) in [
            (standing(3, &[4, 0]), false),
            (standing(3, &[5, 0]), false),
            (standing(3, &[0, 0]), true),
            (standing(3, &[5, 1]), true),
            (standing(4, &[5, 0]), true),
            (standing(3, &[5]), true),
            (standing(3, &[5, 0, 9]), true),
        ] {
            assert_eq!(is_urgent(&last_report, &now), urgent, "{now:?}");
        }
    }
}
