//! Reads values from text, and prints text safely. Flags and files use the same text forms, through
//! `FromStr`. Output from other sources is escaped, so it cannot control the terminal.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;

use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserialize, Deserializer, MapAccess, Visitor};

/// A value that files and flags write as text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Text<T>(pub T);

impl<T: FromStr> FromStr for Text<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, T::Err> {
        text.parse().map(Self)
    }
}

impl<T: fmt::Display> fmt::Display for Text<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<'de, T: FromStr<Err: fmt::Display>> Deserialize<'de> for Text<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from_text(from).map(Self)
    }
}

/// Reads a value that is written as text, for `#[serde(deserialize_with)]`.
pub fn from_text<'de, D: Deserializer<'de>, T: FromStr<Err: fmt::Display>>(
    from: D,
) -> Result<T, D::Error> {
    parse_text(from, "a text")
}

/// Reads a value that is written as text. The error for a list or fields says what is `expected`.
pub(crate) fn parse_text<'de, D: Deserializer<'de>, T: FromStr<Err: fmt::Display>>(
    from: D,
    expected: &'static str,
) -> Result<T, D::Error> {
    struct TextVisitor<T>(&'static str, PhantomData<T>);

    impl<T: FromStr<Err: fmt::Display>> Visitor<'_> for TextVisitor<T> {
        type Value = T;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0)
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
            text.parse().map_err(E::custom)
        }
    }

    from.deserialize_str(TextVisitor(expected, PhantomData))
}

/// Lets types that are written as text read themselves from files. Each needs a
/// [`TextForm`](crate::text_form::TextForm), for the schema that a test generates.
#[macro_export]
macro_rules! read_from_text {
    ($($type:ident),+ $(,)?) => {
        $crate::read_from_text!(schema if test; $($type),+);
    };
    // For a type whose schema the test of another crate needs.
    (schema if $condition:meta; $($type:ident),+) => {
        $(
            #[cfg($condition)]
            $crate::same_schema!($type = $crate::text::Text<Self>);

            impl<'de> serde::Deserialize<'de> for $type {
                fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                    $crate::text::from_text(from)
                }
            }
        )+
    };
}

/// A value that files write as one text or as several fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TextOr<T, F> {
    /// One text.
    Text(T),
    /// Several fields.
    Fields(F),
}

impl<'de, T: FromStr<Err: fmt::Display>, F: Deserialize<'de>> Deserialize<'de> for TextOr<T, F> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct TextVisitor<T, F>(PhantomData<(T, F)>);

        impl<'de, T: FromStr<Err: fmt::Display>, F: Deserialize<'de>> Visitor<'de> for TextVisitor<T, F> {
            type Value = TextOr<T, F>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("one value, or fields")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<TextOr<T, F>, E> {
                text.parse().map(TextOr::Text).map_err(E::custom)
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<TextOr<T, F>, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<TextOr<T, F>, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_f64<E: de::Error>(self, number: f64) -> Result<TextOr<T, F>, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<TextOr<T, F>, A::Error> {
                F::deserialize(MapAccessDeserializer::new(map)).map(TextOr::Fields)
            }
        }

        from.deserialize_any(TextVisitor(PhantomData))
    }
}

/// Unwraps the values.
pub fn unwrap_texts<T>(texts: Vec<Text<T>>) -> Vec<T> {
    texts.into_iter().map(|Text(value)| value).collect()
}

/// Escapes control characters, except line feeds and tabs, and marks for the direction of writing.
/// So the text cannot control the terminal.
pub fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, is_terminal_control, |c| c.escape_unicode().to_string())
}

/// Returns a key or another text of users on one line, with control characters escaped.
pub fn one_line(text: &str) -> String {
    let render = |c: char| match c {
        '"' | '\'' => c.to_string(),
        _ => c.escape_debug().to_string(),
    };
    text.chars().map(render).collect()
}

/// A reason that an operator gives for a change. It is one line: control characters become spaces.
#[derive(Clone, Debug, Default)]
pub struct ChangeReason(pub String);

impl From<&str> for ChangeReason {
    fn from(text: &str) -> Self {
        Self(text.replace(char::is_control, " "))
    }
}

/// Escapes only the marks for the direction of writing, so that colour codes still work.
pub fn without_marks(text: &str) -> Cow<'_, str> {
    escaped(text, is_direction_mark, |c| c.escape_unicode().to_string())
}

/// Escapes the same characters as [`printable`] in JSON, without changing its value.
pub fn printable_json(text: &str) -> Cow<'_, str> {
    escaped(text, is_terminal_control, |c| format!("\\u{:04x}", u32::from(c)))
}

fn escaped(text: &str, needs_escape: fn(char) -> bool, escape: fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let render = |c: char| if needs_escape(c) { escape(c) } else { c.to_string() };
    Cow::Owned(text.chars().map(render).collect())
}

fn is_terminal_control(c: char) -> bool {
    is_direction_mark(c) || (c.is_control() && !matches!(c, '\n' | '\t'))
}

fn is_direction_mark(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// Takes options that are not set by flags or the environment from a file.
#[macro_export]
macro_rules! overlay {
    ($flags:expr, $file:expr; $($field:ident),+ $(,)?) => {
        $( $flags.$field = $flags.$field.take().or($file.$field); )+
    };
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::yaml_file;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Sample {
        listen: Option<Text<std::net::SocketAddr>>,
        count: Option<u8>,
    }

    #[test]
    fn a_file_reads_what_a_flag_reads() {
        let sample: Sample = yaml_file::parse("listen: 127.0.0.1:80\n", "a.yaml").unwrap();
        assert_eq!(sample.listen, Some("127.0.0.1:80".parse().unwrap()));
        let failure =
            yaml_file::parse::<Sample>("listen: here\n", "a.yaml").unwrap_err().to_string();
        assert!(failure.starts_with("error: a.yaml:1:9: listen: this is no address"), "{failure}");
    }

    #[test]
    fn a_terminal_is_shown_nothing_that_it_obeys() {
        for (text, render) in [
            ("plain: café, 東京\n\tx", "plain: café, 東京\n\tx"),
            ("a\u{202e}b", "a\\u{202e}b"),
            ("\u{1b}[2J\rx\u{9b}", "\\u{1b}[2J\\u{d}x\\u{9b}"),
        ] {
            assert_eq!(printable(text), render);
        }
        let json = serde_json::json!("a\u{202e}\u{9b}\nb");
        let render = json.to_string();
        let render = printable_json(&render);
        assert_eq!(render, r#""a\u202e\u009b\nb""#);
        assert_eq!(serde_json::from_str::<serde_json::Value>(&render).unwrap(), json);
    }

    #[test]
    fn a_flag_wins_over_the_file() {
        let mut flags = Sample { listen: Some("127.0.0.1:1".parse().unwrap()), count: None };
        let file = Sample { listen: Some("127.0.0.1:2".parse().unwrap()), count: Some(7) };
        overlay!(flags, file; listen, count);
        assert_eq!(flags.listen.unwrap().to_string(), "127.0.0.1:1");
        assert_eq!(flags.count, Some(7));
    }
}
