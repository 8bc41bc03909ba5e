//! Reports to the leader: finds it among the assigners, and stays with it.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::caller_reports::CallerReport;
use mandoline_core::name::JobName;
use mandoline_core::task::Address;
use mandoline_core::user_error::chain;
use mandoline_proto::pb;
use mandoline_proto::pb::offer_reply::Reply;
use mandoline_proto::pb::tasks_client::TasksClient;
use mandoline_proto::task::caller_report_message;
use tokio::time::timeout;
use tonic::{Code, Status};
use tracing::{debug, warn};

use crate::connect::{Connector, SharedConnection, SourceChannel, is_access_refusal};
use crate::dialer::Dialer;

/// The timeout of one report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends reports of one kind to the leader.
pub struct LeaderClient {
    /// The kind of the reports, for the log.
    what: &'static str,
    connector: Connector,
    dialer: Dialer,
    /// The assigner that accepted the last report. Its connection stays open in between.
    leader: Option<SharedConnection>,
    /// True from a refusal until a report is accepted. Only time can help then.
    pub is_refused: bool,
}

/// The leader's answer to a report, or a redirect if another assigner leads.
pub type ReportReply<A> = Result<A, Option<pb::Redirect>>;

impl LeaderClient {
    /// Asks `sources` for the leader. Sources that are not assigners are skipped.
    pub fn new(what: &'static str, connector: Connector, sources: Vec<Address>, seed: u64) -> Self {
        let dialer = Dialer::new(sources, seed);
        Self { what, connector, dialer, leader: None, is_refused: false }
    }

    /// Records how often the leader wants reports.
    pub fn set_interval(&mut self, every: Duration) {
        self.dialer.attached(every);
    }

    /// Sends a caller's load report. Returns the job's interval between reports, or `None` if no leader took it.
    pub async fn report_load(&mut self, job: &JobName, report: &CallerReport) -> Option<Duration> {
        let message = caller_report_message(job, report);
        let ask = |channel| {
            let message = message.clone();
            async move {
                Ok(match TasksClient::new(channel).offer(message).await?.into_inner().reply {
                    Some(Reply::Taken(taken)) => Ok(Duration::from_millis(taken.report_every_ms)),
                    Some(Reply::Redirect(leader)) => Err(Some(leader)),
                    None => Err(None),
                })
            }
        };
        self.report(ask).await.ok()
    }

    /// Asks the assigners in turn until the leader accepts a report. After a refusal, or once all were asked, returns how
    /// long to wait.
    pub async fn report<A, F>(&mut self, ask: impl Fn(SourceChannel) -> F) -> Result<A, Duration>
    where
        F: Future<Output = Result<ReportReply<A>, Status>>,
    {
        loop {
            let leader = self.leader.take();
            let address = match &leader {
                Some(leader) => leader.address.clone(),
                None => self.dialer.next_assigner()?,
            };
            let asking = async {
                let unreachable = |error: Arc<_>| Status::unavailable(chain(&error));
                let leader = self.connector.share(&address).await.map_err(unreachable)?;
                let reply = ask(leader.channel.clone()).await;
                reply.inspect_err(|status| leader.note_failure(status)).map(|reply| (reply, leader))
            };
            match timeout(REPORT_TIMEOUT, asking).await {
                Ok(Ok((Ok(answer), leader))) => {
                    (self.leader, self.is_refused) = (Some(leader), false);
                    return Ok(answer);
                }
                Ok(Ok((Err(redirect), _))) => {
                    if let Some(Ok(leader)) = redirect.map(|redirect| redirect.address.parse()) {
                        self.dialer.redirected(leader);
                    }
                }
                Ok(Err(status)) if is_refusal(&status) => {
                    // The connection has logged a refusal of this process.
                    if !std::mem::replace(&mut self.is_refused, true) && !is_access_refusal(&status)
                    {
                        let problem = status.message();
                        warn!(%address, problem, "The assigner rejected {}", self.what);
                    }
                    return Err(REPORT_TIMEOUT);
                }
                Ok(Err(status)) => debug!(%address, %status, "Could not send {}", self.what),
                Err(_) => debug!(%address, "No answer to {} within {REPORT_TIMEOUT:?}", self.what),
            }
        }
    }
}

/// Returns true if every assigner would refuse the report.
fn is_refusal(status: &Status) -> bool {
    let is_invalid = matches!(status.code(), Code::InvalidArgument | Code::ResourceExhausted);
    is_invalid || is_access_refusal(status)
}
