//! The locations of credentials, and the auth methods that a route accepts.

use std::fmt;
use std::sync::Arc;

use http::header::{self, HeaderMap};
use http::request::Parts;
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_core::model::key_source::KeyError;

/// The location of a credential in a request.
#[derive(Clone, Debug)]
pub enum CredentialSource {
    /// `Authorization: Bearer ..`.
    Bearer,
    /// A part of the request, such as a cookie.
    Part(KeyFrom),
}

impl CredentialSource {
    /// Returns the credential, if the request has one.
    pub(crate) fn find(&self, head: &Parts) -> Result<Option<Vec<u8>>, KeyError> {
        match self {
            Self::Bearer => bearer(&head.headers),
            Self::Part(from) => {
                let input = KeyInput { head, host: None, client: None, body: None };
                match from.bytes_in(&input) {
                    Ok(found) => Ok(Some(found)),
                    Err(KeyError::NoKey | KeyError::Empty) => Ok(None),
                    Err(error) => Err(error),
                }
            }
        }
    }
}

/// Returns the token of `Authorization: Bearer` (RFC 6750, 2.1). Returns `None` for other schemes.
fn bearer(headers: &HeaderMap) -> Result<Option<Vec<u8>>, KeyError> {
    let mut lines = headers.get_all(header::AUTHORIZATION).iter();
    let Some(line) = lines.next() else { return Ok(None) };
    if lines.next().is_some() {
        return Err(KeyError::Twice);
    }
    let line = line.as_bytes();
    let (scheme, token) = line.split_at(line.len().min(BEARER.len()));
    let token = token.trim_ascii();
    let is_bearer = scheme.eq_ignore_ascii_case(BEARER) && !token.is_empty();
    Ok(is_bearer.then(|| token.to_vec()))
}

const BEARER: &[u8] = b"Bearer ";

impl fmt::Display for CredentialSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bearer => f.write_str("the header authorization, after the word Bearer"),
            Self::Part(from) => f.write_str(&from.describe()),
        }
    }
}

/// The auth methods that a route accepts: their names, or the running methods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptedAuth<M = Arc<str>> {
    /// The methods. The first that accepts a request counts. A service is the last one, because it
    /// decides about every request.
    pub methods: Vec<M>,
    /// True if a request without any proof passes, too. A wrong proof never does.
    pub allows_anonymous: bool,
}
