//! The assigners of a `dev` cluster, with their one job.

use std::net::SocketAddr;
use std::time::Duration;

use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::ports;
use mandoline_core::log::state::Churn;
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb;
use tokio::time::{sleep, timeout};

use crate::dev::DevArgs;
use crate::dev::data_dir::DataDir;
use crate::dev::newest_assignment::NewestAssignment;
use crate::dev::nodes::{self, DevNode};

/// The running assigners.
pub(crate) struct ControlPlane {
    pub(crate) job: JobName,
    pub(crate) client: AssignerClient,
    pub(crate) newest: NewestAssignment,
    /// A free address for the proxy.
    pub(crate) listen: SocketAddr,
    nodes: Vec<DevNode>,
    // Dropped last, and so removed last: the nodes write into it.
    pub(crate) data: DataDir,
}

impl ControlPlane {
    /// Starts the assigners, and applies the job.
    pub(crate) async fn start(args: &DevArgs, spec: &JobSpec) -> Result<Self, UserError> {
        let data = DataDir::open(args.data_dir.as_deref(), args.port_base)?;
        let listen = args.listen.unwrap_or_else(|| {
            SocketAddr::from(([127, 0, 0, 1], if args.port_base == 0 { 0 } else { 8080 }))
        });
        // The proxy binds with SO_REUSEPORT, so its own bind would not notice another user of the
        // port.
        if args.has_proxy() {
            drop(ports::bind(listen, "requests to the proxy", "--listen")?);
        }

        let job = spec.name.clone();
        let nodes = nodes::start(args.assigners, args.port_base, data.path()).await?;
        let newest = NewestAssignment::follow(&job, nodes.iter().map(|node| &node.hub));
        let client = AssignerClient {
            addresses: nodes.iter().map(|node| node.node_address.client.clone()).collect(),
            connector: Connector::default(),
            timeout: START_WITHIN,
        };
        // Nodes refuse calls until they have founded their cluster, and a busy disk delays that.
        wait_for(nodes::wait_for_leader(&nodes), "the assigners have no leader yet").await?;
        apply_job(spec, &client).await?;
        Ok(Self { job, client, newest, listen, nodes, data })
    }

    /// Waits briefly until the tasks have shared out the keys. The first task may get all keys, and
    /// passes them on as the others join. Meanwhile, a key may move between two requests.
    pub(crate) async fn until_keys_are_spread(&self) {
        timeout(SPREAD_TIMEOUT, self.newest.evenly_spread()).await.ok();
    }

    /// Does the same for tasks that get no requests yet, so nothing holds their moves up. On a busy
    /// machine those take longer, and this waits for as long as they go on.
    pub(crate) async fn until_keys_rest(&self) {
        tokio::select! {
            () = self.newest.evenly_spread() => {}
            () = self.newest.at_rest_for(SPREAD_TIMEOUT) => {}
            () = sleep(START_WITHIN) => {}
        }
    }

    /// Returns the churn since the job was created.
    pub(crate) fn churn(&self) -> Churn {
        let states = self.nodes.iter().map(|node| node.consensus.state());
        let of_job = states.filter_map(|state| {
            state.jobs.get(&self.job).map(|job| (job.assignment.generation, job.churn))
        });
        of_job.max_by_key(|(generation, _)| *generation).map(|(_, churn)| churn).unwrap_or_default()
    }

    /// Stops the assigners. Stop the tasks first.
    pub(crate) async fn stop(self) {
        // Otherwise a restart would wait for these tasks until they count as lost.
        drop(timeout(LEAVE_WITHIN, self.newest.without_tasks()).await);
        nodes::stop(self.nodes).await;
    }
}

/// Waits for a step of the start. Fails with `problem` if the step takes too long.
pub(crate) async fn wait_for(
    step: impl Future<Output = ()>,
    problem: &str,
) -> Result<(), UserError> {
    timeout(START_WITHIN, step).await.map_err(|_| {
        UserError::new(problem)
            .because(format!("gave up after {} s", START_WITHIN.as_secs()))
            .try_this("run it again with MANDOLINE_LOG=info to see why")
    })
}

/// Creates or updates the job, unless it has this spec already.
async fn apply_job(spec: &JobSpec, client: &AssignerClient) -> Result<(), UserError> {
    let spec = pb::JobSpec::from(spec);
    let known = client.ask(pb::ListJobsRequest {}, AdminStub::list_jobs).await?;
    if known.jobs.iter().any(|status| status.spec.as_ref() == Some(&spec)) {
        return Ok(());
    }
    let request = pb::ApplyJobRequest { spec: Some(spec), if_version: None };
    // On a busy machine an election may interrupt the call. Nobody else changes this job yet, so
    // it is safe to repeat the call like a read.
    client.ask(request, AdminStub::apply_job).await?;
    Ok(())
}

/// Tasks without state share out the keys within a second. Pins, or requests that have begun early,
/// can keep them uneven, and the service works all the same.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(3);
/// Each task leaves by one commit.
const LEAVE_WITHIN: Duration = Duration::from_secs(1);
/// A start takes a second or two. After this time something is wrong, and more waiting does not
/// help.
pub(crate) const START_WITHIN: Duration = Duration::from_secs(30);
