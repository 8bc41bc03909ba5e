//! Registers one server as a task while it is healthy.
//!
//! The agent reports each health check, and the leader decides whether other tasks take the slices
//! of an unhealthy server (`mandoline_core::leader::health`). The task leaves only when it has none
//! left, so a server never has to forget a key that no other task has had.

mod drain;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mandoline::slicelet::{Health, Slicelet, State};
use mandoline_cli_support::server_defaults::GRACE;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_plumbing::log_throttle::LogThrottle;
use mandoline_upstream::health_check::{CheckFailure, HealthCheckSchedule, HealthTracker};
use mandoline_upstream::transport::Endpoint;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::child::port::{PortWatch, WrongPort};
use crate::context::{AgentContext, LastCheck, ServingTask, StartedServer};
use crate::gate::Gate;
use crate::gate::contract::Unfit;
use crate::gate::hook::HOST_ADVICE;
use crate::gate::state::Standing;
use crate::gate::succession::is_relieved;
use crate::registrar::drain::{DrainCause, drain_task};
use crate::server_entry::ServerEntry;

/// The silence after which `/livez` fails. A restart loses the server's memory, so it comes last.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// A server that the agent has started may stay silent for this long without a warning.
const USUAL_START: Duration = Duration::from_secs(5);

/// Keeps a server registered while it is healthy, until `stop` is cancelled. Then it drains the
/// server.
pub(crate) async fn keep_registered(
    agent: Arc<AgentContext>,
    entry: ServerEntry,
    stop: CancellationToken,
) -> Result<(), UserError> {
    let mut registrar = Registrar::new(agent, entry);
    let mut tick = interval(registrar.agent.health.every);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let next_check = async {
            tick.tick().await;
            let began = Instant::now();
            registrar.check(began).await.map(|outcome| (began, outcome))
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            result = next_check => {
                let (began, outcome) = result?;
                registrar.handle_check(began, outcome).await?;
            }
        }
    }
    registrar.leave().await;
    Ok(())
}

struct Registrar {
    agent: Arc<AgentContext>,
    entry: ServerEntry,
    server: Endpoint,
    health: HealthTracker,
    /// Represents the server to the assigners while it is registered.
    slicelet: Option<Arc<Slicelet>>,
    failure_log: LogThrottle,
    unhealthy_log: LogThrottle,
    /// The reasons that were logged in this interval of `failure_log`. A reason of the start is
    /// marked, so that it can come again as a warning.
    logged_failures: BTreeSet<(String, bool)>,
    /// The last logged state of the session, so that the agent logs only changes.
    last_session: Option<Result<(), String>>,
    began: Instant,
    was_healthy: bool,
    /// Only for the server of `-- COMMAND`, until it first answers.
    port_watch: Option<PortWatch>,
    /// When a check last got a response, even a bad one.
    last_response: Option<Instant>,
}

impl Registrar {
    fn new(agent: Arc<AgentContext>, entry: ServerEntry) -> Self {
        let server = agent.server_of(&entry);
        let watch = |it: &StartedServer| PortWatch::new(it.tree, &server, it.has_chosen_port);
        Self {
            health: HealthTracker::new(agent.health.thresholds),
            slicelet: None,
            failure_log: LogThrottle::default(),
            unhealthy_log: LogThrottle::default(),
            logged_failures: BTreeSet::new(),
            last_session: None,
            began: Instant::now(),
            was_healthy: false,
            port_watch: agent.started.get().map(watch),
            last_response: None,
            agent,
            entry,
            server,
        }
    }

    /// Checks the server's health. Before it gets keys, its hook has to work, too. The outer error
    /// ends the agent.
    async fn check(&mut self, began: Instant) -> Result<Result<(), String>, UserError> {
        let HealthCheckSchedule { check, timeout, .. } = &self.agent.health;
        let timeout = *timeout;
        let outcome = check.probe(&self.server, timeout).await;
        self.note_response(!matches!(outcome, Err(CheckFailure::Unanswered(_))));
        Ok(match outcome {
            Ok(()) => match &self.agent.gate {
                Some(gate) if self.slicelet.is_none() => self.try_hook(gate).await?,
                _ => Ok(()),
            },
            Err(CheckFailure::Unhealthy(why)) => Err(why),
            Err(CheckFailure::BadRequest(why)) => Err(format!("{why}: {HOST_ADVICE}")),
            Err(why) if began.elapsed() >= timeout => {
                Err(format!("{why}; if the server is only slow, raise --within"))
            }
            Err(why) => Err(self.wrong_port().await?.unwrap_or_else(|| why.to_string())),
        })
    }

    /// Tries the hook. One that hangs must not outlast `--healthy-within`. The outer error ends the
    /// agent.
    async fn try_hook(&self, gate: &Gate) -> Result<Result<(), String>, UserError> {
        // Later, a server that replaces its worker gracefully has two for a while.
        let tree = self.agent.started.get().filter(|_| !self.was_healthy).map(|it| it.tree);
        let assigners = self.agent.client();
        let tried = Box::pin(gate.try_hook(tree, &assigners));
        let result = match self.agent.healthy_within.filter(|_| !self.was_healthy) {
            Some(limit) => {
                let left = limit.saturating_sub(self.began.elapsed());
                let silence = || "it accepts connections, but does not respond".to_owned();
                let tried = timeout(left.max(self.agent.health.timeout), tried).await;
                tried.unwrap_or_else(|_| Err(silence().into()))
            }
            None => tried.await,
        };
        match result {
            Ok(()) => Ok(Ok(())),
            Err(Unfit::NotYet(why)) => Ok(Err(why)),
            Err(Unfit::Refused(error)) => Err(error),
        }
    }

    /// Decides `/livez`. A server that has never answered is starting, which may take any time.
    fn note_response(&mut self, has_responded: bool) {
        if has_responded {
            self.last_response = Some(Instant::now());
            self.port_watch = None;
        }
        let last = self.last_response.max(self.agent.gate.as_ref().and_then(Gate::last_response));
        let is_silent = last.is_some_and(|last| last.elapsed() >= SILENCE_MAX);
        self.agent
            .is_silent
            .store(is_silent && self.agent.started.get().is_some(), Ordering::Relaxed);
    }

    /// Describes a server that listens only at other ports. Fails if it is of no use to wait,
    /// unless `--healthy-within` says how long to wait.
    async fn wrong_port(&mut self) -> Result<Option<String>, UserError> {
        let Some(watch) = &mut self.port_watch else { return Ok(None) };
        match watch.scan().await {
            Some(WrongPort { error, is_final: true }) if self.agent.healthy_within.is_none() => {
                Err(error)
            }
            wrong => Ok(wrong.map(|it| it.error.line())),
        }
    }

    async fn handle_check(
        &mut self,
        began: Instant,
        outcome: Result<(), String>,
    ) -> Result<(), UserError> {
        let task = self.entry.name.clone();
        let address = self.server.clone();
        let is_healthy = self.health.record(outcome.is_ok()) && !self.is_rejected();
        if let Some(gate) = &self.agent.gate {
            gate.note_check(began, outcome.is_ok(), !is_healthy);
        }
        if let Err(why) = &outcome {
            self.log_failure(why);
        }

        let has_recovered = self.was_healthy;
        self.was_healthy |= is_healthy;
        let last_check = if outcome.is_ok() { LastCheck::Passed } else { LastCheck::Failed };
        self.agent.serving().entry(task.clone()).and_modify(|task| task.check = last_check);
        if is_healthy && self.slicelet.is_none() {
            if let Some(gate) = &self.agent.gate {
                gate.check_exposure()?;
            }
            let new_slicelet = self.slicelet.insert(self.agent.start(&self.entry, has_recovered)?);
            let slicelet = Arc::downgrade(new_slicelet);
            self.agent.serving().insert(task.clone(), ServingTask { check: last_check, slicelet });
            info!(%task, %address, "Server is healthy; registering it");
        }

        let health = match (is_healthy, last_check) {
            (true, LastCheck::Passed) => Health::Passing,
            (false, LastCheck::Failed) => Health::Unhealthy,
            _ => Health::Doubtful,
        };
        self.report_health(health, began).await;
        self.check_startup_deadline(&outcome)?;
        self.check_session()
    }

    /// Logs a new reason at once, and the same one at a limited rate: a check may flap.
    fn log_failure(&mut self, why: &str) {
        let task = &self.entry.name;
        if self.failure_log.is_due(Instant::now()) {
            self.logged_failures.clear();
        }
        let is_starting = self.port_watch.is_some() && self.began.elapsed() < USUAL_START;
        if self.logged_failures.insert((why.to_owned(), is_starting)) {
            match self.slicelet {
                None if is_starting => {
                    info!(%task, why, "Health check failed; the server is starting");
                }
                Some(_) => warn!(%task, why, "Health check failed; the task may lose its slices"),
                None => warn!(%task, why, "Health check failed; the task gets no slices yet"),
            }
        }
    }

    /// Reports a check of a registered server. An unhealthy one leaves once its slices have moved.
    async fn report_health(&mut self, health: Health, began: Instant) {
        let Some(slicelet) = &self.slicelet else { return };
        if self.is_rejected() {
            // The server is stopped once its keys have passed back.
            return slicelet.report_health(Health::Unhealthy, began);
        }
        if let Some(gate) = &self.agent.gate {
            gate.judge_live_keys(health, self.last_response);
        }
        slicelet.report_health(health, began);
        if health != Health::Unhealthy {
            return;
        }
        let task = &self.entry.name;
        if is_relieved(slicelet) {
            self.drain(DrainCause::Unhealthy).await;
        } else if self.unhealthy_log.is_due(Instant::now()) {
            warn!(%task, "Task stays registered until a healthy task has taken its slices");
        }
    }

    fn is_rejected(&self) -> bool {
        self.agent.gate.as_ref().is_some_and(|gate| gate.standing() == Standing::Rejected)
    }

    fn check_startup_deadline(&self, outcome: &Result<(), String>) -> Result<(), UserError> {
        if let Err(why) = outcome
            && let Some(limit) = self.agent.healthy_within
            && !self.was_healthy
            && self.began.elapsed() >= limit
        {
            let task = &self.entry.name;
            let limit = HumanDuration(limit);
            return Err(UserError::new(format!("task {task} was not healthy within {limit}"))
                .because(why)
                .try_this(format!(
                    "check the server and its health check (--health {}), or allow more time with --healthy-within",
                    self.agent.health.check
                )));
        }
        Ok(())
    }

    /// Logs a change of the registration once. If the job has come to need a gate, it fails, and
    /// the agent ends.
    fn check_session(&mut self) -> Result<(), UserError> {
        let Some(slicelet) = &self.slicelet else {
            self.last_session = None;
            return Ok(());
        };
        if self.agent.gate.is_none() && slicelet.assignment().is_exclusive() {
            return Err(exclusive_job_error(&self.agent.job));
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

    /// Ends the registration for good: drains the task, or reports the crash of its server.
    async fn leave(&mut self) {
        // A restart would only cut the stop short.
        self.agent.is_silent.store(false, Ordering::Relaxed);
        if let Some(gate) = &self.agent.gate {
            gate.begin_stop();
            if self.agent.server_end.ended.is_cancelled() {
                gate.note_server_end();
            } else if self.slicelet.is_none() {
                // In an affinity job, answers go on after an unhealthy server has left.
                gate.release_rest(Instant::now() + self.agent.info.grace.min(GRACE.0)).await;
            }
        }
        if self.agent.server_end.is_crash() {
            self.report_crash().await;
        } else {
            self.drain(DrainCause::Stopped).await;
        }
    }

    async fn report_crash(&mut self) {
        let Some(slicelet) = self.slicelet.take() else { return };
        let task = &self.entry.name;
        warn!(%task, "Task is leaving, and reports the crash of its server");
        if let Some(gate) = &self.agent.gate {
            gate.unregister();
        }
        slicelet.report_crash().await;
    }

    async fn drain(&mut self, cause: DrainCause) {
        let Some(slicelet) = self.slicelet.take() else { return };
        drain_task(&self.agent, &self.entry.name, &slicelet, cause).await;
        self.last_session = None;
    }
}

/// How long a task may be without an assigner before the agent says so. Most starts and elections
/// are over by then.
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
    UserError::new(format!("job {job} is exclusive: an agent cannot register a server for it without a gate"))
        .because(
            "such a server keeps serving a key after it has lost the key, so the key could have two owners",
        )
        .try_this(
            "let requests pass the agent (--gate ADDRESS --key KEY -- COMMAND), link the library into the server, or use a job with `consistency: affinity`, which allows two owners for a moment",
        )
}

#[cfg(test)]
mod tests {
    use mandoline::slicelet::SessionProblem;
    use tokio::time::sleep;

    use super::*;
    use crate::child::tree::ProcessTree;

    #[tokio::test(start_paused = true)]
    async fn only_a_server_that_has_answered_and_then_is_silent_for_a_minute_is_not_alive() {
        let agent = Arc::new(crate::args::tests::context("--job kv --for a:1"));
        let own = rustix::process::getpid();
        let tree = ProcessTree { reaper: own, main: own };
        agent.started.get_or_init(|| StartedServer { tree, has_chosen_port: false });
        let mut registrar = Registrar::new(Arc::clone(&agent), "a=a:1".parse().unwrap());
        for (after, has_responded, is_silent) in [
            (600, false, false),
            (1, true, false),
            (59, false, false),
            (1, false, true),
            (1, true, false),
        ] {
            sleep(Duration::from_secs(after)).await;
            registrar.note_response(has_responded);
            assert_eq!(agent.is_silent.load(Ordering::Relaxed), is_silent, "after {after} s");
        }
    }

    #[test]
    fn a_task_that_has_just_started_is_not_reported_as_a_problem() {
        let since = Instant::now();
        let state = State::Alone { since, why: SessionProblem::Starting };
        assert_eq!(session_status(&state, since + WARN_AFTER / 2), None);
        let status = session_status(&state, since + WARN_AFTER).unwrap();
        assert_eq!(status.unwrap_err(), "no assigner has answered yet");
    }
}
