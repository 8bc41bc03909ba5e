//! The keys that sign tokens, as an issuer publishes them (JWK sets, RFC 7517).

use std::fmt;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::Value;

use crate::cryptography::algorithm;

/// The keys of an issuer.
#[derive(Clone, Debug)]
pub struct KeySet {
    keys: Vec<TokenKey>,
    unusable: Vec<UnusableKey>,
}

/// Where a key set comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeySetOrigin {
    /// A file of the operator. It may have shared secrets.
    File,
    /// An address that others can read, too. A shared secret there is public, so it is ignored.
    Url,
}

/// The text has no usable key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeySetError {
    /// It is not a key set.
    #[error("this is not a JWK set: it needs the form {{\"keys\": [..]}}")]
    NotASet,
    /// It is the configuration of an issuer, which says where the keys are.
    #[error("this is the issuer's configuration: use its `jwks_uri`, which is {0}")]
    Discovery(String),
    /// None of its keys can check a signature.
    #[error(
        "none of its {0} keys can be used: tokens need an RSA key of 2048 bits or more, P-256, P-384, Ed25519, or in a file a shared secret"
    )]
    NoKey(usize),
    /// It has too many keys.
    #[error("it has {0} keys, and at most {KEYS_MAX} are allowed")]
    TooMany(usize),
}

/// A key of a set that cannot check signatures. Those for encryption do not count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnusableKey {
    /// Its number in the set, from 1.
    pub number: usize,
    /// Its id.
    pub id: Option<Box<str>>,
    /// What is wrong with it.
    pub fault: KeyFault,
}

/// The reasons why a key cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyFault {
    /// A part is missing or malformed.
    #[error("it is not a complete JSON web key")]
    Malformed,
    /// Its type, curve or algorithm is unknown.
    #[error("its type, curve or algorithm is not supported")]
    Unsupported,
    /// It is too short to be safe.
    #[error("it has less than 2048 bits")]
    Short,
    /// Everybody can read it.
    #[error("it is a shared secret, and others can read this address, too")]
    Published,
}

/// The most keys of a set. Issuers have two or three.
pub const KEYS_MAX: usize = 100;

#[derive(Clone, Debug)]
pub(crate) struct TokenKey {
    id: Option<Box<str>>,
    algorithms: Box<[Algorithm]>,
    pub(crate) key: DecodingKey,
}

impl KeySet {
    /// Reads a key set. Keys of other kinds and for other uses are left out.
    pub fn parse(text: &[u8], origin: KeySetOrigin) -> Result<Self, KeySetError> {
        let set: Value = serde_json::from_slice(text).map_err(|_| KeySetError::NotASet)?;
        let Some(keys) = set.get("keys").and_then(Value::as_array) else {
            let jwks_uri = set.get("jwks_uri").and_then(Value::as_str);
            return Err(jwks_uri.map_or(KeySetError::NotASet, |url| {
                KeySetError::Discovery(url.escape_debug().take(URL_MAX).collect())
            }));
        };
        if keys.len() > KEYS_MAX {
            return Err(KeySetError::TooMany(keys.len()));
        }
        let mut set = Self { keys: Vec::new(), unusable: Vec::new() };
        for (at, key) in keys.iter().enumerate().filter(|(_, key)| is_for_signatures(key)) {
            match TokenKey::of(key, origin) {
                Ok(key) => set.keys.push(key),
                Err(fault) => {
                    set.unusable.push(UnusableKey { number: at + 1, id: id(key), fault });
                }
            }
        }
        if set.keys.is_empty() { Err(KeySetError::NoKey(keys.len())) } else { Ok(set) }
    }

    /// Returns the keys that cannot check signatures, although they are meant for that.
    pub fn unusable(&self) -> &[UnusableKey] {
        &self.unusable
    }

    /// Returns the keys that may have signed a token with this id and algorithm.
    pub(crate) fn find(
        &self,
        id: Option<&str>,
        algorithm: Algorithm,
    ) -> impl Iterator<Item = &TokenKey> {
        let fits = move |key: &&TokenKey| {
            let is_named = match (id, &key.id) {
                (Some(id), Some(known)) => id == &**known,
                _ => true,
            };
            is_named && key.algorithms.contains(&algorithm)
        };
        self.keys.iter().filter(fits)
    }
}

impl TokenKey {
    /// Returns true if it is the only key that can have signed a token with this id.
    pub(crate) fn has_id(&self, id: Option<&str>) -> bool {
        id.is_some() && id == self.id.as_deref()
    }

    fn of(key: &Value, origin: KeySetOrigin) -> Result<Self, KeyFault> {
        let jwk: Jwk = serde_json::from_value(key.clone()).map_err(|_| KeyFault::Malformed)?;
        let decoding_key = verifying_key(&jwk, origin)?;
        let mut algorithms = match &jwk.algorithm {
            AlgorithmParameters::EllipticCurve(curve) if curve.curve == EllipticCurve::P256 => {
                vec![Algorithm::ES256]
            }
            AlgorithmParameters::EllipticCurve(_) => vec![Algorithm::ES384],
            _ => decoding_key.family().algorithms().to_vec(),
        };
        if let Some(named) = key.get("alg").and_then(Value::as_str) {
            algorithms.retain(|known| algorithm(named) == Some(*known));
        }
        if algorithms.is_empty() {
            return Err(KeyFault::Unsupported);
        }
        Ok(Self { id: id(key), algorithms: algorithms.into(), key: decoding_key })
    }
}

/// Returns the part of a key that checks signatures.
fn verifying_key(jwk: &Jwk, origin: KeySetOrigin) -> Result<DecodingKey, KeyFault> {
    match &jwk.algorithm {
        AlgorithmParameters::RSA(key) => {
            let n = number(&key.n)?;
            let e = number(&key.e)?;
            if n.len() < RSA_MIN_BYTES {
                return Err(KeyFault::Short);
            }
            Ok(DecodingKey::from_rsa_raw_components(&n, &e))
        }
        AlgorithmParameters::EllipticCurve(key) => {
            let bytes: usize = match key.curve {
                EllipticCurve::P256 => 32,
                EllipticCurve::P384 => 48,
                _ => return Err(KeyFault::Unsupported),
            };
            // An uncompressed point.
            let mut point = vec![4];
            for coordinate in [&key.x, &key.y] {
                let coordinate = number(coordinate)?;
                let zeros = bytes.checked_sub(coordinate.len()).ok_or(KeyFault::Malformed)?;
                point.resize(point.len() + zeros, 0);
                point.extend(coordinate);
            }
            Ok(DecodingKey::from_ec_der(&point))
        }
        AlgorithmParameters::OctetKeyPair(key) => match decoded(&key.x)? {
            point if point.len() == 32 => Ok(DecodingKey::from_ed_der(&point)),
            _ => Err(KeyFault::Unsupported),
        },
        AlgorithmParameters::OctetKey(_) if origin == KeySetOrigin::Url => Err(KeyFault::Published),
        AlgorithmParameters::OctetKey(_) => {
            DecodingKey::from_jwk(jwk).map_err(|_| KeyFault::Malformed)
        }
        _ => Err(KeyFault::Unsupported),
    }
}

/// Returns a number without zeros in front. Java writes one more than RFC 7518 allows, and others
/// leave some out.
fn number(text: &str) -> Result<Vec<u8>, KeyFault> {
    let mut number = decoded(text)?;
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    number.drain(..zeros);
    Ok(number)
}

fn decoded(text: &str) -> Result<Vec<u8>, KeyFault> {
    BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map_err(|_| KeyFault::Malformed)
}

fn id(key: &Value) -> Option<Box<str>> {
    key.get("kid").and_then(Value::as_str).map(Into::into)
}

/// Returns false for keys that the issuer has for something else, such as encryption.
fn is_for_signatures(key: &Value) -> bool {
    key.get("use").and_then(Value::as_str).is_none_or(|usage| usage == "sig")
}

impl fmt::Display for UnusableKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, id, fault } = self;
        match id {
            Some(id) => write!(f, "key {number} ({}): {fault}", id.escape_debug()),
            None => write!(f, "key {number}: {fault}"),
        }
    }
}

/// The length of the shortest RSA key that `ring` accepts, 2048 bits.
const RSA_MIN_BYTES: usize = 256;

/// The longest URL to show in an error.
const URL_MAX: usize = 200;
