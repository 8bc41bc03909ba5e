//! Who asked for a change, and when. Only people read this: no decision depends on it.

use std::sync::Arc;

use crate::model::wall_time::WallTime;

/// The longest name of an operator, in bytes.
pub const OPERATOR_MAX_BYTES: usize = 128;

/// The person or program that asked for a change, by the name that it gives itself, such as
/// `ann@laptop`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator(Arc<str>);

text_type!(Operator);

impl Operator {
    /// Takes a name as it was given. Control characters become spaces, and the rest of a long name
    /// is cut off.
    pub fn new(name: &str) -> Self {
        let name = name.trim();
        let shown = &name[..name.floor_char_boundary(OPERATOR_MAX_BYTES)];
        let shown = shown.replace(char::is_control, " ");
        Self(if shown.is_empty() { "unknown".into() } else { shown.into() })
    }
}

/// The origin of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryOrigin {
    /// When the leader proposed the entry.
    pub at: WallTime,
    /// The operator who asked for it. `None`: the leader decided it, or a task sent it.
    pub by: Option<Operator>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_becomes_a_name_on_one_line() {
        for (given, name) in [
            (" ann@laptop ", "ann@laptop".to_owned()),
            ("a\nb\u{1b}[2J", "a b [2J".to_owned()),
            ("  ", "unknown".to_owned()),
            (&"é".repeat(100), "é".repeat(64)),
        ] {
            assert_eq!(Operator::new(given).as_str(), name, "{given:?}");
        }
    }
}
