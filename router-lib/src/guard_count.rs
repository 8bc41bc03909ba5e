//! Counts the guards of a slice, so that its release can wait for them.
//!
//! A guard *enters* the counter when it is taken, and *leaves* when it is dropped. A release
//! *closes* the counter to new guards. A closed counter without guards is *drained*. The count and
//! the flags share one atomic word.
//!
//! A release asks one question about both: "is the counter empty, and can no guard enter any more?"
//! All changes of one word have a single order for every thread. So an entry comes either before
//! the close, and the release waits for it, or after the close, and it is refused. Two words would
//! need a fence between a store and a load on either side.
//!
//! * `enter` is wait-free: one load, and one addition that cannot fail. If the addition finds the
//!   counter closed, the thread subtracts again. In between, the count is one too high. So this
//!   thread may be the one to take it to zero, and then has to report that. Because of the load at
//!   the start, a thread does this at most once for each close, and callers that keep asking cannot
//!   keep a closed counter from draining.
//! * `DRAINED` is set once, when a closed counter is first found empty. The thread that sets it
//!   reports the empty counter: the closing one, the last guard, or a refused entry. So there is
//!   *exactly one* report. `reopen` clears the flag.
//! * Orderings. `leave` releases and `try_mark_drained` acquires. Every change in between is a
//!   read-modify-write, which continues the release sequence. So the thread that finds the counter
//!   drained sees all work done inside. `close`, `reopen` and `revoke` release; `enter` and
//!   `is_revoked` acquire. So an entry refused after a split finds the new view, an entry after an
//!   aborted release sees the restored state, and a revoked guard sees the reason. Nothing here
//!   needs `SeqCst`: there is no second word to order with.
//!
//! `tests/guard_count.rs` checks every interleaving of this file with loom.

use std::sync::Arc;

use crate::sync::{AtomicU64, Ordering};

/// The counter of a slice's guards. It admits new ones until it is closed.
#[derive(Debug)]
pub(crate) struct GuardCount {
    /// The number of guards in the low bits, and the flags above it.
    state: AtomicU64,
}

/// The reason why a counter admits no guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The slice is being released: it is in transit, or the counter will reopen.
    Releasing,
    /// The slice was split or merged: newer counters have its keys, so read the view again.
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
    /// True if this attempt delayed a release and must report the empty counter, as
    /// [`GuardCount::leave`] does.
    pub(crate) wake: bool,
}

impl GuardCount {
    /// Makes an open and empty counter.
    pub(crate) fn open() -> Self {
        Self { state: AtomicU64::new(0) }
    }

    /// Admits one guard, which must [`leave`](Self::leave) once.
    pub(crate) fn enter(&self) -> Result<(), RefusedEntry> {
        if let Some(why) = close_reason(self.state.load(Ordering::Acquire)) {
            return Err(RefusedEntry { why, wake: false });
        }
        match close_reason(self.state.fetch_add(1, Ordering::Acquire)) {
            None => Ok(()),
            Some(why) => Err(RefusedEntry { why, wake: self.leave() }),
        }
    }

    /// Removes one guard. Returns true if it was the last one of a closed counter: then wake the
    /// waiting release. Only one caller gets true for each close, and never while a guard is
    /// inside.
    ///
    /// The release may have been aborted since, so it checks [`is_drained`](Self::is_drained)
    /// again.
    #[must_use]
    pub(crate) fn leave(&self) -> bool {
        let before = self.state.fetch_sub(1, Ordering::Release);
        debug_assert!(before & COUNT > 0, "a guard leaves only once");
        before & (CLOSED | COUNT) == CLOSED | 1 && self.try_mark_drained()
    }

    /// Closes the counter. Returns true if it is empty; otherwise exactly one later `leave` returns
    /// true.
    #[must_use]
    pub(crate) fn close(&self) -> bool {
        self.close_with(CLOSED)
    }

    /// Closes the counter for good because newer counters have its keys. Guards inside stay valid.
    /// Publish the newer counters first: refused callers look for them next.
    ///
    /// Returns true if the counter is empty, as [`close`](Self::close) does.
    #[must_use]
    pub(crate) fn supersede(&self) -> bool {
        self.close_with(CLOSED | SUPERSEDED)
    }

    /// Reopens the counter after an aborted release. A superseded or revoked counter stays closed.
    pub(crate) fn reopen(&self) {
        let open = |state| (state & SUPERSEDED == 0).then_some(state & !(CLOSED | DRAINED));
        // A superseded counter refuses this, and has nothing to reopen.
        let _reopened = self.state.fetch_update(Ordering::Release, Ordering::Relaxed, open);
    }

    /// Revokes every guard inside for good, and closes the counter. The guards still count until
    /// they leave.
    pub(crate) fn revoke(&self) {
        self.state.fetch_or(REVOKED, Ordering::Release);
    }

    /// Returns true if the guards inside are revoked.
    pub(crate) fn is_revoked(&self) -> bool {
        self.state.load(Ordering::Acquire) & REVOKED != 0
    }

    /// Returns true if the counter is closed and empty.
    pub(crate) fn is_drained(&self) -> bool {
        self.state.load(Ordering::Acquire) & DRAINED != 0
    }

    fn close_with(&self, flags: u64) -> bool {
        let before = self.state.fetch_or(flags, Ordering::AcqRel);
        before & DRAINED != 0 || self.try_mark_drained()
    }

    /// Sets `DRAINED` on a closed, empty counter. Returns true for the thread that set it.
    ///
    /// It retries only if another thread changed the word meanwhile, which each thread can do only
    /// a few times.
    fn try_mark_drained(&self) -> bool {
        let empty =
            |state| (state & (CLOSED | DRAINED | COUNT) == CLOSED).then_some(state | DRAINED);
        self.state.fetch_update(Ordering::Acquire, Ordering::Relaxed, empty).is_ok()
    }
}

fn close_reason(state: u64) -> Option<CloseReason> {
    match state {
        state if state & REVOKED != 0 => Some(CloseReason::Revoked),
        state if state & SUPERSEDED != 0 => Some(CloseReason::Superseded),
        state if state & CLOSED != 0 => Some(CloseReason::Releasing),
        _ => None,
    }
}

/// The counter of a slice, and its counters from before a split or merge while they still have
/// guards.
///
/// A guard of an older counter may belong to any of the slices after a split. A release therefore
/// waits for all of them, and a loss revokes all of them. At worst a release takes a little longer,
/// or a guard is revoked without need. A guard that checks its key changes to the counter of its
/// own slice.
#[derive(Debug)]
pub(crate) struct SliceGuards {
    own: Arc<GuardCount>,
    // Each is superseded, at the latest when the view with this slice is published.
    older: Vec<Arc<GuardCount>>,
}

impl SliceGuards {
    /// Makes the counters of a new slice.
    pub(crate) fn open() -> Self {
        Self { own: Arc::new(GuardCount::open()), older: Vec::new() }
    }

    /// Makes the counters of a slice from those of the slices it replaces. Once it is published,
    /// call [`supersede`](Self::supersede) on each replaced one.
    pub(crate) fn replacing<'a>(replaced: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut older: Vec<Arc<GuardCount>> = Vec::new();
        for counter in
            replaced.into_iter().flat_map(|guards| guards.older.iter().chain([&guards.own]))
        {
            if !counter.is_drained() && !older.iter().any(|known| Arc::ptr_eq(known, counter)) {
                older.push(Arc::clone(counter));
            }
        }
        Self { own: Arc::new(GuardCount::open()), older }
    }

    /// Takes the counters of an unchanged slice into the next view, without those that have
    /// drained.
    pub(crate) fn carry_over(&self) -> Self {
        let older =
            self.older.iter().filter(|counter| !counter.is_drained()).map(Arc::clone).collect();
        Self { own: Arc::clone(&self.own), older }
    }

    /// Returns the counter for new guards.
    pub(crate) const fn own(&self) -> &Arc<GuardCount> {
        &self.own
    }

    /// Redirects new guards to the counters that replace these. Guards inside stay. Call it before
    /// one of the new counters is closed, since an open counter never reports its last guard.
    pub(crate) fn supersede(&self) {
        // No release waits for these yet: a release of a successor checks `is_drained` first.
        let _drained = self.own.supersede();
    }

    /// Starts a release. Returns true if no guard is inside. Otherwise check
    /// [`is_drained`](Self::is_drained) each time `leave` reports a drained counter.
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
        for counter in self.older.iter().chain([&self.own]) {
            counter.revoke();
        }
    }

    /// Returns true if the release can be acknowledged: the counters are closed and empty.
    ///
    /// A check of one counter after the other is enough. Each stays drained until `reopen`, and
    /// only the caller of this function calls that.
    pub(crate) fn is_drained(&self) -> bool {
        self.own.is_drained() && self.older_are_drained()
    }

    fn older_are_drained(&self) -> bool {
        self.older.iter().all(|counter| counter.is_drained())
    }
}

const CLOSED: u64 = 1 << 63;
const DRAINED: u64 = 1 << 62;
const SUPERSEDED: u64 = 1 << 61;
const REVOKED: u64 = 1 << 60;
const COUNT: u64 = REVOKED - 1;
