//! The headers in which a service learns who sends a request. Only the proxy sets them.

use std::sync::Arc;

use http::header::{HeaderMap, HeaderName};
use mandoline_identity::token::AssertionSigner;
use mandoline_upstream::new_key::{NEW_KEY, NEW_KEY_SEED};
use mandoline_upstream::request_head::HOOK_MARKER;

pub use mandoline::http::headers::{ASSERTION, AUTH, SUBJECT};

/// The headers that tell services who sends a request.
#[derive(Clone, Debug, PartialEq)]
pub struct VerifiedHeaders {
    /// Claims, with the header for each.
    claims: Box<[(Box<str>, HeaderName)]>,
    signer: Option<Arc<AssertionSigner>>,
    // A bit for the length of each reserved name. Most headers of a request have another one.
    lengths: u64,
}

impl Default for VerifiedHeaders {
    fn default() -> Self {
        Self::new(Vec::new(), None)
    }
}

impl VerifiedHeaders {
    /// Creates them with further claims of a token, and the header for each.
    pub fn new(claims: Vec<(Box<str>, HeaderName)>, signer: Option<Arc<AssertionSigner>>) -> Self {
        let names = claims.iter().map(|(_, name)| name).chain(&ALWAYS);
        let lengths = names.fold(0, |bits, name| bits | length_bit(name.as_str()));
        Self { claims: claims.into(), signer, lengths }
    }

    /// Returns true if there are headers beside those of the proxy's own.
    pub(crate) fn has_claims(&self) -> bool {
        !self.claims.is_empty()
    }

    /// Returns the claims, with the header for each.
    pub(crate) fn claims(&self) -> &[(Box<str>, HeaderName)] {
        &self.claims
    }

    /// Returns the signer of assertions, if there is a key.
    pub const fn signer(&self) -> Option<&Arc<AssertionSigner>> {
        self.signer.as_ref()
    }

    /// Returns the names of the headers.
    pub(crate) fn names(&self) -> impl Iterator<Item = &HeaderName> {
        self.claims.iter().map(|(_, name)| name).chain(&ALWAYS)
    }

    /// Returns true if only the proxy may set this header. Some servers read other characters as
    /// `-`, so those count, too.
    pub(crate) fn reserves(&self, name: &str) -> bool {
        if self.lengths & length_bit(name) == 0 {
            return false;
        }
        self.names().any(|own| looks_like(own.as_str(), name))
    }

    /// Removes what a client sent under these names. Returns false if there was nothing.
    pub(crate) fn strip(&self, headers: &mut HeaderMap) -> bool {
        if !headers.keys().any(|name| self.reserves(name.as_str())) {
            return false;
        }
        let forged: Vec<HeaderName> =
            headers.keys().filter(|name| self.reserves(name.as_str())).cloned().collect();
        for name in forged {
            headers.remove(name);
        }
        true
    }
}

/// The hook's marker is among them, because a server takes it as proof that its gate calls.
static ALWAYS: [HeaderName; 6] = [SUBJECT, AUTH, ASSERTION, NEW_KEY, NEW_KEY_SEED, HOOK_MARKER];

const fn length_bit(name: &str) -> u64 {
    1 << (name.len() & 63)
}

/// Returns a header's name as some servers read it: each character that is no letter or digit is a
/// `-`.
pub(crate) fn dashed(name: &str) -> String {
    name.chars().map(dash).collect()
}

const fn dash(character: char) -> char {
    if character.is_ascii_alphanumeric() { character } else { '-' }
}

/// Returns true if a server could take one name for the other.
fn looks_like(own: &str, name: &str) -> bool {
    own.len() == name.len() && own.chars().map(dash).eq(name.chars().map(dash))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_of_a_verified_header_comes_through() {
        let email = (Box::from("email"), HeaderName::from_static("x-user.email"));
        let verified = VerifiedHeaders::new(vec![email], None);
        let mut headers = HeaderMap::new();
        for name in [
            "Mandoline-Subject",
            "mandoline_subject",
            "mandoline.subject",
            "MANDOLINE_AUTH",
            "mandoline-assertion",
            "x-user-email",
            "X_User_Email",
            "mandoline-subjects",
            "x-user-emails",
            "x-user",
        ] {
            let name: HeaderName = name.parse().unwrap();
            headers.append(name.clone(), "evil".parse().unwrap());
            headers.append(name, "twice".parse().unwrap());
        }
        assert!(verified.strip(&mut headers) && !verified.strip(&mut headers));
        let mut left: Vec<&str> = headers.keys().map(HeaderName::as_str).collect();
        left.sort_unstable();
        assert_eq!(left, ["mandoline-subjects", "x-user", "x-user-emails"]);
    }
}
