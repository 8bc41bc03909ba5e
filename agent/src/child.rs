//! The server as a child process of the agent. The agent forwards signals to the child, and stops
//! it after its slices have moved away.
//!
//! The child has its own process group. So Ctrl-C reaches only the agent, and the drain comes
//! first. The agent reaps only the child itself. If the agent is the first process of a container
//! and the server leaves grandchildren behind, give the container an init.
//!
//! A server behind a gate must not outlive the agent's lease. Linux can kill a process when its
//! parent ends, but the process has to ask for that itself. So this program starts a second time,
//! asks, and then becomes the server.

use std::ffi::OsString;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{ExitCode, ExitStatus};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Args;
use mandoline_core::task::Address;
use mandoline_core::user_error::UserError;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::hangup::{Hangup, Hangups};

/// The running server.
#[derive(Debug)]
pub(crate) struct Child {
    process: tokio::process::Child,
    program: String,
}

impl Child {
    /// Starts the server.
    pub(crate) fn spawn(command: &[OsString]) -> Result<Self, UserError> {
        let (program, args) = command.split_first().expect("a command has a word");
        Self::start(Command::new(program).args(args), program)
    }

    /// Starts a server that ends with this process. With `listen` it gets its address in `HOST` and
    /// `PORT`. Call this on the main thread, because Linux watches the thread.
    pub(crate) fn spawn_tied(
        command: &[OsString],
        listen: Option<&Address>,
    ) -> Result<Self, UserError> {
        let own = std::env::current_exe()
            .map_err(|error| UserError::new("cannot find this program's file").because(error))?;
        let mut tied = Command::new(own);
        tied.args([TIED_COMMAND, &std::process::id().to_string(), "--"]).args(command);
        if let Some((host, port)) = listen.and_then(|address| address.as_str().rsplit_once(':')) {
            tied.env("HOST", host).env("PORT", port);
        }
        Self::start(&mut tied, &command[0])
    }

    fn start(command: &mut Command, program: &OsString) -> Result<Self, UserError> {
        // The token gives control over the cluster, and the server does not need it.
        command.process_group(0).kill_on_drop(true).env_remove("MANDOLINE_TOKEN");
        let process = command.spawn().map_err(|error| cannot_start(program, &error))?;
        Ok(Self { process, program: program.to_string_lossy().into_owned() })
    }

    /// Waits until the server has ended.
    pub(crate) async fn ended(&mut self) -> Result<ExitStatus, UserError> {
        self.process.wait().await.map_err(|error| {
            UserError::new(format!("cannot wait for {} to end", self.program)).because(error)
        })
    }

    /// Forwards a signal. If the server has already ended, this does nothing.
    pub(crate) fn signal(&self, signal: Signal) {
        let pid = self.process.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        if let Some(pid) = pid {
            kill_process(pid, signal).ok();
        }
    }

    /// Stops the server, unless it has `ended` by itself, and returns the agent's exit code. Sends
    /// SIGTERM, and kills the server if it has not ended in time. An end by SIGTERM counts as
    /// success then.
    pub(crate) async fn stop(
        mut self,
        ended: Option<ExitStatus>,
        within: Duration,
    ) -> Result<ExitCode, UserError> {
        if let Some(status) = ended {
            return Ok(exit_code(status));
        }
        self.signal(Signal::TERM);
        let status = match tokio::time::timeout(within, self.ended()).await {
            Ok(status) => status?,
            Err(_) => {
                let program = &self.program;
                warn!(program, ?within, "Server did not stop within --stop-within; killing it");
                self.signal(Signal::KILL);
                self.ended().await?
            }
        };
        let by_us = status.signal() == Some(Signal::TERM.as_raw());
        Ok(if by_us { ExitCode::SUCCESS } else { exit_code(status) })
    }
}

/// Whether the server has ended by itself, and how. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerEnd {
    /// Cancelled when the server has ended.
    pub(crate) ended: CancellationToken,
    status: Arc<OnceLock<ExitStatus>>,
}

impl ServerEnd {
    pub(crate) fn record(&self, status: ExitStatus) {
        self.status.get_or_init(|| status);
        self.ended.cancel();
    }

    pub(crate) fn status(&self) -> Option<ExitStatus> {
        self.status.get().copied()
    }

    /// Returns true if the server has ended with an error. SIGTERM and SIGINT are none: a deploy
    /// may send them to the whole control group, and must not look like a key that crashes servers.
    pub(crate) fn is_crash(&self) -> bool {
        // Shells and the JVM turn a signal into an exit code.
        let is_by = |status: ExitStatus, signal: Signal| {
            status.signal() == Some(signal.as_raw()) || status.code() == Some(128 + signal.as_raw())
        };
        self.status()
            .is_some_and(|it| !it.success() && !is_by(it, Signal::TERM) && !is_by(it, Signal::INT))
    }
}

/// The name of the hidden subcommand for [`TiedArgs`].
pub const TIED_COMMAND: &str = "tied-to";

/// Runs a command that is killed when its parent ends
#[derive(Debug, Args)]
pub struct TiedArgs {
    /// The process id of the parent
    parent: u32,
    /// The command
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl TiedArgs {
    /// Becomes the command. Returns only if that fails.
    pub fn exec(self) -> UserError {
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
            return UserError::new("cannot tie the server to its agent").because(error);
        }
        if std::os::unix::process::parent_id() != self.parent {
            return UserError::new("the agent has ended before its server began");
        }
        let (program, args) = self.command.split_first().expect("clap requires a command");
        cannot_start(program, &std::process::Command::new(program).args(args).exec())
    }
}

fn cannot_start(program: &OsString, error: &std::io::Error) -> UserError {
    UserError::new(format!("cannot start {}", program.display()))
        .because(error)
        .try_this("check the command after `--`")
}

/// Returns the agent's exit code after the server has ended by itself: the server's own, or 128
/// plus the signal, as in a shell.
fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
}

/// A signal to the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgentSignal {
    /// SIGTERM or SIGINT: drain and stop.
    Stop,
    /// The terminal has closed: drain and stop. Its shell may say so more than once.
    TerminalClosed,
    /// A signal for the server, such as SIGHUP.
    Forward(Signal),
}

/// Listens for signals, for as long as the process lives.
pub(crate) fn signals() -> Result<mpsc::Receiver<AgentSignal>, UserError> {
    // More than one place for each kind of signal. If the queue is full, the system merges further
    // signals of a kind.
    let (tell, told) = mpsc::channel(8);
    let heard = [
        (SignalKind::terminate(), AgentSignal::Stop),
        (SignalKind::interrupt(), AgentSignal::Stop),
        (SignalKind::quit(), AgentSignal::Forward(Signal::QUIT)),
        (SignalKind::user_defined1(), AgentSignal::Forward(Signal::USR1)),
        (SignalKind::user_defined2(), AgentSignal::Forward(Signal::USR2)),
    ];
    for (kind, means) in heard {
        let mut listener = signal(kind)
            .map_err(|error| UserError::new("cannot listen for signals").because(error))?;
        let tell = tell.clone();
        drop(tokio::spawn(async move {
            while listener.recv().await.is_some() && tell.send(means).await.is_ok() {}
        }));
    }
    if let Some(mut hangups) = Hangups::listen()? {
        drop(tokio::spawn(async move {
            let meaning = |hangup| match hangup {
                Hangup::TerminalClosed => AgentSignal::TerminalClosed,
                Hangup::Sent => AgentSignal::Forward(Signal::HUP),
            };
            while let Some(hangup) = hangups.next().await
                && tell.send(meaning(hangup)).await.is_ok()
            {}
        }));
    }
    Ok(told)
}

/// Returns the process to stop after the drain, which is not a child of the agent. Checks that it
/// exists and that this user may signal it.
pub(crate) fn find_process(pid: u32) -> Result<Pid, UserError> {
    let cannot =
        || UserError::new(format!("--then-stop: process {pid} cannot be stopped after the drain"));
    let found = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let found = found.ok_or_else(|| cannot().because("this is not a process id"))?;
    test_kill_process(found).map_err(|error| cannot().because(error))?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_end_by_sigterm_is_a_success_only_if_the_agent_was_about_to_stop_the_server() {
        for (has_ended_before, code) in [(false, ExitCode::SUCCESS), (true, ExitCode::from(143))] {
            let mut child = Child::spawn(&["sleep".into(), "60".into()]).unwrap();
            child.signal(Signal::TERM);
            let status = child.ended().await.unwrap();
            let ended = has_ended_before.then_some(status);
            let stopped = child.stop(ended, Duration::from_secs(5)).await.unwrap();
            assert_eq!(format!("{stopped:?}"), format!("{code:?}"));
        }
    }
}
