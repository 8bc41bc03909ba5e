//! A process that runs in the background: its start, output, signals and end.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::command::{mandoline, text};
use crate::wait::{POLL_EVERY, TEST_TIMEOUT, pause, until};

/// A child process. Dropping it kills it.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    output: Output,
}

/// Where the output of a process goes.
#[derive(Debug)]
enum Output {
    /// Threads read both streams into memory, line by line.
    Captured { out: Arc<Mutex<String>>, err: Arc<Mutex<String>>, readers: Vec<JoinHandle<()>> },
    /// Standard error goes to a file, and standard output is discarded. A file outlasts a restart,
    /// and costs a bench no memory or CPU time.
    LogFile(PathBuf),
}

impl Process {
    /// Starts the binary under test, and captures its output.
    pub fn start(args: &[&str]) -> Self {
        Self::spawn(mandoline(args))
    }

    /// Starts a command, and captures its output.
    pub fn spawn(mut command: Command) -> Self {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the binary starts");
        let out = Arc::default();
        let err = Arc::default();
        let readers = vec![
            read(child.stdout.take().expect("it is piped"), Arc::clone(&out)),
            read(child.stderr.take().expect("it is piped"), Arc::clone(&err)),
        ];
        let name = format!("process {}", child.id());
        Self { name, child, output: Output::Captured { out, err, readers } }
    }

    /// Starts `program` with `args`, and appends its log to `DIR/NAME.log`.
    pub fn start_logged(
        program: &Path,
        name: &str,
        args: &[String],
        dir: &Path,
    ) -> anyhow::Result<Self> {
        let mut command = Command::new(program);
        command.args(args);
        Self::spawn_logged(command, name, dir)
    }

    /// Does the same for a command, without the environment variables that would configure it.
    pub fn spawn_logged(mut command: Command, name: &str, dir: &Path) -> anyhow::Result<Self> {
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
        Ok(Self { name: name.to_owned(), child, output: Output::LogFile(log) })
    }

    /// Returns the standard output so far.
    pub fn stdout(&self) -> String {
        match &self.output {
            Output::Captured { out, .. } => out.lock().expect("readers do not panic").clone(),
            Output::LogFile(_) => String::new(),
        }
    }

    /// Returns the standard error so far. In a log file, it includes earlier runs.
    pub fn stderr(&self) -> String {
        match &self.output {
            Output::Captured { err, .. } => err.lock().expect("readers do not panic").clone(),
            Output::LogFile(path) => text(&fs::read(path).unwrap_or_default()),
        }
    }

    /// Returns the last lines of the standard error.
    pub fn log_tail(&self) -> String {
        let log = self.stderr();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LAST_LINES)..].join("\n")
    }

    /// Returns the memory that the process uses.
    pub fn memory_kib(&self) -> u64 {
        memory_kib(self.child.id(), "VmRSS:").unwrap()
    }

    /// Sets the process's limit of open files, and returns the old one.
    #[cfg(target_os = "linux")]
    pub fn limit_descriptors(&self, current: Option<u64>) -> Option<u64> {
        use rustix::process::{Resource, Rlimit, getrlimit, prlimit};

        let maximum = getrlimit(Resource::Nofile).maximum;
        let pid = Pid::from_raw(self.child.id().cast_signed());
        prlimit(pid, Resource::Nofile, Rlimit { current, maximum }).unwrap().current
    }

    /// Fails the test.
    #[cfg(not(target_os = "linux"))]
    pub fn limit_descriptors(&self, _: Option<u64>) -> Option<u64> {
        panic!("only Linux can change the limits of another process");
    }

    /// Waits for a line with this beginning, and returns the rest of it.
    pub fn line(&mut self, prefix: &str) -> String {
        self.wait_for(prefix, |line| {
            Some(line.trim_start().strip_prefix(prefix)?.trim().to_owned())
        })
    }

    /// Waits for an event of the log whose message has this beginning, and whose fields contain
    /// these texts. Returns its fields.
    pub fn event(&mut self, prefix: &str, fields: &[(&str, &str)]) -> Value {
        self.wait_for(prefix, |line| {
            let found = serde_json::from_str::<Value>(line).ok()?["fields"].take();
            let has = |(name, text): &(&str, &str)| match &found[name] {
                Value::String(value) => value.contains(text),
                other => other.to_string().as_str() == *text,
            };
            let is_match = found["message"].as_str()?.starts_with(prefix) && fields.iter().all(has);
            is_match.then_some(found)
        })
    }

    /// Waits until the standard error contains this text.
    pub fn until_logged(&self, expected: &str) {
        until(expected, || self.stderr().contains(expected).then_some(()));
    }

    fn wait_for<T>(&mut self, what: &str, find: impl Fn(&str) -> Option<T>) -> T {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            let ended = self.exit_status();
            let all = format!("{}\n{}", self.stdout(), self.stderr());
            if let Some(found) = all.lines().find_map(&find) {
                return found;
            }
            assert!(
                ended.is_none() && Instant::now() < deadline,
                "no line {what:?} ({ended:?}): {all}"
            );
            pause();
        }
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the process is there");
    }

    /// Asks the process to shut down (SIGTERM).
    pub fn terminate(&self) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)
            .with_context(|| format!("cannot signal {}", self.name))
    }

    /// Kills the process as a power failure would, and returns at once.
    pub fn kill(&mut self) {
        // Fails only if the process has ended already.
        drop(self.child.kill());
    }

    /// Returns the exit status if the process has ended.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the child is ours")
    }

    /// Blocks until the process has ended and its output is read, and returns its exit code.
    pub fn ended(&mut self) -> Option<i32> {
        let status = until("the process to end", || self.exit_status());
        if let Output::Captured { readers, .. } = &mut self.output {
            readers.drain(..).for_each(|reader| reader.join().expect("reading does not panic"));
        }
        status.code()
    }

    /// Waits until the process has ended.
    pub async fn wait_ended(&mut self, within: Duration) -> anyhow::Result<ExitStatus> {
        let end = Instant::now() + within;
        loop {
            if let Some(status) = self.exit_status() {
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
    pub async fn wait_listening(&mut self, address: SocketAddr, within: Duration) -> bool {
        let end = Instant::now() + within;
        while TcpStream::connect(address).await.is_err() {
            if self.exit_status().is_some() || Instant::now() >= end {
                return false;
            }
            sleep(POLL_EVERY).await;
        }
        true
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        // The killed process ends at once; this removes the zombie.
        drop(self.child.wait());
        if std::thread::panicking() {
            eprintln!("--- the last lines of {}:\n{}", self.name, self.log_tail());
        }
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

fn read(from: impl Read + Send + 'static, into: Arc<Mutex<String>>) -> JoinHandle<()> {
    std::thread::spawn(move || {
        let mut from = BufReader::new(from);
        let mut line = vec![];
        while from.read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0) {
            into.lock().expect("nobody panics with it").push_str(&text(&line));
            line.clear();
        }
    })
}

/// An error or a failed test shows this much of a process's log.
const LAST_LINES: usize = 25;
