//! Two tasks on real sockets: moving state, broken connections, faulty peers, and misbehaving
//! applications.

mod kit;
mod passes;
mod broken_connections;
mod refusals;
mod applications;
mod peers;
mod origins;
