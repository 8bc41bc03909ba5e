//! Clients that cost little: one gRPC call, or one watch by server-sent events, on a connection of
//! its own.
//!
//! The sockets never block and wake nobody. The benchmark visits them in turns, so ten thousand of
//! them need neither tasks nor timers.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context as _, bail, ensure};
use mandoline_core::model::generation::Generation;
use tonic_prost::prost::Message;

/// Opens a connection. Its socket does not block.
pub(super) async fn connect(address: SocketAddr) -> anyhow::Result<TcpStream> {
    let socket = tokio::net::TcpStream::connect(address).await;
    let socket = socket.with_context(|| format!("cannot connect to the assigner at {address}"))?;
    socket.set_nodelay(true)?;
    Ok(socket.into_std()?)
}

/// The bytes of all streams of this process.
pub(super) struct WireBytes {
    pub(super) sent: u64,
    pub(super) received: u64,
}

static SENT: AtomicU64 = AtomicU64::new(0);
static RECEIVED: AtomicU64 = AtomicU64::new(0);

/// Returns the bytes so far.
pub(super) fn wire_bytes() -> WireBytes {
    WireBytes { sent: SENT.load(Relaxed), received: RECEIVED.load(Relaxed) }
}

/// One gRPC call over HTTP/2.
pub(super) struct GrpcStream {
    socket: TcpStream,
    /// The start of a frame.
    received: Vec<u8>,
    /// The start of a message.
    message: Vec<u8>,
    /// Frames that wait for the socket.
    unsent: Vec<u8>,
    /// Messages that wait for the server's windows.
    queued: Vec<u8>,
    connection_window: i64,
    stream_window: i64,
}

impl GrpcStream {
    /// Begins a call. The server may send `window_bytes` of messages, and this client never grants
    /// more.
    pub(super) fn open(socket: TcpStream, path: &str, window_bytes: u32) -> Self {
        let mut unsent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let setting = [&INITIAL_WINDOW_SETTING[..], &window_bytes.to_be_bytes()].concat();
        put_frame(&mut unsent, SETTINGS, 0, 0, &setting);
        let more = WINDOW_MAX_BYTES - DEFAULT_WINDOW_BYTES;
        put_frame(&mut unsent, WINDOW_UPDATE, 0, 0, &more.to_be_bytes());
        let headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":authority", "localhost"),
            (":path", path),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        let mut block = Vec::new();
        for (name, value) in headers {
            // A literal field without indexing (RFC 7541, 6.2.2).
            block.extend([0, name.len() as u8].iter().chain(name.as_bytes()));
            block.extend([value.len() as u8].iter().chain(value.as_bytes()));
        }
        put_frame(&mut unsent, HEADERS, END_HEADERS, STREAM, &block);
        let window = i64::from(DEFAULT_WINDOW_BYTES);
        Self {
            socket,
            received: Vec::new(),
            message: Vec::new(),
            unsent,
            queued: Vec::new(),
            connection_window: window,
            stream_window: window,
        }
    }

    /// Queues a message from `framed`. The next `exchange` sends it.
    pub(super) fn queue(&mut self, message: &[u8]) {
        self.queued.extend_from_slice(message);
    }

    /// Queues the only message of a request, which is small.
    pub(super) fn queue_only(&mut self, message: &[u8]) {
        put_frame(&mut self.unsent, DATA, END_STREAM, STREAM, message);
    }

    /// Returns true if messages wait to be sent.
    pub(super) const fn has_queue(&self) -> bool {
        !self.queued.is_empty() || !self.unsent.is_empty()
    }

    /// Hands each message that has arrived to `on_message`, and sends as much as the server
    /// accepts.
    pub(super) fn exchange(
        &mut self,
        scratch: &mut [u8],
        mut on_message: impl FnMut(&[u8]),
    ) -> anyhow::Result<()> {
        let read_result = read_available(&mut self.socket, scratch, &mut self.received);
        let parse_result = self.process_frames();
        let mut at = 0;
        while let Some([_, a, b, c, d]) = self.message.get(at..at + 5) {
            let end = at + 5 + u32::from_be_bytes([*a, *b, *c, *d]) as usize;
            let Some(message) = self.message.get(at + 5..end) else { break };
            on_message(message);
            at = end;
        }
        consume(&mut self.message, at);
        parse_result.and(read_result)?;
        self.flush()
    }

    fn process_frames(&mut self) -> anyhow::Result<()> {
        let mut at = 0;
        while let Some([a, b, c, kind, flags, _, _, _, stream]) = self.received.get(at..at + 9) {
            let end = at + 9 + u32::from_be_bytes([0, *a, *b, *c]) as usize;
            let Some(payload) = self.received.get(at + 9..end) else { break };
            match *kind {
                DATA => self.message.extend_from_slice(payload),
                PING if flags & ACK == 0 => put_frame(&mut self.unsent, PING, ACK, 0, payload),
                SETTINGS if flags & ACK == 0 => {
                    for setting in payload.chunks_exact(6) {
                        if let Some(bytes) = setting.strip_prefix(&INITIAL_WINDOW_SETTING) {
                            self.stream_window += number(bytes)? - i64::from(DEFAULT_WINDOW_BYTES);
                        }
                    }
                    put_frame(&mut self.unsent, SETTINGS, ACK, 0, &[]);
                }
                WINDOW_UPDATE if *stream == 0 => self.connection_window += number(payload)?,
                WINDOW_UPDATE => self.stream_window += number(payload)?,
                HEADERS if flags & END_STREAM != 0 => bail!("the assigner ended a call"),
                RST_STREAM | GOAWAY => bail!("the assigner reset a call"),
                _ => {}
            }
            at = end;
        }
        consume(&mut self.received, at);
        Ok(())
    }

    /// Sends as much as the server accepts.
    pub(super) fn flush(&mut self) -> anyhow::Result<()> {
        if !self.queued.is_empty() {
            let window = self.connection_window.min(self.stream_window).max(0) as usize;
            let allowed = window.min(self.queued.len());
            for part in self.queued[..allowed].chunks(FRAME_MAX_BYTES) {
                put_frame(&mut self.unsent, DATA, 0, STREAM, part);
            }
            self.connection_window -= allowed as i64;
            self.stream_window -= allowed as i64;
            consume(&mut self.queued, allowed);
        }
        if !self.unsent.is_empty() {
            match self.socket.write(&self.unsent) {
                Ok(written) => {
                    SENT.fetch_add(written as u64, Relaxed);
                    consume(&mut self.unsent, written);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error).context("cannot write to the assigner"),
            }
        }
        Ok(())
    }
}

/// One watch by server-sent events over HTTP/1.1.
pub(super) struct EventStream {
    socket: TcpStream,
    /// The start of the head, or of a chunk.
    received: Vec<u8>,
    has_head: bool,
}

impl EventStream {
    /// Asks for the watch of a job.
    pub(super) fn open(
        mut socket: TcpStream,
        job: &str,
        known: Option<Generation>,
    ) -> anyhow::Result<Self> {
        let query = known.map(|known| format!("?known={known}")).unwrap_or_default();
        let head =
            format!("GET /api/v1/jobs/{job}/watch{query} HTTP/1.1\r\nhost: localhost\r\n\r\n");
        socket.write_all(head.as_bytes())?;
        Ok(Self { socket, received: Vec::new(), has_head: false })
    }

    /// Returns the number of events that have ended since the last call. The server ends a chunk
    /// with each event.
    pub(super) fn read(&mut self, scratch: &mut [u8]) -> anyhow::Result<usize> {
        read_available(&mut self.socket, scratch, &mut self.received)?;
        if !self.has_head {
            let Some(end) = find(&self.received, b"\r\n\r\n") else { return Ok(0) };
            ensure!(
                self.received.starts_with(b"HTTP/1.1 200"),
                "the assigner refused a watch: {}",
                String::from_utf8_lossy(&self.received[end..]).trim()
            );
            self.has_head = true;
            consume(&mut self.received, end + 4);
        }
        let mut at = 0;
        let mut events = 0;
        while let Some(digits) = find(&self.received[at..], b"\r\n") {
            let size = std::str::from_utf8(&self.received[at..at + digits])?;
            let start = at + digits + 2;
            let size = usize::from_str_radix(size, 16)?;
            let Some(chunk) = self.received.get(start..start + size + 2) else { break };
            let is_data = chunk.starts_with(b"event:") || chunk.starts_with(b"data:");
            events += usize::from(is_data && chunk.ends_with(b"\n\n\r\n"));
            at = start + size + 2;
        }
        consume(&mut self.received, at);
        Ok(events)
    }
}

/// Encodes a message with the prefix of gRPC: not compressed, and its length.
pub(super) fn framed(message: &impl Message) -> Vec<u8> {
    let message = message.encode_to_vec();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}

/// Returns a buffer for reading, which all streams of a case share.
pub(super) fn scratch() -> Vec<u8> {
    vec![0; 256 << 10]
}

fn read_available(
    socket: &mut TcpStream,
    scratch: &mut [u8],
    into: &mut Vec<u8>,
) -> anyhow::Result<()> {
    loop {
        let read = match socket.read(scratch) {
            Ok(0) => bail!("the assigner closed a connection"),
            Ok(read) => read,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error).context("cannot read from the assigner"),
        };
        RECEIVED.fetch_add(read as u64, Relaxed);
        into.extend_from_slice(&scratch[..read]);
        if read < scratch.len() {
            return Ok(());
        }
    }
}

/// Removes bytes from the front. An empty buffer keeps no memory, because there are thousands.
fn consume(buffer: &mut Vec<u8>, bytes: usize) {
    if bytes > 0 {
        *buffer = buffer[bytes..].to_vec();
    }
}

fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u8, payload: &[u8]) {
    let [_, a, b, c] = (payload.len() as u32).to_be_bytes();
    out.extend_from_slice(&[a, b, c, kind, flags, 0, 0, 0, stream]);
    out.extend_from_slice(payload);
}

fn number(bytes: &[u8]) -> anyhow::Result<i64> {
    Ok(u32::from_be_bytes(bytes.try_into()?).into())
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    bytes.windows(wanted.len()).position(|window| window == wanted)
}

/// The largest window of HTTP/2. No stream of the benchmark receives as much.
pub(super) const WINDOW_MAX_BYTES: u32 = (1 << 31) - 1;
// The numbers of RFC 9113.
const DEFAULT_WINDOW_BYTES: u32 = 65_535;
const FRAME_MAX_BYTES: usize = 16_384;
const INITIAL_WINDOW_SETTING: [u8; 2] = [0, 4];
const STREAM: u8 = 1;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
