//! The names that users give to parts of a configuration.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use mandoline_config_values::read_from_text;
use mandoline_config_values::text_form::TextForm;
use mandoline_config_values::yaml_file::closest;
use mandoline_core::model::user_error::UserError;

use crate::config::shield::SHIELD_NAME_MAX_BYTES as NAME_MAX_BYTES;

/// In a route's list of auth methods: requests without any proof pass, too.
pub(crate) const ANONYMOUS: &str = "anonymous";

/// Defines names for `$what`.
macro_rules! names {
    ($($(#[$doc:meta])* $type:ident, $what:literal, $reserved:expr;)+) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) struct $type(pub(crate) Arc<str>);

        read_from_text!($type);

        impl TextForm for $type {
            const PATTERN: Option<&str> = Some("^[A-Za-z0-9._-]{1,63}$");
        }

        impl FromStr for $type {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                parse_name(text, $what, $reserved).map(Self)
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
    )+};
}

names! {
    /// The name of a lookup: in routes, in metrics, and in the path of the request that clears its
    /// cache.
    LookupName, "a lookup", None;
    /// The name of an auth method: in routes, in metrics, and in the header `mandoline-auth`.
    AuthName, "an auth method", Some(ANONYMOUS);
    /// The name of a rule: in logs, in metrics, and in the header `RateLimit`.
    RuleName, "a rule", None;
}

fn parse_name(text: &str, what: &str, reserved: Option<&str>) -> Result<Arc<str>, String> {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    let is_short = (1..=NAME_MAX_BYTES).contains(&text.len());
    if is_short && text.bytes().all(allowed) && Some(text) != reserved {
        return Ok(text.into());
    }
    let except = reserved.map_or_else(String::new, |name| format!(", and not {name:?}"));
    Err(format!(
        "{text:?} is no name for {what}: give 1 to {NAME_MAX_BYTES} of a-z, A-Z, 0-9, '-', '_' and '.'{except}"
    ))
}

/// Adds a hint to the error about an unknown name: the known name that was most likely meant, or
/// else `hint`.
pub(crate) fn suggest<'a>(
    failure: UserError,
    name: &str,
    known: impl IntoIterator<Item = &'a str>,
    hint: Option<&str>,
) -> UserError {
    let known: Vec<&str> = known.into_iter().collect();
    let meant = closest(name, &known).map(|meant| format!("did you mean {meant:?}?"));
    let hint = meant.or_else(|| hint.map(str::to_owned));
    match hint {
        Some(hint) => failure.try_this(hint),
        None => failure,
    }
}
