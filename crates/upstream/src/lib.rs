//! How the proxy, the agent and the picker talk to the servers behind them: connections with TLS,
//! health checks, tunnels, requests to model servers, and the ways in which servers read a path.

pub mod spelling;
pub mod request_head;
pub mod new_key;
pub mod session_cookie;
pub mod trace_context;
pub mod waits;
pub mod descriptors;
pub mod tls;
pub mod demanded_tls;
pub mod transport;
pub mod cut;
pub mod dial;
pub mod http_client;
pub mod health_check;
pub mod decoder;
pub mod tunnel;
pub mod llm;
