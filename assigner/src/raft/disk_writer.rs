//! The one thread that writes. It takes all waiting requests, writes them in one transaction, and
//! answers them in order.
//!
//! While one sync runs, new requests wait for the next sync and share it. So the number of syncs
//! depends on the disk and not on the load. All durable data of a node takes this way, so the order
//! of Raft's requests is the order on disk. After the first failure the thread writes nothing more.
//! A failed sync may have lost any earlier write, and a retry would only hide that.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use mandoline_plumbing::lock::lock;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::raft::disk::{DiskError, DiskWrite, RaftDisk};
use crate::raft::recent_times::RecentTimes;

/// The most requests in the queue. When the queue is full, callers wait for the disk. That slows
/// down clients and nothing else, because the writer itself never waits for them.
const QUEUE_MAX: usize = 1_024;
/// A disk is slow if a write takes this long. With faster disks, the default timeouts are enough
/// for a leader.
pub(crate) const SLOW_DISK: Duration = Duration::from_millis(130);
/// A write that is in progress for this long counts as hung. A busy disk may stall for a second or
/// two.
const HUNG_WRITE: Duration = Duration::from_secs(3);
/// The delay of the committed mark, which does not deserve a sync of its own. If the mark is lost,
/// the node only has to learn it again from the leader.
const COMMITTED_DELAY: Duration = Duration::from_millis(100);
/// On a slow disk, the mark is delayed by this multiple of the last write's duration. So marks use
/// little of the disk's time.
const COMMITTED_DELAY_WRITES: u32 = 10;

type WriteCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

enum WriterRequest {
    Write(DiskWrite, WriteCallback),
    Committed(Bytes),
    Close,
}

/// The latest writes, and the start of the one in progress.
#[derive(Debug, Default)]
struct WriteTimes {
    ended: RecentTimes,
    began: Option<Instant>,
}

/// The queue for data that must be on disk.
#[derive(Clone, Debug)]
pub(crate) struct DiskWriter {
    queue: SyncSender<WriterRequest>,
    times: Arc<Mutex<WriteTimes>>,
    failed: watch::Receiver<Option<Arc<DiskError>>>,
}

impl DiskWriter {
    /// Starts the thread.
    pub(crate) fn start(disk: Arc<RaftDisk>) -> io::Result<(Self, JoinHandle<()>)> {
        let (queue, requests) = sync_channel(QUEUE_MAX);
        let (failure, failed) = watch::channel(None);
        let times = Arc::new(Mutex::new(WriteTimes::default()));
        let thread_times = times.clone();
        let thread = std::thread::Builder::new().name("raft-writer".to_owned());
        let thread = thread.spawn(move || run(&disk, &requests, &thread_times, &failure))?;
        Ok((Self { queue, times, failed }, thread))
    }

    /// Writes a change, and calls `done` once it is on disk or has failed.
    pub(crate) fn write(
        &self,
        change: DiskWrite,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        self.send(WriterRequest::Write(change, Box::new(done)));
    }

    /// Writes a change, and returns once it is on disk.
    pub(crate) async fn write_durably(&self, change: DiskWrite) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.write(change, move |result| drop(sender.send(result)));
        receiver.await.unwrap_or_else(|_| Err(closed()))
    }

    /// Writes the committed mark together with the next change.
    pub(crate) fn write_committed_mark(&self, record: Bytes) {
        self.send(WriterRequest::Committed(record));
    }

    /// Closes the file, once all earlier requests are written.
    pub(crate) fn close(&self) {
        self.send(WriterRequest::Close);
    }

    /// Returns how long the disk takes for a write with its syncs, by the shortest of the latest
    /// ones.
    pub(crate) fn write_time(&self) -> Duration {
        let times = lock(&self.times);
        times.ended.shortest().unwrap_or_default()
    }

    /// Returns how long the write in progress has taken, if it hangs. Otherwise returns zero.
    pub(crate) fn hung_for(&self) -> Duration {
        let began = lock(&self.times).began;
        began.map(|began| began.elapsed()).filter(|took| *took >= HUNG_WRITE).unwrap_or_default()
    }

    /// Returns how long the longest of the latest writes took, also one that hangs.
    pub(crate) fn longest_write(&self) -> Duration {
        let ended = lock(&self.times).ended.longest();
        ended.unwrap_or_default().max(self.hung_for())
    }

    /// Returns a channel with the failure that ended all writing, once there is one.
    pub(crate) fn failed(&self) -> watch::Receiver<Option<Arc<DiskError>>> {
        self.failed.clone()
    }

    fn send(&self, request: WriterRequest) {
        let refused = match self.queue.try_send(request) {
            Ok(()) => None,
            Err(TrySendError::Full(request)) => {
                self.queue.send(request).err().map(|refused| refused.0)
            }
            Err(TrySendError::Disconnected(request)) => Some(request),
        };
        if let Some(WriterRequest::Write(_, done)) = refused {
            done(Err(closed()));
        }
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the node has stopped and cannot write")
}

fn run(
    disk: &RaftDisk,
    requests: &Receiver<WriterRequest>,
    times: &Mutex<WriteTimes>,
    failure: &watch::Sender<Option<Arc<DiskError>>>,
) {
    let mut mark = None;
    let mut mark_delay = COMMITTED_DELAY;
    loop {
        let next = match &mark {
            None => requests.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(_) => requests.recv_timeout(mark_delay),
        };

        let mut changes = Vec::new();
        let mut callbacks = Vec::new();
        let mut is_closing = false;
        let first = match next {
            Ok(request) => Some(request),
            Err(RecvTimeoutError::Timeout) => None,
            // All senders are gone. A killed process would not have written the mark either.
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let is_idle = first.is_none();
        for request in first.into_iter().chain(requests.try_iter().take(QUEUE_MAX)) {
            match request {
                WriterRequest::Write(change, callback) => {
                    changes.push(change);
                    callbacks.push(callback);
                }
                WriterRequest::Committed(record) => mark = Some(record),
                WriterRequest::Close => is_closing = true,
            }
        }
        if is_idle || is_closing || !changes.is_empty() {
            changes.extend(mark.take().map(DiskWrite::Committed));
        }

        let times = || lock(times);
        let began = Instant::now();
        times().began = Some(began);
        let result = write(disk, &changes, failure);
        times().began = None;
        if !changes.is_empty() {
            let took = began.elapsed();
            times().ended.note(took);
            mark_delay = COMMITTED_DELAY.max(took * COMMITTED_DELAY_WRITES);
        }

        for callback in callbacks {
            callback(result.clone().map_err(|error| io::Error::new(kind(&error), error)));
        }
        if is_closing {
            disk.close();
            return;
        }
    }
}

fn write(
    disk: &RaftDisk,
    changes: &[DiskWrite],
    failure: &watch::Sender<Option<Arc<DiskError>>>,
) -> Result<(), Arc<DiskError>> {
    if changes.is_empty() {
        return Ok(());
    }
    if let Some(error) = &*failure.borrow() {
        return Err(error.clone());
    }
    disk.commit(changes).map_err(|error| {
        tracing::error!(%error, "Storage failed: stopping the node");
        let error = Arc::new(error);
        failure.send_replace(Some(error.clone()));
        error
    })
}

fn kind(error: &DiskError) -> io::ErrorKind {
    match error {
        DiskError::Io { source, .. } => source.kind(),
        _ => io::ErrorKind::Other,
    }
}
