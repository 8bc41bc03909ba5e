//! The policy of a router that gets all turns of its sessions.
//!
//! A *turn* is one request of a session. This router knows which server has cached a session. A new
//! session has nothing to lose, so it leaves its owner soon. The session then stays with its
//! server, until the cache there has forgotten it or its slice moves.
//!
//! Only this router knows where it has placed a session. So a session that is away from its owner
//! loses its cache if a turn reaches another router.

use crate::queues::{OWNER, Queues};

/// The server that got the last turn of a session, and still has it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CachedAt {
    pub(crate) server: usize,
    pub(crate) tokens: u64,
}

/// Chooses the server for a prompt of `tokens` tokens.
pub(crate) fn choose(queues: &Queues, cap: f64, tokens: u64, cached: Option<CachedAt>) -> usize {
    match cached {
        Some(at) if queues.is_worth_waiting(at.server, cap, at.tokens.min(tokens)) => at.server,
        None if tokens <= LONG_TOKENS && queues.is_worth_waiting(OWNER, cap, 0) => OWNER,
        _ => queues.first_short(),
    }
}

/// A longer new prompt needs seconds by itself. So it stays with its owner only if the queue there
/// is short.
const LONG_TOKENS: u64 = 30_000;
