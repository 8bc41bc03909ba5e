//! A `dev` cluster of the sample service: assigners, tasks and a proxy.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mandoline::http::key::KeyFrom;
use mandoline_cli_support::server_defaults::default_job;
use mandoline_core::log::state::Churn;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;

use crate::dev::control_plane::{ControlPlane, wait_for};
use crate::dev::proxy::{DevProxy, DevRoute};
use crate::dev::tasks::DevTasks;
use crate::dev::{DevArgs, program_name, with_short_rounds};

/// All parts of a `dev` cluster.
pub(crate) struct DevCluster {
    tasks: DevTasks,
    proxy: DevProxy,
    plane: ControlPlane,
}

impl DevCluster {
    /// Starts everything, and waits until every key is served by the task that keeps it.
    pub(crate) async fn start(args: &DevArgs) -> Result<Self, UserError> {
        let spec = args.job.spec(with_short_rounds(JobSpec::new(default_job())))?;
        let plane = ControlPlane::start(args, &spec).await?;
        let tasks = DevTasks::start(&plane.job, &plane.client.addresses, args.tasks)?;
        wait_for(plane.newest.served_by(args.tasks.into()), "some slices have no task yet").await?;
        // The sample is a cache, so a key that still moved would lose the user's first value.
        plane.until_keys_rest().await;
        let route = DevRoute {
            key: KeyFrom::path(1),
            new_key: false,
            idempotency_keys: false,
            session_cookie: None,
        };
        let proxy = DevProxy::start(&plane, route).await?;
        Ok(Self { tasks, proxy, plane })
    }

    /// Lists the addresses of all parts, and commands to try.
    pub(crate) fn describe(&self, took: Duration) -> String {
        let ControlPlane { job, client, data, .. } = &self.plane;
        let nodes: Vec<&str> = client.addresses.iter().map(Address::as_str).collect();
        let tasks: Vec<String> =
            self.tasks.addresses().map(|(name, address)| format!("{name} {address}")).collect();
        let data_note = if data.is_temporary() { " (removed on exit)" } else { " (kept)" };
        let program = program_name();
        let proxy = self.proxy.address();
        let first = nodes[0];
        format!(
            "mandoline dev is ready after {:.1} s: {} assigners, {} tasks of job {job}, one proxy\n\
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
            nodes.join("  "),
            tasks.join("  "),
            data.path().display(),
        )
    }

    /// Returns the proxy's address.
    pub(crate) fn proxy_address(&self) -> SocketAddr {
        self.proxy.address()
    }

    /// Returns the newest committed assignment.
    pub(crate) fn newest(&self) -> Option<Arc<Assignment>> {
        self.plane.newest.get()
    }

    /// Returns the number of requests, and how many of them succeeded at the first attempt.
    pub(crate) fn first_attempts(&self) -> (u64, u64) {
        self.proxy.first_attempts()
    }

    /// Returns the churn since the job was created.
    pub(crate) fn churn(&self) -> Churn {
        self.plane.churn()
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
        self.plane.stop().await;
    }
}
