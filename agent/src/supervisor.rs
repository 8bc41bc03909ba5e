//! The life of a server of `-- COMMAND`: the task leaves first, and then the server stops.

use std::pin::pin;
use std::process::{ExitCode, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::user_error::UserError;
use mandoline_upstream::dial::open_socket;
use mandoline_upstream::transport::Endpoint;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::child::Child;
use crate::context::AgentContext;
use crate::signals::AgentSignal;

/// The owner of the running server.
pub(crate) struct Supervisor {
    pub(crate) agent: Arc<AgentContext>,
    pub(crate) child: Child,
    pub(crate) server: Endpoint,
    pub(crate) signals: mpsc::Receiver<AgentSignal>,
    /// Makes the task leave. The end of the server does that, too.
    pub(crate) stop: CancellationToken,
    pub(crate) stop_within: Duration,
}

impl Supervisor {
    /// Runs until the server has no process left, and returns its exit code. `registration` ends
    /// when the task has left, and `last_requests` follows it.
    ///
    /// The second signal cuts the drain short. If the server has ended, the first one does not: it
    /// may have gone to the whole control group and ended the server too.
    pub(crate) async fn run(
        mut self,
        registration: impl Future<Output = Result<(), UserError>>,
        last_requests: impl Future<Output = ()>,
    ) -> Result<ExitCode, UserError> {
        let mut registration = pin!(registration);
        let mut last_requests = pin!(last_requests);
        let mut has_stop_signal = false;
        let mut drained_at = None;
        let mut outcome = Ok(());
        let finish_time = loop {
            let has_ended = self.agent.server_end.status().is_some();
            tokio::select! {
                result = &mut registration, if drained_at.is_none() => {
                    outcome = outcome.and(result);
                    // A gate outlasts its server. Its own end would break the retries of callers.
                    if outcome.is_err() || (has_ended && self.agent.gate.is_none()) {
                        break Duration::ZERO;
                    }
                    drained_at = Some(Instant::now());
                }
                () = &mut last_requests, if drained_at.is_some() => {
                    break match drained_at.zip(self.agent.finish_answers) {
                        Some((at, within)) if !has_ended => within.saturating_sub(at.elapsed()),
                        _ => Duration::ZERO,
                    };
                }
                status = self.child.ended(), if !has_ended => {
                    outcome = self.handle_end(status).await;
                }
                Some(signal) = self.signals.recv() => match signal {
                    AgentSignal::Forward(signal) => self.child.signal(signal),
                    AgentSignal::TerminalClosed => self.stop.cancel(),
                    AgentSignal::Stop if has_stop_signal => {
                        info!("Second signal; skipping the drain");
                        break Duration::ZERO;
                    }
                    AgentSignal::Stop => {
                        has_stop_signal = true;
                        self.stop.cancel();
                        if has_ended {
                            info!("Waiting for the drain; send the signal again to skip it");
                        }
                    }
                }
            }
        };
        let code = self.stop_server(finish_time).await;
        outcome.map(|()| code)
    }

    /// Handles the end of the command's own process. Fails if the server has gone on without it.
    async fn handle_end(&mut self, status: ExitStatus) -> Result<(), UserError> {
        info!(%status, "Server has ended");
        let may_have_detached = status.success() && !self.stop.is_cancelled();
        let has_served = !self.agent.serving().is_empty();
        let has_detached = may_have_detached
            && self.child.has_survivors().await
            && (!has_served || open_socket(&self.server).await.is_ok());
        match &self.agent.gate {
            Some(gate) => {
                // Other tasks get the keys next, so no survivor may write their state any more.
                self.child.tree.kill();
                gate.return_spares().await;
            }
            None => self.child.terminate_roots(),
        }
        self.agent.server_end.record(status);
        if !has_detached {
            return Ok(());
        }
        Err(UserError::new(format!("{} went into the background", self.child.program))
            .because(
                "the agent could not notice when the server exits, so it has stopped the server",
            )
            .try_this("keep the command after `--` in the foreground: leave out --daemon, -d or &"))
    }

    async fn stop_server(self, finish_time: Duration) -> ExitCode {
        let Self { child, mut signals, stop_within, .. } = self;
        let responses_done = async {
            let second_signal =
                async { while signals.recv().await.is_some_and(|it| it != AgentSignal::Stop) {} };
            tokio::select! {
                () = sleep(finish_time) => {}
                () = second_signal => {}
            }
        };
        child.stop(stop_within, responses_done).await
    }
}
