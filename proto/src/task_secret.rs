//! The secret by which a task proves that a session is its own.

use mandoline_core::model::task::{PullKey, SecretDigest};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

/// The secret of a task. Never printed.
#[derive(Clone)]
pub struct TaskSecret([u8; 32]);

impl TaskSecret {
    /// Draws a secret.
    pub fn random() -> Self {
        let mut secret = [0; 32];
        SystemRandom::new().fill(&mut secret).expect("the system has random numbers");
        Self(secret)
    }

    /// Returns the secret, to show it to an assigner.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// Returns its digest, which everyone may read.
    pub fn digest(&self) -> SecretDigest {
        digest_of(&self.0)
    }

    /// Returns the key pair that signs the task's pulls of state.
    pub fn pull_key_pair(&self) -> PullKeyPair {
        // The text keeps the seed apart from the digest, which everyone may read.
        let seed = digest(&SHA256, &[b"mandoline pull key ", &self.0[..]].concat());
        let pair = Ed25519KeyPair::from_seed_unchecked(seed.as_ref());
        PullKeyPair(pair.expect("a SHA-256 digest is as long as a seed"))
    }
}

/// The Ed25519 key pair by which a task proves that it may pull the state of a slice. Its private
/// half is never printed.
#[derive(Debug)]
pub struct PullKeyPair(Ed25519KeyPair);

/// The bytes of an Ed25519 signature.
pub type Signature = [u8; 64];

impl PullKeyPair {
    /// Returns the public key, which everyone may read.
    pub fn public(&self) -> PullKey {
        let key = self.0.public_key().as_ref().try_into();
        PullKey(key.expect("an Ed25519 key has 32 bytes"))
    }

    /// Signs a message.
    pub fn sign(&self, message: &[u8]) -> Signature {
        let signature = self.0.sign(message);
        signature.as_ref().try_into().expect("an Ed25519 signature has 64 bytes")
    }
}

/// Returns true if the owner of the key has signed the message.
pub fn is_signed_by(PullKey(key): PullKey, message: &[u8], signature: &Signature) -> bool {
    UnparsedPublicKey::new(&ED25519, key).verify(message, signature).is_ok()
}

impl std::fmt::Debug for TaskSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TaskSecret(..)")
    }
}

/// Returns the digest of the secret in a message. `None`: the message has no secret.
pub fn shown_digest(secret: &[u8]) -> Option<SecretDigest> {
    (!secret.is_empty()).then(|| digest_of(secret))
}

/// Returns the first half of the SHA-256 digest. Finding another secret with the same 128 bits is
/// as hard as guessing a key, and each task of an assignment carries these bits.
fn digest_of(secret: &[u8]) -> SecretDigest {
    let whole = digest(&SHA256, secret);
    let half = whole.as_ref().first_chunk().expect("a SHA-256 digest has 32 bytes");
    SecretDigest(u128::from_be_bytes(*half))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_told_by_its_digest() {
        // `printf abc | sha256sum`
        let expected = SecretDigest(0xba78_16bf_8f01_cfea_4141_40de_5dae_2223);
        assert_eq!(shown_digest(b"abc"), Some(expected));
        assert_eq!(shown_digest(b""), None);
        let one = TaskSecret::random();
        let other = TaskSecret::random();
        assert_eq!(shown_digest(one.expose()), Some(one.digest()));
        assert_ne!(one.digest(), other.digest());
        assert_eq!(format!("{one:?}"), "TaskSecret(..)");
    }

    #[test]
    fn a_signature_is_good_for_one_message_and_one_key() {
        let secrets = [TaskSecret::random(), TaskSecret::random()];
        let [one, other] = secrets.each_ref().map(TaskSecret::pull_key_pair);
        assert_eq!(secrets[0].pull_key_pair().public(), one.public());
        let signature = one.sign(b"a");
        assert!(is_signed_by(one.public(), b"a", &signature));
        assert!(!is_signed_by(one.public(), b"b", &signature));
        assert!(!is_signed_by(other.public(), b"a", &signature));
        assert!(!is_signed_by(PullKey([0xFF; 32]), b"a", &signature), "no key has these bytes");
    }
}
