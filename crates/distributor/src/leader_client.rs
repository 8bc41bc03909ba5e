//! Reports to the leader: finds it among the assigners, or a node that relays to it, and stays
//! there.

use std::time::Duration;

use mandoline_access::tls_advice::describe;
use mandoline_core::caller::dialer::{Attempt, Dialer};
use mandoline_core::leader::caller_reports::CallerReport;
use mandoline_core::model::name::JobName;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::model::task::Address;
use mandoline_proto::pb;
use mandoline_proto::pb::offer_reply::Reply;
use mandoline_proto::pb::tasks_client::TasksClient;
use mandoline_proto::task::caller_report_message;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Status};
use tracing::{debug, warn};

use crate::connect::{Connector, SharedConnection, SourceChannel, is_access_refusal};
use crate::dial::{first_connection, leader_request};

/// The timeout of one report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long reports stay with a relay before one tries the leader again. That report may be late by
/// its timeout.
const RELAY_FOR: Duration = Duration::from_secs(30);

/// Sends reports of one kind to the leader.
pub struct LeaderClient {
    /// The kind of the reports, for the log.
    report_kind: &'static str,
    connector: Connector,
    dialer: Dialer<Address>,
    route: Option<ReportRoute>,
    /// True from a refusal until a report is accepted. An immediate retry would be refused too.
    pub is_refused: bool,
}

/// The route that the last report took. Its connection stays open in between.
struct ReportRoute {
    assigner: SharedConnection,
    /// The leader behind the assigner, if that was asked for a relay.
    unreached_leader: Option<NodeId>,
    since: Instant,
}

/// The leader's answer to a report, or a redirect if another assigner leads.
pub type ReportReply<A> = Result<A, Option<pb::Redirect>>;

impl LeaderClient {
    /// Asks `sources` for the leader. Sources that are not assigners are skipped.
    pub fn new(
        report_kind: &'static str,
        connector: Connector,
        sources: Vec<Address>,
        seed: u64,
    ) -> Self {
        let dialer = Dialer::new(sources, seed);
        Self { report_kind, connector, dialer, route: None, is_refused: false }
    }

    /// Records how often the leader wants reports.
    pub fn set_interval(&mut self, every: Duration) {
        self.dialer.attached(every);
    }

    /// Sends a caller's load report. Returns the job's interval between reports, or `None` if no
    /// leader took it.
    pub async fn report_load(&mut self, job: &JobName, report: &CallerReport) -> Option<Duration> {
        self.send_offer(caller_report_message(job, report)).await
    }

    /// Sends a load report in wire format. The result is that of [`Self::report_load`].
    pub async fn send_offer(&mut self, message: pb::Offer) -> Option<Duration> {
        let send = |channel, request| async move {
            Ok(match TasksClient::new(channel).offer(request).await?.into_inner().reply {
                Some(Reply::Taken(taken)) => Ok(Duration::from_millis(taken.report_every_ms)),
                Some(Reply::Redirect(leader)) => Err(Some(leader)),
                None => Err(None),
            })
        };
        self.report(message, send).await.ok()
    }

    /// Asks the assigners in turn until the leader accepts a report. After a refusal, or once all
    /// were asked, returns how long to wait.
    pub async fn report<M: Clone, A, F>(
        &mut self,
        message: M,
        send: impl Fn(SourceChannel, Request<M>) -> F,
    ) -> Result<A, Duration>
    where
        F: Future<Output = Result<ReportReply<A>, Status>>,
    {
        loop {
            let route = self.route.take();
            let (Attempt { assigners, unreached_leader }, since) =
                self.next_attempt(route.as_ref())?;
            let deadline = Instant::now() + REPORT_TIMEOUT;
            let Some(assigner) = self.connect(&assigners, deadline).await else { continue };
            let address = assigner.address.clone();
            let request = leader_request(message.clone(), unreached_leader);
            let reply = timeout_at(deadline, send(assigner.channel.clone(), request)).await;
            let reply = reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer")));
            match reply.inspect_err(|status| assigner.note_failure(status)) {
                Ok(Ok(reply)) => {
                    self.route = Some(ReportRoute { assigner, unreached_leader, since });
                    self.is_refused = false;
                    return Ok(reply);
                }
                Ok(Err(redirect)) => {
                    if let Some(pb::Redirect { node, address }) = redirect
                        && let Ok(address) = address.parse()
                    {
                        self.dialer.redirected(NodeId(node), address);
                    }
                }
                Err(status) if is_refusal(&status) => {
                    // The connection has logged a refusal of this process.
                    if !std::mem::replace(&mut self.is_refused, true) && !is_access_refusal(&status)
                    {
                        let problem = status.message();
                        warn!(%address, problem, "The assigner rejected {}", self.report_kind);
                    }
                    return Err(REPORT_TIMEOUT);
                }
                Err(status) => {
                    debug!(%address, %status, "Could not send {}", self.report_kind);
                    self.dialer.unreached(address);
                }
            }
        }
    }

    /// Returns the next attempt, and since when its route is in use.
    fn next_attempt(
        &mut self,
        route: Option<&ReportRoute>,
    ) -> Result<(Attempt<Address>, Instant), Duration> {
        let Some(&ReportRoute { ref assigner, unreached_leader, since }) = route else {
            return Ok((self.dialer.next_attempt()?, Instant::now()));
        };
        let assigners = vec![assigner.address.clone()];
        if unreached_leader.is_some() && since.elapsed() >= RELAY_FOR {
            // Without the request for a relay, the assigner names the leader again.
            self.dialer.reached(None, assigner.address.clone());
            return Ok((Attempt { assigners, unreached_leader: None }, Instant::now()));
        }
        Ok((Attempt { assigners, unreached_leader }, since))
    }

    /// Connects to one of the assigners.
    async fn connect(
        &mut self,
        assigners: &[Address],
        deadline: Instant,
    ) -> Option<SharedConnection> {
        let connector = &self.connector;
        let share = |address| async move { connector.share(&address).await };
        let (address, problem) = match timeout_at(deadline, first_connection(assigners, share))
            .await
        {
            Ok(Ok((_, connection))) => return Some(connection),
            Ok(Err((address, error))) => (address, describe(&error)),
            Err(_) => (assigners[0].clone(), format!("no connection within {REPORT_TIMEOUT:?}")),
        };
        debug!(%address, problem, "Could not send {}", self.report_kind);
        self.dialer.unreached(address);
        None
    }
}

/// Returns true if every assigner would refuse the report.
fn is_refusal(status: &Status) -> bool {
    let is_invalid = matches!(status.code(), Code::InvalidArgument | Code::ResourceExhausted);
    is_invalid || is_access_refusal(status)
}
