//! The processes of a run: new assigners or the user's, and a distributor and a proxy of this
//! command.

use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::bail;
use mandoline_cli_support::access_args::AccessArgs;
use mandoline_cli_support::assigner_client::AssignerClient;
use mandoline_control_port::access_config::connector;
use mandoline_control_port::process_metrics::with_process_metrics;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_tests::cluster::{Cluster, START_WITHIN};
use mandoline_tests::http::page;
use mandoline_tests::ports::free_port;
use mandoline_tests::process::Process;

use crate::interruptible::failed;
use crate::metrics_page::MetricsPage;

/// The assigners.
pub(super) struct Servers {
    pub(super) client: AssignerClient,
    /// `None`: the assigners are the user's.
    pub(super) own: Option<Cluster>,
    /// The address of each member.
    members: Vec<String>,
    program: PathBuf,
    access: AccessArgs,
    dir: tempfile::TempDir,
}

/// A proxy, and a distributor for callers.
pub(super) struct Edge {
    /// `None` with TLS: it would need a certificate for its address.
    pub(super) distributor: Option<EdgeProcess>,
    pub(super) proxy: EdgeProcess,
    proxy_admin: SocketAddr,
}

/// A process that ends with this value.
pub(super) struct EdgeProcess {
    pub(super) address: SocketAddr,
    _process: Process,
}

impl Servers {
    /// Asks the assigners for their members. Without addresses, it starts a cluster first.
    pub(super) async fn connect(
        program: &Path,
        assigners: &[Address],
        access: &AccessArgs,
    ) -> Result<Self, UserError> {
        let has_only_variable =
            std::env::var_os("MANDOLINE_TOKEN").is_some() && access.token_file.is_none();
        let (own, access, connector) = match assigners {
            [] => {
                let cluster = Cluster::start(program, 3).await.map_err(failed)?;
                (Some(cluster), AccessArgs::default(), <_>::default())
            }
            _ if has_only_variable => {
                let error = UserError::new("the proxy of this run cannot use MANDOLINE_TOKEN");
                return Err(error.try_this("put the token into a file, and give --token-file"));
            }
            _ => (None, access.clone(), connector(&access.load()?)),
        };
        let addresses = own.as_ref().map_or_else(|| assigners.to_vec(), Cluster::addresses);
        let mut client = AssignerClient { addresses, connector, timeout: CALL_WITHIN };
        let nodes = client.status().await?.nodes;
        if nodes.is_empty() {
            let error = UserError::new("the assigners have not formed a cluster yet");
            return Err(error.try_this("wait until `mandoline status` names a leader"));
        }
        let members: Vec<String> = nodes.into_iter().map(|node| node.client_address).collect();
        let others = members.iter().filter_map(|member| member.parse().ok());
        let others: Vec<Address> = others.filter(|it| !client.addresses.contains(it)).collect();
        client.addresses.extend(others);
        // The proxy keeps all documents of the cluster there.
        let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
        let dir = dir.map_err(|error| failed(error.into()))?;
        Ok(Self { client, own, members, program: program.to_owned(), access, dir })
    }

    /// Starts a distributor and a proxy for a job. The proxy includes the document with the job's
    /// name.
    pub(super) async fn start_edge(&self, job: &JobName) -> anyhow::Result<Edge> {
        let assigners: Vec<&str> = self.client.addresses.iter().map(Address::as_str).collect();
        let assigners = assigners.join(",");
        let listen = free_port()?;
        let proxy_admin = free_port()?;
        let file = self.dir.path().join("proxy.yaml");
        let config = format!(
            "listen: {listen}\nadmin: {proxy_admin}\nworkers: 1\n\
             documents: {{include: ['{job}'], cache: documents}}\n\
             routes: [{{job: {job}, key: 'path:1', cache: true}}]\n"
        );
        std::fs::write(&file, config)?;
        let args = ["proxy", "--assigners", &assigners, "--config", &file.to_string_lossy()];
        let proxy = self.start(&args, listen).await?;
        let listen = free_port()?;
        let at = listen.to_string();
        let args =
            ["distributor", "--upstream", &assigners, "--job", job.as_str(), "--listen", &at];
        let distributor = match self.access.tls_ca {
            None => Some(self.start(&args, listen).await?),
            Some(_) => None,
        };
        Ok(Edge { distributor, proxy, proxy_admin })
    }

    /// Starts a process with the user's access to the cluster, and waits until it listens.
    async fn start(&self, args: &[&str], address: SocketAddr) -> anyhow::Result<EdgeProcess> {
        let mut command = Command::new(&self.program);
        command.args(args);
        let AccessArgs { tls_cert, tls_key, tls_ca, token_file, .. } = &self.access;
        let files = [("--tls-cert", tls_cert), ("--tls-key", tls_key), ("--tls-ca", tls_ca)];
        for (flag, file) in files.into_iter().chain([("--token-file", token_file)]) {
            command.args(file.iter().flat_map(|file| [flag.as_ref(), file.as_os_str()]));
        }
        let mut process = Process::spawn_logged(command, args[0], self.dir.path())?;
        if !process.wait_listening(address, START_WITHIN).await {
            bail!("the {} did not start:\n{}", args[0], process.log_tail());
        }
        Ok(EdgeProcess { address, _process: process })
    }

    /// Returns the metrics of each process, with its name. The tasks and callers are this process.
    /// The page of a silent process is empty.
    pub(super) async fn metrics(&self, edge: &Edge) -> Vec<(String, MetricsPage)> {
        let mut pages = Vec::new();
        for (number, member) in (1..).zip(&self.members) {
            let text = self.client.page(member, "/metrics").await.ok();
            pages.push((format!("assigner-{number}"), text));
        }
        if let Some(distributor) = &edge.distributor {
            pages.push(("distributor".to_owned(), page(distributor.address, "/metrics").await));
        }
        pages.push(("proxy".to_owned(), page(edge.proxy_admin, "/metrics").await));
        pages.push(("library".to_owned(), Some(with_process_metrics(""))));
        let read = |(name, text): (_, Option<_>)| (name, MetricsPage(text.unwrap_or_default()));
        pages.into_iter().map(read).collect()
    }
}

/// A busy machine may stall for some seconds.
const CALL_WITHIN: Duration = Duration::from_secs(10);
