//! Follows one reload, from the start of the new server to the end of one of the two.
//!
//! The leader moves the keys, and `StartedServers` stops a server that has none. This module only
//! runs the canary, decides when the new server is rejected, and tells the operator. So if a key
//! holds the reload up beyond its limit, the command ends, and the rest still happens.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mandoline::key_engine::KeyCounts;
use mandoline::slicelet::{SessionProblem, State};
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::text::counted;
use mandoline_core::model::user_error::UserError;
use mandoline_core::model::work_report::{MovedKeys, ReloadStage, describe_losses};
use mandoline_core::owner::canary::{Canary, Verdict};
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::child::output::OutputTail;
use crate::gate::Gate;
use crate::gate::state::Standing;
use crate::gate::succession::is_refusal;
use crate::gate::trial::RowTrial;
use crate::reload::news::{announce, announce_failure};
use crate::reload::socket::{Connection, ReloadReport};
use crate::started_servers::{POLL_EVERY, RunningServer, StartedServers};

/// How much longer than `--finish-within` the command waits for the next key, as a drain does.
const STALL_SLACK: Duration = Duration::from_secs(60);
/// The least time between two lines of progress.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// A reload whose new server has started.
pub(super) struct Pass<'a> {
    servers: &'a StartedServers,
    old: Vec<Arc<RunningServer>>,
    new: Arc<RunningServer>,
    /// How much longer the old servers keep their live sessions.
    session_wait: Duration,
    operator: &'a mut Connection,
    /// The gate's lost keys and cut answers before the reload.
    losses_before: (u64, u64),
    moved_before: MovedKeys,
    /// The stage under which the leader shows each line of progress. `None` after a failure, which
    /// must stay in view.
    stage: Option<ReloadStage>,
    /// The result of the canary.
    verdict: String,
    last_line: String,
    reported_at: Instant,
}

/// Why a reload has failed.
enum Failure {
    /// The new server is bad.
    Rejected(UserError),
    /// Both servers stay as they are.
    Unfinished(UserError),
}

impl<'a> Pass<'a> {
    pub(super) fn new(
        servers: &'a StartedServers,
        new: Arc<RunningServer>,
        session_wait: Option<Duration>,
        operator: &'a mut Connection,
    ) -> Self {
        let longest_wait = new.gate().setup().config.limits.finish_within;
        let losses_before = losses(&new.gate().setup().counts);
        let moved_before = new.gate().setup().counts.moved_keys();
        let reported_at = Instant::now();
        let mut old = servers.all();
        old.retain(|server| !Arc::ptr_eq(server, &new));
        Self {
            servers,
            old,
            new,
            session_wait: session_wait.unwrap_or(longest_wait).min(longest_wait),
            operator,
            losses_before,
            moved_before,
            stage: Some(ReloadStage::Starting),
            verdict: "there was no canary".to_owned(),
            last_line: String::new(),
            reported_at,
        }
    }

    /// Returns the last words to the operator.
    pub(super) async fn run(mut self, output: &OutputTail) -> Result<String, String> {
        let began = Instant::now();
        self.report(format!("started the new server at {}", self.new.gate().server())).await;
        let failure = match self.pass_keys().await {
            Ok(()) => {
                self.report_moved_keys().await;
                self.report_live_sessions().await;
                let took = self.judge(began.elapsed());
                let took = took.map_err(|it| self.fail(ReloadStage::Failed, &it, None))?;
                announce(self.servers, ReloadStage::Done, format!("{took}; {}", self.verdict));
                return Ok(took);
            }
            Err(Failure::Unfinished(failure)) => {
                return Err(self.fail(ReloadStage::Stuck, &failure, None));
            }
            Err(Failure::Rejected(failure)) => failure,
        };
        self.fail(ReloadStage::Failed, &failure, Some("the keys pass back to the old server"));
        let outcome = self.go_back().await;
        let failure = self.fail(ReloadStage::Failed, &failure, Some(&outcome));
        Err(format!("{}{failure}\n{outcome}", quote(output)))
    }

    /// Tells the leader of a failure, and returns its text for the operator.
    fn fail(&mut self, stage: ReloadStage, failure: &UserError, outcome: Option<&str>) -> String {
        self.stage = None;
        announce_failure(self.servers, stage, failure, outcome);
        failure.to_string()
    }

    async fn report_moved_keys(&mut self) {
        let moved = self.new.gate().setup().counts.moved_keys().since(self.moved_before);
        if moved.are_all_empty() {
            warn!(
                keys = moved.empty,
                "Old server had no state for any key; if it should have, make it keep each key's state under the value of the header mandoline-gate-key"
            );
        }
        if let Some(line) = moved.describe() {
            self.report(line).await;
        }
    }

    async fn report_live_sessions(&mut self) {
        let count: usize = self.old.iter().map(|server| server.gate().live_sessions()).sum();
        if count > 0 {
            let sessions = counted(count as u64, "live session");
            let limit = HumanDuration(self.session_wait);
            self.report(format!(
                "new sessions reach the new server. The old one runs on for {sessions}, for {limit} at most"
            ))
            .await;
        }
    }

    /// Judges a reload whose new server has taken over.
    fn judge(&self, took: Duration) -> Result<String, UserError> {
        let crashed = self.old.iter().find(|server| server.agent.server_end.is_crash());
        let what = match (crashed, self.losses()) {
            (None, None) => return Ok(format!("reloaded in {:.1} s", took.as_secs_f64())),
            (None, Some(losses)) => format!("the reload has {losses}"),
            (Some(_), None) => "the old server has crashed".to_owned(),
            (Some(_), Some(losses)) => format!("the old server has crashed, and {losses}"),
        };
        Err(UserError::new(format!("the new server serves, but {what}"))
            .try_this("read the gate's log"))
    }

    async fn pass_keys(&mut self) -> Result<(), Failure> {
        while !self.new.gate().takes_keys() {
            self.check_new_server().await?;
            let line = self.missing_leader();
            self.report_at_times(line.unwrap_or_else(|| "waiting until it is healthy".to_owned()))
                .await;
            sleep(POLL_EVERY).await;
        }
        self.try_new_server().await?;
        self.new.gate().end_trial();
        self.stage = Some(ReloadStage::Passing);
        self.old.iter().for_each(|server| server.gate().limit_session_wait(self.session_wait));
        self.report("the new server is healthy, and takes over the keys".to_owned()).await;
        let mut stall = StallWatch::new(self.stall_limit());
        loop {
            self.check_new_server().await?;
            let mut old = self.old.clone();
            old.retain(|server| !server.gone.is_cancelled());
            // Live sessions may keep an old server for an hour, and that must not block the next
            // release, or the reload of the next gate.
            let has_new_sessions = self.new.gate().key_space() > 0;
            if old.iter().all(|server| has_new_sessions && server.gate().live_sessions() > 0) {
                return Ok(());
            }
            if let Some(rest) = self.follow("old", &old, &mut stall).await {
                let failure = UserError::new("the reload is not complete").because(rest);
                return Err(Failure::Unfinished(failure.try_this(
                    "both servers run on, and no key is lost. The old one stops once its last key has passed",
                )));
            }
        }
    }

    /// Passes a few keys, and judges their responses. An idle service is not delayed.
    async fn try_new_server(&mut self) -> Result<(), Failure> {
        let new = self.new.gate().clone();
        let clock = new.setup().clock;
        let old = self.old.iter().rfind(|server| server.is_in_service());
        let Some(old) = old.filter(|_| new.is_on_trial()).map(|it| it.gate().clone()) else {
            return Ok(());
        };
        self.stage = Some(ReloadStage::Canary);
        self.try_saved_rows(&old).await?;
        let Some(canary) = Canary::begin(clock.now(), &old.responses()) else { return Ok(()) };
        let (mut canary, keys) = match new.policy().keeps_sessions() {
            true => (canary.with_only_new_keys(), "new sessions"),
            false => (canary, "a few keys"),
        };
        self.report(format!("trying the new server with {keys}, for up to 25 s")).await;

        let verdict = loop {
            self.check_new_server().await?;
            if let Some(verdict) = canary.judge(clock.now(), &old.responses(), &new.responses()) {
                break verdict;
            }
            new.set_canary_keys(canary.keys());
            sleep(POLL_EVERY).await;
        };
        let Verdict { is_worse, responses, failures, expected_failures, hanging, .. } = verdict;
        if hanging > 0 {
            new.abort_hanging_requests();
            let requests = counted(hanging.into(), "request");
            let failure = UserError::new("the new server does not respond")
                .because(format!(
                    "{requests} got no response within 10 s, where the old one responds at once"
                ))
                .try_this("fix the new version. If it is meant to be so slow, give --no-canary");
            return Err(Failure::Rejected(failure));
        }
        let result = format!("{failures} of its {responses} responses have failed");
        if is_worse {
            let failure = UserError::new("the new server fails more often than the old one")
                .because(format!(
                    "{result}, where the old one would fail about {expected_failures}"
                ))
                .try_this("fix the new version. If these failures are intended, give --no-canary");
            return Err(Failure::Rejected(failure));
        }
        let news = match responses {
            _ if !verdict.has_had_requests => {
                "no request has reached the new server, so it goes on untested".to_owned()
            }
            0 => "the new server has passed the canary: its requests are still waiting, as they do at the old one".to_owned(),
            _ => format!("the new server has passed the canary: {result}"),
        };
        self.verdict.clone_from(&news);
        self.report(news).await;
        Ok(())
    }

    /// Rejects a new server that cannot read most of the saved rows, before it gets any key.
    async fn try_saved_rows(&mut self, old: &Gate) -> Result<(), Failure> {
        let RowTrial { read, unread, why } = self.new.gate().try_saved_rows(old).await;
        self.check_new_server().await?;
        let rows = counted((read + unread).into(), "saved row");
        if unread > read {
            let failure = UserError::new("the new server cannot read the saved state")
                .because(format!("it has failed on {unread} of {rows}: {why}"))
                .try_this("let the new version read the state of the old one. If that state is to be given up, give --no-canary");
            return Err(Failure::Rejected(failure));
        }
        if read > 0 {
            self.report(format!("the new server has read {read} of {rows}")).await;
        }
        Ok(())
    }

    /// Lets the keys of a rejected server pass back, and describes how that has ended.
    async fn go_back(&mut self) -> String {
        let mut stall = StallWatch::new(self.stall_limit());
        loop {
            if self.servers.stopping.is_cancelled() {
                return "the gate is stopping".to_owned();
            } else if self.old.iter().all(|server| !server.is_in_service()) {
                return "the old server has ended, so there is no way back".to_owned();
            } else if self.new.gone.is_cancelled() {
                break;
            } else if self.new.gate().standing() == Standing::Current {
                self.new.gate().set_standing(Standing::Rejected);
            }
            if let Some(rest) = self.follow("new", &[Arc::clone(&self.new)], &mut stall).await {
                return format!(
                    "both servers run on, because {rest}. A reload takes over from both"
                );
            }
        }
        match self.losses() {
            Some(losses) => format!("the old server serves on, but the reload has {losses}"),
            None => "the old server serves on, and nothing is lost".to_owned(),
        }
    }

    async fn check_new_server(&self) -> Result<(), Failure> {
        let RunningServer { agent, stop, gone, failure, .. } = &*self.new;
        let gate = self.new.gate();
        if self.servers.stopping.is_cancelled() {
            let failure = UserError::new("the gate was told to stop during the reload");
            return Err(Failure::Unfinished(failure.because("both servers drain, as in any stop")));
        }
        let failure = if stop.is_cancelled() || gate.has_server_ended() {
            gone.cancelled().await;
            let status = agent.server_end.status().map(|it| it.to_string()).unwrap_or_default();
            let ended = || UserError::new("the new server has ended").because(status);
            failure.get().cloned().unwrap_or_else(ended)
        } else if let Some(why) = gate.refusal() {
            UserError::new("the new server rejects a key's state").because(why)
        } else if gate.has_become_unhealthy() {
            UserError::new("the new server has become unhealthy").try_this("read the gate's log")
        } else {
            match gate.session() {
                Some(State::Alone { why: SessionProblem::NameTaken(_), .. }) => {
                    UserError::new("the leader gives the task no second session")
                        .try_this("run `mandoline task list` to see which task has its name")
                }
                Some(State::Alone { why, .. }) if is_refusal(&why) => {
                    UserError::new("the leader refuses the new server").because(why)
                }
                _ => return Ok(()),
            }
        };
        Err(Failure::Rejected(failure))
    }

    /// Reports what some servers still have, and pauses. Returns that text once no key has left
    /// them for too long.
    async fn follow(
        &mut self,
        which: &str,
        givers: &[Arc<RunningServer>],
        stall: &mut StallWatch,
    ) -> Option<String> {
        let space: u128 = givers.iter().map(|server| server.gate().key_space()).sum();
        let line = if let Some(line) = self.missing_leader() {
            stall.restart();
            line
        } else if space == 0 {
            format!("waiting for the {which} server to finish its requests and exit")
        } else {
            match givers.iter().find_map(|server| server.gate().waits_for()) {
                Some(work) => format!("the {which} server still has {work}"),
                None => format!("the {which} server still has keys"),
            }
        };
        self.report_at_times(line.clone()).await;
        sleep(POLL_EVERY).await;
        stall.is_over(space).then_some(line)
    }

    fn missing_leader(&self) -> Option<String> {
        let Some(State::Alone { why, .. }) = self.new.gate().session() else { return None };
        Some(format!("waiting for a leader: {why}"))
    }

    fn stall_limit(&self) -> Duration {
        self.new.gate().setup().config.limits.finish_within + STALL_SLACK
    }

    fn losses(&self) -> Option<String> {
        let (keys, answers) = losses(&self.new.gate().setup().counts);
        let new = (keys - self.losses_before.0, answers - self.losses_before.1);
        (new != (0, 0)).then(|| describe_losses(new.0, new.1))
    }

    async fn report_at_times(&mut self, line: String) {
        if line != self.last_line && self.reported_at.elapsed() >= REPORT_EVERY {
            self.report(line).await;
        }
    }

    async fn report(&mut self, text: String) {
        self.last_line.clone_from(&text);
        self.reported_at = Instant::now();
        match self.stage {
            Some(stage @ ReloadStage::Passing) => {
                announce(self.servers, stage, format!("{text}; {}", self.verdict));
            }
            Some(stage) => announce(self.servers, stage, text.clone()),
            None => {}
        }
        // The reload goes on without its operator.
        self.operator.send(&ReloadReport { text, exit_code: None }).await.ok();
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        self.new.gate().end_reload();
    }
}

/// Notices that a server's share of the keys has stopped shrinking.
struct StallWatch {
    limit: Duration,
    least_space: u128,
    since: Instant,
}

impl StallWatch {
    fn new(limit: Duration) -> Self {
        Self { limit, least_space: u128::MAX, since: Instant::now() }
    }

    fn restart(&mut self) {
        self.since = Instant::now();
    }

    fn is_over(&mut self, space: u128) -> bool {
        if space < self.least_space {
            self.least_space = space;
            self.restart();
        }
        self.since.elapsed() >= self.limit
    }
}

fn losses(counts: &KeyCounts) -> (u64, u64) {
    (counts.lost_keys.load(Ordering::Relaxed), counts.cut_responses.load(Ordering::Relaxed))
}

/// Formats a server's last lines, to stand before an error.
pub(super) fn quote(output: &OutputTail) -> String {
    match output.last_lines() {
        lines if lines.is_empty() => "the new server has printed nothing\n".to_owned(),
        lines => format!("the last lines of the new server:\n  | {}\n", lines.join("\n  | ")),
    }
}
