//! Registers one server as a task while it is healthy.
//!
//! If enough health checks fail, the agent drains the server like a task that shuts down. If the checks of several
//! servers all fail, a fault of the agent's own network is likelier than a failure of all servers. So they stay registered
//! until one of them passes a check.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use clap::Args;
use mandoline::slicelet::{Shutdown, Slicelet, State};
use mandoline_core::name::{JobName, TaskName};
use mandoline_core::task::{Address, Capacity, TaskInfo};
use mandoline_core::user_error::UserError;
use mandoline_distributor::connect::Connector;
use mandoline_input::units::HumanDuration;
use mandoline_proxy::services::health_check::{HealthCheck, HealthThresholds, HealthTracker};
use mandoline_proxy::services::server_pools::HealthCheckSchedule;
use mandoline_terminal::server_defaults::{GRACE, Label};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::server_entry::ServerEntry;

/// The settings and counters that all servers of an agent share.
#[derive(Debug)]
pub(crate) struct AgentContext {
    pub(crate) job: JobName,
    pub(crate) assigners: Vec<Address>,
    pub(crate) connector: Connector,
    /// The server's address for callers, if it differs from the address for health checks.
    pub(crate) advertise: Option<Address>,
    pub(crate) info: TaskInfoArgs,
    pub(crate) health: HealthCheckSchedule,
    /// The agent fails if a server is not healthy within this time. `None` means no limit.
    pub(crate) healthy_within: Option<Duration>,
    /// The number of listed servers.
    pub(crate) listed: AtomicUsize,
    /// The servers that are registered and not leaving.
    pub(crate) serving: Mutex<BTreeMap<TaskName, LastCheck>>,
}

/// The result of a server's last health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastCheck {
    Passed,
    Failed,
}

/// What assigners learn of the tasks.
#[derive(Debug, Args)]
pub(crate) struct TaskInfoArgs {
    /// Capacity of each server, as a multiple of an ordinary task; in a file, a task can have its own: capacity=3
    #[arg(long, env = "MANDOLINE_CAPACITY", default_value_t = 1.0, value_name = "TIMES")]
    capacity: f64,
    /// Labels for placement, such as zone=a,region=eu; in a file, each task can have more
    #[arg(long, env = "MANDOLINE_LABELS", value_name = "KEY=VALUE,..", value_delimiter = ',')]
    label: Vec<Label>,
    /// Version of the servers' program: during a rollout, slices move to the newest
    #[arg(long, env = "MANDOLINE_REVISION", default_value = "", hide_default_value = true)]
    revision: String,
    /// How long the agent waits for a server's slices to move to other tasks
    #[arg(long, env = "MANDOLINE_GRACE", default_value_t = GRACE, value_name = "DURATION")]
    grace: HumanDuration,
}

/// The health checks.
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Health check: tcp (the server accepts a connection), /PATH or http://HOST:PORT/PATH (it answers 2xx), grpc or
    /// grpc:SERVICE (grpc.health.v1 returns SERVING) [default: grpc for a grpc:// server, else tcp]
    #[arg(long, env = "MANDOLINE_HEALTH", value_name = "CHECK")]
    health: Option<HealthCheck>,
    /// Time between two health checks of a server
    #[arg(long, env = "MANDOLINE_EVERY", default_value = "1s", value_name = "DURATION")]
    every: HumanDuration,
    /// Timeout of a health check
    #[arg(long, env = "MANDOLINE_WITHIN", default_value = "1s", value_name = "DURATION")]
    within: HumanDuration,
    /// Successful checks in a row that make a server healthy
    #[arg(long, env = "MANDOLINE_HEALTHY_AFTER", default_value_t = 1, value_name = "CHECKS", value_parser = clap::value_parser!(u32).range(1..))]
    healthy_after: u32,
    /// Failed checks in a row that make a server unhealthy
    #[arg(long, env = "MANDOLINE_UNHEALTHY_AFTER", default_value_t = 3, value_name = "CHECKS", value_parser = clap::value_parser!(u32).range(1..))]
    unhealthy_after: u32,
    /// Fail if a server does not become healthy within this time [default: no limit]
    #[arg(long, env = "MANDOLINE_HEALTHY_WITHIN", value_name = "DURATION")]
    pub(crate) healthy_within: Option<HumanDuration>,
}

impl HealthArgs {
    /// Returns the schedule. A gRPC server answers its own health check, if the user names no other.
    pub(crate) fn schedule(&self, is_grpc: bool) -> HealthCheckSchedule {
        let usual = match is_grpc {
            true => HealthCheck::Grpc(String::new()),
            false => HealthCheck::Connect,
        };
        HealthCheckSchedule {
            check: self.health.clone().unwrap_or(usual),
            every: self.every.0.max(MIN_INTERVAL),
            timeout: self.within.0.max(MIN_INTERVAL),
            thresholds: HealthThresholds {
                healthy_after: self.healthy_after,
                unhealthy_after: self.unhealthy_after,
            },
        }
    }
}

impl AgentContext {
    fn start(&self, entry: &ServerEntry) -> Result<Slicelet, UserError> {
        let address = self.advertise.as_ref().unwrap_or(&entry.address);
        let capacity = entry.capacity().unwrap_or_else(|error| {
            warn!(task = %entry.name, error, "Task gets the agent's --capacity");
            None
        });
        let mut builder =
            Slicelet::builder(self.job.as_str(), entry.name.as_str(), address.as_str())
                .assigners(self.assigners.iter().map(Address::as_str))
                .connector(self.connector.clone())
                .capacity(capacity.unwrap_or(self.info.capacity))
                .revision(&self.info.revision)
                .grace(self.info.grace.0)
                .probe(tokio::runtime::Handle::current());
        for Label { key, value } in self.info.label.iter().chain(&entry.labels) {
            builder = builder.label(key, value);
        }
        builder.start().map_err(|error| not_registered(entry, &error))
    }

    /// Checks that the servers can be tasks, before the agent contacts anyone.
    pub(crate) fn check<'a>(
        &self,
        entries: impl IntoIterator<Item = &'a ServerEntry>,
    ) -> Result<(), UserError> {
        for entry in entries {
            let mut info = TaskInfo::new(entry.name.clone(), 0, entry.address.clone());
            let labels = self.info.label.iter().chain(&entry.labels);
            info.labels = labels.map(|label| (label.key.clone(), label.value.clone())).collect();
            info.revision.clone_from(&self.info.revision);
            info.capacity =
                Capacity::new(self.info.capacity).map_err(|error| not_registered(entry, &error))?;
            info.check().map_err(|error| not_registered(entry, &error))?;
        }
        Ok(())
    }

    /// Returns the servers that are registered and not leaving.
    pub(crate) fn serving(&self) -> MutexGuard<'_, BTreeMap<TaskName, LastCheck>> {
        self.serving.lock().expect("no holder of this lock panics")
    }

    /// Returns true if an unhealthy server may leave. The last check of the others decides, since servers that fail
    /// together reach the threshold one after the other.
    fn may_leave(&self) -> bool {
        self.listed.load(Ordering::Relaxed) == 1
            || self.serving().values().any(|check| *check == LastCheck::Passed)
    }
}

fn not_registered(entry: &ServerEntry, error: &dyn std::error::Error) -> UserError {
    UserError::new(format!("task {} cannot be registered", entry.name)).caused_by(error)
}

/// Keeps a server registered while it is healthy, until `stop` is cancelled. Then it drains the server.
pub(crate) async fn keep_registered(
    setup: Arc<AgentContext>,
    entry: ServerEntry,
    stop: CancellationToken,
) -> Result<(), UserError> {
    let mut keeper = Registrar {
        health: HealthTracker::new(setup.health.thresholds),
        slicelet: None,
        is_kept_unhealthy: false,
        last_health: None,
        last_session: None,
        began: Instant::now(),
        was_healthy: false,
        setup,
        entry,
    };
    let mut tick = interval(keeper.setup.health.every);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let checked = async {
            tick.tick().await;
            let HealthCheckSchedule { check, timeout, .. } = &keeper.setup.health;
            check.probe(&keeper.entry.address, *timeout).await
        };
        tokio::select! {
            () = stop.cancelled() => break,
            outcome = checked => keeper.handle_check(outcome).await?,
        }
    }
    keeper.drain("it is stopped or no longer listed").await;
    Ok(())
}

struct Registrar {
    setup: Arc<AgentContext>,
    entry: ServerEntry,
    health: HealthTracker,
    /// Represents the server to the assigners while it is registered.
    slicelet: Option<Slicelet>,
    /// The server stays registered although it is not healthy.
    is_kept_unhealthy: bool,
    /// The last logged results, so that the agent logs each only once.
    last_health: Option<String>,
    last_session: Option<Result<(), String>>,
    began: Instant,
    was_healthy: bool,
}

impl Registrar {
    async fn handle_check(&mut self, outcome: Result<(), String>) -> Result<(), UserError> {
        let (task, address) = (self.entry.name.clone(), self.entry.address.clone());
        let healthy = self.health.record(outcome.is_ok());
        let problem = outcome.as_ref().err();
        if let Some(why) = problem.filter(|why| self.last_health.as_ref() != Some(*why)) {
            match self.slicelet {
                Some(_) => warn!(%task, why, "Health check failed; the task may lose its slices"),
                None => info!(%task, why, "Health check failed; the task gets no slices yet"),
            }
        }
        self.last_health = problem.cloned();
        self.was_healthy |= healthy;
        let last = if outcome.is_ok() { LastCheck::Passed } else { LastCheck::Failed };
        self.setup.serving().entry(task.clone()).and_modify(|check| *check = last);
        match (healthy, self.slicelet.is_some()) {
            (true, false) => {
                self.slicelet = Some(self.setup.start(&self.entry)?);
                self.setup.serving().insert(task.clone(), last);
                info!(%task, %address, "Server is healthy; registering it");
            }
            // A server that passes its checks again is about to be healthy.
            (false, true) if outcome.is_err() && self.setup.may_leave() => {
                self.drain("it is not healthy").await;
            }
            (false, true) if !self.is_kept_unhealthy => {
                self.is_kept_unhealthy = true;
                warn!(%task, "Task stays registered, because no other server is healthy");
            }
            _ => {}
        }
        self.is_kept_unhealthy &= !healthy;
        self.check_startup_deadline(&outcome)?;
        self.check_session()
    }

    fn check_startup_deadline(&self, outcome: &Result<(), String>) -> Result<(), UserError> {
        if let Err(why) = outcome
            && let Some(patience) = self.setup.healthy_within
            && !self.was_healthy
            && self.began.elapsed() >= patience
        {
            let (task, patience) = (&self.entry.name, HumanDuration(patience));
            return Err(UserError::new(format!("task {task} was not healthy within {patience}"))
                .because(why)
                .try_this(format!(
                    "check the server and its health check (--health {}), or allow more time with --healthy-within",
                    self.setup.health.check
                )));
        }
        Ok(())
    }

    /// Logs a change of the registration once. If the job has become exclusive, it fails, and the agent ends.
    fn check_session(&mut self) -> Result<(), UserError> {
        let Some(slicelet) = &self.slicelet else {
            self.last_session = None;
            return Ok(());
        };
        if slicelet.assignment().is_exclusive() {
            return Err(exclusive_job_error(&self.setup.job));
        }
        let task = &self.entry.name;
        if let Some(status) = session_status(&slicelet.state(), Instant::now())
            && self.last_session.replace(status.clone()).as_ref() != Some(&status)
        {
            match status {
                Ok(()) => info!(%task, "Task is registered"),
                Err(why) => warn!(%task, why, "Task is not registered, and keeps trying"),
            }
        }
        Ok(())
    }

    async fn drain(&mut self, why: &str) {
        let Some(slicelet) = self.slicelet.take() else { return };
        let task = &self.entry.name;
        self.setup.serving().remove(task);
        info!(%task, why, "Task is leaving; moving its slices to other tasks");
        match slicelet.shutdown().await {
            Shutdown::Drained => info!(%task, "Task is drained"),
            Shutdown::GraceOver { slices } => warn!(
                %task,
                slices,
                "Task left slices behind: there is no other task, or none took them within --grace"
            ),
        }
        self.last_session = None;
    }
}

/// The shortest time between two checks or reads. It prevents a flood of them after a typo in an option.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// How long a task may be without an assigner before the agent says so. Most starts and elections are over by then.
const WARN_AFTER: Duration = Duration::from_secs(2);

/// Returns whether a task is registered, or why not. `None` if that may change in a moment.
fn session_status(state: &State, now: Instant) -> Option<Result<(), String>> {
    match state {
        State::Alone { since, why } if now.duration_since(*since) >= WARN_AFTER => {
            Some(Err(why.to_string()))
        }
        State::Attached { .. } => Some(Ok(())),
        State::Alone { .. } | State::Stopped => None,
    }
}

/// Returns the error for an agent of an exclusive job.
pub(crate) fn exclusive_job_error(job: &JobName) -> UserError {
    UserError::new(format!("job {job} is exclusive: an agent cannot register a server for it"))
        .because(
            "such a server keeps serving a key after it has lost the key, so the key could have two owners",
        )
        .try_this(
            "link the library into the server (`Slicelet::acquire`), or use a job with `consistency: affinity`, which allows two owners for a moment",
        )
}

#[cfg(test)]
mod tests {
    use mandoline::slicelet::SessionProblem;

    use super::*;

    #[test]
    fn a_task_that_has_just_started_is_not_reported_as_a_problem() {
        let since = Instant::now();
        let state = State::Alone { since, why: SessionProblem::Starting };
        assert_eq!(session_status(&state, since + WARN_AFTER / 2), None);
        let status = session_status(&state, since + WARN_AFTER).unwrap();
        assert_eq!(status.unwrap_err(), "no assigner has answered yet");
    }
}
