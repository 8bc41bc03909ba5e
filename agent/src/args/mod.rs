//! The command line of `mandoline agent`, and its one conversion into an [`AgentConfig`].
//!
//! A service file supplies the options that no flag sets. `dev` and `setup` run the same
//! conversion, so they refuse what a gate would refuse.

mod servers;
mod task;
mod gate;
#[cfg(test)]
pub(crate) mod tests;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{ArgGroup, Args, Command, FromArgMatches as _};
use mandoline_cli_support::access_args::AccessArgs;
use mandoline_cli_support::server_defaults::default_assigners;
use mandoline_config_values::units::HumanDuration;
use mandoline_control_port::access_config::AccessConfig;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use tracing::warn;

use crate::args::gate::GateArgs;
use crate::args::servers::{KubernetesArgs, ServerArgs};
use crate::args::task::{HealthArgs, TaskInfoArgs};
use crate::child::container::refuse_container;
use crate::child::port::names_socket;
use crate::config::{AgentConfig, GatedServer, Mode, ServerCommand, ServerProcess, SingleServer};
use crate::gate::config::GateConfig;
use crate::server_entry::ServerEntry;
use crate::server_list::{ServerUrl, default_name};
use crate::service::{GateFields, Service};
use crate::state_policy::StatePolicy;
use crate::task_config::{MIN_INTERVAL, SocketsOnMove};

/// Runs a sidecar that registers your HTTP or gRPC servers as the tasks of a job
///
/// Your server needs no Mandoline library. The agent checks the server's health, and sends the
/// heartbeats for it.
///
/// Register one server, which you start yourself or the agent starts for you:
///   mandoline agent --job kv --for http://127.0.0.1:9000 --health /livez
///   mandoline agent --job kv --for grpc://127.0.0.1:9000 --name kv-0 -- ./server --port 9000
///
/// The gate is the agent's proxy mode. Callers send their requests to the gate, which forwards only
/// those for keys that the server owns. Use it for state such as rooms or counters:
///   mandoline agent --job rooms --gate 127.0.0.1:9001 --key path:0 --hook /_unload -- node server.js
///   mandoline agent --service service.yaml --gate 127.0.0.1:9001
///
/// Register several servers:
///   mandoline agent --job kv --tasks kv-0=10.0.0.7:9000,kv-1=10.0.0.8:9000 --health /livez
///   mandoline agent --job kv --dns kv.internal:9000
///   mandoline agent --job kv --file tasks.txt         # one task per line: NAME=HOST:PORT zone=a
///   mandoline agent --job kv --endpoint-slices default/kv  # the pods of a Kubernetes service
///
/// A server gets keys once it is healthy. The agent moves the keys to other tasks when the server
/// becomes unhealthy, when the server leaves the list, and when the agent stops. Moving all keys
/// away is called a drain, and on SIGTERM the agent waits for the drain before it exits. There are
/// two exceptions. A server that is missing from a DNS response stays for as long as it is healthy.
/// With --endpoint-slices, the pods keep their keys when the agent stops, and the next agent takes
/// them over.
///
/// Send requests through `mandoline proxy` or a clerk (the library's client), because these also
/// report the load of each server. With `-- COMMAND` the agent starts the server, forwards signals
/// to it, and stops it after the drain.
///
/// A job with `consistency: exclusive` needs --gate, because otherwise a server could serve keys
/// that it no longer owns. A server behind a gate listens at the address in --for. Without that
/// option, it listens at the address in the environment variables HOST and PORT. If your server
/// reads neither variable, write {port} in its command:
///   mandoline agent --job docs --gate 127.0.0.1:9001 --key path:0 -- uvicorn main:app --port {port}
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
#[command(group = ArgGroup::new("has_key").args(["key", "session_cookie", "service"]).multiple(true))]
#[command(group = ArgGroup::new("has_command").args(["command", "service"]).multiple(true))]
pub struct AgentArgs {
    /// A service file: YAML with the job, key, command, hook and health check of the server behind
    /// a gate. Flags and environment variables override the file
    #[arg(long, env = "MANDOLINE_SERVICE_FILE", value_name = "FILE", requires = "gate")]
    service: Option<PathBuf>,
    /// The job that the servers join as tasks
    #[arg(long, env = "MANDOLINE_JOB", required_unless_present = "service")]
    job: Option<JobName>,
    #[command(flatten)]
    servers: ServerArgs,
    #[command(flatten)]
    kubernetes: KubernetesArgs,
    /// The task's name, which should stay the same across restarts [default: its address, such as
    /// 127.0.0.1-9000]
    #[arg(long, env = "MANDOLINE_NAME")]
    name: Option<TaskName>,
    /// The address at which callers reach the server, if it differs from the one in --for
    #[arg(long, env = "MANDOLINE_ADVERTISE", value_name = "HOST:PORT")]
    advertise: Option<Address>,
    #[command(flatten)]
    health: HealthArgs,
    /// How often to read the file of --file, or to resolve the name of --dns
    #[arg(long, env = "MANDOLINE_LIST_EVERY", default_value = "2s", value_name = "DURATION")]
    list_every: HumanDuration,
    /// Addresses of the assigners [default: 127.0.0.1:7400]
    #[arg(
        long,
        visible_alias = "assigner",
        env = "MANDOLINE_ASSIGNERS",
        value_name = "HOST:PORT,..",
        value_delimiter = ','
    )]
    assigners: Option<Vec<Address>>,
    #[command(flatten)]
    task: TaskInfoArgs,
    /// Serve /metrics, /livez and /readyz at this address, without TLS [default: no such port]
    #[arg(long, env = "MANDOLINE_AGENT_ADMIN", value_name = "IP:PORT")]
    admin: Option<SocketAddr>,
    /// Send SIGTERM to the process with this id after the drain
    #[arg(long, value_name = "PID", conflicts_with = "command")]
    then_stop: Option<u32>,
    /// Exit immediately when the process with this id is no longer the parent
    #[arg(long, value_name = "PID", hide = true)]
    pub(crate) child_of: Option<u32>,
    /// After the drain, wait up to this long for a model server to finish its responses
    ///
    /// The agent reads the number of requests in flight from the server's /metrics, without TLS. If
    /// the agent cannot use that page, it logs a warning and does not wait. A server that was
    /// started as COMMAND may use the rest of this time to exit after its SIGTERM.
    #[arg(long, env = "MANDOLINE_FINISH_ANSWERS", value_name = "DURATION")]
    finish_answers: Option<HumanDuration>,
    /// How long COMMAND may take to stop before the agent kills it
    #[arg(long, env = "MANDOLINE_STOP_WITHIN", default_value = "10s", value_name = "DURATION")]
    stop_within: HumanDuration,
    /// The command that starts your server; the agent exits with the server's exit code
    ///
    /// The agent replaces `{port}` by the server's port, in each word that has no spaces or quotes.
    /// A gate replaces `{socket}` in the same way by the path of a Unix socket, and then talks to
    /// the server there.
    ///
    /// The server gets SIGTERM half a second after the drain. Any processes that it has started get
    /// SIGTERM when the server dies of that signal, or after half of --stop-within. When
    /// --stop-within expires, all of them get SIGKILL.
    ///
    /// The exit code is 0 if the agent's SIGTERM ended the server, which includes the code 143 of a
    /// JVM. If another signal ended the server, the code is 128 plus the signal's number. The code
    /// is 1 instead of 0 if the shutdown lost a key's state or aborted a response.
    ///
    /// If the server exits by itself, its slices move away immediately. An exit with an error
    /// counts as a crash, both for the job's `grace` and for the quarantine. The agent forwards
    /// SIGHUP, SIGQUIT, SIGUSR1 and SIGUSR2 to the server, but it drains if its terminal closes.
    ///
    /// If an agent with --gate gets SIGKILL, all processes of its server are killed too. Without
    /// --gate they keep running. To start a new version beside the old one, use `mandoline reload`.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    gate: GateArgs,
}

impl AgentArgs {
    /// Reads the files that the flags name, and returns all settings of the agent.
    pub(crate) fn load(self) -> Result<(AgentConfig, AccessConfig), UserError> {
        let service = self.read_service()?;
        let config = self.to_config(service.as_ref())?;
        if let Some(why) = service.zip(self.service).and_then(|(it, path)| it.warning(&path)) {
            warn!(why, "The service file may not mean what it says");
        }
        Ok((config, self.access.load()?))
    }

    /// Reads the service file, which has to describe a server behind a gate.
    fn read_service(&self) -> Result<Option<Service>, UserError> {
        let Some(path) = &self.service else { return Ok(None) };
        let service = Service::read(path)?;
        service.check_is_gated().map_err(|error| error.at(path.display()))?;
        Ok(Some(service))
    }

    fn to_config(&self, service: Option<&Service>) -> Result<AgentConfig, UserError> {
        let job = self.job.as_ref().or_else(|| Some(&service?.job.name));
        let is_grpc = self.servers.server.as_ref().is_some_and(|server| server.grpc);
        let mode = self.mode(service)?;
        Ok(AgentConfig {
            job: job.expect("clap requires a job or a service file").clone(),
            task: self.task.to_config(matches!(mode, Mode::Gate(_))),
            mode,
            health: self.health.schedule(service, is_grpc),
            healthy_within: self.health.healthy_within.map(|limit| limit.0),
            finish_answers: self.finish_answers.map(|limit| limit.0),
            assigners: self.assigners.clone().unwrap_or_else(default_assigners),
            admin: self.admin,
        })
    }

    fn mode(&self, service: Option<&Service>) -> Result<Mode, UserError> {
        self.kubernetes.check(&self.servers)?;
        let fields = service.map_or_else(GateFields::default, Service::gate_fields);
        let gate = self.gate.to_config(fields, self.health.host_header(service))?;
        let command = self.server_command(service);
        match (gate, &self.servers.server) {
            (Some(gate), _) => {
                let command =
                    command.expect("clap requires a command or a service file with --gate");
                Ok(Mode::Gate(Box::new(self.gated_server(gate, command)?)))
            }
            (None, Some(url)) => self.single_server(url, command).map(Mode::RegisterOne),
            (None, None) => {
                self.refuse_single_server_options(command.as_ref())?;
                let list = self.servers.to_list(&self.kubernetes)?;
                Ok(Mode::RegisterList { list, every: self.list_every.0.max(MIN_INTERVAL) })
            }
        }
    }

    /// Returns `None` if the agent does not start its server.
    fn server_command(&self, service: Option<&Service>) -> Option<ServerCommand> {
        let words = if self.command.is_empty() { service?.command() } else { self.command.clone() };
        let directory = service.map(Service::directory);
        Some(ServerCommand { words, directory, stop_within: self.stop_within.0 })
    }

    fn gated_server(
        &self,
        gate: GateConfig,
        command: ServerCommand,
    ) -> Result<GatedServer, UserError> {
        if self.task.on_move == Some(SocketsOnMove::Keep) {
            return Err(UserError::new("--on-move keep does not go with --gate")
                .because("a gate closes the sockets of each key that leaves"));
        }
        let url = self.servers.server.clone();
        if url.as_ref().is_some_and(|url| url.tls) {
            return Err(UserError::new("the gate speaks to its server without TLS")
                .try_this("--for http://127.0.0.1:9000"));
        }
        if names_socket(&command.words) && (url.is_some() || self.finish_answers.is_some()) {
            return Err(UserError::new("a server with {socket} has no port")
                .try_this("leave out --for and --finish-answers, or write {port} in its place"));
        }
        let listen = gate.listen;
        if listen.ip().is_unspecified() && self.advertise.is_none() {
            return Err(UserError::new(format!("callers cannot connect to {listen}"))
                .try_this(format!("name this machine: --advertise HOST:{}", listen.port())));
        }
        refuse_container(&command.words)?;
        Ok(GatedServer {
            gate,
            url,
            name: self.name.clone(),
            advertise: self.advertise.clone(),
            command,
        })
    }

    fn single_server(
        &self,
        ServerUrl { address, .. }: &ServerUrl,
        command: Option<ServerCommand>,
    ) -> Result<SingleServer, UserError> {
        let name = self.name.clone().map_or_else(|| default_name(address), Ok)?;
        let process = match command {
            Some(command) if names_socket(&command.words) => {
                return Err(UserError::new("{socket} goes with --gate")
                    .because("without a gate, callers connect to the server itself")
                    .try_this("write {port} in its place"));
            }
            Some(command) => ServerProcess::Child(command),
            None => ServerProcess::External { then_stop: self.then_stop },
        };
        let entry = ServerEntry::new(name, address.clone());
        Ok(SingleServer { entry, advertise: self.advertise.clone(), process })
    }

    /// Refuses the options for one server, in an agent that may have several.
    fn refuse_single_server_options(
        &self,
        command: Option<&ServerCommand>,
    ) -> Result<(), UserError> {
        let options = [
            ("--name", self.name.is_some()),
            ("--advertise", self.advertise.is_some()),
            ("--then-stop", self.then_stop.is_some()),
            ("--finish-answers", self.finish_answers.is_some()),
            ("a command", command.is_some()),
        ];
        match options.iter().find(|(_, is_given)| *is_given) {
            Some((option, _)) => Err(UserError::new(format!("{option} goes with one server"))
                .because("--tasks, --dns, --file and --endpoint-slices can have several servers")
                .try_this("--for http://127.0.0.1:9000")),
            None => Ok(()),
        }
    }

    /// Parses the arguments of an agent that gets none of its options from the environment.
    fn from_words(words: &[OsString]) -> Result<Self, UserError> {
        let command = Self::augment_args(Command::new("agent").no_binary_name(true));
        let matches = command.mut_args(|arg| arg.env(None)).try_get_matches_from(words);
        matches.and_then(|it| Self::from_arg_matches(&it)).map_err(|error| {
            let text = error.to_string();
            UserError::new(text.trim_start_matches("error: ").lines().next().unwrap_or_default())
        })
    }
}

/// Checks the arguments of a gate, except for `--gate`, and returns what it would do with state.
/// The environment is not read.
pub fn check_gate_words(words: &[OsString]) -> Result<StatePolicy, UserError> {
    let args = AgentArgs::from_words(&[&[ANY_GATE.into()], words].concat())?;
    match args.to_config(args.read_service()?.as_ref())?.mode {
        Mode::Gate(server) => Ok(server.gate.state),
        _ => unreachable!("the arguments have --gate"),
    }
}

/// Checks that a gate would start with this service file and no other flags. A linked service has
/// no gate, so it passes.
pub fn check_gate_service(service: &Service) -> Result<(), UserError> {
    if service.kind.is_linked() {
        return Ok(());
    }
    // The caller has read the file already, so its name only satisfies clap.
    let args = AgentArgs::from_words(&[ANY_GATE.into(), "--service=service.yaml".into()])?;
    args.to_config(Some(service)).map(drop)
}

/// A gate's address, for checks that do not depend on it.
const ANY_GATE: &str = "--gate=127.0.0.1:0";
