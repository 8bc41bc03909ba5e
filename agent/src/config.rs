//! The agent's checked configuration: its flags, completed by a service file.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use mandoline_cli_support::access_args::AccessArgs;
use mandoline_cli_support::server_defaults::default_assigners;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;

use crate::args::AgentArgs;
use crate::args::gate::GateFields;
use crate::args::task::{HealthArgs, SocketsOnMove, TaskInfoArgs};
use crate::child::container::refuse_container;
use crate::gate::config::GateConfig;
use crate::kubernetes::KubernetesArgs;
use crate::server_list::{ServerArgs, ServerUrl};
use crate::service::Service;
use crate::state_policy::StatePolicy;

/// What an agent does.
pub(crate) struct AgentConfig {
    pub(crate) job: JobName,
    pub(crate) mode: Mode,
    pub(crate) identity: TaskIdentity,
    pub(crate) task: TaskInfoArgs,
    pub(crate) health: HealthArgs,
    pub(crate) process: ProcessConfig,
    pub(crate) assigners: Vec<Address>,
    pub(crate) access: AccessArgs,
    pub(crate) admin: Option<SocketAddr>,
    /// What the service file probably does not mean.
    pub(crate) warning: Option<String>,
}

/// The two jobs of an agent.
pub(crate) enum Mode {
    /// It registers servers, and callers reach them directly.
    Register(ServerList),
    /// Callers reach one server through the gate. Without `--for`, the agent chooses its port.
    Gate(GateConfig, Option<ServerUrl>),
}

/// Where the agent finds its servers.
pub(crate) struct ServerList {
    pub(crate) servers: ServerArgs,
    pub(crate) kubernetes: KubernetesArgs,
    /// How often to read a list that can change.
    pub(crate) every: Duration,
}

/// The name and address of a single task, where they differ from the defaults.
pub(crate) struct TaskIdentity {
    pub(crate) name: Option<TaskName>,
    pub(crate) advertise: Option<Address>,
}

/// How the process of a single server starts and stops.
pub(crate) struct ProcessConfig {
    /// Empty if the agent does not start the server.
    pub(crate) command: Vec<OsString>,
    /// The working directory that the service file gives its servers on hosts.
    pub(crate) directory: Option<PathBuf>,
    pub(crate) stop_within: Duration,
    pub(crate) finish_answers: Option<Duration>,
    /// The id of a server that the agent does not start, but stops.
    pub(crate) then_stop: Option<u32>,
}

impl TryFrom<AgentArgs> for AgentConfig {
    type Error = UserError;

    fn try_from(args: AgentArgs) -> Result<Self, UserError> {
        let mut process = ProcessConfig {
            command: args.command,
            directory: None,
            stop_within: args.stop_within.0,
            finish_answers: args.finish_answers.map(|within| within.0),
            then_stop: args.then_stop,
        };
        let mut job = args.job;
        let mut health = args.health;
        let mut gate_fields = GateFields::default();
        let mut warning = None;
        if let Some(path) = &args.service {
            let service = Service::read(path)?;
            gate_fields = service.gate_fields().map_err(|error| error.at(path.display()))?;
            warning = service.warning(path);
            process.directory = Some(service.directory());
            if process.command.is_empty() {
                process.command = service.command();
            }
            health.health = health.health.or(service.gate.health);
            health.host_header = health.host_header.or(service.gate.host_header);
            job.get_or_insert(service.job.name);
        }

        // `requires` of clap cannot check this: clap ignores it if the required option conflicts
        // with a given one.
        if args.kubernetes.port.is_some() && args.servers.endpoint_slices.is_none() {
            return Err(UserError::new("--port needs --endpoint-slices")
                .try_this("write the port after the host, such as --dns kv.internal:9000"));
        }
        let mode = match args.gate.into_config(gate_fields)? {
            Some(gate) => Mode::Gate(gate, args.servers.server),
            None => Mode::Register(ServerList {
                servers: args.servers,
                kubernetes: args.kubernetes,
                every: args.list_every.0,
            }),
        };
        let config = Self {
            job: job.expect("clap requires a job or a service file"),
            mode,
            identity: TaskIdentity { name: args.name, advertise: args.advertise },
            task: args.task,
            health,
            process,
            assigners: args.assigners.unwrap_or_else(default_assigners),
            access: args.access,
            admin: args.admin,
            warning,
        };
        match &config.mode {
            Mode::Gate(gate, server) => config.check_gate(gate, server.as_ref())?,
            Mode::Register(list) if list.servers.server.is_none() => config.check_list()?,
            Mode::Register(_) => {}
        }
        Ok(config)
    }
}

impl AgentConfig {
    fn check_gate(&self, gate: &GateConfig, server: Option<&ServerUrl>) -> Result<(), UserError> {
        if self.task.on_move == SocketsOnMove::Keep {
            return Err(UserError::new("--on-move keep does not go with --gate")
                .because("a gate closes the sockets of each key that leaves"));
        }
        if server.is_some_and(|server| server.tls) {
            return Err(UserError::new("the gate speaks to its server without TLS")
                .try_this("--for http://127.0.0.1:9000"));
        }
        let listen = gate.listen;
        if listen.ip().is_unspecified() && self.identity.advertise.is_none() {
            return Err(UserError::new(format!("callers cannot connect to {listen}"))
                .try_this(format!("name this machine: --advertise HOST:{}", listen.port())));
        }
        refuse_container(&self.process.command)
    }

    /// Refuses the options for one server, in an agent that may have several.
    fn check_list(&self) -> Result<(), UserError> {
        let single_server_options = [
            ("--name", self.identity.name.is_some()),
            ("--advertise", self.identity.advertise.is_some()),
            ("--then-stop", self.process.then_stop.is_some()),
            ("--finish-answers", self.process.finish_answers.is_some()),
            ("a command", !self.process.command.is_empty()),
        ];
        match single_server_options.iter().find(|(_, is_given)| *is_given) {
            Some((option, _)) => Err(UserError::new(format!("{option} goes with one server"))
                .because("--tasks, --dns, --file and --endpoint-slices can have several servers")
                .try_this("--for http://127.0.0.1:9000")),
            None => Ok(()),
        }
    }
}

/// Checks the arguments of a gate, except for `--gate`, and returns what it would do with state.
/// The environment is not read.
pub fn check_gate_words(words: &[OsString]) -> Result<StatePolicy, UserError> {
    let args = AgentArgs::from_words(&[&["--gate=127.0.0.1:0".into()], words].concat())?;
    match AgentConfig::try_from(args)?.mode {
        Mode::Gate(gate, _) => Ok(gate.state),
        Mode::Register(_) => unreachable!("the arguments have --gate"),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
    use std::sync::{Mutex, OnceLock};

    use clap::Parser;
    use mandoline_distributor::connect::Connector;

    use super::*;
    use crate::child::ServerEnd;
    use crate::context::AgentContext;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        agent: AgentArgs,
    }

    fn parse(line: &str) -> Result<AgentArgs, String> {
        let words = format!("agent {line}");
        let parsed = Line::try_parse_from(words.split_whitespace());
        parsed.map(|line| line.agent).map_err(|error| error.to_string())
    }

    pub(crate) fn config(line: &str) -> Result<AgentConfig, String> {
        AgentConfig::try_from(parse(line)?).map_err(|error| error.to_string())
    }

    /// Returns the settings of an agent without assigners.
    pub(crate) fn context(line: &str) -> AgentContext {
        let args = config(line).unwrap();
        AgentContext {
            job: args.job,
            assigners: Vec::new(),
            connector: Connector::default(),
            advertise: None,
            info: args.task,
            health: args.health.schedule(false),
            healthy_within: None,
            finish_answers: None,
            gate: None,
            started: OnceLock::new(),
            is_silent: AtomicBool::default(),
            server_end: ServerEnd::default(),
            cut_requests: AtomicU64::default(),
            listed: AtomicUsize::default(),
            serving: Mutex::default(),
        }
    }

    #[test]
    fn one_kind_of_list_is_given() {
        let agent = parse("--job kv --for http://a:1 --name x -- ./server --port 1").unwrap();
        assert_eq!(agent.command, ["./server", "--port", "1"]);
        let agent = parse("--job kv --tasks a=b:1,c=d:2 --assigner x:1 --assigner y:2").unwrap();
        assert_eq!(agent.servers.tasks.unwrap().len(), 2);
        assert_eq!(agent.assigners.unwrap().len(), 2);
        for (line, expected_error) in [
            ("--job kv", "--for <URL>"),
            ("--for http://a:1", "--job <JOB>"),
            ("--job kv --for http://a:1 --dns b:1", "cannot be used with"),
            ("--job kv --for http://a:1 --then-stop 1 -- ./server", "cannot be used with"),
            ("--job kv --tasks a", "expected NAME=HOST:PORT"),
            ("--job kv --for http://a:1 --unhealthy-after 0", "0 is not in"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(expected_error), "{line}: {error}");
        }
        for (line, what) in [
            ("--job kv --dns b:1 --name x", "--name"),
            ("--job kv --tasks a=b:1 --advertise b:2", "--advertise"),
            ("--job kv --file f --then-stop 1", "--then-stop"),
            ("--job kv --file f --finish-answers 1m", "--finish-answers"),
            ("--job kv --dns b:1 -- ./server", "a command"),
        ] {
            let error = config(line).err().unwrap();
            assert!(error.contains(&format!("{what} goes with one server")), "{error}");
        }
    }

    #[test]
    fn a_service_file_gives_the_options_that_no_flag_sets() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "{job: a, key: host, command: run it, hook: /h, carry: true, idle_after: 1h, \
                    pause_sockets: false, max_keys: 7}";
        std::fs::write(&file, text).unwrap();
        let read = |flags: &str| {
            let line = format!("--service {} --gate 127.0.0.1:1 {flags}", file.path().display());
            let AgentConfig { job, mode, process, .. } = config(&line).unwrap();
            let Mode::Gate(GateConfig { key, state, limits, .. }, _) = mode else {
                panic!("{line}")
            };
            let limits = format!("{:?} {}", limits.idle_after, limits.max_keys);
            format!("{job} {key} {:?} {limits} {:?}", state.sockets(), process.command)
        };
        assert_eq!(read("--"), r#"a host Close 3600s 7 ["run", "it"]"#);
        let flags = "--job b --key path:0 --pause-sockets --idle-after 1s --max-keys 9 -- go";
        assert_eq!(read(flags), r#"b path:0 Pause 1s 9 ["go"]"#);
    }

    #[test]
    fn an_only_copy_never_expires_by_default() {
        for (flags, expected) in [
            ("--hook /h --carry", Duration::MAX),
            ("--hook /h --carry --idle-after 1h", Duration::from_secs(3_600)),
            ("--hook /h --carry --store", Duration::from_secs(300)),
            ("--hook /h", Duration::from_secs(300)),
        ] {
            let line = format!("--job kv --gate 127.0.0.1:1 --key path:0 {flags} -- x");
            let Mode::Gate(gate, _) = config(&line).unwrap().mode else { panic!("{line}") };
            assert_eq!(gate.limits.idle_after, expected, "{flags}");
        }
    }
}
