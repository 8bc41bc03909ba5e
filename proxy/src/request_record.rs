//! The final record of a request.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, Uri, Version};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{Address, SessionId};
use mandoline_core::named_enum;

named_enum! {
    /// The outcome of a request, from the client's point of view, with the name in logs and
    /// metrics.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub enum RequestOutcome {
        /// A task answered with a status below 500, and the response was complete.
        Answered = "answered",
        /// The client's request was invalid: the proxy answered with a 4xx, with 501 to an upgrade,
        /// or with 508 to a loop.
        Refused = "refused",
        /// The task or the proxy answered with a 5xx, or the response was incomplete.
        Failed = "failed",
        /// The client disconnected before the end.
        #[default]
        Abandoned = "abandoned",
    }
}

/// The record of a finished request.
#[derive(Clone, Debug, Default)]
pub struct RequestRecord {
    /// The route, if one matched.
    pub route: Option<Arc<str>>,
    /// The slice key; `None` without a usable key.
    pub key: Option<SliceKey>,
    /// The generation of the assignment that named the first task.
    pub generation: Generation,
    /// The first task that got the request, if any.
    pub first: Option<SessionId>,
    /// The last task that got the request. After a retry it may differ from the first.
    pub last: Option<SessionId>,
    /// True if the first task accepted the request: the proxy reached it, and it answered with a
    /// status other than 421 or 503.
    pub first_try_right: bool,
    /// The number of attempts, including failed connections.
    pub tries: u32,
    /// The status sent to the client; `None` if the client disconnected first.
    pub status: Option<u16>,
    /// The outcome.
    pub outcome: RequestOutcome,
    /// The time on hold, for pauses and moving slices.
    pub held: Duration,
    /// The time spent waiting for tasks, from the start of each attempt to the head of its
    /// response, added up.
    pub upstream: Duration,
    /// The time from the complete request head to the last byte of the response.
    pub duration: Duration,
    /// The bytes of the response body forwarded.
    pub bytes_out: u64,
}

impl RequestRecord {
    /// Returns true if there was more than one attempt.
    pub const fn retried(&self) -> bool {
        self.tries > 1
    }
}

/// Details of a request for logs and traces. They are collected only if somebody will read them.
pub(crate) struct RequestInfo {
    pub(crate) client: IpAddr,
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) version: Version,
    pub(crate) host: Option<HeaderValue>,
    /// The logged headers, in the order of the log format.
    pub(crate) headers: Vec<Option<HeaderValue>>,
    /// The job of the route.
    pub(crate) job: Option<JobName>,
    /// The address of the last attempt.
    pub(crate) address: Option<Address>,
    /// The reason why the proxy answered itself, if it did.
    pub(crate) reason: Option<String>,
    /// The trace ID, in hexadecimal digits.
    pub(crate) trace: Option<String>,
    /// The decisions of the shield, such as `refused:scanners`; empty if it has made none.
    pub(crate) shield: String,
}

impl RequestInfo {
    pub(crate) fn of(client: IpAddr, head: &Parts, headers: Vec<Option<HeaderValue>>) -> Self {
        Self {
            client: client.to_canonical(),
            method: head.method.clone(),
            uri: head.uri.clone(),
            version: head.version,
            host: head.headers.get(header::HOST).cloned(),
            headers,
            job: None,
            address: None,
            reason: None,
            trace: None,
            shield: String::new(),
        }
    }
}

/// A callback for each finished request. It runs on the thread that served the request, so it must
/// be fast.
#[derive(Clone)]
pub struct RequestObserver(Arc<dyn Fn(&RequestRecord) + Send + Sync>);

impl RequestObserver {
    /// Wraps a callback.
    pub fn new(observe: impl Fn(&RequestRecord) + Send + Sync + 'static) -> Self {
        Self(Arc::new(observe))
    }

    /// Calls the callback with a record.
    pub fn observe(&self, record: &RequestRecord) {
        (self.0)(record);
    }
}
