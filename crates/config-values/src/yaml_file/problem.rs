//! Errors in configuration files: the position, the field and a correction. They use the words of
//! the file, not of the parser.

use std::fmt;

use mandoline_core::model::user_error::UserError;
use serde::de::{self, Expected, Unexpected};

use crate::yaml_file::closest;

/// A position in a file. Line and column start at one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FilePosition {
    /// The line.
    pub line: usize,
    /// The character in the line.
    pub column: usize,
}

/// An error in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileProblem {
    what: String,
    why: Option<String>,
    try_this: Option<String>,
    position: Option<FilePosition>,
    // The innermost field around the error. `None` means not set yet. An empty name means that the
    // message needs no field.
    field: Option<String>,
}

impl FileProblem {
    pub(super) fn new(what: impl fmt::Display) -> Self {
        Self { what: what.to_string(), why: None, try_this: None, position: None, field: None }
    }

    pub(super) fn because(mut self, why: impl fmt::Display) -> Self {
        self.why = Some(why.to_string());
        self
    }

    pub(super) fn try_this(mut self, hint: impl fmt::Display) -> Self {
        self.try_this = Some(hint.to_string());
        self
    }

    /// Sets the position, unless a more exact one is set.
    pub(super) fn at(mut self, position: FilePosition) -> Self {
        self.position.get_or_insert(position);
        self
    }

    /// Sets the field, unless an inner one is set.
    pub(super) fn within(mut self, field: &str) -> Self {
        self.field.get_or_insert_with(|| field.to_owned());
        self
    }

    /// Shortens a long value of the file, wherever the error repeats it.
    pub(super) fn shorten_value(mut self, value: &str) -> Self {
        let Some((end, _)) = value.char_indices().nth(VALUE_SHOWN_CHARS) else { return self };
        let short = &value[..end];
        let forms =
            [(format!("{value:?}"), format!("{short:?}..")), (value.into(), format!("{short}.."))];
        let texts = [Some(&mut self.what), self.why.as_mut(), self.try_this.as_mut()];
        for text in texts.into_iter().flatten() {
            for (long, short) in &forms {
                *text = text.replace(long, short);
            }
        }
        self
    }

    /// Returns the error of the file `name`.
    pub(super) fn of(self, name: &str) -> UserError {
        let Self { what, why, try_this, position, field } = self;
        let what = match field.filter(|field| !field.is_empty()) {
            Some(field) => format!("{field}: {what}"),
            None => what,
        };
        let position = position
            .map_or_else(|| name.to_owned(), |at| format!("{name}:{}:{}", at.line, at.column));
        let mut failure = UserError::new(what).at(position);
        if let Some(why) = why {
            failure = failure.because(why);
        }
        if let Some(hint) = try_this {
            failure = failure.try_this(hint);
        }
        failure
    }

    /// Keeps the name of the enclosing field out of the message.
    fn without_field(mut self) -> Self {
        self.field = Some(String::new());
        self
    }
}

impl fmt::Display for FileProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

impl std::error::Error for FileProblem {}

/// How much of a value an error shows. A value may be a whole file, such as a certificate.
const VALUE_SHOWN_CHARS: usize = 100;

/// Fields that users try in the wrong section. Each entry has the unknown field, a known field that
/// identifies the section, and a hint that names the right setting.
const MISPLACED_FIELDS: &[(&str, &str, &str)] = &[
    ("pause", "stall", "to set how long a pause may hold a request, use wait under pauses"),
    (
        "hold",
        "stall",
        "to set how long a request may wait while its slice moves, use hold_wait beside timeouts",
    ),
];

impl de::Error for FileProblem {
    fn custom<T: fmt::Display>(what: T) -> Self {
        let problem = Self::new(what);
        // Rust's message about an address suggests no correction.
        match problem.what.as_str() {
            "invalid socket address syntax" => Self::new("this is no address with a port")
                .try_this("give one such as 127.0.0.1:8080, or 0.0.0.0:8080 for all addresses of this machine"),
            _ => problem,
        }
    }

    fn unknown_field(field: &str, known: &'static [&'static str]) -> Self {
        unknown_field(field, known)
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new(format!("the field {field:?} is missing")).without_field()
    }

    fn unknown_variant(found: &str, known: &'static [&'static str]) -> Self {
        Self::new(format!("{found:?} is none of {}", known.join(", ")))
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::new(format!("found {}: give {}", describe_found(found), describe_expected(expected)))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::new(format!(
            "{} is not allowed: give {}",
            describe_found(found),
            describe_expected(expected)
        ))
    }
}

/// Returns the error for a field that is none of the known ones.
pub(super) fn unknown_field(field: &str, known: &[&str]) -> FileProblem {
    if let Some((_, problem)) = foreign_syntax_in(field) {
        return problem.without_field();
    }
    let problem = FileProblem::new(format!("unknown field {field:?}"))
        .because(format!("known fields: {}", known.join(", ")))
        .without_field()
        .shorten_value(field);
    let misplaced = MISPLACED_FIELDS
        .iter()
        .find(|(name, sibling, _)| *name == field && known.contains(sibling));
    match (misplaced, closest(field, known)) {
        (Some((.., hint)), _) => problem.try_this(hint),
        (None, Some(similar)) => problem.try_this(format!("did you mean {similar:?}?")),
        (None, None) => problem,
    }
}

/// Returns the first code fence, foreign comment or odd space outside of quotes, with its offset.
pub(super) fn foreign_syntax_in(line: &str) -> Option<(usize, FileProblem)> {
    let mut quote = None;
    for (offset, c) in line.char_indices() {
        let (before, rest) = line.split_at(offset);
        let is_first = before.trim_ascii().is_empty();
        // After a field's name, `/*` is more likely a path.
        let may_be_comment = is_first || before.trim_ascii().ends_with([',', '{', '}', ']', '"']);
        let (what, advice) = match c {
            _ if quote.is_some() => {
                quote = quote.filter(|open| *open != c);
                continue;
            }
            '"' | '\'' => {
                quote = Some(c);
                continue;
            }
            '#' => return None,
            '`' if is_first && rest.starts_with("```") => {
                ("this is a code fence of Markdown", "remove the lines that begin with ```")
            }
            '/' if may_be_comment && (rest.starts_with("//") || rest.starts_with("/* ")) => {
                ("neither YAML nor JSON has such comments", "begin the comment with #")
            }
            _ if c.is_whitespace()
                && !c.is_ascii()
                && (is_first || before.ends_with([':', '-'])) =>
            {
                ("this is a no-break space or a similar character", "replace it with a plain space")
            }
            _ => continue,
        };
        return Some((offset, FileProblem::new(what).try_this(advice)));
    }
    None
}

/// Describes a found value in the user's terms.
fn describe_found(found: Unexpected<'_>) -> String {
    match found {
        Unexpected::Unit | Unexpected::Option => "nothing".to_owned(),
        Unexpected::Seq => "a list".to_owned(),
        Unexpected::Map => "a group of fields".to_owned(),
        Unexpected::Str(text) => format!("{text:?}"),
        Unexpected::Bool(value) => value.to_string(),
        Unexpected::Unsigned(number) => number.to_string(),
        Unexpected::Signed(number) => number.to_string(),
        other => other.to_string(),
    }
}

/// Describes an expected value in the user's terms.
fn describe_expected(expected: &dyn Expected) -> String {
    let expected = expected.to_string();
    match expected.as_str() {
        "a string" | "path string" | "socket address" | "IP address" => "a text".to_owned(),
        "a boolean" => "true or false".to_owned(),
        "a sequence" => "a list".to_owned(),
        "a map" => "fields, such as name: value".to_owned(),
        text if text.starts_with("struct ") => "fields, such as name: value".to_owned(),
        text if text.starts_with("a nonzero ") => "a number from 1".to_owned(),
        _ => expected,
    }
}
