//! A process that runs in the background while a test reads its output.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use mandoline_dev::bench::processes::memory_kib;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::time::Instant;

use crate::command::{mandoline, text};
use crate::wait::{TEST_TIMEOUT, pause, until};

/// A failed test shows this much of each process's log.
const LAST_LINES: usize = 25;

/// A process of the binary. Dropping it kills it.
pub struct Process {
    child: Child,
    out: Arc<Mutex<String>>,
    err: Arc<Mutex<String>>,
    readers: Vec<std::thread::JoinHandle<()>>,
}

impl Process {
    pub fn start(args: &[&str]) -> Self {
        Self::spawn(mandoline(args))
    }

    pub fn spawn(mut command: Command) -> Self {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the binary starts");
        let out = Arc::default();
        let err = Arc::default();
        let readers = vec![
            read(child.stdout.take().expect("it is piped"), Arc::clone(&out)),
            read(child.stderr.take().expect("it is piped"), Arc::clone(&err)),
        ];
        Self { child, out, err, readers }
    }

    /// Returns the standard output so far.
    pub fn stdout(&self) -> String {
        self.out.lock().expect("readers do not panic").clone()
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

    /// Returns the standard error so far.
    pub fn stderr(&self) -> String {
        self.err.lock().expect("readers do not panic").clone()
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
            let ended = self.child.try_wait().expect("the child is ours");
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
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        kill_process(pid.expect("a child has a number"), signal).expect("the process is there");
    }

    /// Waits for the end of the process, and returns its exit code.
    pub fn ended(&mut self) -> Option<i32> {
        let status =
            until("the process to end", || self.child.try_wait().expect("the child is ours"));
        self.readers.drain(..).for_each(|reader| reader.join().expect("reading does not panic"));
        status.code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have ended already.
        self.child.kill().ok();
        self.child.wait().ok();
        if std::thread::panicking() {
            let log = self.stderr();
            let lines: Vec<&str> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
            eprintln!("--- the last lines of process {}:\n{}", self.id(), last.join("\n"));
        }
    }
}

fn read(from: impl Read + Send + 'static, into: Arc<Mutex<String>>) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        let mut from = BufReader::new(from);
        let mut line = vec![];
        while from.read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0) {
            into.lock().expect("nobody panics with it").push_str(&text(&line));
            line.clear();
        }
    })
}
