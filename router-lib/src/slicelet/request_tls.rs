//! The two ends of TLS for requests between a job's tasks (`core/src/model/request_tls.rs`).

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::owned_slices::OwnedSlices;
use crate::port_guard::PortGuard;
use crate::slicelet::error::StartError;

/// A port for requests that the library has opened in front of the program.
pub(crate) trait RequestPort: Send + Sync {
    /// Waits until the bytes that the program has written so far are on their way to the callers.
    /// The program takes them for sent, and its exit would cut them. Returns the number of
    /// responses that it has given up on.
    #[cfg_attr(not(feature = "keyed-without-drivers"), expect(dead_code))]
    fn flushed(&self) -> BoxFuture<'static, usize>;

    /// Does the same for a drop, after which a program usually exits.
    fn flush_blocking(&self);
}

/// Opens that port, before the task registers.
pub(crate) type PortOpener =
    Box<dyn FnOnce(PortGuard, Arc<OwnedSlices>) -> Result<Box<dyn RequestPort>, StartError> + Send>;

/// How a task connects to another one that demands TLS.
#[derive(Clone)]
pub struct ForwardingTls {
    /// Returns the configuration for the next connection.
    pub config: Arc<dyn Fn() -> ClientConfig + Send + Sync>,
    /// Returns the name in the certificates of all tasks. `None`: each has its host.
    pub name: Arc<dyn Fn() -> Option<String> + Send + Sync>,
    /// The name by which the other task has to confirm the job.
    pub protocol: Vec<u8>,
}

impl ForwardingTls {
    pub(crate) async fn connect(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = (self.name)().unwrap_or_else(|| host.trim_matches(['[', ']']).to_owned());
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let mut config = (self.config)();
        config.alpn_protocols = vec![self.protocol.clone()];
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        if stream.get_ref().1.alpn_protocol() != Some(&self.protocol) {
            return Err(io::Error::other("the other side is no task of this job"));
        }
        Ok(stream)
    }
}
