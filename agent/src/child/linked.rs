//! A program that links the library, as `mandoline dev --linked` runs it.
//!
//! Such a program needs no agent. It still runs below a reaper, because its command may be a tree
//! of processes, such as `cargo run` with its compilers, and none of them may outlive `dev`.

use std::ffi::OsString;
use std::future::ready;
use std::io;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use mandoline_core::model::task::Address;
use rustix::process::Pid;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::child::port::with_endpoint;
use crate::child::reaper::reaper_command;
use crate::child::{Child, killed, pass_address};

/// A running program. It is killed if it is dropped, or if this process ends.
#[derive(Debug)]
pub struct LinkedProgram(Child);

impl LinkedProgram {
    /// Starts a command that listens at `address`. `configure` sets its variables and its output.
    ///
    /// From then on this process reaps all of its children, so it must not wait for any other.
    pub async fn spawn(
        command: &[OsString],
        address: &Address,
        configure: impl FnOnce(&mut Command) -> io::Result<()>,
    ) -> io::Result<Self> {
        let mut reaper = reaper_command().map_err(|error| io::Error::other(error.line()))?;
        reaper.args(["--tied", "--"]).args(with_endpoint(command, &address.clone().into()));
        pass_address(&mut reaper, address);
        configure(&mut reaper)?;
        let child = Child::start(reaper, command[0].to_string_lossy().into_owned(), None).await?;
        child.map(Self).ok_or_else(|| io::Error::other("its output says why"))
    }

    /// Returns the id of the command's own process.
    pub const fn id(&self) -> Pid {
        self.0.tree.main
    }

    /// Waits until the command ends or `stop` is cancelled, and then stops all of its processes.
    pub async fn run_until(self, stop: &CancellationToken) -> ExitStatus {
        let Self(mut child) = self;
        stop.run_until_cancelled(child.ended()).await;
        child.terminate_all(STOP_WITHIN, ready(())).await;
        if let Some(processes) = child.remaining() {
            warn!(
                processes,
                "Server did not stop within {STOP_WITHIN:?}; killing it. Let it exit on SIGTERM"
            );
            child.kill_all().await;
            return killed();
        }
        child.status.unwrap_or_else(killed)
    }
}

/// A drain takes 30 s at most by default. Below a wrapper that ignores SIGTERM, the program gets
/// the signal only after half of this time.
const STOP_WITHIN: Duration = Duration::from_secs(60);
