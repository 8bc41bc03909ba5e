//! What an install asks of the running cluster, and changes in it.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mandoline_cli_support::access_args::AccessArgs;
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::output::print_text;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::node_address::CLIENT_PORT;
use mandoline_proto::pb;
use mandoline_proto::task_labels::abilities;
use mandoline_store::{BindOutcome, Database, TakeOver};
use tonic::{Code, Response};

use crate::service_layout::ServiceLayout;

/// The cluster of this host, by the operator's credentials.
pub(super) struct Cluster(AssignerClient);

impl Cluster {
    pub(super) fn new() -> Result<Self, UserError> {
        AssignerClient::of_this_host(AccessArgs::default(), CALL_TIMEOUT).map(Self)
    }

    /// Returns the leader's view, if there is a leader.
    pub(super) async fn view(&self) -> Option<ClusterView> {
        let status = self.0.status().await.ok()?;
        (status.leader != 0 && !status.stale && !status.cluster.is_empty())
            .then_some(ClusterView(status))
    }

    /// Creates the job. One that exists changes only if the spec `is_newer`.
    pub(super) async fn apply_job(&self, spec: &JobSpec, is_newer: bool) -> Result<(), UserError> {
        if is_newer || self.0.job_status(&spec.name).await?.is_none() {
            let request = pb::ApplyJobRequest { spec: Some(spec.into()), if_version: None };
            self.0.change(request, "mandoline job list", AdminStub::apply_job).await?;
            print_text(&format!("applied the job {}\n", spec.name));
        }
        Ok(())
    }

    /// Binds a job to its store. It takes over no rows, because their cluster may still run.
    pub(super) async fn bind_store(&self, spec: &JobSpec, url: &str) -> Result<(), UserError> {
        let failure = || UserError::new("the job cannot use its store");
        let generation = self.0.job_status(&spec.name).await?.and_then(|it| it.generation);
        let generation = generation.ok_or_else(|| failure().because("the job is missing"))?;
        let database = Database::create(url).await.map_err(|error| failure().because(error))?;
        let outcome = database.bind(&spec.name, generation.incarnation, TakeOver::No).await;
        if outcome.map_err(|error| failure().because(error))? == BindOutcome::Bound {
            print_text(&format!("bound the job {} to its store\n", spec.name));
        }
        Ok(())
    }

    /// Removes the assigners of removed hosts. One that still answers may be of a host that a newer
    /// bundle has added again, so it stays.
    pub(super) async fn remove_assigners(
        &self,
        view: &ClusterView,
        removed: &[IpAddr],
    ) -> Result<(), UserError> {
        for (host, node) in removed.iter().filter_map(|it| Some((it, view.node_at(*it)?))) {
            if node.reachable {
                eprintln!(
                    "warning: {host} was removed, but runs. Shut it down, and run this again"
                );
                continue;
            }
            let request = pb::RemoveMemberRequest { node: node.node };
            self.0.change(request, "mandoline cluster status", AdminStub::remove_member).await?;
            print_text(&format!("removed the assigner of {host}\n"));
        }
        Ok(())
    }
}

/// Returns true if the assigner of a host does not know a service's certificate. It learns of a
/// service from its own bundle.
pub(super) async fn is_refused_at(
    host: IpAddr,
    service: &ServiceLayout,
) -> Result<bool, UserError> {
    let credentials = Some(service.credentials_file().into());
    let access =
        AccessArgs { tls_cert: credentials.clone(), tls_key: credentials, ..AccessArgs::default() };
    let address = SocketAddr::new(host, CLIENT_PORT).to_string().parse().expect("it has a port");
    let client = AssignerClient::of_this_host(access, CALL_TIMEOUT)?.only(address);
    let is_refused = async |admin: &mut AdminStub, request| {
        let code = admin.get_job(request).await.err().map(|status| status.code());
        Ok(Response::new(matches!(code, Some(Code::Unauthenticated | Code::PermissionDenied))))
    };
    // An assigner that is down refuses nobody, and the check of the ports names it.
    let request = pb::GetJobRequest { name: service.job.clone() };
    Ok(client.ask(request, is_refused).await.unwrap_or(false))
}

/// The nodes and tasks, as the leader sees them.
pub(super) struct ClusterView(pb::StatusReply);

impl ClusterView {
    /// Returns the leader's address for other nodes.
    pub(super) fn leader(&self) -> Option<&str> {
        self.0.nodes.iter().find(|node| node.leader).map(|node| node.peer_address.as_str())
    }

    pub(super) fn has_voter(&self, host: IpAddr) -> bool {
        self.node_at(host).is_some_and(|it| it.voter && it.reachable && it.change.is_empty())
    }

    /// Returns the addresses of a job's connected tasks, those of their peer ports too.
    pub(super) fn tasks(&self, job: &str) -> Vec<SocketAddr> {
        let infos = self.connected_tasks(job);
        infos.flat_map(|info| [info.address.parse(), info.watch.parse()]).flatten().collect()
    }

    /// Returns the names of a job's connected tasks that cannot speak TLS to other tasks.
    pub(super) fn tasks_without_tls_support(&self, job: &str) -> Vec<String> {
        let tasks = self.connected_tasks(job).filter(|info| abilities(info).request_tls.is_none());
        tasks.map(|info| info.name.clone()).collect()
    }

    /// Returns both addresses of each assigner that runs.
    pub(super) fn assigners(&self) -> impl Iterator<Item = SocketAddr> {
        let nodes = self.0.nodes.iter().filter(|node| node.reachable);
        nodes.flat_map(|it| [it.client_address.parse(), it.peer_address.parse()]).flatten()
    }

    fn connected_tasks(&self, job: &str) -> impl Iterator<Item = &pb::TaskInfo> {
        let jobs =
            self.0.jobs.iter().filter(move |it| it.spec.as_ref().is_some_and(|it| it.name == job));
        let tasks = jobs.flat_map(|job| &job.tasks).filter(|task| task.connected);
        tasks.filter_map(|it| it.task.as_ref()?.info.as_ref())
    }

    fn node_at(&self, host: IpAddr) -> Option<&pb::NodeStatus> {
        let is_there = |address: SocketAddr| address.ip() == host;
        self.0.nodes.iter().find(|node| node.peer_address.parse().is_ok_and(is_there))
    }
}

/// Longer than an election.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
