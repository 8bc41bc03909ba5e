//! Passes a server's output on, and keeps its last lines for the command that has started it.

use std::collections::VecDeque;
use std::io::{self, PipeWriter, Read as _, Write};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mandoline_plumbing::lock::lock;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

/// Enough for a stack trace and the message above it.
const TAIL_LINES: usize = 30;
const TAIL_BYTES: usize = 8 << 10;
/// The wait for the output of a server that has ended. A process that it could not stop may keep
/// the pipes open.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The end of a server's output. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct OutputTail {
    bytes: Arc<Mutex<VecDeque<u8>>>,
    copiers: TaskTracker,
}

impl OutputTail {
    /// Returns a pipe whose bytes go to `target` and into the tail. If `target` blocks, so does the
    /// server, as it would without the pipe.
    pub(super) fn pipe_to(
        &self,
        mut target: impl Write + Send + 'static,
    ) -> io::Result<PipeWriter> {
        let (mut reader, writer) = io::pipe()?;
        let tail = self.clone();
        let running = self.copiers.token();
        std::thread::Builder::new().name("server-output".to_owned()).spawn(move || {
            let mut buffer = [0; TAIL_BYTES];
            loop {
                let chunk = match reader.read(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Ok(0) | Err(_) => break,
                    Ok(length) => &buffer[..length],
                };
                tail.push(chunk);
                // A log that fails is no reason to stop the server.
                target.write_all(chunk).and_then(|()| target.flush()).ok();
            }
            drop(running);
        })?;
        Ok(writer)
    }

    /// Waits until the output of a server that has ended is passed on.
    pub(crate) async fn flush(&self) {
        self.copiers.close();
        timeout(FLUSH_TIMEOUT, self.copiers.wait()).await.ok();
    }

    pub(crate) fn last_lines(&self) -> Vec<String> {
        let text = String::from_utf8_lossy(self.lock().make_contiguous()).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].iter().map(|&it| it.to_owned()).collect()
    }

    fn push(&self, chunk: &[u8]) {
        let mut bytes = self.lock();
        bytes.extend(chunk);
        let excess = bytes.len().saturating_sub(TAIL_BYTES);
        bytes.drain(..excess);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<u8>> {
        lock(&self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_output_is_passed_on_and_its_last_lines_are_kept() {
        let tail = OutputTail::default();
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut text: Vec<u8> = (0..5_000).flat_map(|n| format!("{n}\r\n").into_bytes()).collect();
        text.extend(b"caf\xe9");
        tail.pipe_to(log.reopen().unwrap()).unwrap().write_all(&text).unwrap();
        tail.copiers.close();
        tail.copiers.wait().await;
        assert_eq!(std::fs::read(log.path()).unwrap(), text);
        let lines = tail.last_lines();
        assert_eq!((lines.len(), &*lines[0], &*lines[29]), (30, "4971", "caf\u{fffd}"));
    }
}
