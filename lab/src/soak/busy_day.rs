//! The tasks, callers and changes of each second of a run.

use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use mandoline::clerk::Clerk;
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::ports;
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_core::model::user_error::UserError;
use mandoline_dev::demo_task::{DemoTask, DemoTaskConfig};
use mandoline_proto::pb;
use mandoline_tests::cluster::address;
use mandoline_tests::http::page;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::interruptible::failed;
use crate::soak::servers::{Edge, Servers};

/// The tasks and callers of a run.
pub(super) struct BusyDay {
    /// The job that gets the requests. The document has the same name.
    pub(super) job: JobName,
    pub(super) counts: EventCounts,
    /// The oldest first.
    tasks: VecDeque<DemoTask>,
    leaving: JoinSet<()>,
    callers: VecDeque<Clerk>,
    /// A job that lasts ten seconds, and its task.
    short_job: Option<(JobName, DemoTask)>,
}

/// The events so far.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct EventCounts {
    tasks: u64,
    callers: u64,
    jobs: u64,
    routes: u64,
    purges: u64,
    pauses: u64,
    new_leaders: u64,
    /// Changes that the assigners did not confirm, as during a change of the leader.
    failed_changes: u64,
}

impl BusyDay {
    /// Creates the job.
    pub(super) async fn new(servers: &Servers) -> Result<Self, UserError> {
        let job = format!("soak-{}", std::process::id()).parse().expect("the name is valid");
        let spec = JobSpec {
            // Ten times as many rounds as by default.
            balance_every: Duration::from_secs(1),
            report_every: Duration::from_millis(500),
            // The crashes have nothing to do with keys.
            confine_after: 0,
            ..JobSpec::new(job)
        };
        create_job(&servers.client, &spec).await?;
        Ok(Self {
            job: spec.name,
            counts: EventCounts::default(),
            tasks: VecDeque::new(),
            leaving: JoinSet::new(),
            callers: VecDeque::new(),
            short_job: None,
        })
    }

    /// Makes the changes of one second.
    pub(super) async fn step(
        &mut self,
        second: u64,
        servers: &Servers,
        edge: &Edge,
    ) -> Result<(), UserError> {
        let client = &servers.client;
        if second.is_multiple_of(5) {
            self.replace_task(client)?;
        }
        self.replace_caller(client, edge).await?;
        let mut changes = vec![self.purge(client).await, self.replace_route(client).await];
        match second % 10 {
            2 => changes.push(self.pause(client).await),
            4 => changes.push(self.replace_short_job(client).await),
            _ => {}
        }
        // A new leader would make the user's tasks reconnect.
        if second % 60 == 59 && servers.own.is_some() {
            changes.push(self.change_leader(client).await);
        }
        for error in changes.into_iter().filter_map(Result::err) {
            // A token without the rights fails at once.
            if second < 5 {
                return Err(error);
            }
            eprintln!("second {second}: {error}");
            self.counts.failed_changes += 1;
        }
        Ok(())
    }

    /// Starts a task, and ends the oldest one. Every fourth one crashes, and the others drain.
    fn replace_task(&mut self, client: &AssignerClient) -> Result<(), UserError> {
        while self.tasks.len() <= TASKS {
            self.counts.tasks += 1;
            self.tasks.push_back(start_task(client, &self.job, self.counts.tasks)?);
        }
        let oldest = self.tasks.pop_front().expect("the loop has added tasks");
        if self.counts.tasks.is_multiple_of(4) {
            self.leaving.spawn(oldest.end());
        } else {
            self.leaving.spawn(async { _ = oldest.drain().await });
        }
        while self.leaving.try_join_next().is_some() {}
        Ok(())
    }

    /// Starts a clerk at the assigners or at the distributor, and drops the oldest one. The
    /// distributor also gets a short watch by server-sent events.
    async fn replace_caller(
        &mut self,
        client: &AssignerClient,
        edge: &Edge,
    ) -> Result<(), UserError> {
        self.counts.callers += 1;
        let distributor = match &edge.distributor {
            Some(process) if self.counts.callers.is_multiple_of(2) => Some(process.address),
            _ => None,
        };
        let sources = distributor.map_or_else(|| client.addresses.clone(), |at| vec![address(at)]);
        let clerk = Clerk::builder(&self.job)
            .sources(sources)
            .connector(client.connector.clone())
            .named(format!("caller-{}", self.counts.callers))
            .report_offered(distributor.is_none());
        self.callers.push_back(clerk.start().map_err(|error| failed(error.into()))?);
        if self.callers.len() > CALLERS {
            self.callers.pop_front();
        }
        for clerk in &self.callers {
            let key = self.counts.callers.to_le_bytes();
            clerk.offer(&key, 1.0).expect("the cost is valid");
        }
        if let Some(distributor) = distributor {
            let path = format!("/api/v1/jobs/{}/watch", self.job);
            drop(timeout(WATCH_FOR, page(distributor, &path)).await);
        }
        Ok(())
    }

    async fn purge(&mut self, client: &AssignerClient) -> Result<(), UserError> {
        let purge = |nth| pb::Purge {
            host: HOST.to_owned(),
            what: Some(pb::purge::What::Path(format!("/kv/{}", self.counts.purges + nth))),
        };
        let request = pb::PurgeRequest { purges: (0..PURGES).map(purge).collect() };
        client.change(request, "mandoline config get purges", AdminStub::purge).await?;
        self.counts.purges += PURGES;
        Ok(())
    }

    /// Makes the proxy reload.
    async fn replace_route(&mut self, client: &AssignerClient) -> Result<(), UserError> {
        let route = format!("{{host: r{}.{HOST}, job: {}}}", self.counts.routes, self.job);
        self.set_document(client, Some(format!("routes: [{route}]\n"))).await?;
        self.counts.routes += 1;
        Ok(())
    }

    async fn set_document(
        &self,
        client: &AssignerClient,
        text: Option<String>,
    ) -> Result<(), UserError> {
        let name = self.job.to_string();
        let why = WHY.to_owned();
        let request = pb::SetDocumentRequest { name, text, why, if_version: None };
        client.change(request, "mandoline config list", AdminStub::set_document).await.map(drop)
    }

    /// Holds the job's requests for a moment. The pause ends by itself.
    async fn pause(&mut self, client: &AssignerClient) -> Result<(), UserError> {
        let scope = Some(pb::Scope { job: self.job.to_string(), ..<_>::default() });
        let why = WHY.to_owned();
        let at_end = pb::AtEnd::GoOn.into();
        let order = pb::PauseOrder { scope, why, lasts_ms: 1_000, at_end, release_over_ms: 0 };
        let request = pb::AddPauseRequest { order: Some(order) };
        client.change(request, "mandoline pause list", AdminStub::add_pause).await?;
        self.counts.pauses += 1;
        Ok(())
    }

    /// Deletes the last short job, and creates an exclusive one with a task.
    async fn replace_short_job(&mut self, client: &AssignerClient) -> Result<(), UserError> {
        if let Some((job, task)) = self.short_job.take() {
            self.leaving.spawn(task.end());
            delete_job(client, job.to_string()).await?;
        }
        self.counts.jobs += 1;
        let name = format!("{}-{}", self.job, self.counts.jobs).parse().expect("the name is valid");
        let spec = JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(name) };
        create_job(client, &spec).await?;
        let task = start_task(client, &spec.name, 1)?;
        self.short_job = Some((spec.name, task));
        Ok(())
    }

    async fn change_leader(&mut self, client: &AssignerClient) -> Result<(), UserError> {
        let status = client.status().await?;
        // Each node leads in turn.
        let nodes = || status.nodes.iter().map(|node| node.node);
        let next = nodes().filter(|node| *node > status.leader).min().or_else(|| nodes().min());
        let request = pb::TransferRequest { node: next.unwrap_or_default() };
        client.change(request, "mandoline cluster status", AdminStub::transfer).await?;
        self.counts.new_leaders += 1;
        Ok(())
    }

    /// Ends the tasks, and removes the jobs and the document.
    pub(super) async fn clean_up(mut self, servers: &Servers) -> Result<(), UserError> {
        // Our own cluster ends with this command.
        if servers.own.is_some() {
            return Ok(());
        }
        let client = &servers.client;
        let tasks = self.tasks.drain(..).chain(self.short_job.take().map(|(_, task)| task));
        self.leaving.extend(tasks.map(DemoTask::end));
        // A change that was cut short may have taken effect, so this asks the cluster.
        let is_ours = |name: &str| {
            let rest = name.strip_prefix(self.job.as_str());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
        };
        let jobs = client.ask(pb::ListJobsRequest {}, AdminStub::list_jobs).await?.jobs;
        for spec in jobs.into_iter().filter(|job| !job.deleting).filter_map(|job| job.spec) {
            if is_ours(&spec.name) {
                delete_job(client, spec.name).await?;
            }
        }
        let listed = client.ask(pb::ListDocumentsRequest::default(), AdminStub::list_documents);
        if listed.await?.documents.iter().any(|document| is_ours(&document.name)) {
            self.set_document(client, None).await?;
        }
        Ok(())
    }
}

async fn create_job(client: &AssignerClient, spec: &JobSpec) -> Result<(), UserError> {
    let request = pb::ApplyJobRequest { spec: Some(spec.into()), if_version: Some(0) };
    client.change(request, "mandoline job list", AdminStub::apply_job).await.map(drop)
}

async fn delete_job(client: &AssignerClient, job: String) -> Result<(), UserError> {
    let request = pb::DeleteJobRequest { job, force: true };
    client.change(request, "mandoline job list", AdminStub::delete_job).await.map(drop)
}

fn start_task(client: &AssignerClient, job: &JobName, number: u64) -> Result<DemoTask, UserError> {
    let listener = ports::bind(SocketAddr::from(([127, 0, 0, 1], 0)), "a task", "--assigners")?;
    let name = format!("task-{number}").parse().expect("the name is valid");
    let config = DemoTaskConfig::new(name, job.clone(), listener, client.addresses.clone());
    DemoTask::start(config.with_connector(client.connector.clone()))
}

impl EventCounts {
    /// Returns true if over a tenth of the changes failed. Each second has a caller, and two
    /// changes or more.
    pub(super) const fn have_often_failed(&self) -> bool {
        self.failed_changes * 5 > self.callers
    }
}

impl fmt::Display for EventCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tasks, callers, jobs, routes, purges, pauses, new_leaders, failed_changes } =
            self;
        write!(
            f,
            "{tasks} tasks, {callers} callers, {jobs} jobs, {routes} routes, {purges} purges, {pauses} pauses, \
             {new_leaders} new leaders; {failed_changes} changes failed"
        )
    }
}

/// Each task is replaced after 40 s: that is 90 rollouts in an hour.
const TASKS: usize = 8;
const CALLERS: usize = 8;
/// The purges of a second. They fill their list in some minutes.
const PURGES: u64 = 5;
/// Long enough for the first event.
const WATCH_FOR: Duration = Duration::from_millis(20);
/// No real request has this host (RFC 2606), so no purge matches a response of the user.
const HOST: &str = "soak.invalid";
const WHY: &str = "mandoline-lab soak";
