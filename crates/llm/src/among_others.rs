//! The policy of a router that is one of several.
//!
//! Another router may have sent the earlier turns of a session. So this router assumes that each
//! prompt is cached at its owner, and remembers nothing. All routers then agree.

use crate::queues::{OWNER, Queues};

/// Chooses the server for a prompt of `tokens` tokens.
pub(crate) fn choose(queues: &Queues, cap: f64, tokens: u64) -> usize {
    if queues.is_worth_waiting(OWNER, cap, tokens) { OWNER } else { queues.first_below_mean() }
}
