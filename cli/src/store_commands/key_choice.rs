//! How the store's commands name a key: by its text or its hash, and by its kind.

use std::fmt;
use std::process::ExitCode;
use std::str::FromStr;

use clap::Args;
use mandoline_config_values::text::one_line;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::{JobName, KindName, NameError};
use mandoline_core::model::user_error::UserError;
use mandoline_store::{Database, NamedKey};

/// The unnamed kind in options and lists. No name begins with this character.
const UNNAMED: &str = "-";

/// The arguments that name one key.
#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// The job's name
    pub(super) job: JobName,
    /// The key, as the application writes it, or `@` and its hash, as alarms and logs print it
    key: String,
    /// The key's kind, if the job has several; `-` is the unnamed kind [default: the unnamed kind,
    /// or for a hash the only kind that has the key]
    #[arg(long, value_name = "NAME")]
    kind: Option<Kind>,
}

/// A kind of key, which may be the unnamed one.
#[derive(Clone, Debug)]
pub(super) struct Kind(pub(super) Option<KindName>);

impl KeyArgs {
    /// Returns the key that the arguments name. A key may look like a hash, and then it goes first.
    pub(super) async fn resolve(&self, database: &Database) -> Result<NamedKey, UserError> {
        let with_kind = |key| NamedKey { kind: self.kind.clone().and_then(|it| it.0), ..key };
        let literal = with_kind(NamedKey::new(&self.key));
        let Some(hash) = self.hash() else { return Ok(literal) };
        if database.state(&self.job, literal.row_key()).await != Ok(None) {
            return Ok(literal);
        }
        let found = database.key_with_hash(&self.job, hash).await.map_err(UserError::new)?;
        let Some(found) = found else { return Ok(literal) };
        if self.kind.is_some() {
            return Ok(with_kind(found));
        }

        // All kinds of a key have one hash, and a guess could delete the wrong state.
        let keys = database.keys_with_text(&self.job, &found.text).await.map_err(UserError::new)?;
        match &keys[..] {
            [] => Ok(found),
            [only] => Ok(only.clone()),
            _ => Err(UserError::new(format!("several kinds have the key {}", self.key))
                .try_this(choose_among(&keys))),
        }
    }

    /// Returns true if `key` is the result of a hash that no row has.
    pub(super) fn is_unknown_hash(&self, key: &NamedKey) -> bool {
        self.hash().is_some() && *key.text == self.key
    }

    /// Says that a key has no state, and where else to look.
    pub(super) async fn report_miss(
        &self,
        database: &Database,
        key: &NamedKey,
    ) -> Result<ExitCode, UserError> {
        let advice = self.other_kinds(database, key).await?.unwrap_or_else(|| {
            "check the job's name with `mandoline job list`; `dev` calls its job app".to_owned()
        });
        eprintln!("job {} has no saved state for the key {}", self.job, describe(key));
        eprintln!("  try: {advice}");
        Ok(ExitCode::from(1))
    }

    /// Returns advice on the other kinds that have a key's text, if there are any.
    pub(super) async fn other_kinds(
        &self,
        database: &Database,
        key: &NamedKey,
    ) -> Result<Option<String>, UserError> {
        let mut keys =
            database.keys_with_text(&self.job, &key.text).await.map_err(UserError::new)?;
        keys.retain(|other| other != key);
        Ok((!keys.is_empty()).then(|| choose_among(&keys)))
    }

    fn hash(&self) -> Option<SliceKey> {
        SliceKey::from_shown(&self.key)
    }
}

/// Returns a key's name for a message.
pub(super) fn describe(key: &NamedKey) -> String {
    let kind = key.kind.as_ref().map(|kind| format!(" of the kind {kind}"));
    one_line(&key.text) + &kind.unwrap_or_default()
}

fn choose_among(keys: &[NamedKey]) -> String {
    let options: Vec<_> =
        keys.iter().map(|it| format!("--kind {}", Kind(it.kind.clone()))).collect();
    format!("name a kind that has the key: {}", options.join(", or "))
}

impl FromStr for Kind {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        (text != UNNAMED).then(|| KindName::new(text)).transpose().map(Self)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.0.as_ref().map_or(UNNAMED, KindName::as_str))
    }
}
