//! HTTP/2 without I/O (RFC 9113): reads and writes the frames of a connection in buffers.
//!
//! The caller owns the socket. It appends what it has read to a buffer, and writes what a
//! connection has to send. A message that breaks the rules ends its own stream alone: its header
//! block is decoded to the end, so that later ones stay readable.

pub mod hpack;
pub mod frame;
pub mod head;
pub mod flow;
pub mod event;
mod stream;
pub mod connection;
mod header_blocks;
mod sending;
