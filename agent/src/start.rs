//! Opens what an agent needs before its first server starts: its list of servers, or its gate.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use mandoline_cli_support::ports;
use mandoline_control_port::access_config::AccessConfig;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;

use crate::args::gate::{address_of, free_address};
use crate::args::task::{HealthArgs, MIN_INTERVAL};
use crate::config::{Mode, ServerList, TaskIdentity};
use crate::gate::Gate;
use crate::gate::config::GateConfig;
use crate::gate::setup::GateSetup;
use crate::server_entry::ServerEntry;
use crate::server_list::{ServerSource, ServerUrl, default_name};

/// The servers of an agent that is about to run.
pub(crate) struct OpenServers {
    pub(crate) source: ServerSource,
    pub(crate) entries: Vec<ServerEntry>,
    /// How often to read the source again.
    pub(crate) every: Duration,
    /// The server, if there can be only one.
    pub(crate) server: Option<ServerUrl>,
    /// Its address for callers, if that differs.
    pub(crate) advertise: Option<Address>,
    pub(crate) gate: Option<OpenGate>,
}

/// A gate before its first server starts.
pub(crate) struct OpenGate {
    pub(crate) gate: Gate,
    pub(crate) listener: TcpListener,
    /// The listener's address.
    pub(crate) bound: SocketAddr,
    pub(crate) task: TaskName,
    /// Whether the agent has chosen the server's port.
    pub(crate) has_chosen_port: bool,
}

impl OpenServers {
    pub(crate) async fn open(
        job: &JobName,
        mode: Mode,
        identity: TaskIdentity,
        health: &HealthArgs,
        access: &AccessConfig,
    ) -> Result<Self, UserError> {
        match mode {
            Mode::Register(list) => Self::open_list(list, identity, health),
            Mode::Gate(config, server) => {
                Self::open_gate(job, config, server, identity, health, access).await
            }
        }
    }

    fn open_list(
        list: ServerList,
        TaskIdentity { name, advertise }: TaskIdentity,
        health: &HealthArgs,
    ) -> Result<Self, UserError> {
        let server = list.servers.server.clone();
        let health = health.schedule(server.as_ref().is_some_and(|server| server.grpc));
        let (source, entries) = ServerSource::open(list.servers, list.kubernetes, name, &health)?;
        let every = match source {
            // It waits for changes itself.
            ServerSource::EndpointSlices(_) => MIN_INTERVAL,
            _ => list.every.max(MIN_INTERVAL),
        };
        Ok(Self { source, entries, every, server, advertise, gate: None })
    }

    /// Opens the gate's port. It becomes the task's address and its default name.
    async fn open_gate(
        job: &JobName,
        config: GateConfig,
        server: Option<ServerUrl>,
        TaskIdentity { name, advertise }: TaskIdentity,
        health: &HealthArgs,
        access: &AccessConfig,
    ) -> Result<Self, UserError> {
        let listener = ports::bind(config.listen, "callers", "--gate")?;
        let bound = listener.local_addr().unwrap_or(config.listen);
        let address = advertise.unwrap_or_else(|| address_of(bound));
        let task = name.map_or_else(|| default_name(&address), Ok)?;
        let has_chosen_port = server.is_none();
        let server = match server {
            Some(given) => given,
            None => ServerUrl { address: free_address()?, grpc: false, tls: false },
        };

        let schedule = health.schedule(server.grpc);
        let host = health.host_header.clone();
        let setup =
            GateSetup::new(config, job.clone(), address.clone(), schedule, host, access.clone());
        let gate = Gate::new(Arc::new(setup.await?), server.clone(), 0)?;
        Ok(Self {
            source: ServerSource::Fixed,
            entries: vec![ServerEntry::new(task.clone(), server.address.clone())],
            // A fixed list is never read again.
            every: MIN_INTERVAL,
            server: Some(server),
            advertise: Some(address),
            gate: Some(OpenGate { gate, listener, bound, task, has_chosen_port }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::AgentConfig;
    use crate::config::tests::config;

    async fn open(line: &str) -> Result<OpenServers, String> {
        let AgentConfig { job, mode, identity, health, .. } = config(line)?;
        let access = AccessConfig::default();
        let opened = OpenServers::open(&job, mode, identity, &health, &access).await;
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
            ("--for a:1 --gate-tls required", "go with --gate"),
            ("--for a:1 --store", "go with --gate"),
            ("--for a:1 --hook /h", "--key and --hook go with --gate"),
        ] {
            let error = open(&format!("--job kv {line}")).await.err().unwrap();
            assert!(error.contains(expected_error), "{line}: {error}");
        }
    }

    #[tokio::test]
    async fn a_task_without_a_name_has_that_of_its_address() {
        let opened = open("--job kv --for http://127.0.0.1:9000").await.unwrap();
        assert_eq!(opened.entries[0].name.as_str(), "127.0.0.1-9000");
        let long = format!("--job kv --for http://{}:1", "x".repeat(70));
        assert!(open(&long).await.err().unwrap().contains("try: --name kv-0"));
        let twice = open("--job kv --tasks a=b:1,a=b:2").await.err().unwrap();
        assert!(twice.contains("--tasks: a=b:2 has the name of a=b:1"), "{twice}");
    }
}
