//! The options that say where the agent finds its servers.

use std::path::PathBuf;

use clap::Args;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;

use crate::kubernetes::service::{KubernetesService, ServiceName};
use crate::server_entry::ServerEntry;
use crate::server_list::{ServerList, ServerUrl, check_distinct};

/// The servers. Exactly one of these options is required, unless a gate chooses the server's port.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(super) struct ServerArgs {
    /// Register one server, at http://HOST:PORT, https://HOST:PORT, grpc://HOST:PORT,
    /// tcp://HOST:PORT or HOST:PORT
    #[arg(long = "for", env = "MANDOLINE_FOR", value_name = "URL", required_unless_present_any = ["tasks", "dns", "file", "endpoint_slices", "gate", "service"])]
    pub(super) server: Option<ServerUrl>,
    /// Register each server in this list
    #[arg(long, env = "MANDOLINE_TASKS", value_name = "NAME=HOST:PORT,..", value_delimiter = ',')]
    tasks: Option<Vec<ServerEntry>>,
    /// Register each address of this DNS name as a task
    ///
    /// A DNS response may contain only some of the addresses, so a server leaves the list only when
    /// it is unhealthy and was missing from three responses in a row. If another service could get
    /// that server's address, give --health a path that only your service serves.
    ///
    /// The agent uses one address family: IPv4 if a server is healthy there at the start, and IPv6
    /// otherwise. It switches when only servers of the other family respond. If some servers have
    /// only IPv4 and others only IPv6, use --tasks or --file.
    #[arg(long, env = "MANDOLINE_DNS", value_name = "HOST:PORT")]
    dns: Option<Address>,
    /// Register the servers in this file, and follow its changes. Each line has NAME=HOST:PORT, and
    /// then labels such as zone=a
    ///
    /// `#` starts a comment. A change takes effect once the agent has read it twice, so a
    /// half-written file does no harm. If the file becomes unreadable, has an invalid line or names
    /// no task, the tasks stay as they were. A server whose address or labels change drains and
    /// registers again, so its keys move.
    #[arg(long, env = "MANDOLINE_FILE", value_name = "FILE")]
    file: Option<PathBuf>,
    /// Register each pod of this Kubernetes service as a task with the pod's name, and follow the
    /// service's changes
    ///
    /// A pod becomes a task when it is ready and healthy, and its zone becomes the label `zone`.
    /// The task drains when its pod is not ready or is terminating, unless no other pod is ready. A
    /// pod that disappears from the service leaves the job after 10 s.
    #[arg(long, env = "MANDOLINE_ENDPOINT_SLICES", value_name = "NAMESPACE/SERVICE")]
    endpoint_slices: Option<ServiceName>,
}

/// Details of `--endpoint-slices`.
#[derive(Debug, Args)]
pub(super) struct KubernetesArgs {
    /// With --endpoint-slices, the name of the service's port, if the service has several
    ///
    /// A pod without this port does not become a task, and the agent logs the reason.
    // Not MANDOLINE_PORT: Kubernetes sets that in each pod if there is a service `mandoline`.
    #[arg(long, env = "MANDOLINE_PORT_NAME", value_name = "NAME")]
    port: Option<String>,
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

impl ServerArgs {
    /// Returns the list of an agent that has neither `--for` nor a gate.
    pub(super) fn to_list(&self, kubernetes: &KubernetesArgs) -> Result<ServerList, UserError> {
        if let Some(entries) = &self.tasks {
            check_distinct(entries).map_err(|error| UserError::new(format!("--tasks: {error}")))?;
            return Ok(ServerList::Fixed(entries.clone()));
        }
        if let Some(path) = &self.file {
            return Ok(ServerList::File(path.clone()));
        }
        if let Some(name) = &self.endpoint_slices {
            return Ok(ServerList::EndpointSlices(KubernetesService {
                name: name.clone(),
                port: kubernetes.port.clone(),
                account: kubernetes.service_account.clone(),
            }));
        }
        Ok(ServerList::Dns(self.dns.clone().expect("clap requires one of them")))
    }
}

impl KubernetesArgs {
    /// Refuses `--port` without `--endpoint-slices`. `requires` of clap cannot check this: clap
    /// ignores it if the required option conflicts with a given one.
    pub(super) fn check(&self, servers: &ServerArgs) -> Result<(), UserError> {
        if self.port.is_some() && servers.endpoint_slices.is_none() {
            return Err(UserError::new("--port needs --endpoint-slices")
                .try_this("write the port after the host, such as --dns kv.internal:9000"));
        }
        Ok(())
    }
}
