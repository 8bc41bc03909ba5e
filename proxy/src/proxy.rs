//! Starts and stops a proxy. It binds the sockets first, so the caller learns at once about the
//! address or the error.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};

use socket2::Socket;
use tokio::net::TcpListener;
use tokio::runtime::{self, LocalOptions, LocalRuntime};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::active_config::{ActiveConfig, RunningServices};
use crate::admin::{self, AdminServer};
use crate::config::ProxyConfig;
use crate::config::error::ProxyConfigError;
use crate::config::listener::{ListenAddress, ListenerConfig};
use crate::config_switch::{Reloader, WorkerMessage};
use crate::explain::dry_run;
use crate::hold::pause_registry::PauseRegistry;
use crate::listeners::connection::SharedListener;
use crate::listeners::listen::{self, ShutdownTokens, WorkerListener};
use crate::listeners::sockets::{Sockets, SocketsError, WorkerSockets};
use crate::messages::client_stream::ClientListener;
use crate::metrics::counters::Counters;
use crate::metrics::stats::{CounterTotals, ProxyStats};
use crate::pause_reporter::PauseReporter;
use crate::script::counts::SharedCounts;
use crate::upstreams::tls::{ListenerTlsError, Terminator};
use crate::workers::Worker;

/// A running proxy. Dropping it stops it without waiting.
pub struct Proxy {
    addresses: Vec<ListenAddress>,
    admin: Option<SocketAddr>,
    totals: CounterTotals,
    reloader: Reloader,
    pauses: PauseReporter,
    stop: CancellationToken,
    handed_over: CancellationToken,
    patient: CancellationToken,
    // Stops the admin address, after the workers have ended.
    stopped: CancellationToken,
    threads: Vec<WorkerThread>,
    admin_thread: Option<WorkerThread>,
}

/// A thread with its own runtime. It ends with its future.
struct WorkerThread(thread::JoinHandle<()>);

/// The reasons why a proxy did not start.
#[derive(Debug, thiserror::Error)]
pub enum ProxyStartError {
    /// The configuration is invalid.
    #[error("the proxy's configuration is invalid")]
    Config(#[from] ProxyConfigError),
    /// The sockets could not be opened.
    #[error(transparent)]
    Sockets(#[from] SocketsError),
    /// The certificates of a listener cannot be used.
    #[error("cannot set up TLS for the listener at {0}")]
    Tls(ListenAddress, #[source] ListenerTlsError),
    /// The system provided no thread or no event queue.
    #[error("cannot start a worker thread of the proxy")]
    Worker(#[source] io::Error),
}

impl Proxy {
    /// Starts a proxy that runs until `stop` is cancelled. Its sockets are bound when this returns.
    pub fn start(
        config: ProxyConfig,
        services: RunningServices,
        stop: &CancellationToken,
    ) -> Result<Self, ProxyStartError> {
        let config = config.check()?;
        let sockets = Sockets::bind(&config)?;
        Self::start_on(sockets, ActiveConfig { config, services }, stop)
    }

    /// Starts a proxy on existing listening sockets.
    pub fn start_on(
        sockets: Sockets,
        config: ActiveConfig,
        stop: &CancellationToken,
    ) -> Result<Self, ProxyStartError> {
        let workers = config.workers.get();
        let config = Arc::new(config);
        let addresses = sockets.addresses(&config);
        let shared_listeners = shared_listeners(&config)?;
        let (sockets, admin_socket) =
            sockets.for_workers(workers).map_err(SocketsError::NoListener)?;
        let counters: Arc<[Arc<Counters>]> = (0..workers).map(|_| Arc::default()).collect();
        let (reloader, messages) = Reloader::new(Arc::clone(&config), workers);
        let pauses = Arc::new(PauseRegistry::new(workers, config.limits));
        let stats = config_stats(&reloader, &pauses, &shared_listeners);
        let admin_address = admin_socket.as_ref().and_then(|socket| socket.local_addr().ok());
        let mut proxy = Self {
            addresses,
            admin: admin_address.and_then(|address| address.as_socket()),
            totals: CounterTotals::new(Arc::clone(&counters), stats),
            reloader,
            pauses: PauseReporter::new(Arc::clone(&pauses)),
            stop: stop.child_token(),
            handed_over: CancellationToken::new(),
            patient: CancellationToken::new(),
            stopped: CancellationToken::new(),
            threads: Vec::with_capacity(workers),
            admin_thread: None,
        };
        let shared = SharedByWorkers {
            config: Arc::clone(&config),
            reloader: proxy.reloader.clone(),
            pauses,
            shared_listeners,
            open_connections: Arc::default(),
            tunnels: Arc::default(),
            counts: Arc::default(),
            stop: ShutdownTokens {
                stop: proxy.stop.clone(),
                handed_over: proxy.handed_over.clone(),
                patient: proxy.patient.clone(),
            },
        };
        for (n, ((sockets, counters), messages)) in
            sockets.into_iter().zip(&*counters).zip(messages).enumerate()
        {
            let started = shared.clone().start_worker(n, sockets, Arc::clone(counters), messages);
            // An error drops `proxy`, which stops the running workers.
            proxy.threads.push(started.map_err(ProxyStartError::Worker)?);
        }
        if let Some(socket) = admin_socket {
            let started = proxy.start_admin(socket);
            proxy.admin_thread = Some(started.map_err(ProxyStartError::Worker)?);
        }
        let addresses = proxy.addresses.iter().map(ToString::to_string).collect::<Vec<_>>();
        info!(address = %addresses.join(", "), workers, routes = config.routes.len(), "Proxy is listening");
        Ok(proxy)
    }

    /// Starts the thread of the admin address.
    fn start_admin(&self, socket: Socket) -> io::Result<WorkerThread> {
        let totals = self.totals.clone();
        let reloader = self.reloader.clone();
        let stop = self.stop.clone();
        let stopped = self.stopped.clone();
        spawn("mandoline-proxy-admin".to_owned(), move || {
            socket.set_nonblocking(true)?;
            let listener = TcpListener::from_std(socket.into())?;
            let admin = Arc::new(AdminServer::new(totals, reloader, stop));
            Ok(admin::run(admin, listener, stopped))
        })
    }

    /// Serves `/readyz` for as long as the proxy accepts connections. It fails from `leaving` on.
    pub(crate) fn serve_readiness(&self, listener: TcpListener, leaving: CancellationToken) {
        let server = AdminServer::new(self.totals.clone(), self.reloader.clone(), leaving);
        let server = Arc::new(server.only_readiness());
        // It ends with the token, which a dropped proxy cancels.
        drop(tokio::spawn(admin::run(server, listener, self.stop.clone())));
    }

    /// Returns the first address with a port, or `0.0.0.0:0` if there are only Unix sockets.
    pub fn local_addr(&self) -> SocketAddr {
        let with_port = self.addresses.iter().find_map(|address| match address {
            ListenAddress::Tcp(address) => Some(*address),
            ListenAddress::Unix { .. } => None,
        });
        with_port.unwrap_or_else(|| SocketAddr::from(([0, 0, 0, 0], 0)))
    }

    /// Returns the addresses of the listeners, in order.
    pub fn addresses(&self) -> &[ListenAddress] {
        &self.addresses
    }

    /// Returns the admin address.
    pub const fn admin_addr(&self) -> Option<SocketAddr> {
        self.admin
    }

    /// Returns a handle for reloading the configuration.
    pub fn reloader(&self) -> Reloader {
        self.reloader.clone()
    }

    /// Returns a handle for reports about pauses.
    pub fn pauses(&self) -> PauseReporter {
        self.pauses.clone()
    }

    /// Returns a handle to the statistics. It also works in other threads and after the proxy has
    /// stopped.
    pub fn totals(&self) -> CounterTotals {
        self.totals.clone()
    }

    /// Returns the token to cancel before a stop if another process has taken over the sockets.
    /// Requests held by a pause then stay until it ends.
    pub fn handed_over(&self) -> CancellationToken {
        self.handed_over.clone()
    }

    /// Returns the token to cancel at a stop that lets long responses finish. Tunnels and event
    /// streams that answer a GET do not prolong it.
    pub fn patient(&self) -> CancellationToken {
        self.patient.clone()
    }

    /// Stops after a handover to another process. The admin address closes at once.
    pub async fn stop_after_handover(self) {
        self.handed_over.cancel();
        self.stopped.cancel();
        self.stop().await;
    }

    /// Stops the proxy. It accepts no new connections, and closes the remaining ones after the
    /// grace period.
    pub async fn stop(mut self) {
        self.stop.cancel();
        for thread in self.threads.drain(..) {
            thread.end().await;
        }
        self.stopped.cancel();
        if let Some(thread) = self.admin_thread.take() {
            thread.end().await;
        }
        let in_force = self.reloader.in_force();
        let flush = move || {
            if let Some(log) = &in_force.services.log {
                log.flush(LOG_FLUSH_TIMEOUT);
            }
        };
        // The closure does not panic, and lines after the timeout are lost.
        drop(spawn_blocking(flush).await);
        if let Some(traces) = &self.reloader.in_force().services.traces {
            traces.sink.flush(SPAN_FLUSH_TIMEOUT).await;
        }
    }
}

/// The time for the access log to write its last lines.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for the last spans to be exported.
const SPAN_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop.cancel();
        self.stopped.cancel();
    }
}

impl WorkerThread {
    async fn end(self) {
        let joined = spawn_blocking(|| self.0.join()).await;
        if !matches!(joined, Ok(Ok(()))) {
            tracing::error!("A worker of the proxy panicked");
        }
    }
}

/// The state that all workers share.
#[derive(Clone)]
struct SharedByWorkers {
    config: Arc<ActiveConfig>,
    pauses: Arc<PauseRegistry>,
    reloader: Reloader,
    shared_listeners: Vec<Arc<SharedListener>>,
    open_connections: Arc<AtomicUsize>,
    tunnels: Arc<AtomicUsize>,
    counts: Arc<SharedCounts>,
    stop: ShutdownTokens,
}

impl SharedByWorkers {
    /// Starts the thread of a worker. The first one also watches the certificates.
    fn start_worker(
        self,
        number: usize,
        sockets: WorkerSockets,
        counters: Arc<Counters>,
        messages: UnboundedReceiver<WorkerMessage>,
    ) -> io::Result<WorkerThread> {
        let Self {
            config,
            reloader,
            pauses,
            shared_listeners,
            open_connections,
            tunnels,
            counts,
            stop,
        } = self;
        spawn(format!("mandoline-proxy-{number}"), move || {
            let listener = |(index, socket): (usize, Socket)| -> io::Result<WorkerListener> {
                Ok((Arc::clone(&shared_listeners[index]), ClientListener::new(socket)?))
            };
            let listeners = sockets.into_iter().map(listener).collect::<Result<_, _>>()?;
            Ok(async move {
                let worker = Rc::new(Worker::new(config, counters, pauses, tunnels, counts));
                worker.start();
                worker.pool.spawn(handle_messages(Rc::clone(&worker), messages));
                if number == 0 {
                    worker.pool.spawn(keep_certificates_fresh(shared_listeners, reloader));
                }
                listen::run(worker, listeners, open_connections, stop).await;
            })
        })
    }
}

/// Applies new configurations, and explains requests.
async fn handle_messages(worker: Rc<Worker>, mut messages: UnboundedReceiver<WorkerMessage>) {
    while let Some(message) = messages.recv().await {
        match message {
            WorkerMessage::SwitchConfig(config, _done) => worker.reload(config),
            WorkerMessage::Explain(head, client, reply) => {
                // The caller may have gone.
                drop(reply.send(dry_run::explain(&worker, *head, client, true).await));
            }
        }
    }
}

/// Loads the certificates of all listeners.
fn shared_listeners(config: &ProxyConfig) -> Result<Vec<Arc<SharedListener>>, ProxyStartError> {
    let listeners = config.listeners.iter();
    let shared_listener = |listener: &ListenerConfig| {
        let address = listener.address.clone();
        let tls = Terminator::new(listener);
        let tls = tls.map_err(|source| ProxyStartError::Tls(address, source))?;
        Ok(Arc::new(SharedListener::new(listener.clone(), tls)))
    };
    listeners.map(shared_listener).collect()
}

/// Returns a function that reads the statistics of the configuration in force.
fn config_stats(
    reloader: &Reloader,
    pauses: &Arc<PauseRegistry>,
    shared_listeners: &[Arc<SharedListener>],
) -> impl Fn() -> ProxyStats + Send + Sync + 'static {
    let in_force = reloader.clone();
    let pauses = Arc::clone(pauses);
    let shared_listeners = shared_listeners.to_vec();
    move || ProxyStats {
        tls: terminators(&shared_listeners).map(Terminator::stats).collect(),
        ..in_force.stats(&pauses)
    }
}

fn terminators(shared_listeners: &[Arc<SharedListener>]) -> impl Iterator<Item = &Terminator> {
    shared_listeners.iter().filter_map(|shared_listener| shared_listener.tls.as_ref())
}

/// Reloads certificates whose files have changed, and follows the list in the configuration.
async fn keep_certificates_fresh(shared_listeners: Vec<Arc<SharedListener>>, reloader: Reloader) {
    if terminators(&shared_listeners).next().is_none() {
        return;
    }
    let mut ticks = interval(CERTIFICATE_POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let shared_listeners = shared_listeners.clone();
        let listeners = reloader.in_force().listeners.clone();
        let reload = move || {
            for (running, wanted) in shared_listeners.iter().zip(&listeners) {
                if let Some((terminator, tls)) = running.tls.as_ref().zip(wanted.tls.as_ref()) {
                    terminator.reload_if_changed(tls);
                }
            }
        };
        // The thread itself reports a panic.
        drop(spawn_blocking(reload).await);
    }
}

/// The interval between checks of the files. People who renew a certificate check the result after
/// a second or two.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a future on a new thread with its own runtime. `prepare` makes the future there.
fn spawn<F: Future<Output = ()>>(
    name: String,
    prepare: impl FnOnce() -> io::Result<F> + Send + 'static,
) -> io::Result<WorkerThread> {
    let (start_sender, start_receiver) = mpsc::channel();
    let run = move || {
        let (runtime, future) = match build_runtime(prepare) {
            Ok(begun) => begun,
            // The caller is still waiting for this message.
            Err(error) => return start_sender.send(Err(error)).expect("the caller is waiting"),
        };
        start_sender.send(Ok(())).expect("the caller is waiting");
        runtime.block_on(future);
    };
    let handle = thread::Builder::new().name(name).spawn(run)?;
    start_receiver.recv().expect("the thread reports its start")?;
    Ok(WorkerThread(handle))
}

/// Creates a runtime that stays on its thread, so waking its tasks needs no lock.
fn build_runtime<F>(prepare: impl FnOnce() -> io::Result<F>) -> io::Result<(LocalRuntime, F)> {
    let options = LocalOptions::default();
    let runtime = runtime::Builder::new_current_thread().enable_all().build_local(options)?;
    let future = {
        let _guard = runtime.enter();
        prepare()?
    };
    Ok((runtime, future))
}
