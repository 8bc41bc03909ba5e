//! JSON web tokens (RFC 7519): checks those of callers, and signs assertions.
//!
//! By an assertion the proxy tells a service who sends a request. The service checks it with the
//! proxy's public key, so a request that did not pass the proxy cannot pretend to have one.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use jsonwebtoken::{Algorithm, get_current_timestamp};
use ring::digest::{SHA256, digest};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::{Map, Value, json};

use crate::cryptography::{algorithm, has_signed};
use crate::key_set::KeySet;

/// The claims of a token: what its issuer says of the caller.
pub type Claims = Map<String, Value>;

/// The conditions that a token must meet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenRules {
    /// The issuers. Empty for any that has one of the keys.
    pub issuers: Vec<String>,
    /// The names of the service. If this is empty, a token must have no audience (RFC 7519, 4.1.3).
    pub audiences: Vec<String>,
    /// The claim that names the caller, in place of `sub`. Tokens of machines often have no `sub`.
    pub subject: Option<String>,
}

/// The reasons to reject a token. The text completes "the token is rejected: ..".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// It is not a token.
    #[error("it is not a JSON web token")]
    Malformed,
    /// It is signed in a way that this crate does not know, or not at all.
    #[error("its algorithm {0} is not supported")]
    Algorithm(String),
    /// It asks for an extension of the format (RFC 7515, 4.1.11).
    #[error("its header needs an extension that is not supported")]
    Extension,
    /// None of the known keys has its id. The issuer may have a new one.
    #[error("no known key has signed it")]
    UnknownKey,
    /// The signature is wrong.
    #[error("its signature is wrong")]
    Signature,
    /// It is too old.
    #[error("it has expired")]
    Expired,
    /// It is not valid yet.
    #[error("it is not valid yet")]
    Early,
    /// Another issuer made it.
    #[error("it is from another issuer")]
    Issuer,
    /// It is for another service.
    #[error("it is for another audience")]
    Audience,
    /// A claim is missing, or has another type than it should.
    #[error("its claim {0} is missing or malformed")]
    Claim(String),
}

/// The difference between clocks that a token may have.
const LEEWAY: Duration = Duration::from_secs(60);

impl TokenRules {
    /// Checks a token, and returns its claims. `sub` is the caller.
    pub fn check(&self, token: &str, keys: &KeySet) -> Result<Claims, TokenError> {
        let mut parts = token.split('.');
        let parts = [parts.next(), parts.next(), parts.next(), parts.next()];
        let [Some(header), Some(payload), Some(signature), None] = parts else {
            return Err(TokenError::Malformed);
        };
        let message = &token.as_bytes()[..header.len() + 1 + payload.len()];
        let header = object(header)?;
        let algorithm = signed_by(&header)?;
        let id = header.get("kid").and_then(Value::as_str);
        let mut is_key_known = false;
        for key in keys.find(id, algorithm) {
            if has_signed(&key.key, algorithm, message, &decoded(signature)?) {
                return self.accept(object(payload)?);
            }
            is_key_known |= key.has_id(id);
        }
        Err(if is_key_known { TokenError::Signature } else { TokenError::UnknownKey })
    }

    /// Checks the claims of a token with a good signature.
    fn accept(&self, mut claims: Claims) -> Result<Claims, TokenError> {
        let now = Duration::from_secs(get_current_timestamp());
        let expires = time(&claims, "exp")?.ok_or_else(|| TokenError::Claim("exp".to_owned()))?;
        if expires < (now - LEEWAY).as_secs_f64() {
            return Err(TokenError::Expired);
        }
        if time(&claims, "nbf")?.is_some_and(|begins| begins > (now + LEEWAY).as_secs_f64()) {
            return Err(TokenError::Early);
        }
        if !self.issuers.is_empty() && !contains_any(&claims, "iss", &self.issuers)? {
            return Err(TokenError::Issuer);
        }
        let is_for_all = self.audiences.is_empty() && claim(&claims, "aud").is_none();
        if !is_for_all && !contains_any(&claims, "aud", &self.audiences)? {
            return Err(TokenError::Audience);
        }
        let name = self.subject.as_deref().unwrap_or("sub");
        let subject = match claim(&claims, name) {
            Some(Value::String(subject)) => subject.clone(),
            Some(Value::Number(number)) if self.subject.is_some() => number.to_string(),
            _ => return Err(TokenError::Claim(name.to_owned())),
        };
        claims.insert("sub".to_owned(), subject.into());
        Ok(claims)
    }
}

/// Reads the header or the claims.
fn object(part: &str) -> Result<Claims, TokenError> {
    serde_json::from_slice(&decoded(part)?).map_err(|_| TokenError::Malformed)
}

fn decoded(part: &str) -> Result<Vec<u8>, TokenError> {
    BASE64_URL_SAFE_NO_PAD.decode(part).map_err(|_| TokenError::Malformed)
}

/// Returns the algorithm of a token with this header.
fn signed_by(header: &Claims) -> Result<Algorithm, TokenError> {
    let name = header.get("alg").and_then(Value::as_str).ok_or(TokenError::Malformed)?;
    if header.contains_key("crit") || header.get("b64").is_some_and(|b64| *b64 != true) {
        return Err(TokenError::Extension);
    }
    // The client chooses the text, and it goes into a header of the response.
    let is_shown = |c: &char| c.is_ascii_alphanumeric() || *c == '-';
    let shown = || name.chars().filter(is_shown).take(NAME_MAX).collect();
    algorithm(name).ok_or_else(|| TokenError::Algorithm(shown()))
}

/// More than any algorithm's name has.
const NAME_MAX: usize = 20;

/// Returns a claim. One that is null is missing.
fn claim<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    claims.get(name).filter(|value| !value.is_null())
}

/// Returns the seconds of a time, which may have decimals.
fn time(claims: &Claims, name: &str) -> Result<Option<f64>, TokenError> {
    let malformed = || TokenError::Claim(name.to_owned());
    claim(claims, name).map(|time| time.as_f64().ok_or_else(malformed)).transpose()
}

/// Returns true if a claim, which is a text or a list of them, has one of these names.
fn contains_any(claims: &Claims, name: &str, accepted: &[String]) -> Result<bool, TokenError> {
    let malformed = || TokenError::Claim(name.to_owned());
    let named = match claim(claims, name).ok_or_else(malformed)? {
        Value::Array(all) => all.as_slice(),
        one => std::slice::from_ref(one),
    };
    if !named.iter().all(Value::is_string) {
        return Err(malformed());
    }
    Ok(named.iter().any(|one| accepted.iter().any(|accepted| one == accepted)))
}

/// Signs assertions.
#[derive(Clone)]
pub struct AssertionSigner {
    /// The name of the key.
    id: Box<str>,
    pair: Arc<Ed25519KeyPair>,
}

/// The file has no key that can sign assertions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it has no Ed25519 key in PEM format: make one with `openssl genpkey -algorithm ed25519`")]
pub struct AssertionKeyError;

/// How long an assertion is valid: longer than a request takes to its service, with some difference
/// between clocks.
pub const LIFETIME: Duration = Duration::from_secs(120);

impl AssertionSigner {
    /// Reads an Ed25519 key in PEM format.
    pub fn from_pem(text: &[u8]) -> Result<Self, AssertionKeyError> {
        let key = PrivatePkcs8KeyDer::from_pem_slice(text).map_err(|_| AssertionKeyError)?;
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.secret_pkcs8_der());
        let pair = pair.map_err(|_| AssertionKeyError)?;
        let digest = digest(&SHA256, pair.public_key().as_ref());
        let id = hex::encode(&digest.as_ref()[..KEY_ID_BYTES]);
        Ok(Self { id: id.into(), pair: Arc::new(pair) })
    }

    /// Signs the claims. They are valid from now on, for `LIFETIME`.
    pub fn sign(&self, mut claims: Claims) -> String {
        let now = get_current_timestamp();
        claims.insert("iat".to_owned(), now.into());
        claims.insert("exp".to_owned(), (now + LIFETIME.as_secs()).into());
        let header = format!(r#"{{"typ":"JWT","alg":"EdDSA","kid":"{}"}}"#, self.id);
        let parts = [header, Value::Object(claims).to_string()];
        let message = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join(".");
        let signature = BASE64_URL_SAFE_NO_PAD.encode(self.pair.sign(message.as_bytes()));
        format!("{message}.{signature}")
    }

    /// Returns the public key as a JWK set, for services.
    pub fn key_set(&self) -> Value {
        let key = json!({
            "kty": "OKP", "crv": "Ed25519", "alg": "EdDSA", "use": "sig",
            "kid": self.id, "x": BASE64_URL_SAFE_NO_PAD.encode(self.pair.public_key()),
        });
        json!({ "keys": [key] })
    }
}

impl std::fmt::Debug for AssertionSigner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AssertionSigner").field("kid", &self.id).finish_non_exhaustive()
    }
}

impl PartialEq for AssertionSigner {
    fn eq(&self, other: &Self) -> bool {
        self.pair.public_key().as_ref() == other.pair.public_key().as_ref()
    }
}

/// Enough of the public key's digest to tell keys apart.
const KEY_ID_BYTES: usize = 8;
