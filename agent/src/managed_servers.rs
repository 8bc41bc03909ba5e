//! Follows the list of servers, and keeps each of them registered with a tokio task of its own.
//! Waits for the job first, because only an agent with a gate can serve an exclusive job.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mandoline_cli_support::assigner_client::AssignerClient;
use mandoline_cli_support::status_output::similar_job;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::spec::Consistency;
use mandoline_core::model::user_error::UserError;
use mandoline_plumbing::problem_log::ProblemLog;
use mandoline_proto::pb;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::context::AgentContext;
use crate::gate::Gate;
use crate::registrar::{exclusive_job_error, keep_registered};
use crate::server_entry::ServerEntry;
use crate::server_list::ServerSource;
use crate::task_config::MIN_INTERVAL;

/// A list of servers that is ready to be followed.
pub(crate) struct FollowedList {
    pub(crate) source: ServerSource,
    /// The servers at the start.
    pub(crate) entries: Vec<ServerEntry>,
    /// How often to read the source again.
    pub(crate) every: Duration,
}

impl FollowedList {
    pub(crate) fn of_one(entry: ServerEntry) -> Self {
        // A fixed list is never read again, so any interval does.
        Self { source: ServerSource::Fixed, entries: vec![entry], every: MIN_INTERVAL }
    }
}

/// Registers the servers until `stop` is cancelled or one fails, then drains all. Pods of
/// Kubernetes keep their slices.
pub(crate) async fn register_all(
    agent: Arc<AgentContext>,
    FollowedList { mut source, entries, every }: FollowedList,
    stop: CancellationToken,
) -> Result<TasksAtEnd, UserError> {
    agent.check(&entries)?;
    tokio::select! {
        () = stop.cancelled() => return Ok(TasksAtEnd::Drained),
        open = wait_for_job(&agent) => open?,
    }

    let (failures, mut failure_receiver) = mpsc::channel(1);
    let mut managed = ManagedServers {
        agent,
        is_list_complete: !matches!(source, ServerSource::Dns(_)),
        failures,
        servers: BTreeMap::new(),
        leaving: BTreeMap::new(),
        last_error: ProblemLog::default(),
    };
    managed.reconcile(entries);

    let mut tick = interval(every);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let failure = loop {
        let read = async {
            tick.tick().await;
            source.poll().await
        };
        tokio::select! {
            () = stop.cancelled() => break None,
            failure = failure_receiver.recv() => break failure,
            read = read => managed.update(read),
        }
    };

    if failure.is_none() && matches!(source, ServerSource::EndpointSlices(_)) {
        return Ok(TasksAtEnd::Registered);
    }
    managed.drain_all().await;
    failure.map_or(Ok(TasksAtEnd::Drained), Err)
}

/// What has become of the tasks when the agent stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TasksAtEnd {
    Drained,
    /// Their pods run on. If the sessions break off, the next agent gets each task with its slices,
    /// which a drain would move. So the process has to exit without dropping the tasks.
    Registered,
}

/// Waits until the job exists, and logs the reason once. Fails if it is of the wrong kind.
async fn wait_for_job(agent: &AgentContext) -> Result<(), UserError> {
    let job = &agent.job;
    let client = agent.client();
    let last_problem = ProblemLog::default();
    loop {
        let why = match consistency(job, &client).await {
            Ok(Some(consistency)) => return check_job(agent, consistency),
            Ok(None) => {
                let jobs = client.status().await.unwrap_or_default().jobs;
                let suggestion = similar_job(job.as_str(), &jobs);
                let spec = match agent.gate {
                    Some(_) => format!("{{name: {job}, consistency: exclusive}}"),
                    None => format!("name: {job}"),
                };
                format!(
                    "there is no job {job} yet{suggestion}; try: echo '{spec}' | mandoline job apply -"
                )
            }
            Err(failure) => failure.line(),
        };
        if last_problem.is_new(&why) {
            warn!(%job, why, "Agent waits for its job");
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

/// Fails if the agent cannot serve a job of this kind safely.
fn check_job(agent: &AgentContext, consistency: Consistency) -> Result<(), UserError> {
    let job = &agent.job;
    let is_exclusive = consistency == Consistency::Exclusive;
    let Some(policy) = agent.gate.as_ref().map(Gate::policy) else {
        return if is_exclusive { Err(exclusive_job_error(job)) } else { Ok(()) };
    };
    policy.check_job(consistency).map_err(|error| error.at(format!("job {job}")))
}

/// Returns the job's consistency, or `None` if the job does not exist.
async fn consistency(
    job: &JobName,
    client: &AssignerClient,
) -> Result<Option<Consistency>, UserError> {
    let status = client.job_status(job).await?;
    Ok(status.map(|status| match status.spec.unwrap_or_default().consistency() {
        pb::Consistency::Exclusive => Consistency::Exclusive,
        _ => Consistency::Affinity,
    }))
}

/// The servers of the list.
struct ManagedServers {
    agent: Arc<AgentContext>,
    /// True if servers that are missing in the list have to leave. A DNS answer may hold only some
    /// of the addresses.
    is_list_complete: bool,
    failures: mpsc::Sender<UserError>,
    servers: BTreeMap<TaskName, ManagedServer>,
    /// Servers that are being drained.
    leaving: BTreeMap<TaskName, JoinHandle<()>>,
    /// The last logged error of the list.
    last_error: ProblemLog,
}

struct ManagedServer {
    entry: ServerEntry,
    stop: CancellationToken,
    /// Ends after the server was drained.
    handle: JoinHandle<()>,
}

impl ManagedServers {
    /// Applies a list that was read again. If one entry is invalid, all servers stay as they are,
    /// so a typo in a file takes no task down.
    fn update(&mut self, read: Result<Option<Vec<ServerEntry>>, String>) {
        let valid_list = read.and_then(|entries| {
            self.agent.check(entries.iter().flatten()).map_err(|failure| failure.line())?;
            Ok(entries)
        });
        match valid_list {
            Ok(None) => {}
            Ok(Some(entries)) => {
                self.last_error.clear();
                self.reconcile(entries);
            }
            Err(problem) if self.last_error.is_new(&problem) => {
                warn!(problem, "Cannot use the list of servers; the tasks stay as they were");
            }
            Err(_) => {}
        }
    }

    /// Starts new servers and drains those that left the list. A server with a new address or new
    /// labels is drained first and then started again, because a task's name can be registered only
    /// once.
    fn reconcile(&mut self, entries: Vec<ServerEntry>) {
        self.leaving.retain(|_, handle| !handle.is_finished());
        let mut listed: BTreeMap<TaskName, ServerEntry> =
            entries.into_iter().map(|entry| (entry.name.clone(), entry)).collect();
        if !self.is_list_complete {
            let serving = self.agent.serving();
            for (name, server) in
                self.servers.iter().filter(|(name, _)| serving.contains_key(*name))
            {
                listed.entry(name.clone()).or_insert_with(|| server.entry.clone());
            }
        }
        self.agent.listed.store(listed.len(), Ordering::Relaxed);

        let gone =
            self.servers.extract_if(.., |name, server| listed.get(name) != Some(&server.entry));
        let mut gone: BTreeMap<TaskName, ManagedServer> = gone.collect();
        for (task, server) in &gone {
            debug!(%task, is_replaced = listed.contains_key(task), "Server leaves the list");
            server.stop.cancel();
        }

        for (name, entry) in listed {
            if !self.servers.contains_key(&name) {
                debug!(task = %name, "Server joins the list");
                let predecessor = gone.remove(&name).map(|server| server.handle);
                let predecessor = predecessor.or_else(|| self.leaving.remove(&name));
                let server = self.start(entry, predecessor);
                self.servers.insert(name, server);
            }
        }
        self.leaving.extend(gone.into_iter().map(|(name, server)| (name, server.handle)));
    }

    fn start(&self, entry: ServerEntry, predecessor: Option<JoinHandle<()>>) -> ManagedServer {
        let stop = CancellationToken::new();
        let failures = self.failures.clone();
        let registration = keep_registered(Arc::clone(&self.agent), entry.clone(), stop.clone());
        let handle = tokio::spawn(async move {
            if let Some(predecessor) = predecessor {
                // Whether the old task ended or panicked, its name is free.
                drop(predecessor.await);
            }
            if let Err(failure) = registration.await {
                // The first failure ends the agent, so a second one can be dropped.
                drop(failures.try_send(failure));
            }
        });
        ManagedServer { entry, stop, handle }
    }

    /// Drains all servers.
    async fn drain_all(mut self) {
        self.is_list_complete = true;
        self.reconcile(Vec::new());
        for handle in self.leaving.into_values() {
            drop(handle.await);
        }
    }
}

/// Time between two questions to the assigners: short compared to the time that a person needs to
/// create a job.
const RETRY_EVERY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::context;
    use crate::context::{LastCheck, ServingTask};

    #[tokio::test]
    async fn a_server_that_dns_leaves_out_stays_while_it_is_healthy() {
        for is_list_complete in [false, true] {
            let entries: Vec<ServerEntry> = ["a=10.0.0.1:1", "b=10.0.0.2:1", "c=10.0.0.3:1"]
                .map(|one| one.parse().unwrap())
                .into();
            let agent = context("--job kv --for a:1");
            let task = || ServingTask { check: LastCheck::Passed, slicelet: Default::default() };
            let serving = entries[..2].iter().map(|entry| (entry.name.clone(), task()));
            agent.serving().extend(serving);
            // Servers without a registrar.
            let servers = entries.iter().map(|entry| {
                let stop = CancellationToken::new();
                let handle = tokio::spawn(async {});
                (entry.name.clone(), ManagedServer { entry: entry.clone(), stop, handle })
            });
            let mut managed = ManagedServers {
                agent: Arc::new(agent),
                is_list_complete,
                failures: mpsc::channel(1).0,
                servers: servers.collect(),
                leaving: BTreeMap::new(),
                last_error: ProblemLog::default(),
            };
            managed.reconcile(vec![entries[0].clone()]);
            let stay: Vec<&str> = managed.servers.keys().map(TaskName::as_str).collect();
            let wanted: &[&str] = if is_list_complete { &["a"] } else { &["a", "b"] };
            assert_eq!(stay, wanted);
            assert_eq!(managed.agent.listed.load(Ordering::Relaxed), wanted.len());
            managed.drain_all().await;
        }
    }
}
