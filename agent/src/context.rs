//! The settings that all servers of an agent share, and the slicelet that they make of a server.
//! A server that a reload starts gets a copy of its own.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use mandoline::Slicelet;
use mandoline_cli_support::assigner_client::AssignerClient;
use mandoline_core::model::abilities::{Abilities, OnMove, PeerTransport, TaskState};
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::{Address, Capacity, PullKey, SecretDigest, TaskInfo};
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::connect::Connector;
use mandoline_plumbing::lock::lock;
use mandoline_proto::task_labels::set_user_labels;
use mandoline_upstream::health_check::HealthCheckSchedule;
use mandoline_upstream::transport::Endpoint;
use tracing::{error, warn};

use crate::child::ServerEnd;
use crate::child::tree::ProcessTree;
use crate::gate::Gate;
use crate::server_entry::ServerEntry;
use crate::task_config::{SocketsOnMove, TaskConfig};

/// Timeout for calls to assigners.
const ASSIGNER_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings and counters that all servers of an agent share.
pub(crate) struct AgentContext {
    pub(crate) job: JobName,
    pub(crate) assigners: Vec<Address>,
    pub(crate) connector: Connector,
    /// The server's address for callers, if it differs from the address for health checks.
    pub(crate) advertise: Option<Address>,
    pub(crate) info: TaskConfig,
    pub(crate) health: HealthCheckSchedule,
    /// The agent fails if a server is not healthy within this time. `None` means no limit.
    pub(crate) healthy_within: Option<Duration>,
    /// How long a drained model server may still answer, before and after its SIGTERM.
    pub(crate) finish_answers: Option<Duration>,
    pub(crate) gate: Option<Gate>,
    /// Set once the agent has started its command.
    pub(crate) started: OnceLock<StartedServer>,
    /// Whether that server has stopped answering for good.
    pub(crate) is_silent: AtomicBool,
    pub(crate) server_end: ServerEnd,
    /// The requests that were under way when the wait for them ended.
    pub(crate) cut_requests: AtomicU64,
    /// The number of listed servers.
    pub(crate) listed: AtomicUsize,
    /// The servers that are registered and not leaving.
    pub(crate) serving: Mutex<BTreeMap<TaskName, ServingTask>>,
}

/// The server of `-- COMMAND`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StartedServer {
    pub(crate) tree: ProcessTree,
    /// Whether the agent chose its port.
    pub(crate) has_chosen_port: bool,
}

/// A server that has become a task.
#[derive(Debug)]
pub(crate) struct ServingTask {
    pub(crate) check: LastCheck,
    pub(crate) slicelet: Weak<Slicelet>,
}

/// The result of a server's last health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastCheck {
    Passed,
    Failed,
}

impl AgentContext {
    /// Returns the settings for a further server of the same gate.
    pub(crate) fn with_gate(&self, gate: Gate) -> Self {
        Self {
            job: self.job.clone(),
            assigners: self.assigners.clone(),
            connector: self.connector.clone(),
            advertise: self.advertise.clone(),
            info: self.info.clone(),
            health: self.health.clone(),
            healthy_within: self.healthy_within,
            finish_answers: self.finish_answers,
            gate: Some(gate),
            started: OnceLock::new(),
            is_silent: AtomicBool::default(),
            server_end: ServerEnd::default(),
            cut_requests: AtomicU64::default(),
            listed: AtomicUsize::new(1),
            serving: Mutex::default(),
        }
    }

    /// Registers a server. One that `has_recovered` from failed checks asks for its former slices.
    pub(crate) fn start(
        &self,
        entry: &ServerEntry,
        has_recovered: bool,
    ) -> Result<Arc<Slicelet>, UserError> {
        let address = self.advertise.as_ref().unwrap_or(&entry.address);
        let capacity = entry.capacity().unwrap_or_else(|error| {
            warn!(task = %entry.name, error, "Task gets the agent's --capacity");
            None
        });
        let mut builder =
            Slicelet::builder(self.job.as_str(), entry.name.as_str(), address.as_str())
                .assigners(self.assigners.iter().map(Address::as_str))
                .connector(self.connector.clone())
                .capacity(capacity.unwrap_or(self.info.capacity))
                .revision(&self.info.revision)
                .grace(self.info.grace)
                .probe(tokio::runtime::Handle::current());
        builder = builder.abilities(Abilities { has_recovered, ..self.abilities() });
        for label in self.info.label.iter().chain(&entry.labels) {
            builder = builder.label(&label.key, &label.value);
        }
        let slicelet = match &self.gate {
            Some(gate) => gate.register(builder),
            None => builder.start().map(Arc::new),
        };
        slicelet.map_err(|error| not_registered(entry, &error))
    }

    /// Returns the abilities that all tasks of this agent have. A gate adds those for its state.
    fn abilities(&self) -> Abilities {
        Abilities {
            is_gate: self.gate.is_some(),
            has_private_key_texts: self.gate.is_some(),
            reload: self.gate.as_ref().map_or(0, Gate::reload),
            request_tls: self.gate.as_ref().and_then(Gate::request_tls),
            on_move: match self.info.on_move {
                SocketsOnMove::Close => OnMove::CloseSockets,
                SocketsOnMove::CloseAll => OnMove::CloseAll,
                SocketsOnMove::Keep => OnMove::Keep,
            },
            ..Abilities::default()
        }
    }

    /// Returns where the agent reaches a server. The entry of a gate has the gate's own address.
    pub(crate) fn server_of(&self, entry: &ServerEntry) -> Endpoint {
        self.gate.as_ref().map_or_else(|| entry.address.clone().into(), |it| it.server().clone())
    }

    /// Returns a client for calls to the assigners.
    pub(crate) fn client(&self) -> AssignerClient {
        let addresses = self.assigners.clone();
        let connector = self.connector.clone();
        AssignerClient { addresses, connector, timeout: ASSIGNER_TIMEOUT }
    }

    /// Checks that the servers can be tasks, before the agent contacts anyone.
    pub(crate) fn check<'a>(
        &self,
        entries: impl IntoIterator<Item = &'a ServerEntry>,
    ) -> Result<(), UserError> {
        for entry in entries {
            let mut info = TaskInfo::new(entry.name.clone(), 0, entry.address.clone());
            info.revision.clone_from(&self.info.revision);
            info.capacity =
                Capacity::new(self.info.capacity).map_err(|error| not_registered(entry, &error))?;
            info.secret_digest = Some(SecretDigest(0));
            info.abilities = self.abilities();
            if info.abilities.is_gate {
                // What a gate does with state depends on its server, and may change at a reload.
                // So its labels must fit beside the most that a gate can have.
                info.pull_key = Some(PullKey([0; 32]));
                info.abilities.finish_within = Some(Duration::ZERO);
                info.abilities.state =
                    TaskState::Stored { transport: PeerTransport::Tls, store: String::new() };
            }

            let labels = self.info.label.iter().chain(&entry.labels);
            let labels = labels.map(|label| (label.key.clone(), label.value.clone())).collect();
            set_user_labels(&mut info, labels).map_err(|error| not_registered(entry, &error))?;
        }
        Ok(())
    }

    /// Returns the servers that are registered and not leaving.
    pub(crate) fn serving(&self) -> MutexGuard<'_, BTreeMap<TaskName, ServingTask>> {
        lock(&self.serving)
    }

    /// Returns the agent's exit code: that of its server, or 1 if the stop has lost work.
    pub(crate) fn exit_code(&self, of_server: ExitCode) -> ExitCode {
        let mut losses = self.cut_requests.load(Ordering::Relaxed);
        if let Some(gate) = &self.gate {
            // A second signal skips the last release.
            gate.note_server_end();
            losses += gate.losses_in_stop();
        }
        if losses > 0 {
            error!(
                losses,
                "Agent ends with keys that lost their state, or responses that were aborted"
            );
        }
        if losses > 0 && of_server == ExitCode::SUCCESS { ExitCode::from(1) } else { of_server }
    }
}

fn not_registered(entry: &ServerEntry, error: &dyn std::error::Error) -> UserError {
    UserError::new(format!("task {} cannot be registered", entry.name)).caused_by(error)
}
