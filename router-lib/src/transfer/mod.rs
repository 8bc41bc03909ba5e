//! Moves a slice's state from its old task to its new one, before the new one serves it.
//!
//! If your state is a value for each key, `mandoline::keyed` moves it with much less code. This
//! module is for large state, and for affinity jobs.
//!
//! Implement [`State`] and pass it to your slicelets; docs/state-transfer.md has the details. The
//! new task pulls the state in two passes. The *bulk* pass brings everything while the old task
//! still serves. The *last* pass brings the changes since then, after the old task has stopped
//! serving. Each transfer needs at most [`AHEAD_MAX_BYTES`] of memory on either side, however large
//! the state is.
//!
//! In an exclusive job, a failed bulk pass cancels the move. The last pass has to end within the
//! lease. If a slice loses its state nevertheless, the task raises the alarm `work_lost`.
//!
//! In an affinity job the old task stops serving when the slice belongs to the new one. If it does
//! not send the changes within a second, the slice starts empty.
//!
//! The new task uses a pass only if it ends with a marker that has the right hand-off, pass, length
//! and XXH3-64 of all bytes. A last pass names the attempt of the bulk pass that it adds to, and
//! the old task rejects it if the new one has acknowledged another attempt. If two pulls come for
//! one hand-off, the newer one continues.
//!
//! After a broken connection the old task keeps the unacknowledged data for
//! [`Limits::resume_within`], 5 s by default. The new task resumes at its offset within that time,
//! and otherwise starts the pass again.
//!
//! An export that never returns keeps its thread. With eight such threads, further exports are
//! rejected after [`Limits::stall`].
//!
//! ```
//! use std::io::{self, Write};
//!
//! use mandoline::transfer::{HandOff, Pass, Sink, Source, State};
//!
//! /// A single counter for the whole slice, as a small example.
//! struct Counter(std::sync::Mutex<u64>, std::sync::Mutex<Option<u64>>);
//!
//! impl State for Counter {
//!     fn export(&self, _: &HandOff, _: Pass, out: &mut Sink) -> io::Result<()> {
//!         let count = *self.0.lock().unwrap();
//!         out.write_all(&count.to_le_bytes())
//!     }
//!
//!     fn import(&self, _: &HandOff, _: Pass, bytes: &mut Source) -> io::Result<()> {
//!         let mut count = [0; 8];
//!         io::Read::read_exact(bytes, &mut count)?;
//!         *self.1.lock().unwrap() = Some(u64::from_le_bytes(count)); // staged
//!         Ok(())
//!     }
//!
//!     fn keep(&self, _: &HandOff) {
//!         let count = self.1.lock().unwrap().take().expect("a pass came before");
//!         *self.0.lock().unwrap() = count;
//!     }
//!
//!     fn discard(&self, _: &HandOff) {
//!         *self.1.lock().unwrap() = None;
//!     }
//! }
//! ```

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::slice::Slice;
use mandoline_proto::transfer::CHUNK_MAX_BYTES;

pub use mandoline_proto::transfer::{Party, Pass, PullRefusal, RefusalCode};

mod send_window;
mod source;
pub mod serve;
pub mod pull;

/// Compiles the example of the page.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/state-transfer.md")]
struct StateTransferPage;

#[cfg(test)]
mod tests;

pub use crate::transfer::send_window::Sink;
pub use crate::transfer::source::Source;

/// The state of an application's slices, which moves together with them.
///
/// Each call has a thread of its own and may block. The calls for one hand-off come one after the
/// other. If a call panics or never returns, it costs only its thread, and this transfer fails.
pub trait State: Send + Sync + 'static {
    /// Writes the state of a slice.
    ///
    /// * [`Pass::Bulk`]: write everything, while requests go on. The pass may be repeated from the
    ///   start.
    /// * [`Pass::Last`]: write all changes since the start of the newest bulk pass of this
    ///   hand-off. No request is in progress, or in an affinity job, none whose guard is still
    ///   owned. The pass may be repeated, and adds to the same bulk pass.
    ///
    /// Writing blocks while the other side is [`AHEAD_MAX_BYTES`] behind, so hold no lock. It fails
    /// if the rest is not needed any more: return that error.
    fn export(&self, hand_off: &HandOff, pass: Pass, out: &mut Sink) -> io::Result<()>;

    /// Notes the end of a hand-off on the exporting side, whatever its result. You need not record
    /// changes for it any longer.
    fn exported(&self, hand_off: &HandOff) {
        let _ = hand_off;
    }

    /// Reads a pass and stages it for this hand-off. No request may see it yet.
    ///
    /// A repeated pass replaces its first version, and a last pass adds to the bulk pass. `bytes`
    /// ends only after every byte has arrived unchanged. After an error from it, do not use the
    /// data of this call.
    fn import(&self, hand_off: &HandOff, pass: Pass, bytes: &mut Source) -> io::Result<()>;

    /// Puts the staged state into use: the slice belongs to this task. Called at most once for each
    /// hand-off, and without a later `discard`.
    fn keep(&self, hand_off: &HandOff);

    /// Discards the staged state, if any. The hand-off was aborted, or its transfer failed.
    fn discard(&self, hand_off: &HandOff);
}

impl<S: State + ?Sized> State for Arc<S> {
    fn export(&self, hand_off: &HandOff, pass: Pass, out: &mut Sink) -> io::Result<()> {
        (**self).export(hand_off, pass, out)
    }

    fn exported(&self, hand_off: &HandOff) {
        (**self).exported(hand_off);
    }

    fn import(&self, hand_off: &HandOff, pass: Pass, bytes: &mut Source) -> io::Result<()> {
        (**self).import(hand_off, pass, bytes)
    }

    fn keep(&self, hand_off: &HandOff) {
        (**self).keep(hand_off);
    }

    fn discard(&self, hand_off: &HandOff) {
        (**self).discard(hand_off);
    }
}

/// The move of a slice from one task to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HandOff {
    /// The unique id.
    pub id: HandOffId,
    /// The moving keys.
    pub slice: Slice,
}

impl fmt::Display for HandOff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.id, self.slice)
    }
}

/// The statistics of one pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PassStats {
    /// The bytes written by the application.
    pub bytes: u64,
    /// The number of resumed connections.
    pub resumed: u32,
}

/// The timeouts of transfers. Only tests need other values than the default.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How long an export may write nothing while the other side waits, and how long a pull may
    /// wait in the queue while no export advances.
    pub stall: Duration,
    /// How long an export waits for a puller after its connection broke.
    pub resume_within: Duration,
    /// How long a pull may be early: one side learns of a step sooner than the other.
    pub due_within: Duration,
    /// The fruitless connections in a row after which the other side counts as lost.
    pub tries: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            stall: Duration::from_secs(10),
            resume_within: Duration::from_secs(5),
            due_within: Duration::from_secs(2),
            tries: 8,
        }
    }
}

/// The data that an export keeps until the other side acknowledges it. It fills a network with 10
/// ms latency at 100 MB/s.
const WINDOW_BYTES: usize = 4 * CHUNK_MAX_BYTES;

/// The most bytes by which an export may be ahead of the import. Four chunks wait for an
/// acknowledgement, one is being written, one is ready, and one is being read.
pub const AHEAD_MAX_BYTES: usize = WINDOW_BYTES + 3 * CHUNK_MAX_BYTES;
/// The most bulk passes that a task exports at once, and imports at once. Each needs a thread; more
/// wait in a queue.
const BULK_MAX: usize = 8;
/// The most last passes: more than bulk passes, since callers wait for them.
pub(crate) const LAST_MAX: usize = 32;
