//! The thread that writes an access log to standard output, standard error or a file. It reopens
//! the file on request, so logrotate can move the old one away.
//!
//! The queue in front of the thread is bounded in lines and bytes. If it is full, the line is
//! dropped and a metric counts it, so no request waits.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread;
use std::time::Duration;

use mandoline_config_values::text_form::TextForm;
use mandoline_plumbing::problem_log::ProblemLog;
use tracing::error;

use crate::output_counts::{OutputCounts, OutputStats};

/// The most lines in the queue: what a busy machine serves in a moment.
const LINES_MAX: usize = 16_384;
/// The most bytes in the queue.
const BYTES_MAX: usize = 16 << 20;
/// The number of bytes gathered for one write.
const WRITE_BYTES: usize = 64 << 10;

/// The destination of an access log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
    /// A file, opened for appending.
    File(PathBuf),
}

/// A handle to the writer thread of an access log. The thread ends when the last clone is dropped.
#[derive(Clone)]
pub struct LogWriter(Arc<LogWriterHandle>);

struct LogWriterHandle {
    queue: SyncSender<LogWriterMessage>,
    state: Arc<QueueState>,
}

#[derive(Default)]
struct QueueState {
    bytes: AtomicUsize,
    lines: OutputCounts,
}

enum LogWriterMessage {
    Line(String),
    Reopen,
    /// The writer drops the sender after it has written all earlier lines.
    Flush(SyncSender<()>),
}

impl LogWriter {
    /// Opens the output and starts the thread.
    pub fn open(output: LogOutput) -> io::Result<Self> {
        let sink = output.open()?;
        Self::with_sink(Some(output), sink)
    }

    fn with_sink(output: Option<LogOutput>, sink: Box<dyn Write + Send>) -> io::Result<Self> {
        let (queue, messages) = sync_channel(LINES_MAX);
        let state: Arc<QueueState> = Arc::default();
        let thread_state = Arc::clone(&state);
        thread::Builder::new()
            .name("mandoline-access-log".to_owned())
            .spawn(move || run(output, sink, &messages, &thread_state))?;
        Ok(Self(Arc::new(LogWriterHandle { queue, state })))
    }

    /// Queues a line, without its line break. Never waits.
    pub(crate) fn write(&self, line: String) {
        let LogWriterHandle { queue, state } = &*self.0;
        let length = line.len();
        if state.bytes.fetch_add(length, Relaxed) + length <= BYTES_MAX
            && queue.try_send(LogWriterMessage::Line(line)).is_ok()
        {
            return;
        }
        state.bytes.fetch_sub(length, Relaxed);
        state.lines.dropped.fetch_add(1, Relaxed);
    }

    /// Reopens the file: later lines go to the file that has the path by then.
    pub fn reopen(&self) {
        self.send_control(LogWriterMessage::Reopen);
    }

    /// Waits until all queued lines are written, for at most `timeout`.
    pub fn flush(&self, timeout: Duration) {
        let (done, done_receiver) = sync_channel(1);
        self.send_control(LogWriterMessage::Flush(done));
        // After a timeout there is nothing more to do.
        let _: Result<(), _> = done_receiver.recv_timeout(timeout);
    }

    /// Queues a control message. If the queue is full, a helper thread waits for space instead of
    /// the caller.
    fn send_control(&self, message: LogWriterMessage) {
        let queue = &self.0.queue;
        if let Err(TrySendError::Full(message)) = queue.try_send(message) {
            let queue = queue.clone();
            drop(thread::spawn(move || queue.send(message)));
        }
    }

    /// Returns the number of lines written and lost so far.
    pub fn stats(&self) -> OutputStats {
        self.0.state.lines.stats()
    }
}

fn run(
    output: Option<LogOutput>,
    mut sink: Box<dyn Write + Send>,
    messages: &Receiver<LogWriterMessage>,
    state: &QueueState,
) {
    let mut block = Vec::with_capacity(WRITE_BYTES);
    let problems = ProblemLog::default();
    while let Ok(first) = messages.recv() {
        let Batch { lines, control } = gather(first, messages, state, &mut block);

        let written = sink.write_all(&block).and_then(|()| sink.flush());
        block.clear();
        match written {
            Ok(()) => {
                state.lines.written.fetch_add(lines, Relaxed);
                problems.clear();
            }
            Err(error) => {
                state.lines.failed.fetch_add(lines, Relaxed);
                if problems.is_new(&error.to_string()) {
                    error!(%error, "Cannot write the access log: lines are lost until this is fixed");
                }
            }
        }
        match control {
            Some(LogWriterMessage::Reopen) => match output.as_ref().map(LogOutput::open) {
                Some(Ok(fresh)) => sink = fresh,
                Some(Err(error)) => {
                    error!(%error, "Cannot reopen the access log: lines still go to the old file");
                }
                None => {}
            },
            Some(LogWriterMessage::Flush(done)) => drop(done),
            Some(LogWriterMessage::Line(_)) | None => {}
        }
    }
}

/// The messages that one write covers.
struct Batch {
    /// The number of lines in the block.
    lines: u64,
    /// The control message that ended the batch. It takes effect after the write.
    control: Option<LogWriterMessage>,
}

/// Appends queued lines to `block` until it is full, the queue is empty or a control message comes.
fn gather(
    first: LogWriterMessage,
    messages: &Receiver<LogWriterMessage>,
    state: &QueueState,
    block: &mut Vec<u8>,
) -> Batch {
    let mut lines = 0;
    for message in std::iter::once(first).chain(messages.try_iter()) {
        let LogWriterMessage::Line(line) = message else {
            return Batch { lines, control: Some(message) };
        };
        state.bytes.fetch_sub(line.len(), Relaxed);
        block.extend_from_slice(line.as_bytes());
        block.push(b'\n');
        lines += 1;
        if block.len() >= WRITE_BYTES {
            break;
        }
    }
    Batch { lines, control: None }
}

impl LogOutput {
    fn open(&self) -> io::Result<Box<dyn Write + Send>> {
        Ok(match self {
            Self::Stdout => Box::new(io::stdout()),
            Self::Stderr => Box::new(io::stderr()),
            Self::File(path) => Box::new(append(path)?),
        })
    }
}

/// Opens a log file for appending. Only the operator and their group may read the requests in it.
fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o640).open(path)
}

impl fmt::Display for LogOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stdout => f.write_str("stdout"),
            Self::Stderr => f.write_str("stderr"),
            Self::File(path) => path.display().fmt(f),
        }
    }
}

/// Parses `stdout`, `stderr`, or a path with a slash.
impl TextForm for LogOutput {
    const PATTERN: Option<&str> = Some(r"^(stdout|stderr|.*/.*)$");
}

impl FromStr for LogOutput {
    type Err = LogOutputError;

    fn from_str(text: &str) -> Result<Self, LogOutputError> {
        match text {
            "stdout" => Ok(Self::Stdout),
            "stderr" => Ok(Self::Stderr),
            _ if text.contains('/') => Ok(Self::File(text.into())),
            _ => Err(LogOutputError(text.chars().take(80).collect())),
        }
    }
}

/// The text names no valid log output.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a log output: use stdout, stderr, or a path with a slash, such as ./access.log"
)]
pub struct LogOutputError(String);

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// Far longer than anything here takes.
    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    #[test]
    fn a_file_that_was_moved_away_is_opened_anew() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("access.log");
        let old = folder.path().join("access.log.1");
        let writer = LogWriter::open(path.to_str().unwrap().parse().unwrap()).unwrap();
        writer.write("one".to_owned());
        writer.flush(TEST_TIMEOUT);
        std::fs::rename(&path, &old).unwrap();
        writer.write("two".to_owned());
        writer.reopen();
        writer.write("three".to_owned());
        writer.flush(TEST_TIMEOUT);
        assert_eq!(std::fs::read_to_string(&old).unwrap(), "one\ntwo\n");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "three\n");
        assert_eq!(writer.stats(), OutputStats { written: 3, dropped: 0, failed: 0 });
        assert!(LogWriter::open(LogOutput::File(folder.path().join("no/such/folder"))).is_err());
    }

    /// A pipe without a reader, until the test releases it.
    struct Stuck(Arc<Mutex<()>>);

    impl Write for Stuck {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            drop(self.0.lock());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn nobody_waits_for_a_writer_that_is_stuck() {
        let pipe = Arc::new(Mutex::new(()));
        let stuck = pipe.lock().unwrap();
        let writer = LogWriter::with_sink(None, Box::new(Stuck(Arc::clone(&pipe)))).unwrap();
        let lines = LINES_MAX as u64 * 2;
        (0..lines).for_each(|n| writer.write(n.to_string()));
        let dropped = writer.stats().dropped;
        // The lines of one write have left the queue.
        assert!(dropped > 0 && dropped <= lines - LINES_MAX as u64, "{dropped}");
        drop(stuck);
        writer.flush(TEST_TIMEOUT);
        let OutputStats { written, dropped, failed } = writer.stats();
        assert_eq!((written + dropped, failed), (lines, 0));
        // With long lines, the byte limit applies first.
        let stuck = pipe.lock().unwrap();
        let long = "x".repeat(1 << 20);
        (0..40).for_each(|_| writer.write(long.clone()));
        assert!(writer.stats().dropped >= dropped + 20, "{:?}", writer.stats());
        drop(stuck);
        writer.flush(TEST_TIMEOUT);
    }

    #[test]
    fn lines_that_cannot_be_written_are_counted() {
        struct Broken;

        impl Write for Broken {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                Err(io::ErrorKind::StorageFull.into())
            }

            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }

        let writer = LogWriter::with_sink(None, Box::new(Broken)).unwrap();
        writer.write("one".to_owned());
        writer.flush(TEST_TIMEOUT);
        assert_eq!(writer.stats(), OutputStats { written: 0, dropped: 0, failed: 1 });
    }

    #[test]
    fn a_place_is_named_so_that_no_slip_makes_a_file() {
        assert_eq!("stdout".parse(), Ok(LogOutput::Stdout));
        assert_eq!("stderr".parse(), Ok(LogOutput::Stderr));
        assert_eq!("./a".parse(), Ok(LogOutput::File("./a".into())));
        assert!("sdtout".parse::<LogOutput>().is_err());
    }
}
