//! Why a script failed, in one line with its file and line.

use mlua::Error;

/// Why a script could not be loaded, or a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ScriptError(String);

impl ScriptError {
    /// Makes an error for something that a script must not do.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Finds the line of the script in an error of Lua. `function` is the first line of the
    /// function that was called, for errors in its last call: Lua forgets the caller of those.
    pub(crate) fn of(script: &str, function: Option<u32>, error: &Error) -> Self {
        let text = message(error);
        let text = text.lines().next().unwrap_or_default();
        if text.starts_with(&format!("{script}:")) {
            return Self(text.to_owned());
        }
        match (location(script, error), function) {
            (Some(location), _) => Self(format!("{location}: {text}")),
            (None, Some(line)) => Self(format!("{script}:{line}: in this function: {text}")),
            (None, None) => Self(format!("{script}: {text}")),
        }
    }
}

/// Returns the message without the calls that led to it.
fn message(error: &Error) -> String {
    match error {
        Error::CallbackError { cause, .. } => message(cause),
        Error::RuntimeError(text) | Error::SyntaxError { message: text, .. } => text.clone(),
        Error::MemoryError(_) => {
            "the script was stopped because it used too much memory: keep less, or raise script_bytes"
                .to_owned()
        }
        Error::ExternalError(cause) => cause.to_string(),
        other => other.to_string(),
    }
}

/// Finds the innermost line of the script among the calls that led to an error, such as
/// `carts.lua:3`.
fn location(script: &str, error: &Error) -> Option<String> {
    let Error::CallbackError { traceback, cause } = error else { return None };
    let here = || {
        traceback.lines().find_map(|line| {
            let number = line.trim_start().strip_prefix(script)?.strip_prefix(':')?;
            let digits = number.find(|c: char| !c.is_ascii_digit())?;
            (digits > 0).then(|| format!("{script}:{}", &number[..digits]))
        })
    };
    location(script, cause).or_else(here)
}
