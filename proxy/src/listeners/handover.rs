//! The handover from one proxy process to the next. The new process receives the listening sockets
//! of the old one and serves on them. Then it tells the old process to finish its requests. The
//! sockets never close, so no client is refused or lost, and no other process can take the port.
//!
//! Both processes use a Unix socket that only this user may open:
//!
//! ```text
//! new  connects
//! old  sends a message of 128 bytes for each socket, with its descriptor, and an empty one
//! new  serves on the sockets, waits for the first assignments, and sends one byte
//! old  accepts no more connections, closes this one, finishes its requests, and exits
//! new  replaces the old process's file with its own
//! ```
//!
//! If the new process ends before it sends its byte, nothing has changed and the old one keeps
//! serving. If the old process has stopped waiting, it sends a byte of its own and closes the
//! connection. If it was stopped meanwhile, it only closes the connection, and the sockets live on
//! in the new process.
//!
//! Only the process that made the offer removes the file, and only while the offer is open. It
//! leaves the file alone after a handover and while another process asks, because that process may
//! be about to replace it. Checking the owner of the file first would not help: it could be
//! replaced between the check and the removal.
//!
//! Service managers such as systemd hold the sockets themselves and pass them at the start: see
//! [`from_service_manager`].

use std::fs::Permissions;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use listenfd::ListenFd;
use mandoline_distributor::accept::AcceptBackoff;
use mandoline_plumbing::lock::lock;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Uid, getpid, getuid};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::listeners::sockets::Sockets;

/// The size of a message: an address as text, padded with zeros. The longest path of a Unix socket
/// has 108 bytes.
const RECORD_BYTES: usize = 128;
/// The byte from the new process once it serves.
const READY: u8 = b'r';
/// The byte from the old process if it keeps serving.
const LATE: u8 = b'l';
/// The time that either process waits for the other. The new one needs part of it to get the first
/// assignments.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);
/// The most sockets to receive: one for each worker on a few listeners, and the admin address.
const SOCKETS_MAX: usize = 1 + 8 * crate::config::WORKERS_MAX;

/// A handover socket under a temporary name, which other processes cannot find yet. Dropping it
/// removes the file.
#[derive(Debug)]
pub struct PreparedOffer {
    listener: UnixListener,
    temporary: TemporaryFile,
    path: PathBuf,
}

/// A file with a temporary name. Dropping it removes the file.
#[derive(Debug)]
struct TemporaryFile(PathBuf);

/// An offer of listening sockets to another process. Dropping it withdraws the offer and closes
/// this process's copies of the sockets.
#[derive(Debug)]
pub struct HandoverOffer {
    state: Arc<Mutex<OfferState>>,
    path: PathBuf,
    file: FileId,
}

/// Identifies a file, regardless of its name.
#[derive(Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

/// The state of an offer.
#[derive(Debug)]
enum OfferState {
    Offered(Sockets),
    /// Another process has asked for the sockets, and this one is sending them.
    Sending,
    Taken,
    Withdrawn,
}

/// Creates the handover socket next to `path`. Call this before the old process is told to stop, so
/// that a directory without write access is detected in time.
pub fn prepare(path: &Path) -> io::Result<PreparedOffer> {
    let temporary = TemporaryFile(path.with_extension(std::process::id().to_string()));
    // Remove the file of an earlier process with the same ID.
    drop(std::fs::remove_file(&temporary.0));
    let listener = UnixListener::bind(&temporary.0)?;
    std::fs::set_permissions(&temporary.0, Permissions::from_mode(0o600))?;
    Ok(PreparedOffer { listener, temporary, path: path.to_owned() })
}

impl PreparedOffer {
    /// Publishes the offer. After a handover it cancels `handed_over` and then `stop`. An existing
    /// file is replaced, because the process behind it has handed over or is gone.
    pub fn offer(
        self,
        sockets: Sockets,
        handed_over: CancellationToken,
        stop: CancellationToken,
    ) -> io::Result<HandoverOffer> {
        let Self { listener, temporary, path } = self;
        let file = file_id(&temporary.0)?;
        let state = Arc::new(Mutex::new(OfferState::Offered(sockets)));
        let offer = HandoverOffer { state: Arc::clone(&state), path, file };
        // The thread waits for other processes until this process ends.
        thread::Builder::new()
            .name("mandoline-handover".to_owned())
            .spawn(move || serve_offer(&listener, &state, &[handed_over, stop]))?;
        std::fs::rename(&temporary.0, &offer.path)?;
        Ok(offer)
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // The file was renamed, or is of no use.
        drop(std::fs::remove_file(&self.0));
    }
}

impl HandoverOffer {
    /// Returns true if another process has received the sockets and serves.
    pub fn is_taken(&self) -> bool {
        matches!(*lock(&self.state), OfferState::Taken)
    }
}

impl Drop for HandoverOffer {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        match *state {
            OfferState::Offered(_) => *state = OfferState::Withdrawn,
            // The other process is about to put its own file there. If it fails, later processes
            // find nobody behind this file. The other process continues by itself, so this one does
            // not wait for it.
            OfferState::Sending => {
                *state = OfferState::Withdrawn;
                return;
            }
            OfferState::Taken | OfferState::Withdrawn => return,
        }
        // No other process gets the sockets from here on, so a new file there has another origin.
        // The inode stays reserved while the socket is open, that is until this process ends.
        if file_id(&self.path).is_ok_and(|file| file == self.file) {
            drop(std::fs::remove_file(&self.path));
        }
    }
}

/// Returns the device and inode of a file.
fn file_id(path: &Path) -> io::Result<FileId> {
    std::fs::metadata(path).map(|found| FileId { device: found.dev(), inode: found.ino() })
}

/// Offers the sockets to one process after another, until one serves on them.
fn serve_offer(listener: &UnixListener, state: &Mutex<OfferState>, stop: &[CancellationToken]) {
    let mut backoff = AcceptBackoff::default();
    // A second process waits here for the first.
    for stream in listener.incoming() {
        let stream = match stream {
            Ok(stream) => stream,
            Err(error) => {
                thread::sleep(backoff.pause_after(&error));
                continue;
            }
        };
        let before = std::mem::replace(&mut *lock(state), OfferState::Sending);
        let OfferState::Offered(sockets) = before else {
            *lock(state) = before;
            return;
        };
        match hand_over(&stream, &sockets) {
            Ok(()) => {
                info!("Handover complete: another process serves");
                *lock(state) = OfferState::Taken;
                stop.iter().for_each(CancellationToken::cancel);
                // Closing the connection confirms the handover to the other process.
                drop(stream);
                return;
            }
            Err(error) => {
                warn!(%error, "Handover failed: this process keeps serving");
                let mut state = lock(state);
                if matches!(*state, OfferState::Withdrawn) {
                    return;
                }
                *state = OfferState::Offered(sockets);
            }
        }
    }
}

/// Sends the sockets to a process and waits until it serves. After a timeout it tells the process
/// that it is too late.
fn hand_over(stream: &UnixStream, sockets: &Sockets) -> io::Result<()> {
    stream.set_read_timeout(Some(PEER_TIMEOUT))?;
    stream.set_write_timeout(Some(PEER_TIMEOUT))?;
    let peer = peer_user(stream)?;
    if peer != getuid() && !peer.is_root() {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the other process belongs to another user",
        ));
    }
    send_sockets(stream, sockets)?;
    let mut signal = [0];
    let mut stream = stream;
    let failure = match stream.read_exact(&mut signal) {
        Ok(()) if signal[0] == READY => return Ok(()),
        Ok(()) => io::Error::other("the other process did not confirm that it serves"),
        Err(error) => error,
    };
    // The other process may have ended.
    drop(stream.write_all(&[LATE]));
    Err(failure)
}

/// Returns the user of the process at the other end.
#[cfg(target_os = "linux")]
fn peer_user(stream: &UnixStream) -> io::Result<Uid> {
    Ok(rustix::net::sockopt::socket_peercred(stream)?.uid)
}

/// Each system has another call for this. Tokio knows them, but only for a socket in a runtime.
#[cfg(not(target_os = "linux"))]
fn peer_user(stream: &UnixStream) -> io::Result<Uid> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _entered = runtime.enter();
    stream.set_nonblocking(true)?;
    let peer = tokio::net::UnixStream::from_std(stream.try_clone()?)?.peer_cred()?;
    stream.set_nonblocking(false)?;
    Ok(Uid::from_raw(peer.uid()))
}

/// Sends each socket with its address.
fn send_sockets(mut stream: &UnixStream, sockets: &Sockets) -> io::Result<()> {
    for (socket, address) in sockets.all() {
        let mut record = [0; RECORD_BYTES];
        record[..address.len()].copy_from_slice(address.as_bytes());
        let mut space =
            [const { std::mem::MaybeUninit::uninit() }; rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let descriptors = [socket.as_fd()];
        if !control.push(SendAncillaryMessage::ScmRights(&descriptors)) {
            return Err(io::Error::other("no space for a file descriptor in the message"));
        }
        // A Rust program ignores SIGPIPE, so a closed connection is only an error.
        let sent = sendmsg(stream, &[IoSlice::new(&record)], &mut control, SendFlags::empty())?;
        if sent != RECORD_BYTES {
            return Err(io::Error::new(io::ErrorKind::WriteZero, "a message was cut short"));
        }
    }
    stream.write_all(&[0; RECORD_BYTES])
}

/// Sockets from a process that is still serving.
#[derive(Debug)]
pub struct ReceivedSockets {
    /// The sockets.
    pub sockets: Vec<TcpListener>,
    stream: UnixStream,
}

/// Requests the sockets from the process that offers them at `path`. Returns `None` if there is no
/// such process.
pub fn request_sockets(path: &Path) -> io::Result<Option<ReceivedSockets>> {
    let stream = match UnixStream::connect(path) {
        Ok(stream) => stream,
        Err(error) => {
            return match error.kind() {
                // A killed process leaves such a file behind.
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => Ok(None),
                _ => Err(error),
            };
        }
    };
    stream.set_read_timeout(Some(PEER_TIMEOUT))?;
    let mut sockets = Vec::new();
    loop {
        let (record, descriptor) = match record(&stream) {
            // The old process ended, handed over to another one, or withdrew its offer before it
            // accepted this connection.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            Err(error) if is_end(&error) && sockets.is_empty() => return Ok(None),
            read => read?,
        };
        match descriptor {
            None if record.iter().all(|b| *b == 0) => {
                return Ok(Some(ReceivedSockets { sockets, stream }));
            }
            Some(descriptor) if sockets.len() < SOCKETS_MAX => {
                fcntl_setfd(&descriptor, FdFlags::CLOEXEC)?;
                sockets.push(TcpListener::from(descriptor));
            }
            _ => return Err(io::Error::other("the serving process sent an invalid message")),
        }
    }
}

fn is_end(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::UnexpectedEof
}

/// Reads one message, and the file descriptor that comes with it.
fn record(stream: &UnixStream) -> io::Result<([u8; RECORD_BYTES], Option<OwnedFd>)> {
    let mut record = [0; RECORD_BYTES];
    let mut read = 0;
    let mut descriptor = None;
    while read < RECORD_BYTES {
        let mut space =
            [const { std::mem::MaybeUninit::uninit() }; rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let rest = &mut [IoSliceMut::new(&mut record[read..])];
        let got = recvmsg(stream, rest, &mut control, RecvFlags::empty())?;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                descriptor = descriptors.last().or(descriptor);
            }
        }
        if got.bytes == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        read += got.bytes;
    }
    Ok((record, descriptor))
}

impl ReceivedSockets {
    /// Tells the old process that this one serves. It is fine if the old process has ended. If it
    /// has stopped waiting it keeps serving, and this process must not.
    pub fn confirm_serving(mut self) -> io::Result<()> {
        match self.stream.write_all(&[READY]) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
            // The last byte from the old process can still be read after it closed the connection.
            _ => {}
        }
        let mut signal = [0];
        match self.stream.read(&mut signal) {
            Ok(1..) if signal[0] == LATE => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the old process stopped waiting and keeps serving: start the handover again",
            )),
            // The old process confirmed or ended. If it hangs, it has still received the byte.
            _ => Ok(()),
        }
    }
}

/// Returns the sockets that a service manager such as systemd holds for this process: `LISTEN_FDS`
/// descriptors from 3 on, if `LISTEN_PID` is this process. Returns `None` if there are none.
///
/// Call this once, before other threads start. It removes both variables from the environment, so
/// child processes do not use them.
pub fn from_service_manager() -> io::Result<Option<Vec<TcpListener>>> {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<i32>().ok());
    let (Some(process), Some(count)) = (number("LISTEN_PID"), number("LISTEN_FDS")) else {
        return Ok(None);
    };
    if process != getpid().as_raw_nonzero().get() || count < 1 {
        return Ok(None);
    }
    let mut held = ListenFd::from_env();
    let mut sockets = Vec::new();
    for index in 0..held.len().min(SOCKETS_MAX) {
        let descriptor = match held.take_unix_listener(index) {
            Ok(socket) => socket.map(OwnedFd::from),
            // The socket has another type, or is not a socket.
            Err(_) => held.take_tcp_listener(index)?.map(OwnedFd::from),
        };
        let descriptor = descriptor.expect("each socket is taken once");
        // macOS does not tell whether a socket listens.
        #[cfg(not(target_os = "macos"))]
        if !rustix::net::sockopt::socket_acceptconn(&descriptor)? {
            let what = format!("socket {} from the service manager is not listening", index + 1);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        sockets.push(TcpListener::from(descriptor));
    }
    Ok(Some(sockets))
}
