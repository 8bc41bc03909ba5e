//! The lease of an exclusive task, from both ends: the task that holds it and the leader that
//! grants it.
//!
//! When a task stops responding, the leader cannot tell whether it has crashed or is only cut off
//! and still serving. So in an exclusive job, a task may serve only for a limited time, its
//! *lease*. It asks for more time with each heartbeat, in a *renewal*, and the leader responds with
//! a *grant*. When the renewals stop, the leader waits until the lease is certainly over, and only
//! then gives the slices to other tasks.
//!
//! ```text
//! task    sends a renewal |------- lease - 1 % -------| stops serving
//!                          \
//! leader        receives it |--------- lease + 1 % ---------| may end the session
//! ```
//!
//! [`LeaseHolder`] is the task's end, and [`LeaseTable`] the leader's. Together they guarantee that
//! no two tasks believe at the same time that they own the same key. The argument follows
//! `docs/internals/protocol.md`, section 2, which numbers the rules:
//!
//! * The holder counts from when it *sent* a renewal, and subtracts a margin. The table counts from
//!   when the renewal *arrived*, and adds the margin. As long as both clocks run true within the
//!   margin, the holder stops before the table considers the lease over (rules 2, 5, 6).
//! * The table grants a renewal only after a quorum has confirmed the leadership, in a round that
//!   began after the renewal arrived. So if an older leader grants a renewal, the renewal was sent
//!   before a newer leader was elected, and the newer one counts from its election (rules 3, 4).
//! * A grant names the newest generation applied by the leader. The holder extends its lease only
//!   once it has installed that generation, so it knows of all releases known to the leader. No
//!   later grant extends the right to a slice in release (section 3).
//! * Once the leader has proposed to end a session, it never grants the session a renewal again,
//!   whatever happens to the proposal. Once a holder's lease has expired, no late grant revives it
//!   (rule 5).
//!
//! Like all of core this is pure: time is an argument, and each end uses only its own clock.

mod holder;
mod table;

use std::time::Duration;

pub use crate::owner::lease::holder::{
    DepartingSlice, HeldSlice, IncomingSlice, LeaseAction, LeaseEvent, LeaseHolder,
};
pub use crate::owner::lease::table::{LeaseTable, Renewal};

/// The assumed error of a clock's rate is 1/n: 1 %, a hundred times the drift of a crystal.
const DRIFT_DIVISOR: u32 = 100;

/// The allowance for clocks that run at different rates, in percent of the lease. The holder
/// subtracts it and the leader adds it. Only tests use another margin than the standard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Margin(u32);

impl Margin {
    /// The margin that clocks are trusted to keep.
    pub const STANDARD: Self = Self(1);
    /// No margin at all. Tests use it to show that a key can then have two owners.
    pub const NONE: Self = Self(0);

    /// Returns how long a holder may serve after it sent a renewal.
    pub fn holder_lease(self, lease: Duration) -> Duration {
        lease - lease * self.0 / DRIFT_DIVISOR
    }

    /// Returns how long the leader waits after a renewal arrived.
    pub fn leader_lease(self, lease: Duration) -> Duration {
        lease + lease * self.0 / DRIFT_DIVISOR
    }
}

#[cfg(test)]
mod tests;
