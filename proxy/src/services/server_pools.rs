//! Fixed pools: servers that the configuration names and that nobody shards. Each is a job of this
//! proxy's own, whose assignment is made here: every healthy server serves every key. So the choice
//! among servers, outliers, second tries, connections and metrics are those of jobs, and there is
//! one way to forward.

use std::collections::BTreeSet;
use std::future::pending;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use mandoline::Hub;
use mandoline::clerk::Clerk;
use mandoline_core::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::generation::Generation;
use mandoline_core::name::{JobName, TaskName};
use mandoline_core::slice_map::SliceMap;
use mandoline_core::task::{Address, SessionId, Task, TaskInfo};
use mandoline_core::user_error::UserError;
use mandoline_upstream::health_check::{HealthCheckSchedule, HealthTracker};
use mandoline_upstream::tls::UpstreamTls;
use mandoline_upstream::transport::UpstreamTransport;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use crate::active_config::RunningServices;
use crate::metrics::stats::{PoolServer, PoolServers};

/// With less than one of so many healthy, all are asked: then it is most likely the checks that are
/// wrong, and some answer is better than none (Envoy's panic threshold, a half).
const PANIC_DIVISOR: usize = 2;

/// The servers of a pool, and their health checks.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolConfig {
    /// Where the servers are.
    pub servers: Vec<Address>,
    /// The transport to them.
    pub transport: UpstreamTransport,
    /// Without checks every server counts as healthy.
    pub health: Option<HealthCheckSchedule>,
}

/// A pool that runs: its servers are watched for as long as this lives.
pub struct ServerPool {
    clerk: Clerk,
    servers: watch::Receiver<Arc<PoolServers>>,
    // Ends with it.
    _checks: JoinSet<()>,
}

/// A pool's servers, and who is told how they are.
struct PoolHealth {
    pool: JobName,
    servers: PoolServers,
    number: u64,
    hub: Hub,
    publish_servers: watch::Sender<Arc<PoolServers>>,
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
        let (tell, told) = watch::channel(Arc::default());
        let mut desk =
            PoolHealth { pool: pool.clone(), servers, number: 0, hub, publish_servers: tell };
        desk.publish();
        let mut checks = JoinSet::new();
        match config.health.clone() {
            Some(rounds) => checks.spawn(watch_health(desk, rounds, config.transport.tls.clone())),
            // Nothing will change, but those who follow would take a hub that is gone for the end.
            None => checks.spawn(async move {
                let _desk = desk;
                pending::<()>().await;
            }),
        };
        Ok(Self { clerk, servers: told, _checks: checks })
    }

    /// Lets the workers use the pool.
    pub(super) fn add_to(&self, name: &JobName, services: &mut RunningServices) {
        services.clerks.insert(name.clone(), self.clerk.clone());
        services.pools.insert(name.clone(), self.servers.clone());
    }
}

/// Asks every server again and again, each in its own time.
async fn watch_health(
    mut desk: PoolHealth,
    rounds: HealthCheckSchedule,
    tls: Option<Arc<UpstreamTls>>,
) {
    let servers = desk.servers.servers.iter().map(|server| server.address.clone());
    let (tell, mut told) = mpsc::channel(desk.servers.servers.len());
    let mut checks = JoinSet::new();
    for (place, server) in servers.enumerate() {
        let rounds = rounds.clone();
        let tls = tls.clone();
        let tell = tell.clone();
        checks.spawn(async move {
            let mut tick = interval(rounds.every);
            tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut judge = HealthTracker::assume_healthy(rounds.thresholds);
            loop {
                tick.tick().await;
                let asked =
                    rounds.check.probe_with_tls(&server, tls.as_ref(), rounds.timeout).await;
                let is_healthy = judge.record(asked.is_ok());
                if tell
                    .send((place, is_healthy, asked.err().map(|why| why.to_string())))
                    .await
                    .is_err()
                {
                    return;
                }
            }
        });
    }
    drop(tell);
    while let Some((place, is_healthy, why)) = told.recv().await {
        desk.record(place, is_healthy, why);
    }
}

impl PoolHealth {
    /// Takes in what a server counts as, and what its last check had to say.
    fn record(&mut self, place: usize, is_healthy: bool, why: Option<String>) {
        let server = &mut self.servers.servers[place];
        let fault = match (is_healthy, why) {
            (true, _) => None,
            // The check was good, but not often enough in a row.
            (false, None) => server.fault.clone(),
            (false, why) => why,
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

    /// Has requests go to the servers that are healthy; to all where hardly any is.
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
        let generation = |number| Generation { incarnation: 1, number };
        let mut assignment = Assignment::new(self.pool.clone(), generation(self.number));
        let mut replicas = Vec::new();
        for PoolServer { address, fault } in &*servers {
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
        self.hub.publish(Arc::new(assignment), None);
        self.publish_servers.send_replace(Arc::new(self.servers.clone()));
    }
}

/// A number for a server that no session of a cluster has: those are counted from one.
fn session(pool: &JobName, address: &Address) -> SessionId {
    let mut hasher = DefaultHasher::new();
    (pool.as_str(), address.as_str()).hash(&mut hasher);
    SessionId(hasher.finish() | 1 << 63)
}

/// A name that tasks may have, of an address that may have other letters.
fn name(address: &Address) -> TaskName {
    let fits = |c: char| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' };
    let name: String = address.as_str().chars().map(fits).take(NAME_MAX_BYTES).collect();
    format!("s{name}").parse().expect("letters, digits, dots and dashes are a name")
}

/// Leaves room for the letter that names begin with.
const NAME_MAX_BYTES: usize = 62;
