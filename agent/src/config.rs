//! The agent's checked configuration. It is plain data, and only `args` makes it.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::Address;
use mandoline_upstream::health_check::HealthCheckSchedule;

use crate::gate::config::GateConfig;
use crate::server_entry::ServerEntry;
use crate::server_list::{ServerList, ServerUrl};
use crate::task_config::TaskConfig;

/// What an agent does.
pub(crate) struct AgentConfig {
    pub(crate) job: JobName,
    pub(crate) mode: Mode,
    pub(crate) task: TaskConfig,
    pub(crate) health: HealthCheckSchedule,
    /// The agent fails if a server is not healthy within this time.
    pub(crate) healthy_within: Option<Duration>,
    /// How long a drained model server may still answer.
    pub(crate) finish_answers: Option<Duration>,
    pub(crate) assigners: Vec<Address>,
    pub(crate) admin: Option<SocketAddr>,
}

/// Which servers an agent has, and how callers reach them.
pub(crate) enum Mode {
    /// It registers the servers of a list, and callers reach them directly.
    RegisterList {
        list: ServerList,
        /// How often to read a list that can change.
        every: Duration,
    },
    /// It registers one server, and callers reach that server directly.
    RegisterOne(SingleServer),
    /// It starts one server, and callers reach that server through the gate.
    Gate(Box<GatedServer>),
}

/// A server without a gate.
pub(crate) struct SingleServer {
    pub(crate) entry: ServerEntry,
    /// Its address for callers, if that differs.
    pub(crate) advertise: Option<Address>,
    pub(crate) process: ServerProcess,
}

/// Who starts a server.
pub(crate) enum ServerProcess {
    /// The agent does.
    Child(ServerCommand),
    /// Another program does.
    External {
        /// The id of the process that gets SIGTERM after the drain.
        then_stop: Option<u32>,
    },
}

/// A server behind a gate.
pub(crate) struct GatedServer {
    pub(crate) gate: GateConfig,
    /// `None` lets the agent choose the server's port.
    pub(crate) url: Option<ServerUrl>,
    /// The default comes from the gate's address, whose port may be unknown until it is bound.
    pub(crate) name: Option<TaskName>,
    /// The gate's address for callers, if that differs.
    pub(crate) advertise: Option<Address>,
    pub(crate) command: ServerCommand,
}

/// How the agent starts and stops a server.
pub(crate) struct ServerCommand {
    /// The program and its arguments.
    pub(crate) words: Vec<OsString>,
    /// The working directory that the service file gives its servers on hosts.
    pub(crate) directory: Option<PathBuf>,
    pub(crate) stop_within: Duration,
}
