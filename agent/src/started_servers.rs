//! The servers that an agent has started from `-- COMMAND`: one, and more during a reload.
//!
//! Each has a supervisor of its own. The newest one that no reload has rejected is the *receiver*:
//! it gets the keys of the others, and these stop once they have none. The agent ends with its last
//! server.

use std::convert::Infallible;
use std::ffi::OsString;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use mandoline_cli_support::server_defaults::LINGER;
use mandoline_core::model::user_error::UserError;
use mandoline_plumbing::lock::lock;
use mandoline_upstream::transport::Endpoint;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::child::Child;
use crate::child::directory::WorkingDirectory;
use crate::child::output::OutputTail;
use crate::child::port::with_endpoint;
use crate::context::{AgentContext, StartedServer};
use crate::gate::Gate;
use crate::gate::state::Standing;
use crate::last_answers::wait_for_last_requests;
use crate::signals::{AgentSignal, SIGNALS_MAX};
use crate::supervisor::Supervisor;

/// The time between two looks at the servers of a reload. No request waits for that.
pub(crate) const POLL_EVERY: Duration = Duration::from_millis(50);

/// How an agent starts and stops a server.
pub(crate) struct Launch {
    pub(crate) command: Vec<OsString>,
    pub(crate) directory: WorkingDirectory,
    /// Whether the agent chooses the server's port.
    pub(crate) chooses_port: bool,
    pub(crate) stop_within: Duration,
}

/// A server with its supervisor.
pub(crate) struct RunningServer {
    pub(crate) agent: Arc<AgentContext>,
    /// Cancelled once the server has to leave, or has ended.
    pub(crate) stop: CancellationToken,
    /// Cancelled once it has no process left.
    pub(crate) gone: CancellationToken,
    /// Why the agent has given the server up.
    pub(crate) failure: OnceLock<UserError>,
    signals: mpsc::Sender<AgentSignal>,
}

impl RunningServer {
    /// Returns true if the server is neither leaving nor rejected.
    pub(crate) fn is_in_service(&self) -> bool {
        let is_rejected = |gate: &Gate| gate.standing() == Standing::Rejected;
        !self.stop.is_cancelled() && !self.agent.gate.iter().any(is_rejected)
    }

    /// Returns the gate of a server that has or had siblings.
    pub(crate) fn gate(&self) -> &Gate {
        self.agent.gate.as_ref().expect("only a gate reloads")
    }
}

/// The servers of an agent.
pub(crate) struct StartedServers {
    pub(crate) launch: Launch,
    /// Cancelled by the signal that stops the agent.
    pub(crate) stopping: CancellationToken,
    /// The oldest first.
    list: watch::Sender<Vec<Arc<RunningServer>>>,
    /// The worst result of the servers that have ended with the agent.
    exit: Mutex<Result<ExitCode, UserError>>,
}

impl StartedServers {
    pub(crate) fn new(launch: Launch) -> Self {
        let exit = Mutex::new(Ok(ExitCode::SUCCESS));
        Self { launch, stopping: CancellationToken::new(), list: watch::Sender::default(), exit }
    }

    /// Starts a server. `register` keeps it registered until its token is cancelled. Returns `None`
    /// if the command's output says why it cannot start.
    pub(crate) async fn start<F: Future<Output = Result<(), UserError>> + Send + 'static>(
        self: &Arc<Self>,
        agent: Arc<AgentContext>,
        endpoint: Endpoint,
        tail: Option<OutputTail>,
        register: impl FnOnce(CancellationToken) -> F,
    ) -> Result<Option<Arc<RunningServer>>, UserError> {
        let Launch { command, directory, chooses_port, stop_within } = &self.launch;
        let listen = endpoint.address().filter(|_| *chooses_port);
        let command = with_endpoint(command, &endpoint);
        let is_tied = agent.gate.is_some();
        let child = Child::spawn(&command, directory, listen, is_tied, tail.as_ref()).await?;
        let Some(child) = child else { return Ok(None) };
        let tree = child.tree;
        agent.started.get_or_init(|| StartedServer { tree, has_chosen_port: *chooses_port });

        let (sender, signals) = mpsc::channel(SIGNALS_MAX);
        let stop = agent.server_end.ended.child_token();
        let server = Arc::new(RunningServer {
            agent: Arc::clone(&agent),
            stop: stop.clone(),
            gone: CancellationToken::new(),
            failure: OnceLock::new(),
            signals: sender,
        });
        agent.gate.iter().for_each(Gate::join_port);
        self.list.send_modify(|list| list.push(Arc::clone(&server)));

        let registration = register(stop.clone());
        let model_server = endpoint.address().cloned().zip(agent.finish_answers);
        let supervisor = Supervisor {
            agent: Arc::clone(&agent),
            child,
            server: endpoint,
            signals,
            stop,
            stop_within: *stop_within,
        };
        let (servers, running) = (Arc::clone(self), Arc::clone(&server));
        // The agent waits for it by the list.
        drop(tokio::spawn(async move {
            let last_requests = wait_for_last_requests(&agent, model_server);
            let life = async {
                tokio::select! {
                    result = Box::pin(supervisor.run(registration, last_requests)) => result,
                    never = Box::pin(servers.accompany(&running)) => match never {},
                }
            };
            // A panic kills the server, so it has to leave the list then, too.
            let result = AssertUnwindSafe(life).catch_unwind().await.unwrap_or_else(|_| {
                Err(UserError::new("the agent has a bug, and has killed its server")
                    .try_this("report the panic above"))
            });
            OptionFuture::from(tail.as_ref().map(OutputTail::flush)).await;
            servers.remove(&running, result);
        }));
        Ok(Some(server))
    }

    /// Passes signals on, until the last server has ended. Returns the agent's exit code.
    pub(crate) async fn run(
        &self,
        mut signals: mpsc::Receiver<AgentSignal>,
    ) -> Result<ExitCode, UserError> {
        let mut list = self.list.subscribe();
        loop {
            let signal = tokio::select! {
                _ = list.wait_for(Vec::is_empty) => break,
                Some(signal) = signals.recv() => signal,
            };
            for server in self.all() {
                // A server that is being killed reads no more signals.
                server.signals.try_send(signal).ok();
            }
            if !matches!(signal, AgentSignal::Forward(_)) {
                self.stopping.cancel();
            }
        }
        lock(&self.exit).clone()
    }

    /// Returns all servers, the oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<RunningServer>> {
        self.list.borrow().clone()
    }

    /// Returns the servers in service, the oldest first.
    pub(crate) fn in_service(&self) -> Vec<Arc<RunningServer>> {
        self.all().into_iter().filter(|server| server.is_in_service()).collect()
    }

    /// Does a gate's work for a server, and stops the server when it is due.
    async fn accompany(&self, server: &Arc<RunningServer>) -> Infallible {
        let AgentContext { gate: Some(gate), started, server_end, .. } = &*server.agent else {
            return pending().await;
        };
        let tree = started.get().expect("the server has started").tree;
        let leave = async {
            // The signal itself misses a server that starts at that moment.
            self.stopping.run_until_cancelled(self.until_replaced(server)).await;
            server.stop.cancel();
        };
        tokio::join!(gate.run(tree, &server_end.ended), leave);
        pending().await
    }

    /// Waits until the receiver has all keys of a server, and the server's last answer has ended.
    async fn until_replaced(&self, server: &Arc<RunningServer>) {
        let gate = server.gate();
        loop {
            if gate.standing() != Standing::Rejected {
                drop(self.list.subscribe().wait_for(|list| list.len() > 1).await);
            } else if self.in_service().is_empty() {
                // A bad server is better than none.
                gate.set_standing(Standing::Current);
            }
            sleep(POLL_EVERY).await;
            // A key can hold a reload up for longer than its command waits.
            if gate.has_become_unhealthy() && self.can_go_back_from(server) {
                gate.set_standing(Standing::Rejected);
            }
            if !self.is_replaced(server) {
                continue;
            }
            // Callers may choose its session until they learn of the last pass.
            sleep(LINGER).await;
            gate.until_answered().await;
            if self.is_replaced(server) && !server.stop.is_cancelled() {
                info!(address = %gate.server(), "Server has passed on its keys; stopping it");
                return gate.set_standing(Standing::Replaced);
            }
        }
    }

    /// Returns true if a server is the receiver, and an older one could take its keys back.
    fn can_go_back_from(&self, server: &Arc<RunningServer>) -> bool {
        let mut older = self.in_service();
        older.pop().is_some_and(|receiver| Arc::ptr_eq(&receiver, server))
            && older.iter().any(|other| other.gate().takes_keys())
    }

    fn is_replaced(&self, server: &Arc<RunningServer>) -> bool {
        let receiver = self.in_service().pop().filter(|receiver| !Arc::ptr_eq(receiver, server));
        let is_rejected = server.gate().standing() == Standing::Rejected;
        let is_proven = |receiver: &Gate| receiver.takes_keys() && !receiver.is_on_trial();
        receiver.is_some_and(|receiver| is_rejected || is_proven(receiver.gate()))
            && server.gate().has_no_keys()
    }

    /// Forgets a server that has ended. Its result counts only if the agent ends, too.
    fn remove(&self, server: &Arc<RunningServer>, result: Result<ExitCode, UserError>) {
        server.stop.cancel();
        server.agent.gate.iter().for_each(Gate::leave_port);
        if let Err(failure) = &result {
            server.failure.get_or_init(|| failure.clone());
        }
        self.list.send_modify(|list| {
            list.retain(|other| !Arc::ptr_eq(other, server));
            if list.iter().all(|other| other.stop.is_cancelled()) || self.stopping.is_cancelled() {
                let result = result.map(|code| server.agent.exit_code(code));
                let mut exit = lock(&self.exit);
                if *exit == Ok(ExitCode::SUCCESS) {
                    *exit = result;
                }
            }
        });
        server.gone.cancel();
    }
}
