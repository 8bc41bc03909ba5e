//! A reload: a gate starts its command again, and the keys pass to the new server (docs/deploy.md).
//!
//! This file takes the orders of `mandoline reload`, and starts the new server.

mod socket;
mod connect;
pub(crate) mod command;
mod news;
mod pass;

use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::name::TaskName;
use mandoline_core::model::reload::SIBLINGS_MAX;
use mandoline_core::model::user_error::UserError;
use mandoline_core::model::work_report::ReloadStage;
use mandoline_upstream::health_check::HealthCheck;
use rustix::process::geteuid;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::child::output::OutputTail;
use crate::child::port::names_port;
use crate::context::AgentContext;
use crate::gate::server_address::ServerAddress;
use crate::registrar::keep_registered;
use crate::reload::news::announce_failure;
use crate::reload::pass::{Pass, quote};
use crate::reload::socket::{Connection, ReloadOrder, ReloadReport, listen};
use crate::server_entry::ServerEntry;
use crate::started_servers::StartedServers;

/// The time for a new server to become healthy, unless an option gives another.
const HEALTHY_WITHIN: Duration = Duration::from_secs(60);
/// The command sends its order at once.
const ORDER_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a connection could not be accepted, such as for a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Takes orders to reload the gate at this address, for as long as the agent runs.
pub(crate) async fn serve_reloads(
    gate: SocketAddr,
    task: TaskName,
    healthy_within: Option<Duration>,
    servers: Arc<StartedServers>,
) -> Infallible {
    let listener = match listen(gate) {
        Ok(listener) => listener,
        Err(error) => {
            warn!(%error, "Gate cannot open its socket for `mandoline reload`");
            return pending().await;
        }
    };
    let healthy_within = healthy_within.unwrap_or(HEALTHY_WITHIN);
    let reloader = Arc::new(Reloader { task, healthy_within, servers, reloads: Mutex::default() });
    loop {
        match listener.accept().await {
            // It ends with its reload, or with the process.
            Ok((stream, _)) => {
                drop(tokio::spawn(Arc::clone(&reloader).answer(Connection::new(stream))));
            }
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

struct Reloader {
    task: TaskName,
    healthy_within: Duration,
    servers: Arc<StartedServers>,
    /// The number of reloads so far. A reload holds the lock.
    reloads: Mutex<u64>,
}

impl Reloader {
    async fn answer(self: Arc<Self>, mut operator: Connection) {
        let (text, exit_code) = match self.reload(&mut operator).await {
            Ok(Ok(text)) => {
                info!("Reload is complete");
                (text, 0)
            }
            Ok(Err(text)) => {
                let why =
                    text.lines().skip_while(|it| !it.starts_with("error")).collect::<Vec<_>>();
                warn!(why = why.join(" "), "Reload has failed");
                (text, 1)
            }
            Err(refusal) => (refusal.to_string(), 2),
        };
        operator.send(&ReloadReport { text, exit_code: Some(exit_code) }).await.ok();
    }

    /// Carries out an order. The outer error is a refusal, which has changed nothing.
    async fn reload(&self, operator: &mut Connection) -> Result<Result<String, String>, UserError> {
        check_user(operator.peer_user().ok(), geteuid().as_raw())?;
        let order = timeout(ORDER_TIMEOUT, operator.receive::<ReloadOrder>()).await;
        let order = order.ok().and_then(Result::ok);
        let order =
            order.ok_or_else(|| UserError::new("the gate cannot read the reload request"))?;
        let mut reloads = self.reloads.try_lock().map_err(|_| {
            UserError::new("a reload is in progress").try_this("run this again when it has ended")
        })?;
        *reloads += 1;
        let finish_within = order.finish_within;
        let (agent, entry) = self.prepare(order, *reloads)?;

        let address = agent.server_of(&entry);
        info!(%address, "Reloading; starting a new server");
        let output = OutputTail::default();
        let register = |stop| keep_registered(Arc::clone(&agent), entry, stop);
        let started =
            self.servers.start(Arc::clone(&agent), address, Some(output.clone()), register);
        let Some(new) = started.await? else {
            output.flush().await;
            let failure = UserError::new("the new server cannot be started");
            announce_failure(&self.servers, ReloadStage::Failed, &failure, None);
            return Ok(Err(format!("{}{failure}", quote(&output))));
        };
        Ok(Pass::new(&self.servers, new, finish_within, operator).run(&output).await)
    }

    /// Returns the settings of the new server, if the gate can have one.
    fn prepare(
        &self,
        order: ReloadOrder,
        reload: u64,
    ) -> Result<(Arc<AgentContext>, ServerEntry), UserError> {
        let current = self.servers.in_service().pop();
        let current = current.filter(|_| !self.servers.stopping.is_cancelled());
        let current = current.ok_or_else(|| UserError::new("the gate is stopping"))?;
        self.check_ports(&current.agent)?;
        if self.servers.all().len() >= SIBLINGS_MAX {
            return Err(UserError::new(format!("the gate runs {SIBLINGS_MAX} servers already"))
                .because("each has keys that cannot pass; `mandoline status` names them")
                .try_this("free those keys, or restart the gate"));
        }

        let has_trial = !order.skips_canary && current.gate().is_exclusive();
        let entry = ServerEntry::new(self.task.clone(), current.gate().setup().address.clone());
        let server = ServerAddress::choose(&self.servers.launch.command)?;
        let mut agent = current.agent.with_gate(current.gate().sibling(server, reload)?);
        agent.gate.iter().for_each(|gate| gate.begin_reload(has_trial));
        agent.info.revision = order.revision.unwrap_or(agent.info.revision);
        agent.healthy_within = order.healthy_within.or(Some(self.healthy_within));
        agent.check([&entry])?;
        Ok((Arc::new(agent), entry))
    }

    /// Checks that no option names a port, which the old server would still have.
    fn check_ports(&self, agent: &AgentContext) -> Result<(), UserError> {
        let launch = &self.servers.launch;
        let has_hook_port = agent.gate.iter().any(|it| it.setup().config.hook_address().is_some());
        let (option, advice) = if !launch.chooses_port && !names_port(&launch.command) {
            (
                "--for",
                "leave out --for and let the server read PORT, or write {port} in its command",
            )
        } else if has_hook_port {
            ("--hook", "give --hook only a path, at the server's own port")
        } else if matches!(agent.health.check, HealthCheck::Http { at: Some(_), .. }) {
            ("--health", "give --health only a path, at the server's own port")
        } else {
            return Ok(());
        };
        Err(UserError::new("the server has a fixed port, so no second one can run beside it")
            .because(format!("the gate's {option} names the port"))
            .try_this(format!("{advice}. Until then, restart the gate to deploy")))
    }
}

/// Admits the users that could also stop the gate by a signal.
fn check_user(caller: Option<u32>, own: u32) -> Result<(), UserError> {
    if caller.is_some_and(|caller| caller == own || caller == 0) {
        return Ok(());
    }
    Err(UserError::new("this user may not reload the gate")
        .try_this(format!("run the command as root, or as the gate's user (id {own})")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_and_the_gates_user_may_reload() {
        let callers = [Some(0), Some(1_000), Some(1_001), None];
        assert_eq!(callers.map(|it| check_user(it, 1_000).is_ok()), [true, true, false, false]);
    }
}
