//! The signals and other events that stop an agent.

use std::os::unix::process::parent_id;
use std::time::Duration;

use mandoline_cli_support::shutdown_signal;
use mandoline_core::user_error::UserError;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::hangup::{Hangup, Hangups};

/// More than one slot for each kind of signal. If the queue is full, the system merges further
/// signals of a kind.
pub(crate) const SIGNALS_MAX: usize = 8;
/// The gate's port is free again before a person can repeat the parent's command.
const CHECK_PARENT_EVERY: Duration = Duration::from_millis(200);

/// A signal to the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgentSignal {
    /// SIGTERM or SIGINT: drain and stop.
    Stop,
    /// The terminal has closed: drain and stop. Its shell may send the signal more than once.
    TerminalClosed,
    /// A signal for the server, such as SIGHUP.
    Forward(Signal),
}

/// Listens for signals, for as long as the process lives.
pub(crate) fn signals() -> Result<mpsc::Receiver<AgentSignal>, UserError> {
    let (sender, receiver) = mpsc::channel(SIGNALS_MAX);
    let mappings = [
        (SignalKind::terminate(), AgentSignal::Stop),
        (SignalKind::interrupt(), AgentSignal::Stop),
        (SignalKind::quit(), AgentSignal::Forward(Signal::QUIT)),
        (SignalKind::user_defined1(), AgentSignal::Forward(Signal::USR1)),
        (SignalKind::user_defined2(), AgentSignal::Forward(Signal::USR2)),
    ];
    for (kind, event) in mappings {
        let mut listener = signal(kind)
            .map_err(|error| UserError::new("cannot listen for signals").because(error))?;
        let sender = sender.clone();
        drop(tokio::spawn(async move {
            while listener.recv().await.is_some() && sender.send(event).await.is_ok() {}
        }));
    }
    if let Some(mut hangups) = Hangups::listen()? {
        drop(tokio::spawn(async move {
            let meaning = |hangup| match hangup {
                Hangup::TerminalClosed => AgentSignal::TerminalClosed,
                Hangup::Sent => AgentSignal::Forward(Signal::HUP),
            };
            while let Some(hangup) = hangups.next().await
                && sender.send(meaning(hangup)).await.is_ok()
            {}
        }));
    }
    Ok(receiver)
}

/// Returns a token that Ctrl-C, SIGTERM or SIGHUP cancels.
pub fn on_signal_or_hangup() -> Result<CancellationToken, UserError> {
    let stop = shutdown_signal::on_signal()?;
    if let Some(mut hangups) = Hangups::listen()? {
        let stop = stop.clone();
        drop(tokio::spawn(async move { hangups.next().await.inspect(|_| stop.cancel()) }));
    }
    Ok(stop)
}

/// Ends the process once its parent has ended. The reaper then kills a gate's server.
pub(crate) async fn exit_with_parent(parent: u32) {
    while parent_id() == parent {
        tokio::time::sleep(CHECK_PARENT_EVERY).await;
    }
    std::process::exit(1);
}
