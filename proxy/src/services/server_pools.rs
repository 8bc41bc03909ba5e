//! Fixed pools: servers that the configuration names and that nobody shards. Each is a job of this
//! proxy's own, whose assignment is made here: every healthy server serves every key. So the choice
//! among servers, outliers, retries, connections and metrics are those of jobs, and there is one
//! way to forward.

use std::collections::BTreeSet;
use std::future::pending;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use mandoline::Hub;
use mandoline::clerk::Clerk;
use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::task::{Address, SessionId, Task, TaskInfo};
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::health_check::{HealthCheckSchedule, HealthTracker};
use mandoline_upstream::tls::UpstreamTls;
use mandoline_upstream::transport::UpstreamTransport;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use crate::active_config::RunningServices;
use crate::metrics::stats::{PoolServer, PoolServers};

/// If under half of the servers are healthy, all get requests. Then the checks are most likely
/// wrong, and some response is better than none. This is Envoy's panic threshold.
const PANIC_DIVISOR: usize = 2;

/// The servers of a pool, and their health checks.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolConfig {
    /// The addresses of the servers.
    pub servers: Vec<Address>,
    /// The transport to them.
    pub transport: UpstreamTransport,
    /// Without checks every server counts as healthy.
    pub health: Option<HealthCheckSchedule>,
}

/// A running pool. Its health checks run until it is dropped.
pub struct ServerPool {
    clerk: Clerk,
    servers: watch::Receiver<Arc<PoolServers>>,
    // Dropping the set aborts the checks.
    _checks: JoinSet<()>,
}

/// The health of a pool's servers, and the channels that publish it.
struct PoolHealth {
    pool: JobName,
    servers: PoolServers,
    /// The generation number of the latest assignment.
    number: u64,
    hub: Hub,
    publish_servers: watch::Sender<Arc<PoolServers>>,
}

/// The result of one health check.
struct ProbeResult {
    /// The server's index in the pool.
    index: usize,
    /// Whether the server counts as healthy after this check.
    is_healthy: bool,
    /// The reason why this check failed, if it did.
    error: Option<String>,
}

impl PoolConfig {
    /// Refuses a pool without servers, and one with the same server twice.
    pub fn check(&self, pool: &JobName) -> Result<(), UserError> {
        if self.servers.is_empty() {
            return Err(UserError::new(format!("pool {pool} has no servers"))
                .try_this("give at least one, such as servers: ['10.0.0.7:8080']"));
        }
        let mut known = BTreeSet::new();
        match self.servers.iter().find(|server| !known.insert(*server)) {
            None => Ok(()),
            Some(twice) => Err(UserError::new(format!("pool {pool} has the server {twice} twice"))),
        }
    }
}

impl ServerPool {
    /// Starts to watch a pool's servers. All count as healthy until a check fails.
    pub fn start(pool: &JobName, config: &PoolConfig) -> Result<Self, UserError> {
        let hub = Hub::new();
        let clerk = Clerk::follow_hub(&hub, pool.clone()).map_err(|error| {
            UserError::new(format!("pool {pool} did not start")).caused_by(&error)
        })?;
        let addresses = config.servers.iter().cloned();
        let servers = addresses.map(|address| PoolServer { address, fault: None });
        let servers = PoolServers { servers: servers.collect(), is_panic: false };
        let (sender, receiver) = watch::channel(Arc::default());
        let mut health =
            PoolHealth { pool: pool.clone(), servers, number: 0, hub, publish_servers: sender };
        health.publish();
        let mut checks = JoinSet::new();
        match config.health.clone() {
            Some(schedule) => {
                checks.spawn(watch_health(health, schedule, config.transport.tls.clone()))
            }
            // Nothing will change, but the hub has to stay alive, or its followers would stop.
            None => checks.spawn(async move {
                let _health = health;
                pending::<()>().await;
            }),
        };
        Ok(Self { clerk, servers: receiver, _checks: checks })
    }

    /// Lets the workers use the pool.
    pub(super) fn add_to(&self, name: &JobName, services: &mut RunningServices) {
        services.clerks.insert(name.clone(), self.clerk.clone());
        services.pools.insert(name.clone(), self.servers.clone());
    }
}

/// Probes every server periodically, each in a task of its own.
async fn watch_health(
    mut health: PoolHealth,
    schedule: HealthCheckSchedule,
    tls: Option<Arc<UpstreamTls>>,
) {
    let servers = health.servers.servers.iter().map(|server| server.address.clone().into());
    let (sender, mut receiver) = mpsc::channel(health.servers.servers.len());
    let mut checks = JoinSet::new();
    for (index, server) in servers.enumerate() {
        let schedule = schedule.clone();
        let tls = tls.clone();
        let sender = sender.clone();
        checks.spawn(async move {
            let mut tick = interval(schedule.every);
            tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut tracker = HealthTracker::assume_healthy(schedule.thresholds);
            loop {
                tick.tick().await;
                let probe =
                    schedule.check.probe_with_tls(&server, tls.as_ref(), schedule.timeout).await;
                let is_healthy = tracker.record(probe.is_ok());
                let error = probe.err().map(|why| why.to_string());
                if sender.send(ProbeResult { index, is_healthy, error }).await.is_err() {
                    return;
                }
            }
        });
    }
    drop(sender);
    while let Some(result) = receiver.recv().await {
        health.record(result);
    }
}

impl PoolHealth {
    /// Records the result of a probe, and publishes a change of the server's health.
    fn record(&mut self, ProbeResult { index, is_healthy, error }: ProbeResult) {
        let server = &mut self.servers.servers[index];
        let fault = match (is_healthy, error) {
            (true, _) => None,
            // The check was good, but not often enough in a row.
            (false, None) => server.fault.clone(),
            (false, error) => error,
        };
        if server.fault.is_none() == fault.is_none() {
            return;
        }
        let pool = &self.pool;
        let address = &server.address;
        match &fault {
            Some(why) => warn!(%pool, server = %address, why, "A server of a pool is not healthy"),
            None => info!(%pool, server = %address, "A server of a pool is healthy again"),
        }
        server.fault = fault;
        self.publish();
    }

    /// Publishes an assignment to the healthy servers, or in a panic to all servers.
    fn publish(&mut self) {
        let PoolServers { servers, is_panic } = &mut self.servers;
        let healthy = servers.iter().filter(|server| server.fault.is_none()).count();
        let was_panic = std::mem::replace(is_panic, healthy * PANIC_DIVISOR < servers.len());
        match (was_panic, *is_panic) {
            (false, true) => {
                warn!(pool = %self.pool, healthy, "Few servers of a pool are healthy: all of them are asked");
            }
            (true, false) => {
                info!(pool = %self.pool, healthy, "Healthy servers alone are asked again");
            }
            _ => {}
        }

        self.number += 1;
        self.hub.publish(Arc::new(self.assignment()), None);
        self.publish_servers.send_replace(Arc::new(self.servers.clone()));
    }

    /// Builds an assignment in which each server that may get requests serves every key.
    fn assignment(&self) -> Assignment {
        let PoolServers { servers, is_panic } = &self.servers;
        let generation = |number| Generation { incarnation: 1, number };
        let mut assignment = Assignment::new(self.pool.clone(), generation(self.number));
        let mut replicas = Vec::new();
        for PoolServer { address, fault } in servers {
            let session = session(&self.pool, address);
            let info = TaskInfo::new(name(address), 1, address.clone());
            assignment.tasks.insert(session, Arc::new(Task::new(session, info)));
            if *is_panic || fault.is_none() {
                replicas.push(Replica { session, since: generation(1) });
            }
        }
        let replicas: Replicas = replicas.into_iter().collect();
        assignment.slices =
            SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
        assignment
    }
}

/// Returns a session ID for a server. The top bit sets it apart from a cluster's sessions, which
/// count from one.
fn session(pool: &JobName, address: &Address) -> SessionId {
    let mut hasher = DefaultHasher::new();
    (pool.as_str(), address.as_str()).hash(&mut hasher);
    SessionId(hasher.finish() | 1 << 63)
}

/// Turns an address into a valid task name.
fn name(address: &Address) -> TaskName {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' };
    let name: String = address.as_str().chars().map(sanitize).take(NAME_MAX_BYTES).collect();
    format!("s{name}").parse().expect("letters, digits, dots and dashes are a name")
}

/// Leaves room for the letter that names begin with.
const NAME_MAX_BYTES: usize = 62;
