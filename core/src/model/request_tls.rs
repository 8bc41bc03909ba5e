//! Whether a linked task's port for requests demands TLS.
//!
//! The task says so itself, in a label. So a job can turn TLS on in one task after another, and
//! callers need no new setting at the same moment.
//!
//! A caller believes that label, and shows its own certificate at the task's address. A task could
//! misuse that by registering the address of an assigner, or of another job's task. So the caller
//! names the job in the handshake (ALPN), and sends nothing unless the other side confirms it.

use std::fmt;

use crate::model::name::JobName;
use crate::model::task::TaskInfo;

/// The label, with the text of a [`RequestTls`].
pub const REQUEST_TLS: &str = "mandoline-request-tls";

/// What a task with a certificate demands at its port for requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestTls<'a> {
    /// Its port has no TLS of ours. Unlike a task of 0.1.1, it can forward to one that has.
    Off,
    /// Callers need TLS and a certificate.
    Mutual {
        /// The name in the task's certificate. `None`: the host of its address.
        name: Option<&'a str>,
    },
}

impl<'a> RequestTls<'a> {
    /// Reads the label of a task.
    pub fn of(task: &'a TaskInfo) -> Option<Self> {
        match task.labels.get(REQUEST_TLS)?.as_str() {
            "off" => Some(Self::Off),
            "mutual" => Some(Self::Mutual { name: None }),
            text => Some(Self::Mutual { name: Some(text.strip_prefix("mutual:")?) }),
        }
    }
}

impl fmt::Display for RequestTls<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::Mutual { name: None } => f.write_str("mutual"),
            Self::Mutual { name: Some(name) } => write!(f, "mutual:{name}"),
        }
    }
}

/// Returns the name by which a task confirms its job in a handshake. The connection then carries
/// HTTP/1.1 or HTTP/2, as one without TLS would.
pub fn alpn_name(job: &JobName) -> Vec<u8> {
    format!("mandoline-task/{job}").into_bytes()
}
