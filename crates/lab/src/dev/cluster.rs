//! The parts of a `dev` cluster (nodes, tasks and a proxy) and the order in which they stop.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::ports;
use mandoline_core::assignment::Assignment;
use mandoline_core::name::JobName;
use mandoline_core::spec::JobSpec;
use mandoline_core::state::Churn;
use mandoline_core::task::Address;
use mandoline_core::user_error::UserError;
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb;
use tokio::time::timeout;

use crate::dev::DevArgs;
use crate::dev::data_dir::DataDir;
use crate::dev::newest_assignment::NewestAssignment;
use crate::dev::nodes::{self, DevNode};
use crate::dev::proxy::DevProxy;
use crate::dev::tasks::DevTasks;

/// All parts of a `dev` cluster.
pub(crate) struct DevCluster {
    job: JobName,
    nodes: Vec<DevNode>,
    newest: NewestAssignment,
    tasks: DevTasks,
    proxy: DevProxy,
    // Dropped last, and so removed last: the other parts write into it.
    data: DataDir,
}

impl DevCluster {
    /// Starts everything, and waits until every key is served.
    pub(crate) async fn start(args: &DevArgs) -> Result<Self, UserError> {
        let spec = args.job.spec()?;
        let data = DataDir::open(args.data_dir.as_deref(), args.port_base)?;
        let listen = args.listen.unwrap_or_else(|| {
            SocketAddr::from(([127, 0, 0, 1], if args.port_base == 0 { 0 } else { 8080 }))
        });
        // The proxy binds with SO_REUSEPORT, so its own bind would not notice another user of the
        // port.
        drop(ports::bind(listen, "requests to the proxy", "--listen")?);

        let job = spec.name.clone();
        let nodes = nodes::start(args.assigners, args.port_base, data.path()).await?;
        let newest = NewestAssignment::follow(&job, nodes.iter().map(|node| &node.hub));
        let assigners: Vec<Address> =
            nodes.iter().map(|node| node.node_address.client.clone()).collect();
        // Nodes refuse calls until they have founded their cluster, and a busy disk delays that.
        wait_for(nodes::wait_for_leader(&nodes), "the assigners have no leader yet").await?;
        apply_job(&spec, &assigners).await?;

        let tasks = DevTasks::start(&job, &assigners, args.tasks)?;
        wait_for(newest.served_by(tasks.addresses().len()), "some slices have no task yet").await?;
        let proxy = DevProxy::start(listen, &job, &assigners, &newest, START_WITHIN).await?;
        Ok(Self { job, nodes, newest, tasks, proxy, data })
    }

    /// Lists the addresses of all parts, and commands to try.
    pub(crate) fn describe(&self, took: Duration) -> String {
        let nodes: Vec<&str> =
            self.nodes.iter().map(|node| node.node_address.client.as_str()).collect();
        let tasks: Vec<String> =
            self.tasks.addresses().map(|(name, address)| format!("{name} {address}")).collect();
        let data_note = if self.data.is_temporary() { " (removed on exit)" } else { " (kept)" };
        let program = std::env::args().next().unwrap_or_else(|| "mandoline".to_owned());
        let proxy = self.proxy.address();
        let first = nodes[0];
        format!(
            "mandoline dev is ready after {:.1} s: {} assigners, {} tasks of job {}, one proxy\n\
             \x20 assigners  {}\n\
             \x20 tasks      {}\n\
             \x20 proxy      {proxy}\n\
             \x20 web page   http://{first}/ui/\n\
             \x20 data       {}{data_note}\n\
             try:\n\
             \x20 curl -i -X PUT -d hello http://{proxy}/kv/greeting\n\
             \x20 curl -i http://{proxy}/kv/greeting\n\
             \x20 curl -s 'http://{first}/readyz?verbose'\n\
             \x20 {program} status --assigners {first}\n\
             Press Ctrl-C to stop.",
            took.as_secs_f64(),
            nodes.len(),
            tasks.len(),
            self.job,
            nodes.join("  "),
            tasks.join("  "),
            self.data.path().display(),
        )
    }

    /// Returns the proxy's address.
    pub(crate) fn proxy_address(&self) -> SocketAddr {
        self.proxy.address()
    }

    /// Returns the newest committed assignment.
    pub(crate) fn newest(&self) -> Option<Arc<Assignment>> {
        self.newest.get()
    }

    /// Returns the number of requests, and how many of them succeeded at the first attempt.
    pub(crate) fn first_attempts(&self) -> (u64, u64) {
        self.proxy.first_attempts()
    }

    /// Returns the churn since the job was created.
    pub(crate) fn churn(&self) -> Churn {
        let states = self.nodes.iter().map(|node| node.consensus.state());
        let of_job = states.filter_map(|state| {
            state.jobs.get(&self.job).map(|job| (job.assignment.generation, job.churn))
        });
        of_job.max_by_key(|(generation, _)| *generation).map(|(_, churn)| churn).unwrap_or_default()
    }

    /// Starts one more task, and returns a line about it.
    pub(crate) fn add_task(&mut self) -> Result<String, UserError> {
        let (name, address) = self.tasks.add()?;
        Ok(format!("task {name} joins at {address}"))
    }

    /// Drains the oldest task and stops it in the background. Returns a line about it.
    pub(crate) fn drain_task(&mut self) -> String {
        match self.tasks.drain_oldest() {
            Some(name) => format!("task {name} drains"),
            None => "cannot drain the last task".to_owned(),
        }
    }

    /// Stops everything, clients before servers.
    pub(crate) async fn stop(self) {
        self.proxy.stop().await;
        self.tasks.stop().await;
        // Otherwise a restart would wait for these tasks until they count as lost.
        drop(timeout(LEAVE_WITHIN, self.newest.without_tasks()).await);
        nodes::stop(self.nodes).await;
    }
}

/// Waits for a step of the start. Fails with `problem` if the step takes too long.
async fn wait_for(step: impl Future<Output = ()>, problem: &str) -> Result<(), UserError> {
    timeout(START_WITHIN, step).await.map_err(|_| {
        UserError::new(problem)
            .because(format!("gave up after {} s", START_WITHIN.as_secs()))
            .try_this("run it again with MANDOLINE_LOG=info to see why")
    })
}

/// Creates or updates the job, unless it has this spec already.
async fn apply_job(spec: &JobSpec, assigners: &[Address]) -> Result<(), UserError> {
    let job = &spec.name;
    let spec = pb::JobSpec::from(spec);
    let client = AssignerClient {
        addresses: assigners.to_vec(),
        connector: Connector::default(),
        timeout: START_WITHIN,
    };
    let known = client.ask(pb::ListJobsRequest {}, AdminStub::list_jobs).await?;
    if known.jobs.iter().any(|status| status.spec.as_ref() == Some(&spec)) {
        return Ok(());
    }
    let request = pb::ApplyJobRequest { spec: Some(spec), if_version: None };
    let check_command = format!("mandoline job get {job}");
    client.change(request, &check_command, AdminStub::apply_job).await?;
    Ok(())
}

/// Each task leaves by one commit.
const LEAVE_WITHIN: Duration = Duration::from_secs(1);
/// A start takes a second or two. After this time something is wrong, and more waiting does not
/// help.
const START_WITHIN: Duration = Duration::from_secs(30);
