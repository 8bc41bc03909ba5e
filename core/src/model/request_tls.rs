//! Whether the port for requests of a linked task or a gate demands TLS.
//!
//! The task says so itself. So a job can turn TLS on in one task after another, and
//! callers need no new setting at the same moment.
//!
//! A caller believes the task, and shows its own certificate at the task's address. A task could
//! misuse that by registering the address of an assigner, or of another job's task. So the caller
//! names the job in the handshake (ALPN), and sends nothing unless the other side confirms it.

use crate::model::name::JobName;

/// What a task with a certificate demands at its port for requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestTls {
    /// Its port has no TLS of ours. Unlike a task of 0.1.1, it can forward to one that has.
    Off,
    /// Callers need TLS and a certificate.
    Mutual {
        /// The name in the task's certificate. `None`: the host of its address.
        name: Option<String>,
    },
}

/// Returns the name by which a task confirms its job in a handshake. The connection then carries
/// HTTP/1.1 or HTTP/2, as one without TLS would.
pub fn alpn_name(job: &JobName) -> Vec<u8> {
    format!("mandoline-task/{job}").into_bytes()
}
