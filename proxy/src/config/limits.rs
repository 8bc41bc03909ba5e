//! The limits of a proxy.

use mandoline_config_values::units::AsBytes;
use mandoline_lua::budget::CallLimits;
use mandoline_upstream::descriptors::{self, CONNECTIONS_MAX};
use serde::Deserialize;

use crate::config::error::{ProxyConfigError, reject};

/// The limits of a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "limits"))]
pub struct ProxyLimits {
    /// The most client connections, up to 1,000,000. Further ones get a 503. The default is four
    /// fifths of the limit on open files.
    ///
    /// The default leaves room for other files within the process's limit of open files. One more
    /// client gets a 503 and is disconnected.
    #[cfg_attr(test, schemars(extend("default" = null)))]
    pub connections: usize,
    /// The largest head, 8KiB to 1MiB. A larger request gets a 431, and a larger response becomes a
    /// 502.
    #[serde(with = "AsBytes")]
    pub header_bytes: usize,
    /// The most header lines, up to 10,000, with the same errors as `header_bytes`.
    pub headers: usize,
    /// How many idle connections each worker keeps to a task, up to 100,000.
    pub idle_per_task: usize,
    /// Requests held at a time, by pauses and during slice moves. One more gets a 503 at once. With
    /// 0 no request is held.
    #[serde(skip)]
    pub held_requests: usize,
    /// The bytes of held requests: their heads, and the parts of their bodies read so far.
    #[serde(skip)]
    pub held_bytes: usize,
    /// Requests held by one pause. This is below `held_requests`, so a pause for one service leaves
    /// room for others.
    #[serde(skip)]
    pub paused_requests: usize,
    /// The bytes of requests held by one pause.
    #[serde(skip)]
    pub paused_bytes: usize,
    /// Each worker's memory for bodies that it keeps for retries. Beyond it, a body is not kept.
    #[serde(with = "AsBytes")]
    pub replay_bytes: usize,
    /// Each worker's memory for bodies that hold a key, at least 64KiB. Beyond it, requests get a
    /// 503.
    #[serde(with = "AsBytes")]
    pub key_bytes: usize,
    /// The largest body that holds a key, 1KiB to 64MiB and within `key_bytes`. A larger one gets a
    /// 400.
    #[serde(with = "AsBytes")]
    pub key_body_bytes: usize,
    /// Replaces `key_body_bytes` on routes to model servers, 1KiB to 1GiB. A larger body gets a
    /// 413.
    ///
    /// Also the longest body there that is kept for a retry.
    #[serde(with = "AsBytes")]
    pub llm_body_bytes: usize,
    /// The largest request body. A larger one gets a 413. gRPC calls are exempt.
    ///
    /// Bodies are streamed, so a long one takes time but no memory; this limit protects the tasks.
    #[serde(with = "AsBytes")]
    pub body_bytes: u64,
    /// The least that a client must send of a body each second, or it gets a 408. `0B` turns this
    /// off. gRPC calls are exempt.
    #[serde(with = "AsBytes")]
    pub body_rate: u64,
    /// The most open tunnels, up to 1,000,000. Further upgrades get a 503.
    pub tunnels: usize,
    /// The most instructions for one call of a script, 1,000 to 10,000,000.
    #[cfg_attr(test, schemars(range(min = 1_000, max = 10_000_000)))]
    pub script_instructions: u32,
    /// The memory that one call of a script may add, 16KiB to 32MiB.
    #[serde(with = "AsBytes")]
    pub script_bytes: usize,
}

impl Default for ProxyLimits {
    fn default() -> Self {
        Self {
            connections: descriptors::for_clients(),
            // The default of nginx (4 buffers of 8 KiB).
            header_bytes: 32 << 10,
            // As in hyper.
            headers: 100,
            idle_per_task: 256,
            // One second's worth at 10,000 requests per second, with 6 KiB for each.
            held_requests: 10_000,
            held_bytes: 64 << 20,
            paused_requests: 8_000,
            paused_bytes: 48 << 20,
            replay_bytes: 64 << 20,
            key_bytes: 64 << 20,
            // Parsing its JSON takes a millisecond or two.
            key_body_bytes: 1 << 20,
            // The limit of Anthropic's API.
            llm_body_bytes: 32 << 20,
            // The default upload limit of large content delivery networks.
            body_bytes: 100 << 20,
            // Half of the minimum of Apache's mod_reqtimeout. No network in use is slower, and a
            // trickling body ends within a minute.
            body_rate: 256,
            // Each tunnel needs another connection to its task. HTTP/2 streams alone could ask for
            // many more.
            tunnels: 10_000,
            script_instructions: CallLimits::default().instructions,
            script_bytes: CallLimits::default().bytes,
        }
    }
}

impl ProxyLimits {
    /// Returns the limits for one call of a script.
    pub(crate) const fn script(&self) -> CallLimits {
        CallLimits { instructions: self.script_instructions, bytes: self.script_bytes }
    }

    /// Rejects values that cannot work.
    pub(super) fn check(&self) -> Result<(), ProxyConfigError> {
        let limits = [
            ("connections", self.connections, 1, CONNECTIONS_MAX),
            // A key alone may have 8 KiB.
            ("header_bytes", self.header_bytes, 8 << 10, 1 << 20),
            ("headers", self.headers, 1, 10_000),
            ("idle_per_task", self.idle_per_task, 0, 100_000),
            ("held_requests", self.held_requests, 0, 1_000_000),
            ("paused_requests", self.paused_requests, 0, 1_000_000),
            ("key_bytes", self.key_bytes, KEY_BYTES_MIN, usize::MAX),
            // A script that parses the JSON blocks its worker.
            ("key_body_bytes", self.key_body_bytes, 1 << 10, 64 << 20),
            ("llm_body_bytes", self.llm_body_bytes, 1 << 10, 1 << 30),
            ("tunnels", self.tunnels, 0, 1_000_000),
            // The worker serves nobody else meanwhile: ten million take 50 ms.
            ("script_instructions", self.script_instructions as usize, 1_000, 10_000_000),
            ("script_bytes", self.script_bytes, 16 << 10, 32 << 20),
        ];
        for (name, value, min, max) in limits {
            check_range(name, value, min, max)?;
        }
        Ok(())
    }
}

/// Rejects a value outside of its range.
pub(super) fn check_range(
    name: &'static str,
    value: usize,
    min: usize,
    max: usize,
) -> Result<(), ProxyConfigError> {
    if !(min..=max).contains(&value) {
        return reject(format!("the limit {name} is {value}: use {min} to {max}"));
    }
    Ok(())
}

/// The smallest memory for bodies with keys: one piece of a body.
const KEY_BYTES_MIN: usize = 64 << 10;
