//! The section `shield.challenge` of a proxy's configuration file: the proof of work for suspicious
//! clients.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::user_error::UserError;
use mandoline_shield::challenge::{Challenge, PassKeys};
use serde::Deserialize;

use crate::file::named_texts::NamedTexts;

/// The proof of work that `action: challenge` asks for.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "challenge"))]
pub(crate) struct ChallengeSection {
    /// A file or `document:NAME` with up to 8 keys that sign passes, newest first. By default each
    /// process has a random key.
    pub(crate) keys: Option<PathBuf>,
    /// How long a pass lasts, 15m to 9600h.
    #[cfg_attr(test, schemars(extend("default" = "24h")))]
    lifetime: Option<HumanDuration>,
    /// How many hashes a client computes on average, up to 10,000,000. A slow phone does about
    /// 150,000 a second.
    #[cfg_attr(test, schemars(range(max = 10_000_000), extend("default" = 300000)))]
    work: Option<NonZeroU32>,
}

/// The time that a pass lasts. People see the page once a day at most.
const LIFETIME: Duration = Duration::from_secs(24 * 3_600);
/// The shortest and longest pass. It counts from the challenge, which may be ten minutes old when
/// its answer comes. Browsers keep no cookie longer than 400 days.
const LIFETIME_MIN: Duration = Duration::from_secs(15 * 60);
const LIFETIME_MAX: Duration = Duration::from_secs(400 * 24 * 3_600);

/// The number of hashes for a pass: a fifth of a second in a browser on a laptop, and some two
/// seconds on a slow phone.
const WORK: u32 = 300_000;
/// The most hashes. A slow phone needs a minute or two for them.
const WORK_MAX: u32 = 10_000_000;

/// The key of a proxy without a text of keys. It lasts as long as the process, so a reload of the
/// configuration keeps passes.
static OWN_KEY: LazyLock<PassKeys> = LazyLock::new(PassKeys::random);

impl ChallengeSection {
    /// Returns the challenge.
    pub(crate) fn challenge(&self, texts: &NamedTexts) -> Result<Challenge, UserError> {
        let keys = match &self.keys {
            Some(named) => PassKeys::parse(&texts.read(named)?).map_err(|error| {
                UserError::new(format!("cannot use the keys in {}", named.display())).because(error)
            })?,
            None => OWN_KEY.clone(),
        };
        let lifetime = self.lifetime.map_or(LIFETIME, |HumanDuration(lifetime)| lifetime);
        if !(LIFETIME_MIN..=LIFETIME_MAX).contains(&lifetime) {
            return Err(UserError::new("challenge: lifetime is out of range")
                .try_this("give 15m to 9600h, such as 24h"));
        }
        let work = self.work.map_or(WORK, NonZeroU32::get);
        if work > WORK_MAX {
            return Err(UserError::new(format!("challenge: work is {work}")).try_this(format!(
                "give at most {WORK_MAX}; a browser computes about a million hashes in a second"
            )));
        }
        Ok(Challenge::new(keys, lifetime, work))
    }
}
