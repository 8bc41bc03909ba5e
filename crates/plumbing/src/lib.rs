//! What any program needs, written once: a lock that outlives a panic, logs that do not repeat
//! themselves, bytes as text, and the replacement of a file.
//!
//! Nothing here knows about sharding, so this crate uses no other crate of Mandoline.

pub mod lock;
pub mod log_throttle;
pub mod problem_log;
pub mod text;
pub mod atomic_file;
