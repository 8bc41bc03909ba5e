//! The timeouts of a proxy.

use std::time::Duration;

use mandoline_config_values::units::AsDuration;
use serde::Deserialize;

use crate::config::error::{ProxyConfigError, reject};

/// The timeouts of a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "timeouts"))]
pub struct Timeouts {
    /// How long a task may take to accept a connection.
    ///
    /// Within a data centre it takes a millisecond; after 1 s, the first retransmission of a lost
    /// packet, something is wrong.
    #[serde(with = "AsDuration")]
    pub connect: Duration,
    /// How long a client may take for a TLS handshake, or to finish a request's head.
    #[serde(with = "AsDuration")]
    pub header: Duration,
    /// How long a client's connection stays open without a request.
    ///
    /// Longer than common clients keep an idle connection.
    #[serde(with = "AsDuration")]
    pub client_idle: Duration,
    /// How long a task may take to begin its response, before a 504. Progress of the request's body
    /// restarts it.
    #[serde(with = "AsDuration")]
    pub response: Duration,
    /// How long a response may stall, because the task sends nothing or the client reads nothing.
    ///
    /// This is long because an event stream may be silent for minutes.
    ///
    /// It also limits the time for the rest of a request's body, once the response is complete.
    #[serde(with = "AsDuration")]
    pub stall: Duration,
    /// How long an idle HTTP/1.1 connection to a task stays open.
    ///
    /// This is below the 2 s of gunicorn, the shortest common default. The proxy closes the
    /// connection first, so it never sends a request into a closing one.
    #[serde(with = "AsDuration")]
    pub idle: Duration,
    /// For all the time that a request is held while its slice moves. This is several times the
    /// default lease (5 s), after which the slice has an owner again, and about as long as callers
    /// wait.
    #[serde(skip)]
    pub hold: Duration,
    /// For all the time that pauses hold a request. Longer than a pause for maintenance, because
    /// the proxy notices clients that give up. Without this limit a patient client would wait as
    /// long as a pause can last, an hour.
    #[serde(skip)]
    pub pause: Duration,
    /// How long a tunnel, such as a WebSocket, stays open without data.
    ///
    /// This is several times the usual 30 s between two WebSocket pings, and shorter than routers
    /// remember an idle connection.
    #[serde(with = "AsDuration")]
    pub tunnel: Duration,
    /// How long requests in flight may take when the proxy stops.
    ///
    /// Tunnels end after nine tenths of it, so raise it if their clients reconnect slowly.
    #[serde(with = "AsDuration")]
    pub grace: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(1),
            header: Duration::from_secs(10),
            client_idle: Duration::from_secs(75),
            response: Duration::from_secs(60),
            stall: Duration::from_secs(300),
            idle: Duration::from_secs(1),
            hold: Duration::from_secs(30),
            pause: Duration::from_secs(300),
            tunnel: Duration::from_secs(300),
            grace: Duration::from_secs(10),
        }
    }
}

impl Timeouts {
    /// Rejects values that cannot work.
    pub(super) fn check(&self) -> Result<(), ProxyConfigError> {
        let timeouts = [
            ("connect", self.connect),
            ("header", self.header),
            ("client_idle", self.client_idle),
            ("response", self.response),
            ("stall", self.stall),
            ("idle", self.idle),
            ("hold", self.hold),
            ("pause", self.pause),
            ("tunnel", self.tunnel),
        ];
        for (name, length) in timeouts {
            check_timeout(name, length)?;
        }
        Ok(())
    }
}

/// Rejects a timeout of zero or more than `TIMEOUT_MAX`.
pub(super) fn check_timeout(name: &'static str, length: Duration) -> Result<(), ProxyConfigError> {
    if length.is_zero() || length > TIMEOUT_MAX {
        return reject(format!(
            "the {name} timeout is {length:?}: use more than 0s and at most 24h"
        ));
    }
    Ok(())
}

/// The longest timeout: one day. Nobody waits longer, and much longer ones would overflow clocks.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);
