//! One child process: its start, signals, log and memory.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

/// The path of Debian's nginx, since /usr/sbin is not on every user's PATH.
pub const NGINX: &str = "/usr/sbin/nginx";
/// The path of Debian's HAProxy.
pub const HAPROXY: &str = "/usr/sbin/haproxy";

/// A process of the binary under test. Dropping it kills it.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `program` with `args`, and appends its log to `DIR/NAME.log`.
    pub fn start(program: &Path, name: &str, args: &[String], dir: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new(program);
        command.args(args);
        Self::spawn(command, name, dir)
    }

    /// Starts a command, without the environment variables that would configure it.
    pub fn spawn(mut command: Command, name: &str, dir: &Path) -> anyhow::Result<Self> {
        let log = dir.join(format!("{name}.log"));
        let file = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .with_context(|| format!("cannot write {}", log.display()))?;
        for (variable, _) in std::env::vars_os() {
            // The user may set the log level.
            let is_ours = variable.to_string_lossy().starts_with("MANDOLINE_");
            if is_ours && variable != "MANDOLINE_LOG" {
                command.env_remove(variable);
            }
        }
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {:?} as {name}", command.get_program()))?;
        Ok(Self { name: name.to_owned(), child, log })
    }

    /// Kills the process as a power failure would, and returns at once.
    pub fn kill(&mut self) {
        // Fails only if the process has ended already.
        drop(self.child.kill());
    }

    /// Asks the process to shut down (SIGTERM).
    pub fn terminate(&self) -> anyhow::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let pid = pid.with_context(|| format!("{} has no process id", self.name))?;
        kill_process(pid, signal).with_context(|| format!("cannot signal {}", self.name))
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status if the process has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Waits until the process has ended.
    pub async fn wait_ended(&mut self, within: Duration) -> anyhow::Result<ExitStatus> {
        let end = Instant::now() + within;
        loop {
            if let Some(status) = self.ended() {
                return Ok(status);
            }
            if Instant::now() >= end {
                bail!("{} is still running after {within:?}:\n{}", self.name, self.log_tail());
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Waits until `address` accepts connections. Returns false if the process ends first, or after
    /// `within`.
    pub(crate) async fn wait_listening(&mut self, address: SocketAddr, within: Duration) -> bool {
        let end = Instant::now() + within;
        while TcpStream::connect(address).await.is_err() {
            if self.ended().is_some() || Instant::now() >= end {
                return false;
            }
            sleep(POLL_EVERY).await;
        }
        true
    }

    /// Returns the log, with that of earlier processes of this name.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        // The killed process ends at once; this removes the zombie.
        drop(self.child.wait());
    }
}

/// Returns a figure from `/proc/PID/status`, such as `VmRSS:`.
pub fn memory_kib(process: u32, field: &str) -> anyhow::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))
        .context("cannot read the memory of a process: this needs Linux")?;
    let value = status.lines().find_map(|line| line.strip_prefix(field));
    let value = value.with_context(|| format!("process {process} has ended"))?;
    Ok(value.trim().trim_end_matches(" kB").parse()?)
}

/// Interval of polling.
pub(super) const POLL_EVERY: Duration = Duration::from_millis(5);
/// How much of a log an error shows.
const LOG_LINES: usize = 12;
