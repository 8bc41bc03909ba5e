//! The kinds of request that a move or a stop treats differently.

use std::time::Duration;

use http::request::Parts;
use http::{Method, Version};
use mandoline::http::rejection::is_grpc;

use crate::gate::config::GateConfig;

/// A GET without a response for this long is taken for a long poll. Ordinary requests are quicker.
pub(super) const POLL_AFTER: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// A GET without a body.
    Get,
    /// A call of gRPC.
    Call,
    /// A call whose method is one of `--subscriptions`.
    Subscription,
    Other,
}

/// The options that say which requests need not finish.
pub(super) struct RequestKinds {
    /// Whether the gate may give up a GET that waits, so that another one answers it.
    pub(super) repeats_gets: bool,
    /// The paths of the gRPC methods that a move ends at once.
    subscriptions: Vec<String>,
}

impl RequestKinds {
    pub(super) fn new(config: &GateConfig) -> Self {
        Self { repeats_gets: !config.finishes_gets, subscriptions: config.subscriptions.clone() }
    }

    pub(super) fn of(&self, head: &Parts, has_body: bool) -> RequestKind {
        if head.method == Method::GET && !has_body {
            RequestKind::Get
        } else if head.version != Version::HTTP_2 || !is_grpc(&head.headers) {
            RequestKind::Other
        } else if self.subscriptions.iter().any(|path| path == head.uri.path()) {
            RequestKind::Subscription
        } else {
            RequestKind::Call
        }
    }
}
