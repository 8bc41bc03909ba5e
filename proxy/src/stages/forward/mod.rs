//! The stage `forward`: sends a request to its task, and gets the response.
//!
//! # Tasks that fail
//!
//! The counters begin with `mandoline_proxy_`.
//!
//! - A response is not HTTP, or its end is ambiguous: 502, and the task's connection closes
//!   (`requests_failed`).
//! - A response breaks off or stalls: the client's connection or stream is aborted
//!   (`requests_failed`). A gRPC call that breaks off ends with `UNAVAILABLE`.
//! - Bytes follow the end of a response: the proxy drops them, and closes the task's connection.
//! - No response begins in time: 504 (`requests_failed`). When `grpc-timeout` expires, the call
//!   ends with `DEADLINE_EXCEEDED`, or its stream is reset on both sides if the response has begun.
//! - The task refuses every stream: 503 after five attempts (`task_failures`).
//! - The task answers in HTTP/1.1 instead of HTTP/2, or breaks the rules of HTTP/2: 502, or 503 if
//!   nothing was sent (`task_failures`).
//! - The task's certificate is expired, not yet valid, or has the wrong name or CA: 503, and the
//!   task gets nothing (`connect_failures`).
//! - The task misses or rejects the proxy's certificate: 503, or 502 if it says so only after the
//!   handshake.
//!
//! # gRPC
//!
//! If a task answers `FAILED_PRECONDITION` or `UNAVAILABLE` with `mandoline-generation`, the call
//! goes to the key's owner, as after a 421 or 503 in HTTP. For all other calls, `grpc-status` says
//! whether the task has failed. If a client cancels a call, only that stream is reset at the task.

pub(crate) mod retry;
pub(crate) mod message;
mod response_timeout;
mod attempt;
pub(crate) mod owner;
