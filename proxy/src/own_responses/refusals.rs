//! Why pauses, limits, challenges and auth methods refuse a request, with the next step.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http::header::{HeaderMap, HeaderValue};
use mandoline_core::proxies::pause_flags::PauseId;
use mandoline_identity::token::TokenError;
use mandoline_shield::challenge::{ANSWERS, ProofError};

/// A response by a script, an auth service or the shield.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadyResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// The reasons why authentication fails. Names are those of auth methods.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AuthError {
    /// The request has no proof that the route accepts.
    #[error("this request does not prove who sends it: send {proofs}")]
    Missing {
        /// The proofs that the route accepts.
        proofs: Box<str>,
        /// True if a token is one of them.
        accepts_token: bool,
    },
    /// The request has two proofs where one belongs.
    #[error("{0} found more than one proof of identity in this request: send one")]
    Twice(Arc<str>),
    /// The token is rejected.
    #[error("{0} rejects the token of this request: {1}")]
    Token(Arc<str>, TokenError),
    /// The API key is unknown.
    #[error("{0} does not know the API key of this request")]
    ApiKey(Arc<str>),
    /// The keys that sign tokens are not known yet.
    #[error(
        "the keys of {0} cannot be fetched, so this proxy cannot check tokens: retry in a second"
    )]
    NoKeys(Arc<str>),
    /// The auth service has not decided.
    #[error("{0} cannot decide about this request at the moment: retry in a second")]
    NoDecision(Arc<str>),
}

impl AuthError {
    /// Returns true if the request may be a good one that nobody could check.
    pub(crate) const fn is_unavailable(&self) -> bool {
        matches!(self, Self::NoKeys(_) | Self::NoDecision(_))
    }

    /// Returns the value of `WWW-Authenticate` (RFC 6750, 3).
    pub(crate) fn challenge(&self) -> HeaderValue {
        let text = match self {
            Self::Missing { accepts_token: false, .. } | Self::ApiKey(_) => {
                format!("ApiKey {REALM}")
            }
            Self::Token(_, why) => {
                format!("Bearer {REALM}, error=\"invalid_token\", error_description=\"{why}\"")
            }
            _ => format!("Bearer {REALM}"),
        };
        HeaderValue::try_from(text).expect("the texts are visible")
    }
}

/// The parameter that all schemes have. Each needs at least one.
const REALM: &str = "realm=\"mandoline\"";

/// An error for a request beyond a limit of the shield.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LimitRefusal {
    /// The name of the limit.
    pub(crate) limit: Arc<str>,
    /// What the limit allows, for people.
    pub(crate) amount: String,
    pub(crate) retry_seconds: u64,
}

/// The response to a client that needs a proof of work, or brings one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChallengeResponse {
    pub(crate) reason: ChallengeReason,
    pub(crate) response: ReadyResponse,
}

/// The reasons for such a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChallengeReason {
    /// This rule or limit asks for a proof.
    Rule(Arc<str>),
    /// The client has sent a wrong proof.
    Proof(ProofError),
    /// The client has sent a good one.
    Solved,
}

impl ChallengeReason {
    /// Returns the text for the client. The names of rules are for operators.
    pub(crate) fn advice(&self) -> String {
        let problem = match self {
            Self::Rule(_) => "this site wants a proof of work",
            Self::Proof(error) => return format!("{error}: answer this challenge"),
            Self::Solved => return self.to_string(),
        };
        format!(
            "{problem}: open it in a browser, or send {ANSWERS} increasing numbers N for which SHA-256 of CHALLENGE.N begins with 32 bits below the bound, as the header mandoline-proof: CHALLENGE.N.N..; then repeat the request with the cookie of the response"
        )
    }
}

impl fmt::Display for ChallengeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rule(name) => write!(f, "the rule {name} asks for a proof of work"),
            Self::Proof(error) => error.fmt(f),
            Self::Solved => f.write_str("the client has sent its proof of work"),
        }
    }
}

/// An error for a request that a pause covers but does not hold until its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PauseRefusal {
    pub(crate) pause: PauseId,
    pub(crate) why: PauseRefusalReason,
    /// The longest remaining time until the pause has released all requests.
    pub(crate) lasts_yet: Duration,
}

/// The reasons why a pause does not hold a request until its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PauseRefusalReason {
    /// The queue has reached this number of requests.
    TooManyRequests(usize),
    /// The queue has reached this number of bytes.
    TooManyBytes(usize),
    /// The request was held for this time, the longest allowed.
    HeldTooLong(Duration),
    /// The pause has ended, and is set to reject the requests that it held.
    FailsAtEnd,
    /// The proxy is stopping before the pause ends.
    ProxyStopping,
}

impl PauseRefusal {
    /// Returns the time in whole seconds, at least one, so that clients do not retry at once.
    pub(crate) fn retry_after(&self) -> u64 {
        if matches!(self.why, PauseRefusalReason::FailsAtEnd | PauseRefusalReason::ProxyStopping) {
            return 1;
        }
        let seconds = self.lasts_yet.as_secs() + u64::from(self.lasts_yet.subsec_nanos() > 0);
        seconds.max(1)
    }
}

/// People on call read this text at night, so it names the pause, the cause and the next step.
impl fmt::Display for PauseRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pause = self.pause;
        let seconds = self.retry_after();
        let what = match self.why {
            PauseRefusalReason::FailsAtEnd => {
                return write!(
                    f,
                    "pause {pause} has ended and rejects the requests that it held (--then fail): retry in a second"
                );
            }
            PauseRefusalReason::ProxyStopping => {
                return write!(
                    f,
                    "this proxy is shutting down before pause {pause} ends: retry in a second, and another proxy will hold the request"
                );
            }
            PauseRefusalReason::TooManyRequests(limit) => {
                format!("is holding these requests and the queue is full ({limit})")
            }
            PauseRefusalReason::TooManyBytes(limit) => {
                format!("is holding these requests and the queue is full ({limit} bytes)")
            }
            PauseRefusalReason::HeldTooLong(limit) => {
                format!("has held this request for {} s, the longest allowed", limit.as_secs())
            }
        };
        write!(
            f,
            "pause {pause} {what}: retry in {seconds} s; `mandoline pause list` shows the reason for the pause, `mandoline pause end {pause}` ends it"
        )
    }
}
