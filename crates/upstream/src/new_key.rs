//! A key that a proxy draws for a request without one, so that the server can take it as an id.
//!
//! Earlier proxies pass on any header of a client. So the key is the digest of a random seed, and a
//! gate computes it from that seed. A client that forges the seed still cannot choose the key.

use http::header::{HeaderMap, HeaderName, HeaderValue};
use mandoline_core::key_source::KeyError;
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};

/// In a request to a server: the new key, as 32 hexadecimal digits.
pub const NEW_KEY: HeaderName = HeaderName::from_static("mandoline-new-key");
/// In a request to a gate: the text of which the new key is the digest.
pub const NEW_KEY_SEED: HeaderName = HeaderName::from_static("mandoline-new-key-seed");

/// A key that nobody has chosen.
#[derive(Clone, Debug)]
pub struct NewKey {
    seed: HeaderValue,
    key: HeaderValue,
}

impl NewKey {
    /// Draws a key.
    pub fn draw() -> Self {
        let random = generate(&SystemRandom::new()).expect("the system has random numbers");
        Self::of(hexadecimal(random.expose()))
    }

    /// Returns the key that was drawn for a request, if it has a seed.
    pub fn from_seed(headers: &HeaderMap) -> Option<Self> {
        headers.get(NEW_KEY_SEED).cloned().map(Self::of)
    }

    /// Returns the text of the key.
    pub fn as_str(&self) -> &str {
        self.key.to_str().expect("digits are ASCII")
    }

    /// Sets the header for the server.
    pub fn add_to(&self, headers: &mut HeaderMap) {
        headers.insert(NEW_KEY, self.key.clone());
    }

    /// Sets the headers for the server and for its gate.
    pub fn add_with_seed(&self, headers: &mut HeaderMap) {
        self.add_to(headers);
        headers.insert(NEW_KEY_SEED, self.seed.clone());
    }

    fn of(seed: HeaderValue) -> Self {
        let digest = digest(&SHA256, seed.as_bytes());
        let first_half = digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
        Self { key: hexadecimal(*first_half), seed }
    }
}

/// Returns true if a request has no key at all. One with a bad key gets no new key.
pub const fn is_absent(error: &KeyError) -> bool {
    matches!(error, KeyError::NoKey | KeyError::Empty)
}

fn hexadecimal(bytes: [u8; 16]) -> HeaderValue {
    let digits = format!("{:032x}", u128::from_be_bytes(bytes));
    HeaderValue::try_from(digits).expect("digits fit a header")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proxies and gates of different versions have to agree. The vector is from FIPS 180-2.
    #[test]
    fn a_key_is_the_first_half_of_the_digest_of_its_seed() {
        let headers = HeaderMap::from_iter([(NEW_KEY_SEED, HeaderValue::from_static("abc"))]);
        assert_eq!(
            NewKey::from_seed(&headers).unwrap().as_str(),
            "ba7816bf8f01cfea414140de5dae2223"
        );
    }
}
