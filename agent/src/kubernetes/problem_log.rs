//! Tells the operator why the tasks may differ from the service's pods. Such a problem often lasts,
//! so each is logged once.

use tracing::warn;

use crate::kubernetes::endpoint_slice::UnusablePod;
use crate::kubernetes::service::ServiceName;
use crate::kubernetes::slice_mirror::WatchFailure;
use crate::problems::is_new;

/// The problems that were last logged for a service.
pub(super) struct ProblemLog {
    service: ServiceName,
    pub(super) last_of_watch: Option<String>,
    pub(super) last_of_pods: Option<String>,
}

/// Why a service has fewer tasks than its operator expects.
pub(super) enum PodProblem {
    Unusable(UnusablePod),
    NoSlices,
    NoneReady,
}

impl ProblemLog {
    pub(super) const fn new(service: ServiceName) -> Self {
        Self { service, last_of_watch: None, last_of_pods: None }
    }

    pub(super) fn report_watch(&mut self, failure: WatchFailure) {
        if failure.is_new_outage {
            self.last_of_watch = None;
        }
        let problem = failure.error.at(format_args!("service {}", self.service)).line();
        if is_new(&mut self.last_of_watch, &problem) {
            warn!(problem, "Cannot follow the service; the tasks stay, and the agent tries again");
        }
    }

    /// Takes the present problem of the pods, or `None` if all is well.
    pub(super) fn report_pods(&mut self, problem: Option<PodProblem>) {
        let Some(problem) = problem else {
            self.last_of_pods = None;
            return;
        };
        let problem = match problem {
            PodProblem::Unusable(pod) => pod.why,
            PodProblem::NoSlices => format!(
                "it does not exist, or has no EndpointSlices; the agent waits for them; try: kubectl get services --namespace {}",
                self.service.namespace
            ),
            PodProblem::NoneReady => "no pod is ready; the agent waits for one".to_owned(),
        };
        if is_new(&mut self.last_of_pods, &problem) {
            warn!(service = %self.service, problem, "Not all pods of the service can be tasks");
        }
    }
}
