//! Opens what an agent needs before its first server starts: its list of servers, or its gate.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use mandoline_cli_support::ports;
use mandoline_control_port::access_config::AccessConfig;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::health_check::HealthCheckSchedule;
use mandoline_upstream::transport::Endpoint;
use rustix::process::Pid;

use crate::child::directory::WorkingDirectory;
use crate::child::find_process;
use crate::config::{GatedServer, Mode, ServerCommand, ServerProcess, SingleServer};
use crate::gate::Gate;
use crate::gate::server_address::ServerAddress;
use crate::gate::setup::{GateIdentity, GateSetup};
use crate::local_address::address_of;
use crate::managed_servers::FollowedList;
use crate::server_entry::ServerEntry;
use crate::server_list::{ServerList, ServerSource, default_name};
use crate::started_servers::{Launch, StartedServers};
use crate::task_config::MIN_INTERVAL;

/// The servers of an agent that is about to run.
pub(crate) struct OpenServers {
    pub(crate) list: FollowedList,
    /// The address of a single server for callers, if that differs.
    pub(crate) advertise: Option<Address>,
    pub(crate) processes: Processes,
}

/// The processes of an agent's servers.
pub(crate) enum Processes {
    External(ExternalServers),
    Child(ChildServer),
}

/// Servers that another program starts.
#[derive(Default)]
pub(crate) struct ExternalServers {
    /// The server's address, if there can be only one.
    pub(crate) address: Option<Address>,
    /// The process that gets SIGTERM after the drain.
    pub(crate) then_stop: Option<Pid>,
}

/// A server that the agent is about to start.
pub(crate) struct ChildServer {
    pub(crate) address: Endpoint,
    /// Empty so far.
    pub(crate) started: Arc<StartedServers>,
    pub(crate) gate: Option<OpenGate>,
}

/// A gate before its first server starts.
pub(crate) struct OpenGate {
    pub(crate) gate: Gate,
    /// `None` for a gate that forwards, which opens and closes its port by itself.
    pub(crate) listener: Option<TcpListener>,
    /// The address of the port.
    pub(crate) bound: SocketAddr,
    pub(crate) task: TaskName,
}

impl OpenServers {
    pub(crate) fn open(
        job: &JobName,
        mode: Mode,
        health: &HealthCheckSchedule,
        assigners: &[Address],
        access: &AccessConfig,
    ) -> Result<Self, UserError> {
        match mode {
            Mode::RegisterList { list, every } => Self::open_list(list, every, health),
            Mode::RegisterOne(server) => Self::open_one(server),
            Mode::Gate(server) => Self::open_gate(job, *server, health, assigners, access),
        }
    }

    fn open_list(
        list: ServerList,
        every: Duration,
        health: &HealthCheckSchedule,
    ) -> Result<Self, UserError> {
        let (source, entries) = ServerSource::open(list, health)?;
        let every = match source {
            // It waits for changes itself.
            ServerSource::EndpointSlices(_) => MIN_INTERVAL,
            _ => every,
        };
        let processes = Processes::External(ExternalServers::default());
        Ok(Self { list: FollowedList { source, entries, every }, advertise: None, processes })
    }

    fn open_one(
        SingleServer { entry, advertise, process }: SingleServer,
    ) -> Result<Self, UserError> {
        let address = entry.address.clone();
        let processes = match process {
            ServerProcess::Child(command) => {
                let started = Arc::new(StartedServers::new(launch(command)));
                Processes::Child(ChildServer { address: address.into(), started, gate: None })
            }
            ServerProcess::External { then_stop } => {
                let then_stop = then_stop.map(find_process).transpose()?;
                Processes::External(ExternalServers { address: Some(address), then_stop })
            }
        };
        Ok(Self { list: FollowedList::of_one(entry), advertise, processes })
    }

    /// Opens the gate's port. It becomes the task's address and its default name.
    fn open_gate(
        job: &JobName,
        GatedServer { gate: config, url, name, advertise, command }: GatedServer,
        health: &HealthCheckSchedule,
        assigners: &[Address],
        access: &AccessConfig,
    ) -> Result<Self, UserError> {
        let listener = ports::bind(config.listen, "callers", "--gate")?;
        let bound = listener.local_addr().unwrap_or(config.listen);
        let advertise = advertise.unwrap_or_else(|| address_of(bound));
        let task = name.map_or_else(|| default_name(&advertise), Ok)?;
        let launch = Launch { chooses_port: url.is_none(), ..launch(command) };
        let server =
            url.map_or_else(|| ServerAddress::choose(&launch.command), |url| Ok(url.into()))?;

        let address = server.endpoint.clone();
        let identity =
            GateIdentity { job: job.clone(), task: task.clone(), address: advertise.clone() };
        let setup = GateSetup::new(config, identity, health.clone(), assigners, access.clone())?;
        let gate = Gate::new(Arc::new(setup), server, 0)?;
        // The listener of a gate that forwards must not exist before the gate can serve.
        let listener = (!gate.setup().config.backhaul).then_some(listener);
        Ok(Self {
            list: FollowedList::of_one(ServerEntry::new(task.clone(), advertise.clone())),
            advertise: Some(advertise),
            processes: Processes::Child(ChildServer {
                address,
                started: Arc::new(StartedServers::new(launch)),
                gate: Some(OpenGate { gate, listener, bound, task }),
            }),
        })
    }
}

impl Processes {
    pub(crate) fn gate(&self) -> Option<&Gate> {
        Some(&self.child()?.gate.as_ref()?.gate)
    }

    pub(crate) const fn child(&self) -> Option<&ChildServer> {
        match self {
            Self::Child(child) => Some(child),
            Self::External(_) => None,
        }
    }
}

/// Returns the launch of a server whose port the user has given.
fn launch(ServerCommand { words, directory, stop_within }: ServerCommand) -> Launch {
    let directory = WorkingDirectory::find(directory);
    Launch { command: words, directory, chooses_port: false, stop_within }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::config;
    use crate::config::AgentConfig;

    fn open(line: &str) -> Result<OpenServers, String> {
        let AgentConfig { job, mode, health, assigners, .. } = config(line)?;
        let access = AccessConfig::default();
        let opened = OpenServers::open(&job, mode, &health, &assigners, &access);
        opened.map_err(|error| error.to_string())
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
            ("--gate 127.0.0.1:1 --key path:0 --expire-after 1d -- x", "needs a hook"),
            ("--gate 127.0.0.1:1 --key path:0 --expire-after 0s -- x", "1 second to 100 years"),
            ("--gate 127.0.0.1:1 --key path:0 --finish-within 0s -- x", "give 1s to 24h"),
            ("--gate 127.0.0.1:1 --key path:0 --on-move keep -- x", "does not go with --gate"),
            ("--gate 127.0.0.1:1 --key path:0 --for https://a:1 -- x", "without TLS"),
            ("--gate 127.0.0.1:0 --key path:0 --for 192.0.2.1:1 -- x", "is not on loopback"),
            ("--gate 0.0.0.0:9001 --key path:0 -- x", "--advertise HOST:9001"),
            ("--gate 127.0.0.1:0 --key path:0 --hook http://192.0.2.1:1/h -- x", "not on loopback"),
            ("--gate 127.0.0.1:0 --key path:0 --gate-tls mutual -- x", "--tls-cert"),
            ("--gate 127.0.0.1:1 --key path:0 --subscriptions Watch -- x", "SERVICE/METHOD"),
            ("--gate 127.0.0.1:1 --key path:0 --host-header a/b -- x", "--host-header"),
            ("--gate 127.0.0.1:1 --key path:0 -- docker run x", "inside the container"),
            ("--gate 127.0.0.1:1 --key path:0 --carry -- x", "--carry needs a hook"),
            ("--gate 127.0.0.1:1 --key path:0 --for 127.0.0.1:2 -- x {socket}", "leave out --for"),
            ("--for a:1 -- x {socket}", "{socket} goes with --gate"),
            ("--for a:1 --backhaul", "go with --gate"),
            ("--for a:1 --gate-tls required", "go with --gate"),
            ("--for a:1 --store", "go with --gate"),
            ("--for a:1 --hook /h", "--key and --hook go with --gate"),
        ] {
            let error = open(&format!("--job kv {line}")).err().unwrap();
            assert!(error.contains(expected_error), "{line}: {error}");
        }
    }

    #[tokio::test]
    async fn a_task_without_a_name_has_that_of_its_address() {
        let opened = open("--job kv --for http://127.0.0.1:9000").unwrap();
        assert_eq!(opened.list.entries[0].name.as_str(), "127.0.0.1-9000");
        let long = format!("--job kv --for http://{}:1", "x".repeat(70));
        assert!(open(&long).err().unwrap().contains("try: --name kv-0"));
        let twice = open("--job kv --tasks a=b:1,a=b:2").err().unwrap();
        assert!(twice.contains("--tasks: a=b:2 has the name of a=b:1"), "{twice}");
    }
}
