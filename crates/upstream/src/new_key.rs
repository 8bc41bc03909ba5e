//! A key that a proxy draws for a request without one, so that the server can take it as an id.
//!
//! Another proxy may pass on any header of a client. So the key is the digest of a random seed, and
//! a gate computes it from that seed. A client that forges the seed still cannot choose the key.

use http::header::{HeaderMap, HeaderName, HeaderValue};
use mandoline_core::model::key_source::KeyError;
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};

use crate::spelling::plain_path;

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

/// A request gets no new key, because a server may find a key in its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the path has no key, but a server may read it as a path with one: send it without empty segments, encoded slashes or parameters"
)]
pub struct AmbiguousPath;

/// Checks that all servers split a path into the same segments. Rails reads `/rooms//k1` as
/// `/rooms/k1`, and Django does so with `/rooms%2Fk1`. With a drawn key, such a request would reach
/// `k1` at a server that does not own it.
pub fn check_segments(path: &str) -> Result<(), AmbiguousPath> {
    let mut segments = path.split('/').skip(1).peekable();
    while let Some(segment) = segments.next() {
        let plain = plain_path(segment);
        let may_change = segment.contains(';') || matches!(&*plain, b"" | b"." | b"..");
        if plain.contains(&b'/') || (may_change && segments.peek().is_some()) {
            return Err(AmbiguousPath);
        }
    }
    Ok(())
}

fn hexadecimal(bytes: [u8; 16]) -> HeaderValue {
    HeaderValue::try_from(hex::encode(bytes)).expect("digits fit a header")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_ambiguous_if_a_server_may_find_other_segments_in_it() {
        for path in ["/", "/rooms", "/rooms/", "/v1/caf%C3%A9", "/rooms;jsessionid=1"] {
            assert_eq!(check_segments(path), Ok(()), "{path}");
        }
        let slashes = ["/rooms%2Fk1", "/rooms%252fk1", "/rooms%5Ck1", "/rooms\\k1"];
        let gaps = ["/rooms//k1", "//k1", "/rooms/;x/k1", "/rooms;x/k1", "/rooms/%2e/k1"];
        for path in slashes.into_iter().chain(gaps) {
            assert_eq!(check_segments(path), Err(AmbiguousPath), "{path}");
        }
    }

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
