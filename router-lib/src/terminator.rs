//! Ends TLS for a linked program: admits callers by their certificates, as a gate does, and passes
//! their connections on to the program's port on loopback.
//!
//! For proxies and other tasks it copies bytes, so it works with any server library and any
//! protocol. It reads only the requests of callers that may not name a user. It has a thread of its
//! own, because neither a busy program nor a drain's transfers may delay it.

mod refusal;
mod relay;
mod screen;

use std::future::pending;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use mandoline_access::certificate::CertificateName;
use mandoline_core::model::name::JobName;
use mandoline_core::model::request_tls::alpn_name;
use mandoline_distributor::certificates::ServerTls;
use mandoline_distributor::cluster_tls::ClusterTls;
use mandoline_distributor::connections::{ClientConnection, ConnectionSlot, PortKind, accept};
use mandoline_plumbing::log_throttle::LogThrottle;
use tokio::io::duplex;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Code;
use tonic::transport::server::Connected as _;
use tracing::{debug, error, warn};

use crate::owned_slices::OwnedSlices;
use crate::port_guard::{CallerTrust, PortGuard};
use crate::runtime_thread::spawn_thread;
use crate::slicelet::StartError;
use crate::slicelet::request_tls::RequestPort;
use crate::terminator::refusal::{Refusal, refuse};
use crate::terminator::relay::{Downloads, PIECE_BYTES, relay};
use crate::terminator::screen::screen;

/// The settings of the port.
#[derive(Clone, Debug)]
pub(crate) struct TerminatorConfig {
    pub(crate) listen: SocketAddr,
    /// The address on loopback at which the program listens.
    pub(crate) program: SocketAddr,
    pub(crate) tls: ClusterTls,
    /// Whether callers without TLS get through too, unchecked.
    pub(crate) accepts_plain: bool,
}

/// The open port. It outlasts the task's session, because a program goes on forwarding requests
/// after its drain.
pub(crate) struct Terminator {
    downloads: Arc<Downloads>,
    runtime: Handle,
    _closes: DropGuard,
}

impl Terminator {
    pub(crate) fn start(
        config: TerminatorConfig,
        guard: PortGuard,
        owned: Arc<OwnedSlices>,
    ) -> Result<Self, StartError> {
        let TerminatorConfig { listen, program, tls, accepts_plain } = config;
        let job = owned.view().assignment().job.clone();
        let failure = |error| StartError::TlsPort(listen, error);
        // Other callers may offer both versions of HTTP, and not every program speaks HTTP/2.
        let protocols = vec![alpn_name(&job), b"http/1.1".to_vec(), b"h2".to_vec()];
        let tls = ServerTls::with_protocols(&tls, true, protocols);
        let tls = tls.map_err(|error| failure(io::Error::other(error)))?;
        let listener = TcpListener::bind(listen).map_err(failure)?;
        listener.set_nonblocking(true).map_err(failure)?;

        let downloads = Arc::<Downloads>::default();
        let port = Arc::new(Port {
            program,
            accepts_plain,
            job,
            guard,
            owned,
            downloads: Arc::clone(&downloads),
            refusal_log: LogThrottle::default(),
        });
        let closing = CancellationToken::new();
        let serve = closing.clone().run_until_cancelled_owned(port.serve(listener, tls));
        let runtime =
            spawn_thread("mandoline-tls", FILE_READERS_MAX, async { serve.await.unwrap_or(()) });
        let runtime = runtime.map_err(StartError::Thread)?;
        Ok(Self { downloads, runtime, _closes: closing.drop_guard() })
    }
}

impl RequestPort for Terminator {
    fn flushed(&self) -> BoxFuture<'static, usize> {
        let waiting = self.runtime.spawn(Arc::clone(&self.downloads).flush());
        Box::pin(async { waiting.await.unwrap_or(0) })
    }

    fn flush_blocking(&self) {
        let (sender, receiver) = std::sync::mpsc::channel::<()>();
        let flushing = Arc::clone(&self.downloads).flush();
        drop(self.runtime.spawn(async move {
            flushing.await;
            drop(sender);
        }));
        let _always_closed = receiver.recv();
    }
}

/// The state that all connections share.
struct Port {
    program: SocketAddr,
    accepts_plain: bool,
    job: JobName,
    guard: PortGuard,
    owned: Arc<OwnedSlices>,
    downloads: Arc<Downloads>,
    refusal_log: LogThrottle,
}

impl Port {
    async fn serve(self: Arc<Self>, listener: TcpListener, tls: Arc<ServerTls>) {
        let (arrivals, mut incoming) = mpsc::channel(ARRIVALS_MAX);
        let serve = async {
            let mut connections = JoinSet::new();
            while let Some(Ok(connection)) = incoming.recv().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(Arc::clone(&self).serve_connection(connection));
            }
        };
        let accepting = accept(listener, PortKind::Requests, Some(tls), arrivals);
        if let (Err(error), ()) = tokio::join!(accepting, serve) {
            error!(%error, "The port for requests has failed: restart this task");
        }
    }

    async fn serve_connection(self: Arc<Self>, connection: ClientConnection) {
        let slot = connection.connect_info();
        let caller = slot.peer();
        let (names, trust, program) = match self.admit(&slot, connection.is_tls()).await {
            Ok(admitted) => admitted,
            Err(why) => {
                if self.refusal_log.is_due(Instant::now()) {
                    warn!(%caller, %why, "Task refuses a caller");
                }
                let generation = self.owned.view().assignment().generation;
                return refuse(connection, &why, generation).await;
            }
        };

        // Nobody sees here whether a request is in progress, so a full port evicts only strangers.
        let _in_use = slot.begin_request();
        tokio::select! {
            relayed = self.pass_on(connection, trust, program) => {
                debug!(%caller, ?relayed, "Connection of a caller is over");
            }
            () = self.guard.until_demoted(names.unwrap_or_default(), &self.job, trust), if names.is_some() => {
                warn!(%caller, "Task closes the connection of a caller that has lost its permission");
            }
        }
    }

    /// Checks a caller, and connects to the program. Returns the names that the caller has proved,
    /// and how far it is trusted.
    async fn admit<'a>(
        &self,
        slot: &'a ConnectionSlot,
        is_tls: bool,
    ) -> Result<(Option<&'a [CertificateName]>, CallerTrust, TcpStream), Refusal> {
        let names = match slot.client_names() {
            None if !is_tls && self.accepts_plain => None,
            None if !is_tls => return Err(Refusal::NoTls),
            None => return Err(Refusal::NoCertificate),
            Some(Err(why)) => return Err(Refusal::Forbidden((*why).to_owned())),
            Some(Ok(names)) => Some(&names[..]),
        };
        let trust = names.map(|names| self.guard.admit_certificate(names, &self.job));
        let trust = trust.unwrap_or(Ok(CallerTrust::Unknown)).map_err(|why| match why.code() {
            Code::Unavailable => Refusal::CallersUnknown,
            _ => Refusal::Forbidden(why.message().to_owned()),
        })?;
        let closed = |error| Refusal::ProgramClosed(self.program, error);
        let program = TcpStream::connect(self.program).await.map_err(closed)?;
        program.set_nodelay(true).map_err(closed)?;
        Ok((names, trust, program))
    }

    async fn pass_on(
        &self,
        connection: ClientConnection,
        trust: CallerTrust,
        program: TcpStream,
    ) -> io::Result<()> {
        if trust != CallerTrust::Untrusted {
            return relay(connection, program, &self.downloads).await;
        }
        let (relay_end, screen_end) = duplex(PIECE_BYTES);
        let screening = async {
            let screened = Box::pin(screen(screen_end, program, &self.downloads)).await;
            debug!(?screened, "Requests of a caller are over");
            // The relay still has the last response to pass on.
            pending().await
        };
        tokio::select! {
            relayed = relay(connection, relay_end, &self.downloads) => relayed,
            never = screening => never,
        }
    }
}

/// The most connections that wait for the loop, which takes them at once.
const ARRIVALS_MAX: usize = 16;
/// Only the reload of the certificate blocks, and it reads one file after another.
const FILE_READERS_MAX: usize = 1;
