//! Tells the operator why the tasks may differ from the service's pods. Such a problem often lasts,
//! so each is logged once.

use mandoline_plumbing::problem_log::ProblemLog;
use tracing::warn;

use crate::kubernetes::endpoint_slice::UnusablePod;
use crate::kubernetes::service::ServiceName;
use crate::kubernetes::slice_mirror::WatchFailure;

/// The problems that were last logged for a service.
pub(super) struct ServiceLog {
    service: ServiceName,
    pub(super) last_of_watch: ProblemLog,
    pub(super) last_of_pods: ProblemLog,
}

/// Why a service has fewer tasks than its operator expects.
pub(super) enum PodProblem {
    Unusable(UnusablePod),
    NoSlices,
    NoneReady,
}

impl ServiceLog {
    pub(super) fn new(service: ServiceName) -> Self {
        Self { service, last_of_watch: ProblemLog::default(), last_of_pods: ProblemLog::default() }
    }

    pub(super) fn report_watch(&self, failure: WatchFailure) {
        if failure.is_new_outage {
            self.last_of_watch.clear();
        }
        let problem = failure.error.at(format_args!("service {}", self.service)).line();
        if self.last_of_watch.is_new(&problem) {
            warn!(problem, "Cannot follow the service; the tasks stay, and the agent tries again");
        }
    }

    /// Takes the present problem of the pods, or `None` if all is well.
    pub(super) fn report_pods(&self, problem: Option<PodProblem>) {
        let Some(problem) = problem else {
            self.last_of_pods.clear();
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
        if self.last_of_pods.is_new(&problem) {
            warn!(service = %self.service, problem, "Not all pods of the service can be tasks");
        }
    }
}
