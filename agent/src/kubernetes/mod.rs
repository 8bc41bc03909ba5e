//! The pods of a Kubernetes service, from its EndpointSlices.

mod endpoint_slice;
pub(crate) mod service;
mod pod_tasks;
mod slice_watch;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use mandoline_core::model::backoff::Backoff;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use crate::kubernetes::endpoint_slice::EndpointSlice;
use crate::kubernetes::pod_tasks::PodTasks;
use crate::kubernetes::service::{KubernetesService, ServiceName};
use crate::kubernetes::slice_watch::{ApiStatus, SliceChange, SliceClient, SliceWatch};
use crate::problems::is_new;
use crate::server_entry::ServerEntry;

/// The pods of a service, kept up to date.
pub(crate) struct ServicePods {
    service: ServiceName,
    port: Option<String>,
    client: SliceClient,
    /// `None` until the slices are listed again.
    watch: Option<SliceWatch>,
    /// By name.
    slices: BTreeMap<String, EndpointSlice>,
    tasks: PodTasks,
    retries: Retries,
    /// The last printed message about the pods.
    last_notice: Option<String>,
}

impl ServicePods {
    pub(crate) fn new(service: KubernetesService, server: Address) -> Self {
        let KubernetesService { name: service, port, account } = service;
        let ServiceName { namespace, name } = &service;
        let list = format!(
            "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?labelSelector=kubernetes.io/service-name%3D{name}"
        );
        let client = SliceClient { server, account, list, retry_at: None };
        let retries = Retries { began: Instant::now(), backoff: None, last_problem: None };
        Self {
            service,
            port,
            client,
            watch: Default::default(),
            slices: Default::default(),
            tasks: Default::default(),
            retries,
            last_notice: Default::default(),
        }
    }

    /// Waits until the tasks may have changed, and returns them.
    pub(crate) async fn poll(&mut self) -> Vec<ServerEntry> {
        while let Err(problem) = self.follow().await {
            self.watch = None;
            self.retries.report(problem.at(format_args!("service {}", self.service)));
        }
        let pods = self.slices.values().flat_map(|slice| slice.pods(self.port.as_deref()));
        let (pods, problems): (Vec<_>, Vec<_>) = pods.partition(Result::is_ok);
        let problems: Vec<_> = problems.into_iter().filter_map(Result::err).collect();
        let pods = pods.into_iter().flatten().collect();
        let tasks = self.tasks.update(Instant::now(), pods, &problems);
        let problem = problems.into_iter().next().map(|pod| pod.why);
        match problem.or_else(|| self.reason_to_wait(tasks.is_empty())) {
            Some(problem) if is_new(&mut self.last_notice, &problem) => {
                warn!(service = %self.service, problem, "Not all pods of the service can be tasks");
            }
            Some(_) => {}
            None => self.last_notice = None,
        }
        tasks
    }

    /// Waits for a new list, for a change of a slice, or until a missing pod has to leave.
    async fn follow(&mut self) -> Result<(), UserError> {
        let Some(watch) = &mut self.watch else {
            self.retries.wait().await;
            let (slices, watch) = self.client.open().await?;
            let named = slices.into_iter().map(|slice| (slice.metadata.name.clone(), slice));
            self.slices = named.collect();
            self.watch = Some(watch);
            return Ok(());
        };
        let deadline = self.tasks.deadline();
        let change = tokio::select! {
            change = watch.next() => change?,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => return Ok(()),
        };
        match change {
            Some(SliceChange::Added(slice) | SliceChange::Modified(slice)) => {
                self.slices.insert(slice.metadata.name.clone(), slice);
            }
            Some(SliceChange::Deleted(slice)) => {
                self.slices.remove(&slice.metadata.name);
            }
            Some(SliceChange::Error(ApiStatus { code, message })) => {
                return Err(UserError::new(format!(
                    "the API server has ended the watch: {code} {message}"
                )));
            }
            // API servers end each watch after half an hour or more.
            None if self.retries.has_lasted() => self.watch = None,
            None => return Err(UserError::new("the API server has closed the watch")),
        }
        Ok(())
    }

    /// Returns why the service has no task, or `None` if it has one.
    fn reason_to_wait(&self, is_idle: bool) -> Option<String> {
        let ServiceName { namespace, .. } = &self.service;
        match (self.slices.is_empty(), is_idle) {
            (true, _) => Some(format!(
                "it does not exist, or has no EndpointSlices; the agent waits for them; try: kubectl get services --namespace {namespace}"
            )),
            (false, true) => Some("no pod is ready; the agent waits for one".to_owned()),
            (false, false) => None,
        }
    }
}

/// The pauses between connections. They grow until a connection lasts.
struct Retries {
    /// The beginning of the last connection.
    began: Instant,
    /// `None` before the first retry, which follows at once.
    backoff: Option<Backoff>,
    last_problem: Option<String>,
}

impl Retries {
    fn has_lasted(&self) -> bool {
        self.began.elapsed() > PAUSE_MAX
    }

    /// Waits before the next connection.
    async fn wait(&mut self) {
        if self.has_lasted() {
            self.backoff = None;
        }
        match &mut self.backoff {
            Some(backoff) => sleep(backoff.pause()).await,
            None => self.backoff = Some(Backoff::new(PAUSE_MIN, PAUSE_MAX)),
        }
        self.began = Instant::now();
    }

    /// Logs why a connection ended, once until one lasts.
    fn report(&mut self, problem: UserError) {
        if self.has_lasted() {
            self.last_problem = None;
        }
        let problem = problem.line();
        if is_new(&mut self.last_problem, &problem) {
            warn!(problem, "Cannot follow the service; the tasks stay, and the agent tries again");
        }
    }
}

const PAUSE_MIN: Duration = Duration::from_millis(500);
/// Short enough that a new pod soon gets keys once the API server is back.
const PAUSE_MAX: Duration = Duration::from_secs(30);
