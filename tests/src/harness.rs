//! Helpers for the tests: processes of the binary, plain HTTP, and waiting with a timeout.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use mandoline_lab::bench::processes::{free_port, memory_kib};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use serde_json::Value;
use tokio::time::Instant;

/// After this time something hangs. Nothing here takes that long, even if all tests share two slow
/// cores.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A failed test shows this much of each process's log.
const LAST_LINES: usize = 25;

/// A process of the binary. Dropping it kills it.
pub struct Process {
    child: Child,
    out: Arc<Mutex<String>>,
    err: Arc<Mutex<String>>,
    readers: Vec<std::thread::JoinHandle<()>>,
}

/// Returns the binary under test. Cargo puts it beside the folder of the test programs.
pub fn program() -> &'static Path {
    static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
        let test = std::env::current_exe().unwrap();
        let program = test.parent().unwrap().with_file_name("mandoline");
        assert!(
            program.exists(),
            "{} is missing: run the tests with --workspace",
            program.display()
        );
        program
    });
    &PROGRAM
}

/// Returns the binary's command with these arguments, without our environment variables.
pub fn mandoline(args: &[&str]) -> Command {
    let mut command = Command::new(program());
    let ours = std::env::vars().map(|(name, _)| name).filter(|name| name.starts_with("MANDOLINE_"));
    ours.for_each(|name| {
        command.env_remove(name);
    });
    command.args(args).stdin(Stdio::null());
    command
}

/// Runs a command to its end.
pub fn run(args: &[&str]) -> Output {
    mandoline(args).output().expect("the binary starts")
}

/// Runs a command with this text on standard input.
pub fn run_with(args: &[&str], input: &str) -> Output {
    let mut command = mandoline(args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the binary starts");
    child.stdin.take().expect("it is piped").write_all(input.as_bytes()).expect("it is read");
    child.wait_with_output().expect("the binary ends")
}

/// Runs a command successfully, and returns its output as JSON.
pub fn json(args: &[&str]) -> Value {
    let output = run(args);
    assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{args:?}: {error}: {}", text(&output.stdout)))
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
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
    pub fn limit_descriptors(&self, current: Option<u64>) -> Option<u64> {
        let maximum = getrlimit(Resource::Nofile).maximum;
        let pid = Pid::from_raw(self.child.id().cast_signed());
        prlimit(pid, Resource::Nofile, Rlimit { current, maximum }).unwrap().current
    }

    /// Returns the standard error so far.
    pub fn stderr(&self) -> String {
        self.err.lock().expect("readers do not panic").clone()
    }

    /// Waits for a line with this beginning, and returns the rest of it.
    pub fn line(&mut self, begins: &str) -> String {
        self.wait_for(begins, |line| {
            Some(line.trim_start().strip_prefix(begins)?.trim().to_owned())
        })
    }

    /// Waits for an event of the log whose message has this beginning, and whose fields contain
    /// these texts. Returns its fields.
    pub fn event(&mut self, begins: &str, fields: &[(&str, &str)]) -> Value {
        self.wait_for(begins, |line| {
            let found = serde_json::from_str::<Value>(line).ok()?["fields"].take();
            let has = |(name, text): &(&str, &str)| match &found[name] {
                Value::String(value) => value.contains(text),
                other => other.to_string().as_str() == *text,
            };
            let is_it = found["message"].as_str()?.starts_with(begins) && fields.iter().all(has);
            is_it.then_some(found)
        })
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

/// Waits until `look` returns something.
pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "waited {TEST_TIMEOUT:?} for {what}");
        pause();
    }
}

/// Pauses between two looks at another process.
fn pause() {
    std::thread::park_timeout(Duration::from_millis(20));
}

/// Pauses between two polls of state in this process. A busy loop would take a core from the
/// threads that it waits for.
pub async fn next_poll() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

/// An HTTP answer.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub head: String,
    pub body: String,
}

/// Sends one HTTP/1.1 request on a new connection. Returns `None` without an answer.
pub fn ask(address: SocketAddr, method: &str, target: &str, body: &str) -> Option<Answer> {
    try_ask(address, method, target, body).ok()
}

/// Does the same, and returns the error.
pub fn try_ask(
    address: SocketAddr,
    method: &str,
    target: &str,
    body: &str,
) -> Result<Answer, String> {
    let failed = |what| move |error: std::io::Error| format!("{what}: {error}");
    let mut stream =
        TcpStream::connect_timeout(&address, TEST_TIMEOUT).map_err(failed("connecting"))?;
    stream.set_read_timeout(Some(TEST_TIMEOUT)).map_err(failed("a time-out"))?;
    let length = body.len();
    let head = format!(
        "{method} {target} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).map_err(failed("sending the head"))?;
    stream.write_all(body.as_bytes()).map_err(failed("sending the body"))?;
    let mut answer = vec![];
    let mut piece = [0; 16384];
    let mut read = Ok(());
    // Some servers keep the connection open, whatever the request says.
    while !is_whole(&answer) {
        match stream.read(&mut piece) {
            Ok(0) => break,
            Ok(length) => answer.extend_from_slice(&piece[..length]),
            Err(error) => {
                read = Err(error);
                break;
            }
        }
    }
    let answer = text(&answer);
    read.map_err(|error| format!("after {answer:?}: {error}"))?;
    let parts = answer.split_once("\r\n\r\n").and_then(|(head, body)| {
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(Answer { status, head: head.to_owned(), body: body.to_owned() })
    });
    parts.ok_or_else(|| format!("no answer: {answer:?}"))
}

/// Returns true if an answer has as many bytes as its head says.
fn is_whole(answer: &[u8]) -> bool {
    let Some(end) = answer.windows(4).position(|end| end == b"\r\n\r\n") else { return false };
    let head = text(&answer[..end]).to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
    let length = length.and_then(|length| length.trim().parse::<usize>().ok());
    length.is_some_and(|length| answer.len() >= end + 4 + length)
}

/// Returns free ports that no other test gets.
pub fn free_ports(count: usize) -> Vec<u16> {
    let port = || free_port().expect("there are free ports").port();
    std::iter::repeat_with(port).take(count).collect()
}

pub fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Returns the path in an environment variable, for an ignored test that needs another program.
pub fn needed_path(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable).map(PathBuf::from);
    let path = path.unwrap_or_else(|| panic!("this test needs {variable}; see CONTRIBUTING.md"));
    assert!(path.exists(), "{variable} names {}, which does not exist", path.display());
    path
}
