//! API keys. The file has only their digests, so reading the file reveals no key.

use std::collections::HashMap;

use hex::FromHex;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

/// The API keys of a file, each with the name of its holder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApiKeys(HashMap<[u8; SHA256_OUTPUT_LEN], Box<str>>);

/// The reasons to reject a line, with its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiKeysError {
    /// It is not a name and a digest.
    #[error(
        "line {0}: expected a name without spaces, and the SHA-256 digest of the key as 64 hexadecimal digits (`printf %s \"$KEY\" | sha256sum`)"
    )]
    Form(usize),
    /// Two names have the same key.
    #[error("line {0}: another name has the same key")]
    Shared(usize),
}

impl ApiKeys {
    /// Reads lines of a name and a digest. A name may have several keys. Empty lines and those with
    /// `#` do not count.
    pub fn parse(text: &str) -> Result<Self, ApiKeysError> {
        let mut keys = HashMap::new();
        for (number, line) in (1..).zip(text.lines()) {
            let mut words = line.split_whitespace();
            let Some(name) = words.next().filter(|word| !word.starts_with('#')) else { continue };
            let digest = words.next().and_then(parse_digest).ok_or(ApiKeysError::Form(number))?;
            let is_name =
                name.len() <= NAME_MAX_BYTES && name.bytes().all(|b| b.is_ascii_graphic());
            if !is_name || words.next().is_some_and(|word| !word.starts_with('#')) {
                return Err(ApiKeysError::Form(number));
            }
            if keys.insert(digest, name.into()).is_some_and(|known: Box<str>| *known != *name) {
                return Err(ApiKeysError::Shared(number));
            }
        }
        Ok(Self(keys))
    }

    /// Returns the holder of a key. The lookup compares digests, so its timing does not reveal how
    /// much of a guess was right.
    pub fn holder(&self, key: &[u8]) -> Option<&str> {
        let digest = digest(&SHA256, key);
        self.0.get(digest.as_ref()).map(|name| &**name)
    }

    /// Returns true if there is no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The longest name of a holder.
const NAME_MAX_BYTES: usize = 255;

fn parse_digest(text: &str) -> Option<[u8; SHA256_OUTPUT_LEN]> {
    FromHex::from_hex(text.strip_prefix("sha256:").unwrap_or(text)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

    #[test]
    fn a_key_belongs_to_the_name_beside_its_digest() {
        let upper = SECRET.to_uppercase();
        for text in [
            format!("acme {SECRET}\n"),
            format!(
                "# partners\r\n\r\nacme\tsha256:{upper}  # until May\r\nacme {}",
                "0".repeat(64)
            ),
        ] {
            let keys = ApiKeys::parse(&text).unwrap();
            assert_eq!((keys.holder(b"secret"), keys.holder(b"Secret")), (Some("acme"), None));
        }
        assert!(ApiKeys::parse("\n# none yet\n").unwrap().is_empty());
    }

    #[test]
    fn a_line_that_is_no_key_is_named() {
        for (text, error) in [
            ("acme".to_owned(), ApiKeysError::Form(1)),
            (format!("\nacme {SECRET}0"), ApiKeysError::Form(2)),
            (format!("acme é{}", &SECRET[2..]), ApiKeysError::Form(1)),
            (format!("acme corp {SECRET}"), ApiKeysError::Form(1)),
            (format!("acmé {SECRET}"), ApiKeysError::Form(1)),
            (format!("a {SECRET}\nb {SECRET}"), ApiKeysError::Shared(2)),
        ] {
            assert_eq!(ApiKeys::parse(&text), Err(error), "{text}");
        }
    }
}
