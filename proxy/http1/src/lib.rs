//! HTTP/1.1 without I/O (RFC 9112): reads and writes heads and bodies in buffers.
//!
//! The caller owns the socket. It appends what it has read to a buffer, and this crate takes
//! complete parts off the front. So each rule can be tested with bytes alone, and one task can
//! drive a client's socket and a server's.
//!
//! # What it refuses
//!
//! A head is an error if it is not HTTP/1, or has an unknown version, folded lines or control
//! bytes. The proxy answers 400, or 431 if the head has too many bytes or lines, and closes the
//! connection.
//!
//! Some heads can be read, but another parser might read them differently: those with a bare line
//! feed, with both kinds of length, with a fragment in the target, or with lengths or codings that
//! are contradictory or hidden. The proxy answers 400 or 501, and reads no further request from
//! that connection. It counts these heads in `mandoline_proxy_malformed_heads` or
//! `mandoline_proxy_requests_refused`.
//!
//! A body is an error if its chunks or trailers are invalid or incomplete.
//!
//! The characters `"`, `<`, `>`, the backtick and letters beyond ASCII in a target are
//! percent-encoded instead of refused, because browsers send them.
//!
//! `proxy/src/tests/corpus` has examples, each with the bytes that are sent and the result.

pub mod encode;
pub mod framing;
pub mod head;
pub mod body;
