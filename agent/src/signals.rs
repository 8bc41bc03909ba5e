//! The signals and other events that stop an agent.

use std::os::unix::process::parent_id;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mandoline_cli_support::shutdown_signal;
use mandoline_core::model::user_error::UserError;
use mandoline_plumbing::lock::lock;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::hangup::{Hangup, Hangups};

/// More than one slot for each kind of signal. If the queue is full, the system merges further
/// signals of a kind.
pub(crate) const SIGNALS_MAX: usize = 8;
/// The gate's port is free again before a person can repeat the parent's command.
const CHECK_PARENT_EVERY: Duration = Duration::from_millis(200);
/// How long a notice of a stop holds. The kubelet sends its signal right after it.
const NOTICE_HOLDS_FOR: Duration = Duration::from_secs(10);
/// SIGRTMIN+3 by the numbers of container runtimes, the stop signal of images with systemd.
#[cfg(target_os = "linux")]
const SYSTEMD_HALT: i32 = 37;

/// Says that the next signal means a stop, whichever it is. Clones share it.
///
/// A container runtime stops a container by its image's `STOPSIGNAL`, such as SIGQUIT for nginx and
/// PHP. The agent would pass that on, and the server would end without a drain.
#[derive(Clone, Default)]
pub(crate) struct StopNotice(Arc<Mutex<Option<Instant>>>);

impl StopNotice {
    pub(crate) fn give(&self) {
        *self.given_at() = Some(Instant::now());
    }

    /// Returns what a signal means now, given its usual meaning.
    fn meaning_of(&self, usual: Option<AgentSignal>) -> Option<AgentSignal> {
        let is_announced = self.given_at().take().is_some_and(|at| at.elapsed() < NOTICE_HOLDS_FOR);
        if is_announced { Some(AgentSignal::Stop) } else { usual }
    }

    fn given_at(&self) -> MutexGuard<'_, Option<Instant>> {
        lock(&self.0)
    }
}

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
pub(crate) fn signals(notice: &StopNotice) -> Result<mpsc::Receiver<AgentSignal>, UserError> {
    let (sender, receiver) = mpsc::channel(SIGNALS_MAX);
    let mappings = [
        (SignalKind::terminate(), Some(AgentSignal::Stop)),
        (SignalKind::interrupt(), Some(AgentSignal::Stop)),
        (SignalKind::quit(), Some(AgentSignal::Forward(Signal::QUIT))),
        (SignalKind::user_defined1(), Some(AgentSignal::Forward(Signal::USR1))),
        (SignalKind::user_defined2(), Some(AgentSignal::Forward(Signal::USR2))),
        // These mean nothing, except as the stop signal of an image, such as Apache's.
        (SignalKind::window_change(), None),
        #[cfg(target_os = "linux")]
        (SignalKind::from_raw(SYSTEMD_HALT), None),
    ];
    for (kind, usual) in mappings {
        let mut listener = signal(kind)
            .map_err(|error| UserError::new("cannot listen for signals").because(error))?;
        let sender = sender.clone();
        let notice = notice.clone();
        drop(tokio::spawn(async move {
            while listener.recv().await.is_some() && pass_on(&sender, &notice, usual).await {}
        }));
    }
    if let Some(mut hangups) = Hangups::listen()? {
        let notice = notice.clone();
        drop(tokio::spawn(async move {
            let meaning = |hangup| match hangup {
                Hangup::TerminalClosed => AgentSignal::TerminalClosed,
                Hangup::Sent => AgentSignal::Forward(Signal::HUP),
            };
            while let Some(hangup) = hangups.next().await
                && pass_on(&sender, &notice, Some(meaning(hangup))).await
            {}
        }));
    }
    Ok(receiver)
}

/// Queues a signal, if it means anything. Returns false if nobody reads the queue any more.
async fn pass_on(
    queue: &mpsc::Sender<AgentSignal>,
    notice: &StopNotice,
    usual: Option<AgentSignal>,
) -> bool {
    match notice.meaning_of(usual) {
        Some(signal) => queue.send(signal).await.is_ok(),
        None => true,
    }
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
