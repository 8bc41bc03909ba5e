//! Challenges for suspicious clients: a proof of work, and the pass that a client gets for it.
//!
//! Nothing is stored. A challenge is a time and a random number, signed for one client. Its pass is
//! the same, with another signature. So a proof that is sent again gives the same pass, which ends
//! at the same time.

use std::fmt;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

/// The work that clients do, and the pass that they get for it.
#[derive(Clone, Debug)]
pub struct Challenge {
    keys: PassKeys,
    /// The time that a pass lasts.
    lifetime: Duration,
    /// The number of hashes that a client computes on average.
    work: u32,
}

/// The keys that sign challenges and passes. The first one signs, and all of them are accepted.
#[derive(Clone)]
pub struct PassKeys(Box<[hmac::Key]>);

/// The text has no usable keys.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PassKeysError {
    /// A line is too short.
    #[error(
        "line {0} has fewer than {KEY_MIN_BYTES} characters: `openssl rand -hex 32` prints a key"
    )]
    Short(usize),
    /// There is no key, or there are too many.
    #[error("it has {0} keys, and needs 1 to {KEYS_MAX}, one on each line")]
    Count(usize),
}

/// The shortest key. In hex that is the length of the signature, as RFC 2104 advises.
const KEY_MIN_BYTES: usize = 32;
/// The most keys. A forged pass costs one verification with each of them.
const KEYS_MAX: usize = 8;

/// The reasons to reject a proof of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProofError {
    /// No key has signed the challenge for this client.
    #[error("the proof of work is for another client")]
    Unsigned,
    /// The challenge is too old, or from the future.
    #[error("the proof of work is too old")]
    Expired,
    /// The answers are wrong.
    #[error("the proof of work is wrong")]
    Wrong,
}

/// The number of answers that a challenge needs. Many easy ones keep the variance low: one client
/// in a thousand computes more than twice the average.
pub const ANSWERS: u32 = 16;

/// The time to answer a challenge. A slow phone needs some seconds, and a tab in the background
/// more.
const ANSWER_WAIT: u64 = 600;

/// How far the clocks of two proxies may be apart, in seconds.
const CLOCK_TOLERANCE: u64 = 300;

/// What a signature is for, so that a challenge is no pass.
#[derive(Clone, Copy)]
enum Purpose {
    Challenge = 1,
    Pass = 2,
}

impl Challenge {
    /// Creates challenges of this difficulty.
    pub const fn new(keys: PassKeys, lifetime: Duration, work: u32) -> Self {
        Self { keys, lifetime, work }
    }

    /// Returns the time that a pass lasts.
    pub const fn lifetime(&self) -> Duration {
        self.lifetime
    }

    /// Returns the bound of the answers: the first 32 bits of their hashes are below it.
    pub fn bound(&self) -> u32 {
        let bound = (1 << 32) * u64::from(ANSWERS) / u64::from(self.work.max(ANSWERS));
        u32::try_from(bound).unwrap_or(u32::MAX)
    }

    /// Makes a challenge for a client. `now` is in seconds since 1970.
    pub fn issue(&self, client: &[u8], now: u64) -> String {
        let mut random = [0; 4];
        SystemRandom::new().fill(&mut random).expect("the system has random numbers");
        let stamp = now << 32 | u64::from(u32::from_ne_bytes(random));
        self.keys.sign(Purpose::Challenge, stamp, client)
    }

    /// Checks a proof, and returns the pass for it. The proof is the challenge with its answers
    /// after it: `CHALLENGE.N.N`, each greater than the one before.
    pub fn pass(&self, proof: &str, client: &[u8], now: u64) -> Result<String, ProofError> {
        let (challenge, answers) = proof.split_once('.').ok_or(ProofError::Wrong)?;
        let stamp =
            self.keys.stamp(Purpose::Challenge, challenge, client).ok_or(ProofError::Unsigned)?;
        if !is_current(stamp, now, ANSWER_WAIT) {
            return Err(ProofError::Expired);
        }
        self.check_answers(challenge, answers)?;
        Ok(self.keys.sign(Purpose::Pass, stamp, client))
    }

    /// Checks that there are `ANSWERS` ascending numbers, each with a hash below the bound.
    fn check_answers(&self, challenge: &str, answers: &str) -> Result<(), ProofError> {
        let mut count = 0;
        let mut previous: Option<u64> = None;
        let bound = self.bound();
        for answer in answers.split('.') {
            let number: u64 = answer.parse().map_err(|_| ProofError::Wrong)?;
            if previous.is_some_and(|previous| number <= previous) {
                return Err(ProofError::Wrong);
            }
            previous = Some(number);
            count += 1;
            let hash = digest(&SHA256, format!("{challenge}.{answer}").as_bytes());
            let first = hash.as_ref().first_chunk().expect("a hash has 32 bytes");
            if count > ANSWERS || u32::from_be_bytes(*first) >= bound {
                return Err(ProofError::Wrong);
            }
        }
        if count < ANSWERS {
            return Err(ProofError::Wrong);
        }
        Ok(())
    }

    /// Returns true if a client may use this pass.
    pub fn admits(&self, pass: &str, client: &[u8], now: u64) -> bool {
        let stamp = self.keys.stamp(Purpose::Pass, pass, client);
        stamp.is_some_and(|stamp| is_current(stamp, now, self.lifetime.as_secs()))
    }
}

/// Returns true if a stamp was made at most `lifetime` seconds ago.
const fn is_current(stamp: u64, now: u64, lifetime: u64) -> bool {
    let issued_at = stamp >> 32;
    issued_at <= now + CLOCK_TOLERANCE && now < issued_at + lifetime
}

impl PassKeys {
    /// Reads keys: one on each line, the newest first. `#` begins a comment.
    pub fn parse(text: &str) -> Result<Self, PassKeysError> {
        let mut keys = Vec::new();
        for (index, line) in text.lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if line.len() < KEY_MIN_BYTES {
                return Err(PassKeysError::Short(index + 1));
            }
            keys.push(hmac::Key::new(hmac::HMAC_SHA256, line.as_bytes()));
        }
        match keys.len() {
            1..=KEYS_MAX => Ok(Self(keys.into())),
            count => Err(PassKeysError::Count(count)),
        }
    }

    /// Makes a random key.
    pub fn random() -> Self {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        Self([key.expect("the system has random numbers")].into())
    }

    /// Writes a stamp and its signature for a client, in hex.
    fn sign(&self, purpose: Purpose, stamp: u64, client: &[u8]) -> String {
        let tag = hmac::sign(&self.0[0], &message(purpose, stamp, client));
        format!("{stamp:016x}{}", hex::encode(tag))
    }

    /// Returns the stamp of a text that one of the keys has signed for this client.
    fn stamp(&self, purpose: Purpose, text: &str, client: &[u8]) -> Option<u64> {
        // A client must not get a second text by changing the case of its digits.
        if text.bytes().any(|digit| digit.is_ascii_uppercase()) {
            return None;
        }
        let mut bytes = [0; TEXT_BYTES / 2];
        hex::decode_to_slice(text, &mut bytes).ok()?;
        let (stamp, tag) = bytes.split_first_chunk()?;
        let stamp = u64::from_be_bytes(*stamp);
        let message = message(purpose, stamp, client);
        let is_signed = self.0.iter().any(|key| hmac::verify(key, &message, tag).is_ok());
        is_signed.then_some(stamp)
    }
}

/// The length of a challenge and of a pass: 8 bytes of time and random number, and 32 of a
/// signature.
const TEXT_BYTES: usize = 80;

fn message(purpose: Purpose, stamp: u64, client: &[u8]) -> Vec<u8> {
    [&[purpose as u8][..], &stamp.to_be_bytes(), client].concat()
}

impl fmt::Debug for PassKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PassKeys({})", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;
    const HOUR: Duration = Duration::from_secs(3_600);

    fn with_keys(keys: &str) -> Challenge {
        Challenge::new(PassKeys::parse(keys).unwrap(), HOUR, 1_000)
    }

    fn key(name: &str) -> String {
        format!("{name:0>32}\n")
    }

    /// Does the work.
    fn solve(challenge: &Challenge, text: &str) -> String {
        let is_answer = |answer: &u64| {
            let hash = digest(&SHA256, format!("{text}.{answer}").as_bytes());
            u32::from_be_bytes(*hash.as_ref().first_chunk().unwrap()) < challenge.bound()
        };
        let answers = (0..).filter(is_answer).take(ANSWERS as usize);
        answers.fold(text.to_owned(), |proof, answer| format!("{proof}.{answer}"))
    }

    #[test]
    fn a_client_gets_a_pass_for_its_work() {
        let challenge = with_keys(&key("a"));
        let text = challenge.issue(b"me", NOW);
        let proof = solve(&challenge, &text);
        let pass = challenge.pass(&proof, b"me", NOW + 5).unwrap();
        assert!(challenge.admits(&pass, b"me", NOW + 3_599));
        assert!(!challenge.admits(&pass, b"me", NOW + 3_600));
        // Borrowed, forged, and used for something else.
        assert!(!challenge.admits(&pass, b"you", NOW));
        assert!(!challenge.admits(&text, b"me", NOW));
        assert!(!challenge.admits(&pass.replacen('0', "1", 1), b"me", NOW));
        assert!(!challenge.admits(&pass[2..], b"me", NOW));
        assert!(!challenge.admits(&pass.to_uppercase(), b"me", NOW));
    }

    #[test]
    fn a_proof_that_is_sent_again_gives_nothing_new() {
        let challenge = with_keys(&key("a"));
        let proof = solve(&challenge, &challenge.issue(b"me", NOW));
        let pass = challenge.pass(&proof, b"me", NOW).unwrap();
        assert_eq!(challenge.pass(&proof, b"me", NOW + 599), Ok(pass));
        assert_eq!(challenge.pass(&proof, b"me", NOW + 600), Err(ProofError::Expired));
        assert_eq!(challenge.pass(&proof, b"you", NOW), Err(ProofError::Unsigned));
    }

    #[test]
    fn a_proof_needs_all_answers() {
        let challenge = with_keys(&key("a"));
        // Always the same one, since a wrong answer may be right by chance.
        let text = challenge.keys.sign(Purpose::Challenge, NOW << 32, b"me");
        let proof = solve(&challenge, &text);
        let (prefix, last) = proof.rsplit_once('.').unwrap();
        let first = proof.split('.').nth(1).unwrap();
        for wrong in [
            prefix.to_owned(),
            format!("{prefix}.{first}"),
            format!("{proof}.{last}"),
            format!("{prefix}."),
            format!("{prefix}.+{last}"),
            format!("{prefix}.{}", u64::MAX),
            text.clone(),
            format!("{text}{}", ".0".repeat(16)),
        ] {
            assert_eq!(challenge.pass(&wrong, b"me", NOW), Err(ProofError::Wrong), "{wrong}");
        }
    }

    #[test]
    fn clocks_may_be_some_minutes_apart() {
        let challenge = with_keys(&key("a"));
        let proof = solve(&challenge, &challenge.issue(b"me", NOW));
        let pass = challenge.pass(&proof, b"me", NOW - 300).unwrap();
        assert!(challenge.admits(&pass, b"me", NOW - 300));
        assert!(!challenge.admits(&pass, b"me", NOW - 301));
        assert_eq!(challenge.pass(&proof, b"me", NOW - 301), Err(ProofError::Expired));
    }

    #[test]
    fn keys_rotate() {
        let [old, both, new] =
            [key("a"), key("b") + &key("a"), key("b")].map(|keys| with_keys(&keys));
        let proof = solve(&old, &old.issue(b"me", NOW));
        let pass = old.pass(&proof, b"me", NOW).unwrap();
        assert!(both.admits(&pass, b"me", NOW) && !new.admits(&pass, b"me", NOW));
        // A proof that began with the old key ends with the new one.
        assert!(new.admits(&both.pass(&proof, b"me", NOW).unwrap(), b"me", NOW));
    }

    #[test]
    fn keys_are_lines() {
        assert!(PassKeys::parse(&format!("# new\r\n{}\r\n\n", key("a").trim())).is_ok());
        assert_eq!(PassKeys::parse("").err(), Some(PassKeysError::Count(0)));
        assert_eq!(PassKeys::parse(&key("a").repeat(9)).err(), Some(PassKeysError::Count(9)));
        let short = format!("{}secret\n", key("a"));
        assert_eq!(PassKeys::parse(&short).err(), Some(PassKeysError::Short(2)));
    }
}
