//! Checks the signatures of tokens by `ring`, which TLS uses too.

use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::hmac;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256,
    RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RsaParameters, RsaPublicKeyComponents,
    UnparsedPublicKey, VerificationAlgorithm,
};

/// A way to check signatures.
enum SignatureCheck {
    Shared(hmac::Algorithm),
    Rsa(&'static RsaParameters),
    Curve(&'static dyn VerificationAlgorithm),
}

impl SignatureCheck {
    fn of(algorithm: Algorithm) -> Option<Self> {
        Some(match algorithm {
            Algorithm::HS256 => Self::Shared(hmac::HMAC_SHA256),
            Algorithm::HS384 => Self::Shared(hmac::HMAC_SHA384),
            Algorithm::HS512 => Self::Shared(hmac::HMAC_SHA512),
            Algorithm::RS256 => Self::Rsa(&RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Self::Rsa(&RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Self::Rsa(&RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Self::Rsa(&RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Self::Rsa(&RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Self::Rsa(&RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => Self::Curve(&ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => Self::Curve(&ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => Self::Curve(&ED25519),
            _ => return None,
        })
    }
}

/// Returns the algorithm of this name, if this module can check it. `Ed25519` is the new name of
/// `EdDSA` with this curve (RFC 9864).
pub(crate) fn algorithm(name: &str) -> Option<Algorithm> {
    let name = if name == "Ed25519" { "EdDSA" } else { name };
    name.parse().ok().filter(|algorithm| SignatureCheck::of(*algorithm).is_some())
}

/// Returns true if a key has signed the message by this algorithm.
pub(crate) fn has_signed(
    key: &DecodingKey,
    algorithm: Algorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let checked = match (SignatureCheck::of(algorithm), key.kind()) {
        (Some(SignatureCheck::Shared(algorithm)), DecodingKeyKind::SecretOrDer(secret)) => {
            hmac::verify(&hmac::Key::new(algorithm, secret), message, signature)
        }
        (Some(SignatureCheck::Rsa(parameters)), DecodingKeyKind::RsaModulusExponent { n, e }) => {
            RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
        }
        (Some(SignatureCheck::Curve(algorithm)), DecodingKeyKind::SecretOrDer(point)) => {
            UnparsedPublicKey::new(algorithm, point).verify(message, signature)
        }
        _ => return false,
    };
    checked.is_ok()
}
