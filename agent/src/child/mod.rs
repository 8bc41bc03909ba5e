//! The server of `-- COMMAND`, which is a tree of processes: wrappers, workers and helpers.
//!
//! The agent starts the command below a `reaper`, forwards signals to it, and stops all of its
//! processes after the slices have moved away.

pub(crate) mod tree;
pub(crate) mod reaper;
pub(crate) mod port;
pub(crate) mod output;
pub(crate) mod directory;
pub(crate) mod container;
pub(crate) mod linked;

use std::collections::HashSet;
use std::ffi::OsString;
use std::io::{self, IsTerminal as _, PipeWriter};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::{Command, ExitCode, ExitStatus};
use std::sync::{Arc, LazyLock, Once, OnceLock};
use std::time::Duration;

use mandoline::env::STARTED_BY_AGENT;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use rustix::process::{
    Pid, Resource, Signal, WaitOptions, getrlimit, kill_process, kill_process_group,
    test_kill_process, wait,
};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::child::directory::WorkingDirectory;
use crate::child::output::OutputTail;
use crate::child::reaper::{KILL_EVERY, reaper_command, send_input};
use crate::child::tree::ProcessTree;

/// The time between two scans for new orphans during a stop.
const SCAN_EVERY: Duration = Duration::from_millis(200);
/// The wait after SIGKILL. A process of another user, or one in a hung system call, outlasts it.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Helpers notice the end of their parent within this time.
const HELPERS_END_WITHIN: Duration = Duration::from_millis(500);

/// The running server.
#[derive(Debug)]
pub(crate) struct Child {
    pub(crate) tree: ProcessTree,
    pub(crate) program: String,
    /// The reaper's lines, until it has ended.
    reports: Option<Lines<BufReader<tokio::net::UnixStream>>>,
    /// How the command's own process has ended.
    status: Option<ExitStatus>,
    /// The processes that have got SIGTERM. Many servers take a second one for an order to abort.
    terminated: HashSet<Pid>,
    _idle_stdin: Option<PipeWriter>,
}

impl Child {
    /// Starts the server. With `listen` it gets its address in `HOST` and `PORT`. If it `is_tied`,
    /// it ends with this process. Returns `None` if the reaper has printed why it cannot start.
    pub(crate) async fn spawn(
        command: &[OsString],
        directory: &WorkingDirectory,
        listen: Option<&Address>,
        is_tied: bool,
        tail: Option<&OutputTail>,
    ) -> Result<Option<Self>, UserError> {
        let mut reaper = reaper_command()?;
        // A gate raises its own limit once its first server runs.
        static OPEN_FILES: LazyLock<Option<u64>> =
            LazyLock::new(|| getrlimit(Resource::Nofile).current);
        reaper.args(OPEN_FILES.map(|limit| format!("--open-files={limit}")));
        reaper.args(is_tied.then_some("--tied")).arg("--").args(command);
        if let Some(path) = directory.path() {
            reaper.current_dir(path);
        }
        // These give control over the cluster and the database, and the server needs neither.
        reaper.env_remove("MANDOLINE_TOKEN").env_remove(mandoline_store::URL_VARIABLE);
        // A server that links the library learns from this that it must not register again.
        reaper.env(STARTED_BY_AGENT, "true");
        if let Some(address) = listen {
            pass_address(&mut reaper, address);
        }
        let program = command[0].to_string_lossy().into_owned();
        let cannot = UserError::new(format!("cannot start {program}"));
        Self::start(reaper, program, tail).await.map_err(|error| cannot.because(error))
    }

    async fn start(
        mut reaper: Command,
        program: String,
        tail: Option<&OutputTail>,
    ) -> io::Result<Option<Self>> {
        if let Some(tail) = tail {
            reaper.stdout(tail.pipe_to(io::stdout())?).stderr(tail.pipe_to(io::stderr())?);
        }
        let (agent_end, reaper_end) = UnixStream::pair()?;
        // A server must not take the keystrokes of a shell. Development servers exit at the end of
        // their input, so this one has no end.
        let idle_pipe = io::stdin().is_terminal().then(io::pipe).transpose()?;
        match &idle_pipe {
            Some((input, _)) => send_input(&agent_end, input.as_fd())?,
            None => send_input(&agent_end, io::stdin().as_fd())?,
        }
        reap_children()?;
        let reaper_process = reaper.stdin(OwnedFd::from(reaper_end)).spawn()?;
        drop(reaper);
        agent_end.set_nonblocking(true)?;
        let mut reports = BufReader::new(tokio::net::UnixStream::from_std(agent_end)?).lines();
        let main = reports.next_line().await?.and_then(|line| Pid::from_raw(line.parse().ok()?));
        Ok(main.map(|main| Self {
            tree: ProcessTree { reaper: Pid::from_child(&reaper_process), main },
            program,
            reports: Some(reports),
            status: None,
            terminated: HashSet::new(),
            _idle_stdin: idle_pipe.map(|(_, writer)| writer),
        }))
    }

    /// Waits until the command's own process has ended.
    pub(crate) async fn ended(&mut self) -> ExitStatus {
        loop {
            match self.status {
                Some(status) => return status,
                None => self.read_report().await,
            }
        }
    }

    /// Returns true if processes go on after the command's own has ended.
    pub(crate) async fn has_survivors(&mut self) -> bool {
        timeout(HELPERS_END_WITHIN, self.read_report()).await.is_err()
    }

    /// Forwards a signal to the command's own process, unless that has ended.
    pub(crate) fn signal(&self, signal: Signal) {
        if self.status.is_none() {
            kill_process(self.tree.main, signal).ok();
        }
    }

    /// Sends SIGTERM to each process whose parent is gone. A parent stops its own children, and may
    /// need them until then.
    pub(crate) fn terminate_roots(&mut self) {
        let reaper = self.tree.reaper;
        self.terminate(|parent| parent == reaper);
    }

    /// Stops all processes, and returns the agent's exit code. They get the time `within` to exit,
    /// and are not killed before `responses_done` is ready. An end by this SIGTERM counts as
    /// success.
    pub(crate) async fn stop(mut self, within: Duration, responses_done: impl Future) -> ExitCode {
        let was_running = self.status.is_none();
        self.terminate_all(within, responses_done).await;
        let survivors = self.remaining();
        if let Some(processes) = &survivors {
            warn!(
                processes,
                ?within,
                "Server did not stop within --stop-within; killing it. Let it exit on SIGTERM, or raise --stop-within"
            );
        }
        self.kill_all().await;
        match self.status.unwrap_or_else(killed) {
            status if was_running && is_ended_by(status, Signal::TERM) => {
                survivors.map_or(ExitCode::SUCCESS, |_| exit_code(killed()))
            }
            status => exit_code(status),
        }
    }

    /// Sends SIGTERM, to parents before their children, and waits for all processes to exit.
    async fn terminate_all(&mut self, within: Duration, responses_done: impl Future) {
        let first_half = async { tokio::join!(sleep(within / 2), responses_done) };
        self.terminate_roots();
        self.repeat_until(first_half, SCAN_EVERY, Self::terminate_orphans).await;
        // Some wrappers neither pass the signal on nor end.
        self.repeat_until(sleep(within / 2), SCAN_EVERY, |it| it.terminate(|_| true)).await;
    }

    async fn kill_all(&mut self) {
        self.repeat_until(sleep(KILL_TIMEOUT), KILL_EVERY, |it| it.tree.kill()).await;
        if let Some(processes) = self.remaining() {
            warn!(
                processes,
                "Server is still running after SIGKILL; if it changes its user, run the agent as root"
            );
        }
    }

    /// Calls `action` again and again, until no process is left or until `limit`.
    async fn repeat_until(&mut self, limit: impl Future, every: Duration, action: fn(&mut Self)) {
        let mut limit = pin!(limit);
        while self.reports.is_some() {
            action(self);
            tokio::select! {
                _ = timeout(every, self.read_report()) => {}
                _ = &mut limit => return,
            }
        }
    }

    /// Sends SIGTERM to the orphans of a wrapper that has died of the signal. One that has handled
    /// the signal has most likely passed it on.
    fn terminate_orphans(&mut self) {
        if self.status.is_some_and(|status| status.signal().is_some()) {
            self.terminate_roots();
        }
    }

    fn terminate(&mut self, by_parent: impl Fn(Pid) -> bool) {
        let Some(processes) = self.tree.processes() else {
            if self.terminated.insert(self.tree.main) {
                kill_process_group(self.tree.main, Signal::TERM).ok();
            }
            return;
        };
        for process in processes.iter().filter(|process| by_parent(process.parent)) {
            if self.terminated.insert(process.pid) {
                kill_process(process.pid, Signal::TERM).ok();
            }
        }
    }

    /// Names the processes that are left, if there are any.
    fn remaining(&self) -> Option<String> {
        self.reports.as_ref()?;
        let Some(processes) = self.tree.processes() else { return Some(self.program.clone()) };
        let names: Vec<_> =
            processes.iter().map(|it| format!("{} ({})", it.name, it.pid)).collect();
        Some(names.join(", "))
    }

    /// Waits for the reaper's next line, or for its end.
    async fn read_report(&mut self) {
        let Some(reports) = &mut self.reports else { return };
        match reports.next_line().await.ok().flatten().and_then(|line| line.parse().ok()) {
            Some(status) => self.status = Some(ExitStatus::from_raw(status)),
            None => {
                self.reports = None;
                if self.status.is_none() {
                    // Somebody has killed the reaper.
                    self.tree.kill();
                    self.status = Some(killed());
                }
            }
        }
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if self.reports.is_some() {
            self.tree.kill();
        }
    }
}

/// Tells a server where to listen, by the variables that most frameworks read.
fn pass_address(command: &mut Command, address: &Address) {
    let (host, port) = address.as_str().rsplit_once(':').expect("an address has a port");
    command.env("HOST", host).env("PORT", port);
}

/// Reaps the agent's children, for as long as it lives. As the first process of a container, it
/// also gets the orphans of `docker exec`.
fn reap_children() -> io::Result<()> {
    static STARTED: Once = Once::new();
    let mut ended = signal(SignalKind::child())?;
    let reap = async move {
        while ended.recv().await.is_some() {
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        }
    };
    STARTED.call_once(|| drop(tokio::spawn(reap)));
    Ok(())
}

fn killed() -> ExitStatus {
    ExitStatus::from_raw(Signal::KILL.as_raw())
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

    /// Returns true if the server has ended with an error. SIGTERM and SIGINT do not count: a
    /// deploy may send them to the whole control group, and must not look like a key that crashes
    /// servers.
    pub(crate) fn is_crash(&self) -> bool {
        self.status().is_some_and(|it| {
            !it.success() && !is_ended_by(it, Signal::TERM) && !is_ended_by(it, Signal::INT)
        })
    }
}

/// Returns true if a signal has ended a process. Shells, the JVM and the agent itself turn that
/// into the exit code 128 plus the signal's number.
pub fn is_ended_by(status: ExitStatus, signal: Signal) -> bool {
    status.signal() == Some(signal.as_raw()) || status.code() == Some(128 + signal.as_raw())
}

/// Returns the agent's exit code after the server has ended by itself: the server's own, or 128
/// plus the signal, as in a shell.
fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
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
mod tests;
