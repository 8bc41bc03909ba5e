//! The pods of a Kubernetes service, from its EndpointSlices.

mod endpoint_slice;
mod pod_tasks;
mod slice_watch;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use mandoline_core::model::backoff::Backoff;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use crate::kubernetes::endpoint_slice::{EndpointSlice, address_of};
use crate::kubernetes::pod_tasks::PodTasks;
use crate::kubernetes::slice_watch::{ApiStatus, SliceChange, SliceClient, SliceWatch};
use crate::problems::is_new;
use crate::server_entry::ServerEntry;

/// Details of `--endpoint-slices`.
#[derive(Debug, Args)]
pub(crate) struct KubernetesArgs {
    /// With --endpoint-slices, the name of the service's port, if the service has several
    ///
    /// A pod without this port does not become a task, and the agent logs the reason.
    // Not MANDOLINE_PORT: Kubernetes sets that in each pod if there is a service `mandoline`.
    #[arg(long, env = "MANDOLINE_PORT_NAME", value_name = "NAME")]
    pub(crate) port: Option<String>,
    /// The folder with `token` and `ca.crt` for the Kubernetes API server
    ///
    /// The agent finds the API server by KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT, which
    /// you have to set yourself outside a cluster. If the API server fails or refuses a request,
    /// the agent retries with a backoff of 0.5 to 30 seconds, or after the time in Retry-After.
    #[arg(
        long,
        env = "MANDOLINE_SERVICE_ACCOUNT",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount",
        value_name = "FOLDER"
    )]
    service_account: PathBuf,
}

/// The name of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServiceName {
    namespace: String,
    name: String,
}

impl FromStr for ServiceName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_label = |name: &str| {
            let is_plain =
                |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            (1..=63).contains(&name.len()) && name.bytes().all(is_plain)
        };
        match text.split_once('/') {
            Some((namespace, name)) if is_label(namespace) && is_label(name) => {
                Ok(Self { namespace: namespace.to_owned(), name: name.to_owned() })
            }
            _ => Err(format!("{text:?} is no service: give NAMESPACE/SERVICE, such as default/kv")),
        }
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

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
    pub(crate) fn new(service: ServiceName, args: KubernetesArgs, server: Address) -> Self {
        let ServiceName { namespace, name } = &service;
        let list = format!(
            "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?labelSelector=kubernetes.io/service-name%3D{name}"
        );
        let client = SliceClient { server, account: args.service_account, list, retry_at: None };
        let retries = Retries { began: Instant::now(), backoff: None, last_problem: None };
        Self {
            service,
            port: args.port,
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

/// Returns the address of the API server, from the variables that Kubernetes sets in each pod.
pub(crate) fn api_server() -> Result<Address, UserError> {
    let variable = |name: &str| {
        std::env::var(name).map_err(|_| {
            UserError::new(format!("--endpoint-slices needs a Kubernetes API server, but {name} is not set"))
                .try_this("run the agent in the cluster, or set KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT")
        })
    };
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    address_of(&host, port).map_err(|error| {
        UserError::new("KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT name no server")
            .because(error)
    })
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
