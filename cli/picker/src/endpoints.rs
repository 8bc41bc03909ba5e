//! Chooses the endpoints of a request, and tells the router how the request went.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mandoline::clerk::{Clerk, State};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::{SessionId, Task};
use mandoline_llm::server_choice::key_order;
use mandoline_proto::external::envoy_ext_proc::ProcessingRequest;
use mandoline_proto::external::envoy_ext_proc::processing_request::Request;
use mandoline_upstream::llm::job::LlmJob;
use mandoline_upstream::llm::request::{LlmRequest, ReportedOutcome};
use tracing::warn;

use crate::exchange::LastPart;
use crate::held_request::HeldRequest;
use crate::messages;
use crate::metrics::Counters;
use crate::refusal::Refusal;

/// The model servers of the picker's job.
pub(crate) struct Endpoints {
    pub(crate) clerk: Clerk,
    pub(crate) job: Arc<LlmJob>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) max_staleness: Option<Duration>,
    /// The result of the last check for staleness.
    pub(crate) was_stale: AtomicBool,
    pub(crate) max_queue_tokens: Option<u64>,
    /// Whether all turns of a session pass this picker. `None`: the router guesses.
    pub(crate) is_alone: Option<bool>,
    /// The most endpoints to name after the best one.
    pub(crate) fallbacks: usize,
}

/// A request that has its endpoints.
pub(crate) struct RoutedRequest {
    /// The best one first.
    pub(crate) endpoints: Vec<SocketAddr>,
    request: LlmRequest,
}

impl Endpoints {
    /// Returns the assignment, if it is fresh enough to route by.
    pub(crate) fn assignment(&self) -> Result<Arc<Assignment>, Refusal> {
        let assignment = self.clerk.assignment().ok_or(Refusal::NoAssignment)?;
        if self.update_staleness() { Err(Refusal::StaleAssignment) } else { Ok(assignment) }
    }

    /// Records and returns whether the assignment is stale.
    ///
    /// A clerk is live once it has connected, and the updates that it has missed arrive after that.
    /// So a stale assignment stays stale a moment longer.
    fn update_staleness(&self) -> bool {
        let is_too_old =
            self.max_staleness.is_some_and(|limit| self.clerk.check_age(limit).is_err());
        let has_caught_up =
            || matches!(self.clerk.state(), State::Live { lasting } if lasting >= CATCH_UP);
        let is_stale = is_too_old || self.was_stale.load(Relaxed) && !has_caught_up();
        self.was_stale.store(is_stale, Relaxed);
        is_stale
    }

    /// Chooses the endpoints of a request, and counts its load at the first one.
    pub(crate) fn pick(
        &self,
        key: SliceKey,
        held: &HeldRequest,
        last: LastPart,
    ) -> Result<RoutedRequest, Refusal> {
        let assignment = self.assignment()?;
        let is_allowed =
            |at: &SocketAddr| held.candidates.as_ref().is_none_or(|all| all.contains(at));
        let usable = |task: &Task| endpoint(task).filter(is_allowed);
        let mut request =
            LlmRequest::new(Arc::clone(&self.job), &held.head, key, held.body_bytes());
        // Until a good response arrives.
        request.record_outcome(ReportedOutcome::Failed);
        let choice = request.choose(self.is_alone, |task| usable(task).is_some());
        let choice = choice.ok_or_else(|| why_no_endpoint(&assignment))?;
        if self.max_queue_tokens.is_some_and(|limit| choice.load > limit) {
            return Err(Refusal::QueueFull);
        }

        request.send(choice.task.session);
        if !matches!(last, LastPart::Head { is_end: false }) {
            request.record_body_end();
        }
        self.counters.routed.fetch_add(1, Relaxed);
        self.counters.spilled.fetch_add(choice.is_spilled.into(), Relaxed);

        let mut endpoints = Vec::from_iter(endpoint(&choice.task));
        if self.fallbacks > 0 {
            for other in key_order(&assignment, key).into_iter().filter_map(|task| usable(task)) {
                if endpoints.len() <= self.fallbacks && !endpoints.contains(&other) {
                    endpoints.push(other);
                }
            }
        }
        Ok(RoutedRequest { endpoints, request })
    }

    /// Records the end of the request, or a part of the response. Ignores other messages.
    pub(crate) fn record(&self, routed: &mut RoutedRequest, message: &ProcessingRequest) {
        let RoutedRequest { endpoints, request } = routed;
        match &message.request {
            Some(Request::ResponseHeaders(head)) => {
                let other = messages::served_by(message).filter(|at| endpoints.first() != Some(at));
                if let Some(server) = other.and_then(|at| self.server_at(at)) {
                    request.record_no_response();
                    request.send(server);
                }
                let status = messages::status(head);
                request.record_outcome(if status.is_server_error() {
                    ReportedOutcome::Failed
                } else {
                    ReportedOutcome::Served
                });
                if !request.record_head(status, &messages::headers(head)) {
                    self.counters.bad_load_reports.fetch_add(1, Relaxed);
                }
            }
            Some(Request::ResponseBody(piece)) => request.record_piece(&piece.body),
            Some(Request::RequestBody(piece)) if piece.end_of_stream => request.record_body_end(),
            Some(Request::RequestTrailers(_)) => request.record_body_end(),
            _ => {}
        }
    }

    fn server_at(&self, at: SocketAddr) -> Option<SessionId> {
        let assignment = self.clerk.assignment()?;
        assignment.tasks.values().find(|task| endpoint(task) == Some(at)).map(|task| task.session)
    }
}

/// Warns once of each task that has a host name, for as long as the clerk runs.
pub(crate) async fn warn_of_host_names(clerk: Clerk) {
    let mut changes = clerk.changes();
    let mut warned = BTreeSet::new();
    loop {
        let assignment = changes.borrow_and_update().clone();
        let tasks = assignment.iter().flat_map(|known| known.tasks.values());
        let named: Vec<_> = tasks.filter(|task| endpoint(task).is_none()).collect();
        for task in named.iter().filter(|task| !warned.contains(&task.session)) {
            warn!(task = %task.info.name, address = %task.info.address, "A model server gets no requests, since a gateway needs IP:port: register it by its IP address");
        }
        warned = named.iter().map(|task| task.session).collect();
        if changes.changed().await.is_err() {
            return;
        }
    }
}

fn why_no_endpoint(assignment: &Assignment) -> Refusal {
    let mut tasks = assignment.tasks.values();
    if !assignment.tasks.is_empty() && tasks.all(|task| endpoint(task).is_none()) {
        Refusal::HostNames
    } else {
        Refusal::NoEndpoint
    }
}

/// Returns the address of a task, unless it is a host name. The protocol allows none.
fn endpoint(task: &Task) -> Option<SocketAddr> {
    task.info.address.as_str().parse().ok()
}

/// A source sends the missed updates at once, so they need one round trip. The rest is for a busy
/// machine.
const CATCH_UP: Duration = Duration::from_secs(1);
