//! A client that writes in rounds for as long as an update takes.

use std::sync::mpsc::{self, TryRecvError};
use std::thread::JoinHandle;

pub(super) struct Writer {
    /// The writer stops when this is dropped, so it also ends with a test that fails.
    running: mpsc::Sender<()>,
    thread: JoinHandle<usize>,
}

impl Writer {
    /// Calls `write` with the number of each round, from 1 on, and returns after the first round.
    /// That function changes each key once, and panics unless the key has all earlier changes.
    pub(super) fn start(write: impl Fn(usize) + Send + 'static) -> Self {
        write(1);
        let (running, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut round = 2;
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                write(round);
                round += 1;
            }
            write(round);
            round
        });
        Self { running, thread }
    }

    /// Writes a last round, and returns the number of rounds.
    pub(super) fn finish(self) -> usize {
        drop(self.running);
        self.thread.join().expect("no write failed or was lost")
    }
}
