//! The parts of HTTP messages on their way between clients and tasks: heads, bodies, trailers and
//! their limits.

pub(crate) mod client_stream;
pub(crate) mod http2_streams;
pub(crate) mod interim_responses;
pub(crate) mod http2_bodies;
pub(crate) mod task_request;
pub(crate) mod outgoing_message;
pub(crate) mod buffer_pool;
pub(crate) mod write_batch;
pub(crate) mod client_input;
pub(crate) mod request_body;
pub(crate) mod deadline;
pub(crate) mod date;
pub mod verified_headers;
pub(crate) mod trailers;
pub(crate) mod byte_budget;
pub(crate) mod permit;
pub(crate) mod client_body;
pub(crate) mod interim_relay;
