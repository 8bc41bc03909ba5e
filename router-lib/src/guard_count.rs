//! A gate counts the guards of a slice and closes for its release. The count and the flags share
//! one atomic word.
//!
//! A release asks one question about both: "is the gate empty, and can no guard enter any more?"
//! All changes of one word have a single order for every thread. So an entry comes either before
//! the close, and the release waits for it, or after the close, and it is refused. Two words would
//! need a fence between a store and a load on either side.
//!
//! * `enter` is wait-free: one load, and one addition that cannot fail. If the addition finds the
//!   gate closed, the thread subtracts again. In between, the count is one too high. So this thread
//!   may be the one to take it to zero, and then has to report that. Because of the load at the
//!   start, a thread does this at most once for each close, and callers that keep asking cannot
//!   keep a closed gate from draining.
//! * `DRAINED` is set once, when a closed gate is first found empty. The thread that sets it
//!   reports the empty gate: the closing one, the last guard, or a refused entry. So there is
//!   *exactly one* report. `reopen` clears the flag.
//! * Orderings. `leave` releases and `try_mark_drained` acquires. Every change in between is a
//!   read-modify-write, which continues the release sequence. So the thread that finds the gate
//!   drained sees all work done inside. `close`, `reopen` and `revoke` release; `enter` and
//!   `is_revoked` acquire. So an entry refused after a split finds the new view, an entry after an
//!   aborted release sees the restored state, and a revoked guard sees the reason. Nothing here
//!   needs `SeqCst`: there is no second word to order with.
//!
//! `tests/guard_count.rs` checks every interleaving of this file with loom.

use std::sync::Arc;

use crate::sync::{AtomicU64, Ordering};

/// The entrance to a slice: admits and counts guards until it is closed.
#[derive(Debug)]
pub(crate) struct Gate {
    /// The number of guards in the low bits, and the flags above it.
    word: AtomicU64,
}

/// The reason why a gate admits no guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The slice is being released: it is in transit, or the gate will reopen.
    Releasing,
    /// The slice was split or merged: newer gates have its keys, so look again.
    Superseded,
    /// The slice is lost.
    Revoked,
}

/// A refused entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) struct RefusedEntry {
    /// The reason.
    pub(crate) why: CloseReason,
    /// True if this attempt delayed a release and must report the empty gate, as [`Gate::leave`]
    /// does.
    pub(crate) wake: bool,
}

impl Gate {
    /// Makes an open and empty gate.
    pub(crate) fn open() -> Self {
        Self { word: AtomicU64::new(0) }
    }

    /// Admits one guard, which must [`leave`](Self::leave) once.
    pub(crate) fn enter(&self) -> Result<(), RefusedEntry> {
        if let Some(why) = close_reason(self.word.load(Ordering::Acquire)) {
            return Err(RefusedEntry { why, wake: false });
        }
        match close_reason(self.word.fetch_add(1, Ordering::Acquire)) {
            None => Ok(()),
            Some(why) => Err(RefusedEntry { why, wake: self.leave() }),
        }
    }

    /// Removes one guard. Returns true if it was the last one of a closed gate: then wake the
    /// waiting release. Only one caller gets true for each close, and never while a guard is
    /// inside.
    ///
    /// The release may have been aborted since, so it checks [`is_drained`](Self::is_drained)
    /// again.
    #[must_use]
    pub(crate) fn leave(&self) -> bool {
        let before = self.word.fetch_sub(1, Ordering::Release);
        debug_assert!(before & COUNT > 0, "a guard leaves only once");
        before & (CLOSED | COUNT) == CLOSED | 1 && self.try_mark_drained()
    }

    /// Closes the gate. Returns true if it is empty; otherwise exactly one later `leave` returns
    /// true.
    #[must_use]
    pub(crate) fn close(&self) -> bool {
        self.close_with(CLOSED)
    }

    /// Closes the gate for good because newer gates have its keys. Guards inside stay valid.
    /// Publish the newer gates first: refused callers look for them next.
    ///
    /// Returns true if the gate is empty, as [`close`](Self::close) does.
    #[must_use]
    pub(crate) fn supersede(&self) -> bool {
        self.close_with(CLOSED | SUPERSEDED)
    }

    /// Reopens the gate after an aborted release. A superseded or revoked gate stays closed.
    pub(crate) fn reopen(&self) {
        let open = |word| (word & SUPERSEDED == 0).then_some(word & !(CLOSED | DRAINED));
        // A superseded gate refuses this, and has nothing to reopen.
        let _reopened = self.word.fetch_update(Ordering::Release, Ordering::Relaxed, open);
    }

    /// Revokes every guard inside for good, and closes the gate. The guards still count until they
    /// leave.
    pub(crate) fn revoke(&self) {
        self.word.fetch_or(REVOKED, Ordering::Release);
    }

    /// Returns true if the guards inside are revoked.
    pub(crate) fn is_revoked(&self) -> bool {
        self.word.load(Ordering::Acquire) & REVOKED != 0
    }

    /// Returns true if the gate is closed and empty.
    pub(crate) fn is_drained(&self) -> bool {
        self.word.load(Ordering::Acquire) & DRAINED != 0
    }

    fn close_with(&self, flags: u64) -> bool {
        let before = self.word.fetch_or(flags, Ordering::AcqRel);
        before & DRAINED != 0 || self.try_mark_drained()
    }

    /// Sets `DRAINED` on a closed, empty gate. Returns true for the thread that set it.
    ///
    /// It retries only if another thread changed the word meanwhile, which each thread can do only
    /// a few times.
    fn try_mark_drained(&self) -> bool {
        let empty = |word| (word & (CLOSED | DRAINED | COUNT) == CLOSED).then_some(word | DRAINED);
        self.word.fetch_update(Ordering::Acquire, Ordering::Relaxed, empty).is_ok()
    }
}

fn close_reason(word: u64) -> Option<CloseReason> {
    match word {
        word if word & REVOKED != 0 => Some(CloseReason::Revoked),
        word if word & SUPERSEDED != 0 => Some(CloseReason::Superseded),
        word if word & CLOSED != 0 => Some(CloseReason::Releasing),
        _ => None,
    }
}

/// The gate of a slice, and its gates from before a split or merge while they still have guards.
///
/// A guard of an older gate may belong to any of the slices after a split. A release therefore
/// waits for all of them, and a loss revokes all of them. At worst a release takes a little longer,
/// or a guard is revoked without need. A guard that looks at its key changes to the gate of its own
/// slice.
#[derive(Debug)]
pub(crate) struct Gates {
    own: Arc<Gate>,
    // Each is superseded, at the latest when the view with this slice is published.
    older: Vec<Arc<Gate>>,
}

impl Gates {
    /// Makes the gates of a new slice.
    pub(crate) fn open() -> Self {
        Self { own: Arc::new(Gate::open()), older: Vec::new() }
    }

    /// Makes the gates of a slice from those of the slices it replaces. Once it is published, call
    /// [`supersede`](Self::supersede) on each replaced one.
    pub(crate) fn replacing<'a>(replaced: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut older: Vec<Arc<Gate>> = Vec::new();
        for gate in replaced.into_iter().flat_map(|gates| gates.older.iter().chain([&gates.own])) {
            if !gate.is_drained() && !older.iter().any(|known| Arc::ptr_eq(known, gate)) {
                older.push(Arc::clone(gate));
            }
        }
        Self { own: Arc::new(Gate::open()), older }
    }

    /// Takes the gates of an unchanged slice into the next view, without those that have drained.
    pub(crate) fn carry_over(&self) -> Self {
        let older = self.older.iter().filter(|gate| !gate.is_drained()).map(Arc::clone).collect();
        Self { own: Arc::clone(&self.own), older }
    }

    /// Returns the gate for new guards.
    pub(crate) const fn own(&self) -> &Arc<Gate> {
        &self.own
    }

    /// Redirects new guards to the gates that replace these. Guards inside stay. Call it before one
    /// of the new gates is closed, since an open gate never reports its last guard.
    pub(crate) fn supersede(&self) {
        // No release waits for these yet: a release of a successor checks `is_drained` first.
        let _drained = self.own.supersede();
    }

    /// Starts a release. Returns true if no guard is inside. Otherwise check
    /// [`is_drained`](Self::is_drained) each time `leave` reports a drained gate.
    #[must_use]
    pub(crate) fn close(&self) -> bool {
        self.own.close() && self.older_are_drained()
    }

    /// Ends an aborted release.
    pub(crate) fn reopen(&self) {
        self.own.reopen();
    }

    /// Revokes all guards for good: the slice is lost.
    pub(crate) fn revoke(&self) {
        for gate in self.older.iter().chain([&self.own]) {
            gate.revoke();
        }
    }

    /// Returns true if the release can be acknowledged: the gates are closed and empty.
    ///
    /// A check of one gate after the other is enough. Each stays drained until `reopen`, and only
    /// the caller of this function calls that.
    pub(crate) fn is_drained(&self) -> bool {
        self.own.is_drained() && self.older_are_drained()
    }

    fn older_are_drained(&self) -> bool {
        self.older.iter().all(|gate| gate.is_drained())
    }
}

const CLOSED: u64 = 1 << 63;
const DRAINED: u64 = 1 << 62;
const SUPERSEDED: u64 = 1 << 61;
const REVOKED: u64 = 1 << 60;
const COUNT: u64 = REVOKED - 1;
