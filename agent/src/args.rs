//! The command line of `mandoline agent`, and the checks that its options fit each other.

use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

use clap::{ArgGroup, Args, Command, FromArgMatches as _};
use mandoline_cli_support::access_args::AccessArgs;
use mandoline_cli_support::ports;
use mandoline_config_values::text::Text;
use mandoline_config_values::units::HumanDuration;
use mandoline_control_port::access_config::AccessConfig;
use mandoline_core::name::{JobName, TaskName};
use mandoline_core::task::Address;
use mandoline_core::user_error::UserError;

use crate::gate::Gate;
use crate::gate::options::{GateArgs, address_of, free_address};
use crate::gate::setup::GateSetup;
use crate::kubernetes::KubernetesArgs;
use crate::server_list::{ServerArgs, ServerUrl, default_name};
use crate::service::Service;
use crate::task_args::{HealthArgs, SocketsOnMove, TaskInfoArgs};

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
    pub(crate) servers: ServerArgs,
    #[command(flatten)]
    pub(crate) kubernetes: KubernetesArgs,
    /// The task's name, which should stay the same across restarts [default: its address, such as
    /// 127.0.0.1-9000]
    #[arg(long, env = "MANDOLINE_NAME")]
    pub(crate) name: Option<TaskName>,
    /// The address at which callers reach the server, if it differs from the one in --for
    #[arg(long, env = "MANDOLINE_ADVERTISE", value_name = "HOST:PORT")]
    pub(crate) advertise: Option<Address>,
    #[command(flatten)]
    pub(crate) health: HealthArgs,
    /// How often to read the file of --file, or to resolve the name of --dns
    #[arg(long, env = "MANDOLINE_LIST_EVERY", default_value = "2s", value_name = "DURATION")]
    pub(crate) list_every: HumanDuration,
    /// Addresses of the assigners [default: 127.0.0.1:7400]
    #[arg(
        long,
        visible_alias = "assigner",
        env = "MANDOLINE_ASSIGNERS",
        value_name = "HOST:PORT,..",
        value_delimiter = ','
    )]
    pub(crate) assigners: Option<Vec<Address>>,
    #[command(flatten)]
    pub(crate) task: TaskInfoArgs,
    /// Serve /metrics, /livez and /readyz at this address, without TLS [default: no such port]
    #[arg(long, env = "MANDOLINE_AGENT_ADMIN", value_name = "IP:PORT")]
    pub(crate) admin: Option<SocketAddr>,
    /// Send SIGTERM to the process with this id after the drain
    #[arg(long, value_name = "PID", conflicts_with = "command")]
    pub(crate) then_stop: Option<u32>,
    /// Exit immediately when the process with this id is no longer the parent
    #[arg(long, value_name = "PID", hide = true)]
    pub(crate) child_of: Option<u32>,
    /// After the drain, wait up to this long for a model server to finish its responses
    ///
    /// The agent reads the number of requests in flight from the server's /metrics, without TLS. If
    /// the agent cannot use that page, it logs a warning and does not wait. A server that was
    /// started as COMMAND may use the rest of this time to exit after its SIGTERM.
    #[arg(long, env = "MANDOLINE_FINISH_ANSWERS", value_name = "DURATION")]
    pub(crate) finish_answers: Option<HumanDuration>,
    /// How long COMMAND may take to stop before the agent kills it
    #[arg(long, env = "MANDOLINE_STOP_WITHIN", default_value = "10s", value_name = "DURATION")]
    pub(crate) stop_within: HumanDuration,
    /// The command that starts your server; the agent exits with the server's exit code
    ///
    /// The agent replaces `{port}` by the server's port, in each word that has no spaces or quotes.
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
    pub(crate) command: Vec<OsString>,
    /// The working directory that the service file gives its servers on hosts.
    #[arg(skip)]
    pub(crate) service_directory: Option<PathBuf>,
    #[arg(skip)]
    pub(crate) service_warning: Option<String>,
    #[command(flatten)]
    pub(crate) access: AccessArgs,
    #[command(flatten)]
    pub(crate) gate: GateArgs,
}

impl AgentArgs {
    /// Checks the arguments for an agent that gets none of its options from the environment.
    pub fn check_words(words: &[OsString]) -> Result<(), UserError> {
        let command = Self::augment_args(Command::new("agent").no_binary_name(true));
        let matches = command.mut_args(|arg| arg.env(None)).try_get_matches_from(words);
        let mut args = matches.and_then(|it| Self::from_arg_matches(&it)).map_err(|error| {
            let text = error.to_string();
            UserError::new(text.trim_start_matches("error: ").lines().next().unwrap_or_default())
        })?;
        args.read_service()?;
        args.gate.add_implied_options();
        args.check_combination()
    }

    /// Takes the options that are not set from the service file, if there is one.
    pub(crate) fn read_service(&mut self) -> Result<(), UserError> {
        let Some(path) = &self.service else { return Ok(()) };
        let service = Service::read(path)?;
        service.check_gated().map_err(|error| error.at(path.display()))?;
        self.service_directory = Some(service.directory());
        self.service_warning = service.warning(path);
        let Self { job, command, gate, health, .. } = self;
        if command.is_empty() {
            *command = service.command();
        }
        if gate.key().is_none() {
            gate.key = service.session_cookie.is_none().then(|| service.key().clone());
            gate.session_cookie = service.session_cookie;
        }
        job.get_or_insert(service.job.name);
        gate.finish_within = gate.finish_within.or(service.finish_within);
        gate.carry |= service.carry;
        gate.pause_sockets |= service.pause_sockets;
        gate.store |= service.store;
        gate.idle_after = gate.idle_after.or(service.idle_after);
        gate.max_keys = gate.max_keys.or(service.max_keys);
        fill(&mut gate.hook, service.hook);
        fill(&mut health.health, service.health);
        fill(&mut health.host_header, service.host_header);
        Ok(())
    }

    pub(crate) fn job(&self) -> JobName {
        self.job.clone().expect("clap requires a job or a service file")
    }

    /// Checks that options for one server come with `--for`, and `--port` with `--endpoint-slices`.
    /// `requires` of clap does not do this: clap ignores it if the required option conflicts with a
    /// given one.
    pub(crate) fn check_combination(&self) -> Result<(), UserError> {
        if self.kubernetes.port.is_some() && self.servers.endpoint_slices.is_none() {
            return Err(UserError::new("--port needs --endpoint-slices")
                .try_this("write the port after the host, such as --dns kv.internal:9000"));
        }
        self.gate.check()?;
        if self.gate.gate.is_some() {
            return self.check_gate();
        }
        let single_server_options = [
            ("--name", self.name.is_some()),
            ("--advertise", self.advertise.is_some()),
            ("--then-stop", self.then_stop.is_some()),
            ("--finish-answers", self.finish_answers.is_some()),
            ("a command", !self.command.is_empty()),
        ];
        match single_server_options
            .iter()
            .find(|(_, is_given)| *is_given && self.servers.server.is_none())
        {
            Some((option, _)) => Err(UserError::new(format!("{option} goes with one server"))
                .because("--tasks, --dns, --file and --endpoint-slices can have several servers")
                .try_this("--for http://127.0.0.1:9000")),
            None => Ok(()),
        }
    }

    fn check_gate(&self) -> Result<(), UserError> {
        if self.task.on_move == SocketsOnMove::Keep {
            return Err(UserError::new("--on-move keep does not go with --gate")
                .because("a gate closes the sockets of each key that leaves"));
        }
        if self.servers.server.as_ref().is_some_and(|server| server.tls) {
            return Err(UserError::new("the gate speaks to its server without TLS")
                .try_this("--for http://127.0.0.1:9000"));
        }
        match self.gate.gate.filter(|gate| gate.ip().is_unspecified() && self.advertise.is_none()) {
            Some(gate) => Err(UserError::new(format!("callers cannot connect to {gate}"))
                .try_this(format!("name this machine: --advertise HOST:{}", gate.port()))),
            None => Ok(()),
        }
    }

    /// Opens the gate's port, if there is a gate. It becomes the task's address and its default
    /// name.
    pub(crate) async fn open_gate(
        &mut self,
        access: &AccessConfig,
    ) -> Result<Option<OpenGate>, UserError> {
        let Some(address) = self.gate.gate else { return Ok(None) };
        let listener = ports::bind(address, "callers", "--gate")?;
        let bound = listener.local_addr().unwrap_or(address);
        let advertised = self.advertise.get_or_insert_with(|| address_of(bound)).clone();
        let task = self.name.clone().map_or_else(|| default_name(&advertised), Ok)?;
        self.name = Some(task.clone());
        let server = match self.servers.server.clone() {
            Some(given) => given,
            None => ServerUrl { address: free_address()?, grpc: false, tls: false },
        };
        self.servers.server = Some(server.clone());
        let health = self.health.schedule(server.grpc);
        let host = self.health.host_header.clone();
        let (args, job) = (self.gate.clone(), self.job());
        let setup = GateSetup::new(args, job, advertised, health, host, access.clone()).await?;
        let gate = Gate::new(Arc::new(setup), server, 0)?;
        Ok(Some(OpenGate { gate, listener, bound, task }))
    }
}

fn fill<T>(option: &mut Option<T>, from_file: Option<Text<T>>) {
    if option.is_none() {
        *option = from_file.map(|Text(value)| value);
    }
}

/// A gate before its first server starts.
pub(crate) struct OpenGate {
    pub(crate) gate: Gate,
    pub(crate) listener: TcpListener,
    /// The listener's address.
    pub(crate) bound: SocketAddr,
    pub(crate) task: TaskName,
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
    use crate::server_list::ServerSource;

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

    /// Returns the settings of an agent without assigners.
    pub(crate) fn context(line: &str) -> AgentContext {
        let args = parse(line).unwrap();
        AgentContext {
            job: args.job(),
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
            let error = parse(line).unwrap().check_combination().unwrap_err().to_string();
            assert!(error.contains(&format!("{what} goes with one server")), "{error}");
        }
    }

    #[tokio::test]
    async fn a_gate_that_could_not_work_is_refused() {
        for (line, expected_error) in [
            ("--gate 127.0.0.1:1 -- x", "--key <KEY>"),
            ("--gate 127.0.0.1:1 --key path:0", "COMMAND|--service"),
            ("--gate 127.0.0.1:1 --key path:0 --dns b:1 -- x", "cannot be used with"),
            ("--gate 127.0.0.1:1 --key host --session-cookie s -- x", "cannot be used with"),
            ("--gate 127.0.0.1:1 --session-cookie s=1 -- x", "not the name of a cookie"),
            ("--gate 127.0.0.1:1 --key path:0 --hook / -- x", "give a plain path"),
            ("--gate 127.0.0.1:1 --key path:0 --hook /a/../b -- x", "give a plain path"),
            ("--gate 127.0.0.1:1 --key json(/id) -- x", "it reads no bodies"),
            ("--gate 127.0.0.1:1 --key first(cookie:s,client) -- x", "a proxy's client"),
            ("--gate 127.0.0.1:1 --key path:0/path:1 --hook /h -- x", "the grouped key"),
            ("--gate 127.0.0.1:1 --key path:0 --finish-within 0s -- x", "give 1s to 24h"),
            ("--gate 127.0.0.1:1 --key path:0 --on-move keep -- x", "does not go with --gate"),
            ("--gate 127.0.0.1:1 --key path:0 --for https://a:1 -- x", "without TLS"),
            ("--gate 127.0.0.1:0 --key path:0 --for 192.0.2.1:1 -- x", "is not on loopback"),
            ("--gate 0.0.0.0:9001 --key path:0 -- x", "--advertise HOST:9001"),
            ("--gate 127.0.0.1:0 --key path:0 --hook http://192.0.2.1:1/h -- x", "not on loopback"),
            ("--gate 127.0.0.1:0 --key path:0 --gate-tls mutual -- x", "--tls-cert"),
            ("--gate 127.0.0.1:1 --key path:0 --subscriptions Watch -- x", "SERVICE/METHOD"),
            ("--gate 127.0.0.1:1 --key path:0 --host-header a/b -- x", "--host-header"),
            ("--gate 127.0.0.1:1 --key path:0 --hook /h --carry -- x", "--idle-after"),
            ("--gate 127.0.0.1:1 --key path:0 --carry --idle-after 1h -- x", "and --hook"),
            ("--for a:1 --gate-tls required", "go with --gate"),
            ("--for a:1 --hook /h", "--key and --hook go with --gate"),
        ] {
            let open = async |mut args: AgentArgs| {
                args.check_combination()?;
                args.open_gate(&AccessConfig::default()).await
            };
            let error = match parse(&format!("--job kv {line}")) {
                Ok(args) => open(args).await.err().unwrap().to_string(),
                Err(error) => error,
            };
            assert!(error.contains(expected_error), "{line}: {error}");
        }
    }

    #[test]
    fn a_service_file_gives_the_options_that_no_flag_sets() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "{job: a, key: host, command: run it, hook: /h, carry: true, idle_after: 1h, \
                    max_keys: 7}";
        std::fs::write(&file, text).unwrap();
        let read = |flags: &str| {
            let line = format!("--service {} --gate 127.0.0.1:1 {flags}", file.path().display());
            let mut args = parse(&line).unwrap();
            args.read_service().and_then(|()| args.check_combination()).unwrap();
            assert!(args.gate.carry);
            let key = args.gate.key.as_ref().unwrap();
            let limits = format!("{:?} {}", args.gate.idle_after(), args.gate.max_keys());
            format!("{} {key} {limits} {:?}", args.job(), args.command)
        };
        assert_eq!(read("--"), r#"a host 3600s 7 ["run", "it"]"#);
        let flags = "--job b --key path:0 --idle-after 1s --max-keys 9 -- go";
        assert_eq!(read(flags), r#"b path:0 1s 9 ["go"]"#);
    }

    #[test]
    fn a_task_without_a_name_has_that_of_its_address() {
        let open = |line: &str| {
            let args = parse(line).unwrap();
            ServerSource::open(args.servers, args.kubernetes, None, &args.health.schedule(false))
        };
        let list = open("--job kv --for http://127.0.0.1:9000").unwrap();
        assert_eq!(list.1[0].name.as_str(), "127.0.0.1-9000");
        let long = format!("--job kv --for http://{}:1", "x".repeat(70));
        assert!(open(&long).err().unwrap().to_string().contains("try: --name kv-0"));
        let twice = open("--job kv --tasks a=b:1,a=b:2").err().unwrap().to_string();
        assert!(twice.contains("--tasks: a=b:2 has the name of a=b:1"), "{twice}");
    }
}
