//! The protocols that a connection may switch to, and what a move does to such a connection.

use std::fmt;
use std::str::FromStr;

use http::header::HeaderValue;
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::read_from_text;
use mandoline_config_values::text_form::TextForm;
use serde::Deserialize;

/// What happens to a tunnel when its task loses its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
pub enum OnMove {
    /// The proxy ends it, so the client reconnects to the new owner.
    Close,
    /// The proxy also ends the event streams that answer a GET.
    CloseAll,
    /// It stays open, and the task may end it.
    Keep,
}

/// A protocol name from the `Upgrade` header, such as `websocket`. Case does not matter.
#[derive(Clone, Debug)]
pub struct Upgrade(HeaderValue);

/// Protocols that carry or hide further requests. Upgrades to h2c are a known way to bypass a
/// proxy.
const OPAQUE_PROTOCOLS: [&str; 6] = ["h2", "h2c", "h3", "http", "tls", "connect-udp"];

impl Upgrade {
    /// WebSocket (RFC 6455).
    pub const WEBSOCKET: Self = Self(HeaderValue::from_static("websocket"));

    /// Returns the name as a header value.
    pub const fn value(&self) -> &HeaderValue {
        &self.0
    }

    /// Returns true if a name from a header means this protocol.
    pub fn has_name(&self, name: &[u8]) -> bool {
        self.0.as_bytes().eq_ignore_ascii_case(name)
    }
}

impl PartialEq for Upgrade {
    fn eq(&self, other: &Self) -> bool {
        self.has_name(other.0.as_bytes())
    }
}

impl Eq for Upgrade {}

read_from_text!(Upgrade);

const NOT_A_PROTOCOL: &str =
    "is not a valid protocol name: use a name from the Upgrade header, such as websocket";

impl TextForm for Upgrade {
    const FORBIDDEN: Option<&str> = Some(
        r"^([hH]2[cC]?|[hH]3|[hH][tT][tT][pP]|[tT][lL][sS]|[cC][oO][nN][nN][eE][cC][tT]-[uU][dD][pP])(/|$)",
    );
    const PATTERN: Option<&str> =
        Some(r"^[A-Za-z0-9!#$%&'*+.^_`|~-]+(/[A-Za-z0-9!#$%&'*+.^_`|~-]+)?$");
}

impl FromStr for Upgrade {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let (name, version) = text.split_once('/').unwrap_or((text, "1"));
        if text.len() > NAME_MAX_BYTES || !is_token(name) || !is_token(version) {
            return Err(InvalidText::new(text, NOT_A_PROTOCOL));
        }
        if OPAQUE_PROTOCOLS.iter().any(|opaque| opaque.eq_ignore_ascii_case(name)) {
            return Err(InvalidText(format!(
                "upgrades to {text} are not allowed: the proxy could not see the requests inside"
            )));
        }
        Ok(Self(HeaderValue::from_str(text).expect("a token fits a header")))
    }
}

/// Longer than any registered name.
const NAME_MAX_BYTES: usize = 64;

fn is_token(text: &str) -> bool {
    let is_token_byte = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    !text.is_empty() && text.bytes().all(is_token_byte)
}

impl fmt::Display for Upgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.0.to_str().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protocol_is_a_name_and_perhaps_a_version() {
        for good in ["websocket", "x-tunnel", "spdy/3.1"] {
            assert_eq!(good.parse::<Upgrade>().unwrap().to_string(), good);
        }
        assert!(
            Upgrade::WEBSOCKET.has_name(b"WebSocket")
                && !Upgrade::WEBSOCKET.has_name(b"websocket/13")
        );
        for bad in ["", "web socket", "a, b", "a/", "/1", "a/b/c", &"x".repeat(65)] {
            let error = bad.parse::<Upgrade>().unwrap_err().to_string();
            assert!(error.contains("is not a valid protocol name"), "{error}");
        }
    }

    #[test]
    fn what_hides_requests_cannot_be_switched_to() {
        for bad in ["h2c", "H2C", "h2", "HTTP/2.0", "TLS/1.2"] {
            let error = bad.parse::<Upgrade>().unwrap_err().to_string();
            assert!(error.starts_with(&format!("upgrades to {bad} are not allowed")), "{error}");
        }
    }
}
