//! The pods of a Kubernetes service, from its EndpointSlices.
//!
//! `slice_mirror` keeps a copy of the slices, `pod_tasks` decides which of their pods are tasks,
//! and `service_log` tells the operator what is wrong. This file only connects the three.

mod endpoint_slice;
pub(crate) mod service;
mod slice_watch;
mod reconnect;
mod slice_mirror;
mod pod_tasks;
mod service_log;
#[cfg(test)]
mod tests;

use mandoline_core::model::task::Address;
use tokio::time::Instant;

use crate::kubernetes::pod_tasks::PodTasks;
use crate::kubernetes::service::KubernetesService;
use crate::kubernetes::service_log::{PodProblem, ServiceLog};
use crate::kubernetes::slice_mirror::SliceMirror;
use crate::kubernetes::slice_watch::SliceClient;
use crate::server_entry::ServerEntry;

/// The pods of a service, kept up to date.
pub(crate) struct ServicePods {
    /// The name of the service's port, if it has several.
    port: Option<String>,
    slices: SliceMirror,
    tasks: PodTasks,
    log: ServiceLog,
}

impl ServicePods {
    pub(crate) fn new(service: KubernetesService, api_server: Address) -> Self {
        let KubernetesService { name, port, account } = service;
        let slices = SliceMirror::new(SliceClient::new(api_server, account, &name));
        Self { port, slices, tasks: PodTasks::default(), log: ServiceLog::new(name) }
    }

    /// Waits until the tasks may have changed, and returns them. They do not change while the API
    /// server fails.
    pub(crate) async fn poll(&mut self) -> Vec<ServerEntry> {
        while let Err(failure) = self.slices.next_change(self.tasks.deadline()).await {
            self.log.report_watch(failure);
        }

        let (pods, unusable) = self.slices.pods(self.port.as_deref());
        let tasks = self.tasks.update(Instant::now(), pods, &unusable);
        self.log.report_pods(match unusable.into_iter().next() {
            Some(pod) => Some(PodProblem::Unusable(pod)),
            None if self.slices.is_empty() => Some(PodProblem::NoSlices),
            None if tasks.is_empty() => Some(PodProblem::NoneReady),
            None => None,
        });
        tasks
    }
}
