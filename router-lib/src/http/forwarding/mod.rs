//! The rules for forwarding a request, shared by the proxy, the gate and the backhaul.
//!
//! Each has a transport of its own. `head` is for all three. The other modules give hyper's client
//! what the proxy's own client has built in. `docs/internals/gate.md#forwarding` lists the
//! differences that remain, and `tests/processes/gate` checks them.

mod head;
mod expect;
mod early_response;

pub use early_response::UpstreamSocket;
pub use expect::{CONTINUE_TIMEOUT, HeldBody, hold_body};
pub use head::{NextHop, asked_upgrade, join_cookies, join_lines, prepare_request};
