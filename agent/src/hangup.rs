//! What SIGHUP means to the agent.
//!
//! A closed terminal sends it, and then the agent has to drain. Operators send it too, to make a
//! server read its configuration again. And `nohup` makes a process ignore it.

use std::fs::{self, File};
use std::time::Duration;

use mandoline_core::model::user_error::UserError;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

/// Some terminals send the signal first, and close a moment later.
const TERMINAL_CLOSES_WITHIN: Duration = Duration::from_millis(100);

/// The cause of a SIGHUP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hangup {
    TerminalClosed,
    Sent,
}

/// The listener for SIGHUP.
pub(crate) struct Hangups {
    signal: Signal,
    had_terminal: bool,
}

impl Hangups {
    /// Begins to listen. Returns `None` if the signal is ignored: a handler would end that, also
    /// for the server.
    pub(crate) fn listen() -> Result<Option<Self>, UserError> {
        if is_ignored() {
            return Ok(None);
        }
        let signal = signal(SignalKind::hangup())
            .map_err(|error| UserError::new("cannot listen for signals").because(error))?;
        Ok(Some(Self { signal, had_terminal: has_terminal() }))
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> Option<Hangup> {
        self.signal.recv().await?;
        if self.had_terminal {
            sleep(TERMINAL_CLOSES_WITHIN).await;
        }
        Some(if self.had_terminal && !has_terminal() {
            Hangup::TerminalClosed
        } else {
            Hangup::Sent
        })
    }
}

fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Only Linux tells this without unsafe code. SIGHUP is the lowest bit of the mask.
fn is_ignored() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|it| it & 1 == 1)
}
