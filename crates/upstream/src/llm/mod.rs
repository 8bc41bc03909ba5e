//! Requests to model servers, for the proxy and the picker: what servers report, and the load in
//! tokens. `mandoline_llm` decides where a request goes.

pub mod server_load;
pub mod usage;
pub mod first_token;
pub mod job;
pub mod request;
