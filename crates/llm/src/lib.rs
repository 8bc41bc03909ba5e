//! Chooses the model server for a request of an LLM session. This is
//! [`mandoline_core::caller::spill`] for long and costly requests.
//!
//! A session belongs to the owner of its slice, which has its prompt in the cache. The load of a
//! server is its queue in tokens. If the owner's load is above the job's cap, the request goes to
//! another server in the key's own order. That server must compute the whole prompt again, so the
//! more is cached, the longer the queue must be.
//!
//! A router cannot see what is cached. What it may assume depends on whether other routers send
//! requests, too. So there are two policies: `among_others` and `alone`.

pub mod server_state;
mod placements;
mod own_share;
mod queues;
mod among_others;
mod alone;
pub mod server_choice;
