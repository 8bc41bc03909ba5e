//! A limit of the shield: the rate or concurrency that it allows, and the parts of a request that
//! identify one client.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use http::header::HeaderValue;
use mandoline::http::key::KeyFrom;
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::text_form::TextForm;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_shield::rate::{RateLimit, RequestRate};

use crate::config::conditions::RequestConditions;
use crate::config::shield::ShieldDecision;

/// A limit for each client.
#[derive(Clone, Debug)]
pub struct ShieldLimit {
    /// The name in logs and metrics, and in the header `RateLimit`.
    pub(crate) name: Arc<str>,
    /// The requests that it is for.
    pub(crate) conditions: RequestConditions,
    /// Requests count together if they agree in these parts. Limits with the same parts share them.
    pub(crate) by: Arc<[LimitBy]>,
    /// The limit itself.
    pub(crate) amount: LimitAmount,
    /// True if the decision is only reported, and not enforced.
    pub is_dry_run: bool,
    /// True if clients with a pass may go on beyond it, and others get the challenge.
    pub is_challenge: bool,
    /// A number for the limit. It stays the same over reloads.
    pub(crate) id: u64,
    pub(crate) stage: LimitStage,
}

/// The amount that a limit allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LimitAmount {
    /// Requests in a time.
    Rate {
        /// The rate as the user wrote it.
        rate: RequestRate,
        /// The rate and the burst.
        limit: RateLimit,
        /// The value of `RateLimit-Policy`.
        policy: HeaderValue,
    },
    /// Requests in flight at a time.
    Concurrent(u32),
}

/// A part of a request by which a limit tells clients apart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LimitBy {
    /// The client's network: this many bits of an IPv4 and of an IPv6 address.
    Network {
        /// The bits of an IPv4 address.
        v4: u8,
        /// The bits of an IPv6 address. A client has at least 64 bits for itself, and may change
        /// the rest at will.
        v6: u8,
    },
    /// The verified identity.
    Identity,
    /// The key of the request's route.
    Key,
    /// Another part of the request.
    Part(KeyFrom),
}

/// The stage of a request at which a limit knows whom to count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LimitStage {
    /// The route is known.
    Admitted,
    /// The sender is known.
    Authenticated,
    /// The key is known.
    Keyed,
}

impl LimitAmount {
    /// Makes a limit on a rate. By default the requests of a whole period may come at once.
    pub fn rate(name: &str, rate: RequestRate, burst: Option<u32>) -> Self {
        let burst = burst.unwrap_or_else(|| rate.requests());
        let limit = RateLimit::new(rate, burst);
        // A client compares the quota with its remaining requests, so the quota is at least the
        // burst.
        let (quota, window) = if burst > rate.requests() {
            (burst, Duration::from_nanos(limit.interval()) * burst)
        } else {
            (rate.requests(), rate.period())
        };
        let seconds = window.as_millis().div_ceil(1000);
        let policy = format!("\"{name}\";q={quota};w={seconds}");
        let policy = HeaderValue::try_from(policy).expect("names of limits are plain text");
        Self::Rate { rate, limit, policy }
    }
}

impl ShieldLimit {
    /// Makes a limit.
    pub fn new(
        name: Arc<str>,
        conditions: RequestConditions,
        by: Box<[LimitBy]>,
        amount: LimitAmount,
    ) -> Self {
        let id = SliceKey::of(name.as_bytes()).0;
        let stages = by.iter().map(|by| match by {
            LimitBy::Network { .. } | LimitBy::Part(_) => LimitStage::Admitted,
            LimitBy::Identity => LimitStage::Authenticated,
            LimitBy::Key => LimitStage::Keyed,
        });
        let stage = stages.max().unwrap_or(LimitStage::Admitted);
        Self {
            name,
            conditions,
            by: by.into(),
            amount,
            is_dry_run: false,
            is_challenge: false,
            id,
            stage,
        }
    }

    /// Returns what the limit decides about a request beyond it.
    pub const fn decision(&self) -> ShieldDecision {
        match (self.is_challenge, self.is_dry_run) {
            (false, false) => ShieldDecision::Limited,
            (false, true) => ShieldDecision::WouldLimit,
            (true, false) => ShieldDecision::Challenged,
            (true, true) => ShieldDecision::WouldChallenge,
        }
    }
}

impl fmt::Display for ShieldLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.amount {
            LimitAmount::Rate { rate, .. } => write!(f, "{rate}")?,
            LimitAmount::Concurrent(max) => write!(f, "{max} at a time")?,
        }
        for (index, by) in self.by.iter().enumerate() {
            write!(f, "{}{by}", if index == 0 { " for each " } else { " and " })?;
        }
        Ok(())
    }
}

impl LimitBy {
    /// The client itself: a whole IPv4 address, or the smallest network that a site gets for IPv6
    /// (RFC 6177).
    pub const CLIENT: Self = Self::Network { v4: 32, v6: 64 };
}

const NOTHING_TO_COUNT_BY: &str = "is nothing that a limit can count by: use network, network:24/56, identity, key, or a part of the head such as header:x-user or cookie:session";

impl TextForm for LimitBy {}

impl FromStr for LimitBy {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let refuse = || InvalidText::new(text, NOTHING_TO_COUNT_BY);
        match text {
            "network" => return Ok(Self::CLIENT),
            "identity" => return Ok(Self::Identity),
            "key" => return Ok(Self::Key),
            _ => {}
        }
        if let Some(bits) = text.strip_prefix("network:") {
            let (v4, v6) = bits.split_once('/').ok_or_else(refuse)?;
            let bits =
                |bits: &str, max| bits.trim().parse().ok().filter(|bits| (1..=max).contains(bits));
            let (v4, v6) = bits(v4, 32).zip(bits(v6, 128)).ok_or_else(refuse)?;
            return Ok(Self::Network { v4, v6 });
        }
        let part: KeyFrom = text.parse().map_err(|_| refuse())?;
        if part.reads_body() || !part.is_whole() { Err(refuse()) } else { Ok(Self::Part(part)) }
    }
}

impl fmt::Display for LimitBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network { .. } if *self == Self::CLIENT => f.write_str("network"),
            Self::Network { v4, v6 } => write!(f, "network:{v4}/{v6}"),
            Self::Identity => f.write_str("identity"),
            Self::Key => f.write_str("key"),
            Self::Part(part) => part.fmt(f),
        }
    }
}
