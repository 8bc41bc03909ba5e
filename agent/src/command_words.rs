//! A server's command in a file: a list of words, or one line with the quotes of a shell.

use std::fmt;

use serde::de::value::SeqAccessDeserializer;
use serde::de::{self, Deserialize, Deserializer, SeqAccess, Visitor};

/// A program and its arguments. No shell reads them.
#[derive(Debug)]
pub(crate) struct CommandWords {
    pub(crate) words: Vec<String>,
    /// What the command probably does not mean. It is no error, because a stored folder of `setup`
    /// may have such a command.
    pub(crate) warning: Option<&'static str>,
}

/// A character of a line, as a shell reads it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Char {
    Bare(char),
    DoubleQuoted(char),
    /// It follows a backslash outside of quotes.
    Escaped(char),
    /// A quote, or a character that stands for itself in quotes.
    Literal,
}

impl CommandWords {
    fn new(mut words: Vec<String>, warning: Option<&'static str>) -> Result<Self, String> {
        // A Procfile has `exec` so that signals reach the server. Without a shell they do anyway.
        if words.first().is_some_and(|word| word == "exec") {
            words.remove(0);
        }
        if words.first().is_none_or(String::is_empty) {
            return Err("there is no program: give one, such as npm start".to_owned());
        }
        Ok(Self { words, warning })
    }

    /// Splits a line. Refuses one that would do something else in a shell.
    fn split(line: &str) -> Result<Self, String> {
        let line = join_continued_lines(line);
        let words = shlex::split(&line).ok_or("a quote is never closed")?;
        let chars: Vec<Char> = read_chars(line.trim()).map(|(_, it)| it).collect();
        let assignment = words.first().filter(|program| program.contains('=')).map(|_| '=');
        match assignment.or_else(|| chars.iter().find_map(|it| it.shell_operator())) {
            Some(operator) => Err(format!(
                "{operator:?} needs a shell: write sh -c '..', or {{port}} for the port. To pass it on as text, put it in single quotes"
            )),
            None => Self::new(words, surprise(&chars)),
        }
    }
}

impl Char {
    /// Returns the character if a shell would expand something there, or end the command.
    const fn shell_operator(self) -> Option<char> {
        match self {
            Self::Bare(it @ ('$' | '`' | '&' | '|' | ';' | '<' | '>' | '\n'))
            | Self::DoubleQuoted(it @ ('$' | '`')) => Some(it),
            _ => None,
        }
    }
}

/// Returns the characters of a line with their offsets. An escaped one has that of its backslash.
fn read_chars(line: &str) -> impl Iterator<Item = (usize, Char)> {
    let mut quote = None;
    let mut chars = line.char_indices();
    std::iter::from_fn(move || {
        let (offset, next) = chars.next()?;
        let read = match (quote, next) {
            (Some(open), _) if next == open => {
                quote = None;
                Char::Literal
            }
            (Some('\''), _) => Char::Literal,
            (Some(_), '\\') => chars.next().map(|_| Char::Literal)?,
            (Some(_), _) => Char::DoubleQuoted(next),
            (None, '\\') => Char::Escaped(chars.next()?.1),
            (None, '\'' | '"') => {
                quote = Some(next);
                Char::Literal
            }
            (None, _) => Char::Bare(next),
        };
        Some((offset, read))
    })
}

/// Removes the backslashes that have ended lines. YAML folds a line break into a space, so such a
/// backslash would escape that space, and `--store` would arrive as ` --store`. Nobody begins a
/// word with a space on purpose, and quotes still allow it.
fn join_continued_lines(line: &str) -> String {
    let mut joined = line.to_owned();
    let mut begins_word = false;
    for (offset, next) in read_chars(line) {
        let is_line_end = begins_word && matches!(next, Char::Escaped(' ' | '\n'));
        if is_line_end {
            joined.replace_range(offset..offset + 2, "  ");
        }
        begins_word = is_line_end || next == Char::Bare(' ');
    }
    joined
}

/// Describes the first thing in a line that a shell would read in another way, or that only looks
/// like a space.
fn surprise(chars: &[Char]) -> Option<&'static str> {
    let before = std::iter::once(&Char::Bare(' ')).chain(chars);
    before.zip(chars).find_map(|pair| match pair {
        (_, Char::Bare('*')) => Some(
            "no shell expands *, so the server gets it as text. Write the file's name, or sh -c 'exec ..'. If you mean the text, put it in quotes",
        ),
        (Char::Bare(' '), Char::Bare('~')) => Some(
            "no shell expands ~, so the server gets it as text. Write the whole path. If you mean the text, put it in quotes",
        ),
        (Char::Escaped(' '), Char::Bare('-')) => Some(
            "a backslash joins an option to the word before it. To continue a line, put a space before the backslash",
        ),
        (_, Char::Bare(space)) if space.is_whitespace() && !space.is_ascii() => Some(
            "it has a no-break space or a similar one, which separates no words. Type an ordinary space there. If you mean it, put it in quotes",
        ),
        _ => None,
    })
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
        CommandWords::new(words, None).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use mandoline_config_values::yaml_file;

    use super::*;

    fn read(text: &str) -> Result<Vec<String>, String> {
        let command = yaml_file::parse::<CommandWords>(text, "a.yaml");
        command.map(|it| it.words).map_err(|error| error.line())
    }

    #[test]
    fn a_command_has_the_words_that_were_typed() {
        for (text, words) in [
            ("run --port {port}", ["run", "--port", "{port}"]),
            (r#"run "it's, 100%" '$HOME'"#, ["run", "it's, 100%", "$HOME"]),
            (r"sh -c 'a && b $PORT'", ["sh", "-c", "a && b $PORT"]),
            (r"my\ run \$1 ''", ["my run", "$1", ""]),
            ("[run, 007, $A > b]", ["run", "007", "$A > b"]),
            ("exec run a b", ["run", "a", "b"]),
            ("run \\\n  -a \\\n  b", ["run", "-a", "b"]),
            (">\n  run \\\n  -a \\\n    b\n", ["run", "-a", "b"]),
            ("|\n  run \\\n  -a \\\n    b\n", ["run", "-a", "b"]),
            (r"run ' \ a' \~", ["run", r" \ a", "~"]),
            ("run ~/a *.js", ["run", "~/a", "*.js"]),
        ] {
            assert_eq!(read(text).unwrap(), words, "{text}");
        }
    }

    #[test]
    fn a_line_that_a_shell_would_read_in_another_way_has_a_warning() {
        for (line, expected) in [
            ("java -jar app-*.jar", Some("expands *")),
            ("~/run", Some("expands ~")),
            ("node\u{a0}app.js", Some("no-break space")),
            (r"run\ --store disk", Some("before the backslash")),
            ("run '*' \"~\" a~ \\* 'a\u{a0}b'", None),
        ] {
            let warning = CommandWords::split(line).unwrap().warning;
            assert_eq!(warning.is_some(), expected.is_some(), "{line}");
            assert!(warning.unwrap_or("").contains(expected.unwrap_or("")), "{line}");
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
