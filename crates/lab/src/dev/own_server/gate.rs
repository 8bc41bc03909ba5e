//! One `mandoline agent` as a child process, with its name before each line of its output.

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, PipeReader, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use mandoline_cli_support::output::print_text;
use mandoline_cli_support::ports;
use mandoline_core::user_error::UserError;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::dev::control_plane::ControlPlane;

/// A gate with its server.
pub(super) struct DevGate {
    name: String,
    words: Vec<OsString>,
}

impl DevGate {
    /// Prepares the gate with this number, counted from 1.
    pub(super) fn new(
        number: u16,
        port_base: u16,
        plane: &ControlPlane,
        last_words: &[OsString],
    ) -> Result<Self, UserError> {
        let port = port_base.checked_add(PORT_OFFSET + number).filter(|_| port_base != 0);
        let address = SocketAddr::from(([127, 0, 0, 1], port.unwrap_or(0)));
        drop(ports::bind(address, "a gate", "--port-base")?);
        let name = format!("server-{number}");
        let mut options = vec![
            format!("--name={name}"),
            format!("--gate={address}"),
            format!("--child-of={}", std::process::id()),
        ];
        options.extend(plane.client.addresses.iter().map(|it| format!("--assigner={it}")));
        let words = options.into_iter().map(OsString::from).chain(last_words.to_vec()).collect();
        Ok(Self { name, words })
    }

    /// Runs the gate until `stop`, and returns whether it has then stored all keys. A gate that
    /// ends before the service is `ready` is an error. Later it starts again, as under systemd.
    pub(super) async fn keep_running(
        self,
        ready: CancellationToken,
        stop: CancellationToken,
    ) -> Result<bool, UserError> {
        let name = &self.name;
        let mut pause = Duration::ZERO;
        loop {
            let began = Instant::now();
            let cannot_run = |error| UserError::new(format!("cannot run {name}")).because(error);
            let status = self.run(&stop).await.map_err(cannot_run)?;
            if stop.is_cancelled() {
                // The signal kills an agent that has only just started.
                return Ok(status.success() || status.signal() == Some(Signal::TERM.as_raw()));
            } else if !ready.is_cancelled() {
                return Err(UserError::new(format!("{name} has ended at its start ({status})"))
                    .try_this("read its lines above. The command has to run on, and to listen at the port in its variable PORT, or at {port} in its arguments"));
            }
            let has_run_long = began.elapsed() > PAUSE_MAX;
            pause = if has_run_long { PAUSE_MIN } else { (2 * pause).clamp(PAUSE_MIN, PAUSE_MAX) };
            print_text(&format!("{name} has ended ({status}), and starts again in {pause:?}\n"));
            if stop.run_until_cancelled(sleep(pause)).await.is_none() {
                return Ok(true);
            }
        }
    }

    async fn run(&self, stop: &CancellationToken) -> io::Result<ExitStatus> {
        let (output, writer) = io::pipe()?;
        let mut agent = self.command()?.stdout(writer.try_clone()?).stderr(writer).spawn()?;
        // Development servers exit at the end of their input.
        let _open_input = agent.stdin.take();
        let name = self.name.clone();
        let printer = spawn_blocking(move || print_lines(&name, output));
        stop.run_until_cancelled(agent.wait()).await;
        if let Some(running) = agent.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            kill_process(running, Signal::TERM)?;
        }
        let status = agent.wait().await;
        drop(timeout(LAST_LINES_TIMEOUT, printer).await);
        status
    }

    fn command(&self) -> io::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["agent", "--log-format=text"]).args(&self.words).stdin(Stdio::piped());
        // Ctrl-C must not reach the agent too, because a second signal cuts its drain short.
        command.process_group(0);
        // The user's variables may be those of a real cluster.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"MANDOLINE_") {
                command.env_remove(name);
            }
        }
        let level = std::env::var_os("MANDOLINE_LOG").unwrap_or_else(|| "warn".into());
        // Python would hold its lines back, because its output is no terminal.
        command.env("MANDOLINE_LOG", level).env("PYTHONUNBUFFERED", "1");
        Ok(command)
    }
}

fn print_lines(name: &str, output: PipeReader) -> io::Result<()> {
    let mut output = BufReader::new(output);
    loop {
        let mut line = format!("{name} | ").into_bytes();
        if (&mut output).take(LINE_MAX_BYTES).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        if !line.ends_with(b"\n") {
            line.push(b'\n');
        }
        // A server has to store its keys even after the terminal has closed.
        io::stdout().write_all(&line).ok();
    }
}

/// Above the ports of nine assigners.
const PORT_OFFSET: u16 = 100;
/// The pause before a restart, as in the systemd units. It doubles for a server that keeps failing,
/// so that a person can read the error.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(16);
/// A process that the agent could not stop may keep the pipe open.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(1);
/// A longer line is printed in pieces.
const LINE_MAX_BYTES: u64 = 64 << 10;
