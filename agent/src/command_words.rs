//! A server's command in a file: a list of words, or one line with the quotes of a shell.

use std::fmt;

use serde::de::value::SeqAccessDeserializer;
use serde::de::{self, Deserialize, Deserializer, SeqAccess, Visitor};

/// A program and its arguments. No shell reads them.
#[derive(Debug)]
pub(crate) struct CommandWords(pub(crate) Vec<String>);

impl CommandWords {
    fn new(words: Vec<String>) -> Result<Self, String> {
        if words.first().is_none_or(String::is_empty) {
            return Err("there is no program: give one, such as npm start".to_owned());
        }
        Ok(Self(words))
    }

    /// Splits a line. Refuses one that would do something else in a shell.
    fn split(line: &str) -> Result<Self, String> {
        let words = shlex::split(line).ok_or("a quote is never closed")?;
        let assignment = words.first().filter(|program| program.contains('=')).map(|_| '=');
        match assignment.or_else(|| shell_operator(line.trim())) {
            Some(operator) => Err(format!(
                "{operator:?} needs a shell: write sh -c '..', or {{port}} for the port. To pass it on as text, put it in single quotes"
            )),
            None => Self::new(words),
        }
    }
}

/// Returns the first character at which a shell would expand something, or end the command.
fn shell_operator(line: &str) -> Option<char> {
    let mut quote = None;
    let mut chars = line.chars();
    while let Some(next) = chars.next() {
        match (quote, next) {
            (Some(open), _) if next == open => quote = None,
            (Some('\''), _) => {}
            (_, '\\') => _ = chars.next(),
            (_, '$' | '`') | (None, '&' | '|' | ';' | '<' | '>' | '\n') => return Some(next),
            (None, '\'' | '"') => quote = Some(next),
            _ => {}
        }
    }
    None
}

impl<'de> Deserialize<'de> for CommandWords {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(CommandVisitor)
    }
}

struct CommandVisitor;

impl<'de> Visitor<'de> for CommandVisitor {
    type Value = CommandWords;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a command, or a list of its words")
    }

    fn visit_str<E: de::Error>(self, line: &str) -> Result<CommandWords, E> {
        CommandWords::split(line).map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, words: A) -> Result<CommandWords, A::Error> {
        let words = Vec::deserialize(SeqAccessDeserializer::new(words))?;
        CommandWords::new(words).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use mandoline_config_values::yaml_file;

    use super::*;

    fn read(text: &str) -> Result<Vec<String>, String> {
        let command = yaml_file::parse::<CommandWords>(text, "a.yaml");
        command.map(|it| it.0).map_err(|error| error.line())
    }

    #[test]
    fn a_command_has_the_words_that_were_typed() {
        for (text, words) in [
            ("run --port {port}", ["run", "--port", "{port}"]),
            (r#"run "it's, 100%" '$HOME'"#, ["run", "it's, 100%", "$HOME"]),
            (r"sh -c 'a && b $PORT'", ["sh", "-c", "a && b $PORT"]),
            (r"my\ run \$1 ''", ["my run", "$1", ""]),
            ("[run, 007, $A > b]", ["run", "007", "$A > b"]),
        ] {
            assert_eq!(read(text).unwrap(), words);
        }
    }

    #[test]
    fn a_line_that_needs_a_shell_is_refused() {
        for (text, expected) in [
            ("run --port $PORT", "'$' needs a shell"),
            (r#"run "it's $PORT""#, "'$' needs a shell"),
            ("build && run", "'&' needs a shell"),
            ("|\n  build\n  run\n", r"'\n' needs a shell"),
            ("MODE=fast run", "'=' needs a shell"),
            ("run 'a", "never closed"),
            ("[]", "no program"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
