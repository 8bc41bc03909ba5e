//! The name of a proxy.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::str::FromStr;

use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::text_form::TextForm;

/// The name of a proxy in `Via`: letters, digits, `-`, `_` and `.`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ProxyId(Box<str>);

impl ProxyId {
    /// Creates a random name. Two proxies in a row need different names, or they would detect a
    /// loop.
    pub fn random() -> Self {
        // The standard library's hasher is the one source of randomness that needs no dependency.
        Self(format!("{:016x}", RandomState::new().hash_one(std::process::id())).into())
    }

    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TextForm for ProxyId {
    const PATTERN: Option<&str> = Some(r"^[A-Za-z0-9._-]{1,63}$");
}

impl FromStr for ProxyId {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
        if (1..=ID_MAX_BYTES).contains(&text.len()) && text.bytes().all(allowed) {
            return Ok(Self(text.into()));
        }
        let what = format!(
            "is not a valid proxy name: use 1 to {ID_MAX_BYTES} characters of a-z, A-Z, 0-9, '-', '_' and '.'"
        );
        Err(InvalidText::new(text, what))
    }
}

impl fmt::Display for ProxyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The longest name in bytes: that of a DNS label.
pub const ID_MAX_BYTES: usize = 63;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxys_name_fits_a_header() {
        for good in ["a", "edge-1.eu_west", &"x".repeat(63)] {
            assert_eq!(good.parse::<ProxyId>().unwrap().as_str(), good);
        }
        for bad in ["", "a b", "a,b", "a/b", &"x".repeat(64)] {
            assert!(bad.parse::<ProxyId>().is_err(), "{bad}");
        }
        assert_ne!(ProxyId::random(), ProxyId::random());
        assert!(ProxyId::random().as_str().parse::<ProxyId>().is_ok());
    }
}
