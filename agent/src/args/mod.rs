//! The command line of `mandoline agent`.

pub(crate) mod task;
pub(crate) mod gate;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{ArgGroup, Args, Command, FromArgMatches as _};
use mandoline_cli_support::access_args::AccessArgs;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;

use crate::args::gate::GateArgs;
use crate::args::task::{HealthArgs, TaskInfoArgs};
use crate::kubernetes::KubernetesArgs;
use crate::server_list::ServerArgs;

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
    pub(crate) service: Option<PathBuf>,
    /// The job that the servers join as tasks
    #[arg(long, env = "MANDOLINE_JOB", required_unless_present = "service")]
    pub(crate) job: Option<JobName>,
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
    #[command(flatten)]
    pub(crate) access: AccessArgs,
    #[command(flatten)]
    pub(crate) gate: GateArgs,
}

impl AgentArgs {
    /// Parses the arguments of an agent that gets none of its options from the environment.
    pub(crate) fn from_words(words: &[OsString]) -> Result<Self, UserError> {
        let command = Self::augment_args(Command::new("agent").no_binary_name(true));
        let matches = command.mut_args(|arg| arg.env(None)).try_get_matches_from(words);
        matches.and_then(|it| Self::from_arg_matches(&it)).map_err(|error| {
            let text = error.to_string();
            UserError::new(text.trim_start_matches("error: ").lines().next().unwrap_or_default())
        })
    }
}
