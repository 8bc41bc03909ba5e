//! The settings that all servers of an agent share, and the slicelet that they make of a server.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use clap::{Args, ValueEnum};
use http::uri::Authority;
use mandoline::Slicelet;
use mandoline_cli_support::assigner_client::AssignerClient;
use mandoline_cli_support::server_defaults::{GRACE, Label};
use mandoline_config_values::units::HumanDuration;
use mandoline_core::consent::GATE;
use mandoline_core::hot_keys::PRIVATE_KEY_TEXTS;
use mandoline_core::name::{JobName, TaskName};
use mandoline_core::sockets::{CLOSE_ON_MOVE, END_STREAMS_ON_MOVE};
use mandoline_core::task::{Address, Capacity, LABELS_MAX, RECOVERED, TaskInfo};
use mandoline_core::user_error::UserError;
use mandoline_distributor::connect::Connector;
use mandoline_upstream::health_check::HealthCheckSchedule;
use mandoline_upstream::health_check::{HealthCheck, HealthThresholds};
use tracing::warn;

use crate::child::ServerEnd;
use crate::child::tree::ProcessTree;
use crate::gate::Gate;
use crate::server_entry::ServerEntry;

/// The shortest time between two checks or reads. It prevents a flood of them after a typo in an
/// option.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// The kernel accepts a connection at once, however busy the server is.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);
/// A late server is not dead, and the busiest one would lose its keys. SGLang's check always takes
/// over a second, and vLLM's takes some under load.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Timeout for questions to assigners.
const ASK_WITHIN: Duration = Duration::from_secs(5);

/// The settings and counters that all servers of an agent share.
pub(crate) struct AgentContext {
    pub(crate) job: JobName,
    pub(crate) assigners: Vec<Address>,
    pub(crate) connector: Connector,
    /// The server's address for callers, if it differs from the address for health checks.
    pub(crate) advertise: Option<Address>,
    pub(crate) info: TaskInfoArgs,
    pub(crate) health: HealthCheckSchedule,
    /// The agent fails if a server is not healthy within this time. `None` means no limit.
    pub(crate) healthy_within: Option<Duration>,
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

/// What assigners learn of the tasks.
#[derive(Debug, Args)]
pub(crate) struct TaskInfoArgs {
    /// Capacity of each server, as a multiple of an ordinary task; in a file, a task can have its
    /// own: capacity=3
    ///
    /// If a capacity in the file is not a number from 0.001 to 1000000, the agent warns and uses
    /// this one.
    #[arg(long, env = "MANDOLINE_CAPACITY", default_value_t = 1.0, value_name = "TIMES")]
    capacity: f64,
    /// Labels for placement, such as zone=a,region=eu; in a file, each task can have more
    #[arg(long, env = "MANDOLINE_LABELS", value_name = "KEY=VALUE,..", value_delimiter = ',')]
    label: Vec<Label>,
    /// Version of the servers' program: during a rollout, slices move to the newest
    #[arg(long, env = "MANDOLINE_REVISION", default_value = "", hide_default_value = true)]
    revision: String,
    /// How long the agent waits for a server's slices to move to other tasks
    ///
    /// Within this time it also waits for requests under way, and for the WebSockets that proxies
    /// are closing. A drain that closes many sockets moves slice by slice, but after half of this
    /// time the rest moves at once. Without a leader, the agent waits for 8 s at most.
    #[arg(long, env = "MANDOLINE_GRACE", default_value_t = GRACE, value_name = "DURATION")]
    pub(crate) grace: HumanDuration,
    /// What proxies do with a server's WebSockets when their key moves; a route's on_move wins
    #[arg(long, env = "MANDOLINE_ON_MOVE", value_enum, default_value_t = SocketsOnMove::Close)]
    pub(crate) on_move: SocketsOnMove,
}

/// What the tasks ask of proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SocketsOnMove {
    /// Close them, so clients reconnect to the new owner
    Close,
    /// Close them, and also end the event streams that answer a GET
    CloseAll,
    /// Leave them open, so a room can be split over two servers
    Keep,
}

/// The health checks.
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Health check: tcp (the server accepts a connection), /PATH or http://HOST:PORT/PATH (it
    /// answers 2xx), grpc or grpc:SERVICE (grpc.health.v1 returns SERVING) [default: grpc for a
    /// grpc:// server, else tcp]
    #[arg(long, env = "MANDOLINE_HEALTH", value_name = "CHECK")]
    health: Option<HealthCheck>,
    /// The header Host of health checks and of the hook, for a server that accepts only its own
    /// name [default: the server's address]
    #[arg(long, env = "MANDOLINE_HOST_HEADER", value_name = "NAME")]
    pub(crate) host_header: Option<Authority>,
    /// Time between two health checks of a server
    #[arg(long, env = "MANDOLINE_EVERY", default_value = "1s", value_name = "DURATION")]
    every: HumanDuration,
    /// Timeout of a health check [default: 1s for tcp, else 5s]
    #[arg(long, env = "MANDOLINE_WITHIN", value_name = "DURATION")]
    within: Option<HumanDuration>,
    /// Successful checks in a row that make a server healthy
    #[arg(long, env = "MANDOLINE_HEALTHY_AFTER", default_value_t = 1, value_name = "CHECKS", value_parser = clap::value_parser!(u32).range(1..))]
    healthy_after: u32,
    /// Failed checks in a row that make a server unhealthy
    ///
    /// The keys of an unhealthy server move at once, however many sockets that closes, but only to
    /// servers that pass their checks. If there are none, it keeps its keys. If it has left and
    /// becomes healthy again, its task has the label `mandoline-health=recovered`.
    #[arg(long, env = "MANDOLINE_UNHEALTHY_AFTER", default_value_t = 3, value_name = "CHECKS", value_parser = clap::value_parser!(u32).range(1..))]
    unhealthy_after: u32,
    /// Fail if a server does not become healthy within this time [default: no limit]
    ///
    /// The exit code is then 2.
    #[arg(long, env = "MANDOLINE_HEALTHY_WITHIN", value_name = "DURATION")]
    pub(crate) healthy_within: Option<HumanDuration>,
}

impl HealthArgs {
    /// Returns the schedule. A gRPC server answers its own health check, if the user names no
    /// other.
    pub(crate) fn schedule(&self, is_grpc: bool) -> HealthCheckSchedule {
        let usual = match is_grpc {
            true => HealthCheck::Grpc(String::new()),
            false => HealthCheck::Connect,
        };
        let check = self.health.clone().unwrap_or(usual).with_host(self.host_header.clone());
        let within = if check == HealthCheck::Connect { CONNECT_WITHIN } else { ANSWER_WITHIN };
        HealthCheckSchedule {
            check,
            every: self.every.0.max(MIN_INTERVAL),
            timeout: self.within.map_or(within, |given| given.0).max(MIN_INTERVAL),
            thresholds: HealthThresholds {
                healthy_after: self.healthy_after,
                unhealthy_after: self.unhealthy_after,
            },
        }
    }
}

impl AgentContext {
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
                .grace(self.info.grace.0)
                .probe(tokio::runtime::Handle::current());
        let labels = self.info.label.iter().chain(&entry.labels);
        let mut labels: BTreeMap<&str, &str> = labels.map(|it| (&*it.key, &*it.value)).collect();
        let on_move = self.info.on_move;
        let has_gate = self.gate.is_some();
        let wanted = [
            (CLOSE_ON_MOVE, on_move != SocketsOnMove::Keep),
            (END_STREAMS_ON_MOVE, on_move == SocketsOnMove::CloseAll),
            (RECOVERED, has_recovered),
            (PRIVATE_KEY_TEXTS, has_gate),
            (GATE, has_gate),
        ];
        // The last places are for the task's secret, and for a gate's time to finish its work.
        let most = LABELS_MAX - 1 - usize::from(has_gate);
        for ((label, value), _) in wanted.into_iter().filter(|(_, is_wanted)| *is_wanted) {
            if labels.len() < most {
                labels.insert(label, value);
            } else {
                warn!(task = %entry.name, label, "Task has too many labels, so it lacks one of the agent's");
            }
        }
        for (key, value) in labels {
            builder = builder.label(key, value);
        }
        let started = match &self.gate {
            Some(gate) => gate.register(builder),
            None => builder.start().map(Arc::new),
        };
        started.map_err(|error| not_registered(entry, &error))
    }

    /// Returns a client for questions to the assigners.
    pub(crate) fn client(&self) -> AssignerClient {
        let addresses = self.assigners.clone();
        let connector = self.connector.clone();
        AssignerClient { addresses, connector, timeout: ASK_WITHIN }
    }

    /// Checks that the servers can be tasks, before the agent contacts anyone.
    pub(crate) fn check<'a>(
        &self,
        entries: impl IntoIterator<Item = &'a ServerEntry>,
    ) -> Result<(), UserError> {
        for entry in entries {
            let mut info = TaskInfo::new(entry.name.clone(), 0, entry.address.clone());
            let labels = self.info.label.iter().chain(&entry.labels);
            info.labels = labels.map(|label| (label.key.clone(), label.value.clone())).collect();
            info.revision.clone_from(&self.info.revision);
            info.capacity =
                Capacity::new(self.info.capacity).map_err(|error| not_registered(entry, &error))?;
            info.check().map_err(|error| not_registered(entry, &error))?;
        }
        Ok(())
    }

    /// Returns the servers that are registered and not leaving.
    pub(crate) fn serving(&self) -> MutexGuard<'_, BTreeMap<TaskName, ServingTask>> {
        self.serving.lock().expect("no holder of this lock panics")
    }

    /// Returns true if an unhealthy server may leave under a leader that takes no health reports.
    /// The last check of the others decides, since servers that fail together reach the threshold
    /// one after the other.
    pub(crate) fn may_leave(&self) -> bool {
        self.listed.load(Ordering::Relaxed) == 1
            || self.serving().values().any(|task| task.check == LastCheck::Passed)
    }
}

fn not_registered(entry: &ServerEntry, error: &dyn std::error::Error) -> UserError {
    UserError::new(format!("task {} cannot be registered", entry.name)).caused_by(error)
}
