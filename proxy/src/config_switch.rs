//! Replaces the configuration of a running proxy. Each worker switches between two requests, and
//! either all workers switch or none. The caller first refuses changes that need a restart: see
//! `reload/needs_restart.rs`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use http::request::Parts;
use mandoline::gateways::Gateways;
use mandoline_plumbing::lock::lock;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tracing::info;

use crate::access_log::writer::LogWriter;
use crate::active_config::ActiveConfig;
use crate::explain::dry_run::Explanation;
use crate::hold::pause_registry::PauseRegistry;
use crate::identity::auth_method::Proof;
use crate::metrics::stats::{JobStats, ProxyStats, ReloadStats};

/// A handle to the configuration in force and the workers that use it. All clones share it.
#[derive(Clone)]
pub struct Reloader(Arc<ReloaderState>);

struct ReloaderState {
    // Locked until all workers have been notified of a change.
    in_force: Mutex<Arc<ActiveConfig>>,
    workers: Vec<mpsc::UnboundedSender<WorkerMessage>>,
    reloads: Mutex<ReloadStats>,
    // The queue for reload requests from the admin address.
    request_queue: Mutex<Option<mpsc::Sender<ReloadRequest>>>,
}

/// A reload request, whose sender waits for the result.
#[derive(Debug)]
pub struct ReloadRequest(oneshot::Sender<Result<(), String>>);

impl ReloadRequest {
    /// Sends the result: success, or the reason why the old configuration stays in force.
    pub fn answer(self, result: Result<(), String>) {
        // The sender may have gone.
        drop(self.0.send(result));
    }
}

/// The result of a reload request.
pub(crate) enum ReloadReply {
    /// The configuration was read, and either accepted or rejected.
    Done(Result<(), String>),
    /// Another reload is in progress.
    Busy,
    /// The proxy has no reader for its configuration.
    Unsupported,
}

/// A message to a worker.
pub(crate) enum WorkerMessage {
    /// Use another configuration, and then drop the sender.
    SwitchConfig(Arc<ActiveConfig>, oneshot::Sender<()>),
    /// Explain a client's request.
    Explain(Box<Parts>, IpAddr, oneshot::Sender<Explanation>),
}

impl Reloader {
    pub(crate) fn new(
        config: Arc<ActiveConfig>,
        workers: usize,
    ) -> (Self, Vec<mpsc::UnboundedReceiver<WorkerMessage>>) {
        let (workers, changes) = (0..workers).map(|_| mpsc::unbounded_channel()).unzip();
        let in_force = Mutex::new(config);
        let inner = ReloaderState {
            in_force,
            workers,
            reloads: Default::default(),
            request_queue: Default::default(),
        };
        (Self(Arc::new(inner)), changes)
    }

    /// Returns the receiver of reload requests from the admin address. A later call replaces the
    /// receiver.
    pub fn reload_requests(&self) -> mpsc::Receiver<ReloadRequest> {
        let (sender, receiver) = mpsc::channel(1);
        *lock(&self.0.request_queue) = Some(sender);
        receiver
    }

    /// Requests a reload, unless another one is in progress.
    pub(crate) async fn request_reload(&self) -> ReloadReply {
        let request_queue = lock(&self.0.request_queue).clone();
        let (sender, result) = oneshot::channel();
        let Some(request_queue) = request_queue else { return ReloadReply::Unsupported };
        match request_queue.try_send(ReloadRequest(sender)) {
            Ok(()) => result.await.map_or(ReloadReply::Unsupported, ReloadReply::Done),
            Err(TrySendError::Full(_)) => ReloadReply::Busy,
            Err(TrySendError::Closed(_)) => ReloadReply::Unsupported,
        }
    }

    /// Applies a configuration. When this returns, all new requests use it. Sockets and threads
    /// stay as they are.
    pub async fn reload(&self, config: ActiveConfig) {
        for worker in self.apply(config) {
            // A worker that has ended needs no configuration.
            let _: Result<(), _> = worker.await;
        }
    }

    /// Counts a configuration that did not come into force.
    pub fn count_refused(&self) {
        lock(&self.0.reloads).count(false);
    }

    fn apply(&self, config: ActiveConfig) -> Vec<oneshot::Receiver<()>> {
        let config = Arc::new(config);
        let mut in_force = lock(&self.0.in_force);
        *in_force = Arc::clone(&config);
        let acks = self.0.workers.iter().map(|worker| {
            let (done, ack) = oneshot::channel();
            // If the message cannot be sent, the worker has ended.
            drop(worker.send(WorkerMessage::SwitchConfig(Arc::clone(&config), done)));
            ack
        });
        let acks = acks.collect();
        lock(&self.0.reloads).count(true);
        info!(routes = config.routes.len(), "Configuration is in force");
        acks
    }

    /// Asks a worker to explain a request. Returns `None` if no worker is running.
    pub(crate) async fn explain(&self, head: Parts, client: IpAddr) -> Option<Explanation> {
        let (reply, explanation) = oneshot::channel();
        let worker = self.0.workers.first()?;
        worker.send(WorkerMessage::Explain(Box::new(head), client, reply)).ok()?;
        explanation.await.ok()
    }

    /// Reopens the access log after its file was moved away.
    pub fn reopen_log(&self) {
        if let Some(log) = &self.in_force().services.log {
            log.reopen();
        }
    }

    /// Returns the configuration in force.
    pub fn in_force(&self) -> Arc<ActiveConfig> {
        Arc::clone(&lock(&self.0.in_force))
    }

    pub(crate) fn stats(&self, pauses: &PauseRegistry) -> ProxyStats {
        let config = self.in_force();
        let services = &config.services;
        ProxyStats {
            jobs: services.clerks.values().map(JobStats::of).collect(),
            pools: services
                .pools
                .iter()
                .map(|(pool, servers)| (pool.clone(), Arc::clone(&servers.borrow())))
                .collect(),
            gateways: services.gateways.as_ref().map(Gateways::stats).unwrap_or_default(),
            reloads: *lock(&self.0.reloads),
            held_bytes: pauses.capacity.bytes() as u64,
            documents: config.documents.clone(),
            rejected_documents: config.rejected_documents,
            cache: services.cache.clone(),
            pauses: pauses.stats(),
            lookups: services
                .lookups
                .iter()
                .map(|(name, one)| (name.clone(), one.stats()))
                .collect(),
            key_fetch_failures: key_fetch_failures(&config),
            log: services.log.as_ref().map(LogWriter::stats),
            traces: services.traces.as_ref().map(|traces| traces.sink.stats()),
            ..ProxyStats::default()
        }
    }
}

/// Returns the failed fetches of issuers' keys, by the auth methods that routes use.
fn key_fetch_failures(config: &ActiveConfig) -> BTreeMap<Arc<str>, u64> {
    let accepted = config.routes.iter().filter_map(|route| route.auth.as_ref());
    let names = accepted.flat_map(|accepted| &accepted.methods);
    let keys = names.filter_map(|name| match &config.services.auth[name].proof {
        Proof::Token(_, keys) => Some((Arc::clone(name), keys.failures())),
        Proof::ApiKey(_) | Proof::Service(_) => None,
    });
    keys.collect()
}
