//! The socket by which `mandoline reload` reaches a gate of its machine, and the messages on it.
//!
//! The socket is named after the gate's port. On Linux it has no file, so it needs no writable
//! folder, and ends with its process. The command sends one line of JSON, and the gate answers with
//! such lines.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

/// Above the longest report, which has the last lines of a server.
const LINE_MAX_BYTES: u64 = 128 << 10;
/// A reload does not wait for a command that has stopped reading.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The order to reload.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ReloadOrder {
    pub(super) revision: Option<String>,
    pub(super) healthy_within: Option<Duration>,
    pub(super) skips_canary: bool,
    /// How much longer the old servers keep their live sessions.
    pub(super) finish_within: Option<Duration>,
}

/// What a gate says about a reload.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ReloadReport {
    pub(super) text: String,
    /// Only the last report has it.
    pub(super) exit_code: Option<u8>,
}

/// One end of a connection.
pub(super) struct Connection(BufReader<UnixStream>);

impl Connection {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self(BufReader::new(stream))
    }

    pub(super) async fn open(gate: SocketAddr) -> io::Result<Self> {
        UnixStream::connect(socket_path(gate)).await.map(Self::new)
    }

    /// Returns the user of the process at the other end, as the kernel has recorded it.
    pub(super) fn peer_user(&self) -> io::Result<u32> {
        Ok(self.0.get_ref().peer_cred()?.uid())
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        timeout(SEND_TIMEOUT, self.0.write_all(&line)).await?
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = Vec::new();
        (&mut self.0).take(LINE_MAX_BYTES).read_until(b'\n', &mut line).await?;
        Ok(serde_json::from_slice(&line)?)
    }
}

/// Opens the socket of a gate that has its port already.
pub(super) fn listen(gate: SocketAddr) -> io::Result<UnixListener> {
    let path = socket_path(gate);
    if !IS_ABSTRACT {
        // An earlier gate at this port has left it.
        std::fs::remove_file(&path).ok();
    }
    UnixListener::bind(path)
}

fn socket_path(gate: SocketAddr) -> PathBuf {
    let name = format!("mandoline-gate-{gate}");
    if IS_ABSTRACT { format!("\0{name}").into() } else { std::env::temp_dir().join(name) }
}

const IS_ABSTRACT: bool = cfg!(target_os = "linux");
