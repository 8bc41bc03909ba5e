//! One client's connection: its PROXY header, its TLS handshake, the choice of the HTTP version,
//! and its requests.
//!
//! The proxy closes a connection in these cases. The counters begin with `mandoline_proxy_`.
//!
//! - It is beyond `limits.connections`: after a 503, `connections_turned_away`.
//! - A head is not complete within `timeouts.header`: `malformed_heads`.
//! - The client does not read its response for `timeouts.stall`: `requests_abandoned`.
//! - A PROXY header comes from outside `proxy_protocol`: after a 400, `malformed_heads`.
//! - A PROXY header, which comes before TLS, is missing, late, too long or invalid:
//!   `proxy_headers_refused`.
//! - The TLS handshake takes longer than `timeouts.header`, a required client certificate is
//!   missing or from an unknown CA, or the listener has too many handshakes under way:
//!   `tls_failures`.

mod http1;
mod http2_request;
mod stream_admission;
mod http2;

use std::cell::RefCell;
use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::BytesMut;
use mandoline_http2::frame::PREFACE;
use mandoline_upstream::dial::Socket;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::config::listener::{Http2Limits, ListenerConfig};
use crate::config::timeouts::Timeouts;
use crate::identity::client::Peer;
use crate::listeners::connection::http1::serve_http1;
use crate::listeners::connection::http2::serve_http2;
use crate::listeners::proxy_protocol::{self, ProxyHeader, ProxyHeaderError};
use crate::messages::client_stream::{BufferedSocket, ClientStream};
use crate::messages::permit::Permit;
use crate::metrics::counters::CounterId;
use crate::upstreams::tls::{CertificateIdentity, H2, Terminator};
use crate::workers::Worker;

/// A listener, and what its connections share over all workers.
pub(crate) struct SharedListener {
    pub(crate) listener: ListenerConfig,
    pub(crate) tls: Option<Terminator>,
    handshakes: Arc<AtomicUsize>,
}

impl SharedListener {
    pub(crate) fn new(listener: ListenerConfig, tls: Option<Terminator>) -> Self {
        Self { listener, tls, handshakes: Arc::default() }
    }

    /// Returns true if a connection from this address must begin with a PROXY header.
    fn expects_header(&self, address: Option<IpAddr>) -> bool {
        let trusted = &self.listener.proxy_protocol;
        match address {
            None => !trusted.is_empty(),
            Some(address) => trusted.iter().any(|network| network.contains(address)),
        }
    }
}

/// A connection whose requests can be served. Little more is kept while it is idle.
struct ClientConnection<'a> {
    worker: &'a Rc<Worker>,
    stream: Rc<RefCell<ClientStream>>,
    peer: Peer,
    stop: &'a CancellationToken,
}

/// An open connection, counted until it is dropped.
pub(crate) struct OpenConnection {
    pub(crate) worker: Rc<Worker>,
    pub(crate) _permit: Permit,
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.worker.counters.count(CounterId::ConnectionsClosed);
    }
}

/// A head began and did not end in time.
#[derive(Debug, thiserror::Error)]
#[error("the head of a request did not come in time")]
struct SlowHead;

/// A connection ended before its first request.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error("the client left before it was served")]
    Left(#[source] io::Error),
    #[error("the client said nothing")]
    Silent,
    #[error(transparent)]
    Slow(#[from] SlowHead),
    #[error(transparent)]
    Header(#[from] ProxyHeaderError),
    #[error("the PROXY header did not come in time")]
    SlowHeader,
    #[error("the TLS handshake failed")]
    Handshake(#[source] io::Error),
    #[error("the TLS handshake took too long")]
    SlowHandshake,
    #[error("too many TLS handshakes are in progress")]
    Handshakes,
}

impl OpenError {
    const fn count(&self) -> Option<CounterId> {
        match self {
            Self::Left(_) | Self::Silent => None,
            Self::Slow(_) => Some(CounterId::Malformed),
            Self::Header(_) | Self::SlowHeader => Some(CounterId::ProxyHeaders),
            Self::Handshake(_) | Self::SlowHandshake | Self::Handshakes => {
                Some(CounterId::TlsFailures)
            }
        }
    }
}

/// Serves one client's requests until either side ends the connection.
pub(crate) fn connection(
    open: OpenConnection,
    socket: Socket,
    address: Option<IpAddr>,
    shared_listener: Arc<SharedListener>,
    stop: CancellationToken,
) -> impl Future<Output = ()> {
    let opened =
        Box::pin(try_open(Rc::clone(&open.worker), socket, address, shared_listener, stop.clone()));
    async move {
        let worker = &open.worker;
        let Some((stream, peer, http2)) = opened.await else { return };
        let client =
            ClientConnection { worker, stream: Rc::new(RefCell::new(stream)), peer, stop: &stop };
        if let Some(limits) = http2 {
            worker.counters.count(CounterId::Http2Connections);
            return Box::pin(serve_http2(client, limits)).await;
        }
        let switched = serve_http1(&client).await;
        // The tunnel does not become part of this future, since a quiet connection has none.
        let tunnel = switched.and_then(|(tunnel, unread)| {
            let stream = Rc::into_inner(client.stream)?.into_inner();
            Some(Box::pin(tunnel.run(stream, unread, &stop)))
        });
        if let Some(tunnel) = tunnel {
            tunnel.await;
        }
    }
}

/// What is known of a connection before its first request.
type OpenStream = (ClientStream, Peer, Option<Http2Limits>);

/// Makes a connection ready for its first request. Returns `None` if that fails, and counts why.
async fn try_open(
    worker: Rc<Worker>,
    socket: Socket,
    address: Option<IpAddr>,
    shared_listener: Arc<SharedListener>,
    stop: CancellationToken,
) -> Option<OpenStream> {
    let opened = tokio::select! {
        opened = open_stream(&worker, socket, address, &shared_listener) => opened,
        // A client that has sent no request by then loses nothing.
        () = last_request(&stop) => return None,
    };
    let report_error = |error: &OpenError| {
        if let Some(what) = error.count() {
            worker.counters.count(what);
        }
        debug!(error = error as &dyn Error, ?address, "Client was not served");
    };
    opened.inspect_err(report_error).ok()
}

/// Reads the PROXY header, does the TLS handshake, and detects the HTTP version.
async fn open_stream(
    worker: &Worker,
    socket: Socket,
    mut address: Option<IpAddr>,
    shared_listener: &SharedListener,
) -> Result<OpenStream, OpenError> {
    let Timeouts { header: wait, stall, .. } = worker.setup().config.timeouts;
    let mut plain = BufferedSocket::new(socket, stall);
    if shared_listener.expects_header(address) {
        let header = timeout(wait, proxy_header(&mut plain)).await;
        address = header.map_err(|_| OpenError::SlowHeader)??.source.or(address);
    }
    let http2 = shared_listener.listener.http2;
    let Some(tls) = &shared_listener.tls else {
        let speaks_http2 = http2.is_some() && begins_http2(&mut plain, wait).await?;
        let peer = Peer { address, is_https: false, identity: None };
        return Ok((ClientStream::Left(plain), peer, http2.filter(|_| speaks_http2)));
    };
    let permit = Permit::take(&shared_listener.handshakes, shared_listener.listener.handshakes);
    let _permit = permit.ok_or(OpenError::Handshakes)?;
    let loaded = tls.loaded();
    let handshake =
        timeout(wait, TlsAcceptor::from(Arc::clone(&loaded.config)).accept(plain)).await;
    let stream = handshake.map_err(|_| OpenError::SlowHandshake)?.map_err(OpenError::Handshake)?;
    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates().unwrap_or_default();
    let identity = CertificateIdentity::of(chain, &loaded.constrained).map(Rc::new);
    let peer = Peer { address, is_https: true, identity };
    let http2 = http2.filter(|_| session.alpn_protocol() == Some(H2));
    Ok((ClientStream::Right(Box::new(stream)), peer, http2))
}

/// Waits until the proxy stops, and then for as long as a request that is on its way may take.
async fn last_request(stop: &CancellationToken) {
    stop.cancelled().await;
    // In a box, since this future is part of each idle connection.
    Box::pin(sleep(LAST_REQUEST_WAIT)).await;
}

/// How long an idle HTTP/1.1 connection stays open when the proxy stops. A busy client sends its
/// next request in this time, and gets `Connection: close`. Closing at once would cut off a request
/// that is on its way.
const LAST_REQUEST_WAIT: Duration = Duration::from_secs(1);

/// Reads the header that a trusted sender must begin with.
async fn proxy_header(plain: &mut BufferedSocket) -> Result<ProxyHeader, OpenError> {
    let mut read = BytesMut::with_capacity(proxy_protocol::LENGTH_MAX);
    loop {
        if plain.read_buf(&mut read).await.map_err(OpenError::Left)? == 0 {
            return Err(ProxyHeaderError::Malformed("it was cut short").into());
        }
        if let Some(header) = proxy_protocol::parse(&read)? {
            plain.unread(read.split_off(header.length).freeze());
            return Ok(header);
        }
    }
}

/// Returns true if the client sends the HTTP/2 preface. Puts the bytes back.
async fn begins_http2(plain: &mut BufferedSocket, wait: Duration) -> Result<bool, OpenError> {
    let until = Instant::now() + wait;
    let mut read = BytesMut::with_capacity(FIRST_READ_BYTES);
    let has_preface = loop {
        let Ok(read_bytes) = timeout_at(until, plain.read_buf(&mut read)).await else {
            return Err(if read.is_empty() {
                OpenError::Silent
            } else {
                OpenError::Slow(SlowHead)
            });
        };
        let read_bytes = read_bytes.map_err(OpenError::Left)?;
        let common = read.len().min(PREFACE.len());
        if read_bytes == 0 || read[..common] != PREFACE[..common] {
            break false;
        }
        if common == PREFACE.len() {
            break true;
        }
    };
    plain.unread(read.freeze());
    Ok(has_preface)
}

/// Most heads fit, so that the look at the first bytes costs no read of its own.
const FIRST_READ_BYTES: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size of what a function with five arguments returns.
    fn size_of_result<A, B, C, D, E, R>(_: impl Fn(A, B, C, D, E) -> R) -> usize {
        size_of::<R>()
    }

    /// tokio adds 112 bytes. The allocator's next larger block has 640. A box around whatever is
    /// only needed while requests are served keeps the task small.
    #[test]
    fn the_task_of_an_idle_connection_fits_into_512_bytes() {
        let bytes = size_of_result(connection);
        assert!(bytes <= 400, "{bytes} bytes");
    }
}
