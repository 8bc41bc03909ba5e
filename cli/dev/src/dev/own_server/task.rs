//! One task as a child process: a gate with its server, or a linked program. Each line of its
//! output begins with its name.

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, PipeReader, PipeWriter, Read as _, Write as _};
use std::net::SocketAddr;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use mandoline_agent::{LinkedProgram, is_ended_by};
use mandoline_cli_support::output::print_text;
use mandoline_cli_support::ports;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_store::URL_VARIABLE;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::dev::control_plane::ControlPlane;
use crate::dev::own_server::options::Launch;
use crate::free_ports::free_port;

/// One of the user's servers.
pub(super) struct DevTask {
    name: String,
    job: JobName,
    address: SocketAddr,
    /// Their addresses, separated by commas.
    assigners: String,
    launch: Launch,
    store_url: Option<String>,
}

impl DevTask {
    /// Prepares the task with this number, counted from 1.
    pub(super) fn new(
        number: u16,
        port_base: u16,
        plane: &ControlPlane,
        launch: Launch,
        store_url: Option<&str>,
    ) -> Result<Self, UserError> {
        let name = format!("server-{number}");
        let port = port_base.checked_add(PORT_OFFSET + number).filter(|_| port_base != 0);
        let address = match (port, &launch) {
            // The program cannot choose a port, and this one has to stay free during its build.
            (None, Launch::Linked { .. }) => free_port().map_err(UserError::new)?,
            _ => SocketAddr::from(([127, 0, 0, 1], port.unwrap_or(0))),
        };
        drop(ports::bind(address, &name, "--port-base")?);
        let assigners: Vec<&str> = plane.client.addresses.iter().map(Address::as_str).collect();
        Ok(Self {
            name,
            job: plane.job.clone(),
            address,
            assigners: assigners.join(","),
            launch,
            store_url: store_url.map(str::to_owned),
        })
    }

    /// Runs the task until `stop`, and returns whether it has then stopped cleanly. A task that
    /// ends by itself before the service is `ready` is an error, because its command is likely
    /// wrong. Otherwise it starts again, as under systemd.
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
                // The signal kills a process that has only just started, or that is still building.
                return Ok(status.success() || is_ended_by(status, Signal::TERM));
            }
            // The first server answers while the others still start, so a script that tries a
            // crash may come before all are ready.
            if !ready.is_cancelled() && !is_ended_by(status, Signal::KILL) {
                let address = match self.launch {
                    Launch::Gated { .. } => {
                        "the port in its variable PORT, or at {port} in its arguments"
                    }
                    Launch::Linked { .. } => "the address in its variable MANDOLINE_LISTEN",
                };
                return Err(UserError::new(format!("{name} exited while starting ({status})"))
                    .try_this(format!("read its output above. The command has to keep running, and to listen at {address}")));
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
        let name = self.name.clone();
        let printer = spawn_blocking(move || print_lines(&name, output));
        let status = match &self.launch {
            Launch::Gated { agent_words } => self.run_gate(agent_words, writer, stop).await,
            Launch::Linked { command } => self.run_linked(command, writer, stop).await,
        };
        drop(timeout(LAST_LINES_TIMEOUT, printer).await);
        status
    }

    async fn run_gate(
        &self,
        words: &[OsString],
        output: PipeWriter,
        stop: &CancellationToken,
    ) -> io::Result<ExitStatus> {
        let mut agent = self.agent_command(words, output)?.spawn()?;
        // Development servers exit at the end of their input.
        let _open_input = agent.stdin.take();
        stop.run_until_cancelled(agent.wait()).await;
        if let Some(running) = agent.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            kill_process(running, Signal::TERM)?;
        }
        agent.wait().await
    }

    fn agent_command(&self, words: &[OsString], output: PipeWriter) -> io::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["agent", "--log-format=text"]).args([
            format!("--name={}", self.name),
            format!("--gate={}", self.address),
            format!("--assigners={}", self.assigners),
            format!("--child-of={}", std::process::id()),
        ]);
        command.args(words).stdin(Stdio::piped());
        // Ctrl-C must not reach the agent too, because a second signal cuts its drain short.
        command.process_group(0);
        isolate(command.as_std_mut(), output)?;
        command.envs(self.store_url.iter().map(|url| (URL_VARIABLE, url)));
        Ok(command)
    }

    async fn run_linked(
        &self,
        words: &[OsString],
        output: PipeWriter,
        stop: &CancellationToken,
    ) -> io::Result<ExitStatus> {
        let address: Address = self.address.to_string().parse().expect("its port is not 0");
        let configure = |command: &mut std::process::Command| {
            isolate(command, output)?;
            command.envs([
                ("MANDOLINE_JOB", self.job.as_str()),
                ("MANDOLINE_NAME", &self.name),
                ("MANDOLINE_LISTEN", address.as_str()),
                ("MANDOLINE_ASSIGNERS", &self.assigners),
            ]);
            command.envs(self.store_url.iter().map(|url| (URL_VARIABLE, url)));
            Ok(())
        };
        let program = LinkedProgram::spawn(words, &address, configure).await?;
        print_text(&format!("{} runs as process {}\n", self.name, program.id()));
        Ok(program.run_until(stop).await)
    }
}

/// Sends a command's output into a pipe, and hides the user's settings from the command, because
/// they may be those of a real cluster.
fn isolate(command: &mut std::process::Command, output: PipeWriter) -> io::Result<()> {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"MANDOLINE_") {
            command.env_remove(name);
        }
    }
    let level = std::env::var_os("MANDOLINE_LOG").unwrap_or_else(|| "warn".into());
    // Python would hold its lines back, because its output is no terminal.
    command.env("MANDOLINE_LOG", level).env("PYTHONUNBUFFERED", "1");
    command.stdout(output.try_clone()?).stderr(output);
    Ok(())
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
        // A server has to save its keys even after the terminal has closed.
        io::stdout().write_all(&line).ok();
    }
}

/// Above the ports of nine assigners.
const PORT_OFFSET: u16 = 100;
/// The pause before a restart, as in the systemd units. It doubles for a server that keeps failing,
/// so that a person can read the error.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(16);
/// A process that outlasts SIGKILL may keep the pipe open.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(1);
/// A longer line is printed in pieces.
const LINE_MAX_BYTES: u64 = 64 << 10;
