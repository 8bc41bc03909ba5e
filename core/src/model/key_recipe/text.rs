//! The text form of key recipes, for flags and files.

use std::fmt;
use std::str::FromStr;

use crate::model::key_hash::KEY_MAX_BYTES;
use crate::model::key_recipe::{AddressPrefix, JsonPointer, KeyRecipe, PathTemplate, TokenSource};
use crate::model::key_source::{KeySource, KeySourceError};
use crate::model::text::parse_digits;

impl fmt::Display for PathTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, segment) in self.segments.iter().enumerate() {
            match segment {
                _ if n == usize::from(self.key) => f.write_str("/{key}")?,
                Some(name) => write!(f, "/{name}")?,
                None => f.write_str("/{}")?,
            }
        }
        f.write_str(if self.is_open { "/*" } else { "" })
    }
}

impl fmt::Display for JsonPointer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .try_for_each(|name| write!(f, "/{}", name.replace('~', "~0").replace('/', "~1")))
    }
}

impl fmt::Display for KeyRecipe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |f: &mut fmt::Formatter<'_>, word: &str, recipes: &[Self]| {
            write!(f, "{word}(")?;
            for (n, recipe) in recipes.iter().enumerate() {
                f.write_str(if n == 0 { "" } else { ", " })?;
                recipe.fmt(f)?;
            }
            f.write_str(")")
        };
        match self {
            Self::Part(part) => part.fmt(f),
            Self::Pattern(pattern) => write!(f, "path({pattern})"),
            Self::Client(network) if *network == AddressPrefix::WHOLE => f.write_str("client"),
            Self::Client(AddressPrefix { v4, v6: 128 }) => write!(f, "client:{v4}"),
            Self::Client(AddressPrefix { v4, v6 }) => write!(f, "client:{v4}:{v6}"),
            Self::Method => f.write_str("method"),
            Self::Metadata(KeySource::Header(name)) => write!(f, "metadata:{name}"),
            Self::Metadata(part) => part.fmt(f),
            Self::Claim(claim, TokenSource::Bearer) => write!(f, "jwt({claim})"),
            Self::Claim(claim, TokenSource::In(part)) => write!(f, "jwt({claim}, {part})"),
            Self::Field(pointer) => write!(f, "json({pointer})"),
            Self::FieldIn(pointer, part) => write!(f, "json({pointer}, {part})"),
            Self::Conversation => f.write_str("conversation"),
            Self::LlmSession(_) => f.write_str("llm-session"),
            Self::Hash(recipe) => write!(f, "hash({recipe})"),
            Self::Any(recipes) => list(f, "any", recipes),
            Self::Text(text) => write!(f, "'{text}'"),
            Self::Lower(recipe) => write!(f, "lower({recipe})"),
            Self::Cut(recipe, separators) => write!(f, "cut({recipe}, '{separators}')"),
            Self::Prefix(recipe, max_bytes) => match max_bytes % 1024 {
                0 => write!(f, "prefix({recipe}, {}KiB)", max_bytes / 1024),
                _ => write!(f, "prefix({recipe}, {max_bytes}B)"),
            },
            Self::First(recipes) => list(f, "first", recipes),
            Self::Join(recipes) => list(f, "join", recipes),
        }
    }
}

/// Why a text is no key recipe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecipeError {
    /// A key source is unknown, or has an invalid name.
    #[error(transparent)]
    Source(#[from] KeySourceError),
    /// The function is unknown.
    #[error(
        "{0}(...) is no key source: give path(/shops/{{key}}/*), jwt(sub), json(/user/id), lower(..), hash(..), prefix(.., 2KiB), cut(.., '.'), first(.., ..), any(.., ..) or join(.., ..)"
    )]
    Word(String),
    /// A parenthesis or a quote is unbalanced, or text follows the last one.
    #[error("{0:?} has an unbalanced parenthesis or quote")]
    Unbalanced(String),
    /// A function got too few or too many arguments.
    #[error("{word} takes {takes}")]
    Arguments {
        /// The function.
        word: &'static str,
        /// Its arguments.
        takes: &'static str,
    },
    /// The path pattern is invalid.
    #[error(
        "{0:?} is no pattern: begin with /, write {{key}} once for the key, {{}} for any other segment, and /* at the end to match longer paths"
    )]
    Pattern(String),
    /// The prefix length is invalid.
    #[error(
        "{0:?} is no length of a network prefix: give client:24 or client:24:56 (up to 32 bits for IPv4, up to 128 for IPv6)"
    )]
    Network(String),
    /// The field path is invalid.
    #[error("{0:?} names no field: give its path, such as /user/id")]
    Pointer(String),
    /// The length of a key prefix is invalid.
    #[error("{0:?} is no length of a key: give 1B to 8KiB, such as 512B or 2KiB")]
    Length(String),
    /// The recipe is nested too deeply.
    #[error("the key source is nested too deeply: use at most {DEPTH_MAX} levels")]
    Depth,
}

/// The deepest nesting. Deeper recipes are unreadable.
const DEPTH_MAX: usize = 8;

/// The recipe behind `llm-session`. A change moves sessions, and lets routers of two versions
/// disagree.
///
/// `x-session-token` is no id of the client's: it returns a key that a picker has made, so it is
/// not hashed again.
///
/// `user` is left out because many sessions share it, and `x-correlation-id` and
/// `previous_response_id` because they change with each request. If a field of the body is empty,
/// `null`, of another type or there twice, the next source is used.
pub const LLM_SESSION: &str = "any(
  hash(any(
    header:x-parent-session-id, json(/session_id, header:x-codex-turn-metadata),
    header:x-session-id, header:x-claude-code-session-id, header:session-id, header:session_id,
    header:x-session-affinity, header:x-dynamo-session-id, header:x-smg-routing-key)),
  header:x-session-token,
  hash(any(
    json(/prompt_cache_key), json(/conversation/id), json(/conversation), json(/metadata/user_id), json(/session_id),
    conversation, method)))";

impl FromStr for KeyRecipe {
    type Err = RecipeError;

    fn from_str(text: &str) -> Result<Self, RecipeError> {
        read(text.trim(), DEPTH_MAX)
    }
}

fn read(text: &str, depth: usize) -> Result<KeyRecipe, RecipeError> {
    if depth == 0 {
        return Err(RecipeError::Depth);
    }
    let unbalanced = || RecipeError::Unbalanced(text.to_owned());
    if let Some(rest) = text.strip_prefix('\'') {
        let plain = rest.strip_suffix('\'').filter(|plain| !plain.contains('\''));
        return plain.map(|plain| KeyRecipe::Text(plain.into())).ok_or_else(unbalanced);
    }
    let Some((word, rest)) = text.split_once('(') else { return source(text) };
    let inside = rest.strip_suffix(')').ok_or_else(unbalanced)?;
    let given = split(inside).ok_or_else(unbalanced)?;
    let all = || given.iter().map(|one| read(one, depth - 1)).collect::<Result<Box<[_]>, _>>();
    let arguments = |word, takes| Err(RecipeError::Arguments { word, takes });
    match (word, &given[..]) {
        ("path", [one]) => pattern(one).map(KeyRecipe::Pattern),
        ("path", _) => arguments("path(..)", "one pattern"),
        ("jwt", [claim]) => Ok(KeyRecipe::Claim(pointer(claim)?, TokenSource::Bearer)),
        ("jwt", [claim, part]) => {
            Ok(KeyRecipe::Claim(pointer(claim)?, TokenSource::In(part.parse()?)))
        }
        ("jwt", _) => arguments(
            "jwt(..)",
            "a claim, and the place of the token unless it is the bearer token",
        ),
        ("json", [one]) => pointer(one).map(KeyRecipe::Field),
        ("json", [field, part]) => Ok(KeyRecipe::FieldIn(pointer(field)?, part.parse()?)),
        ("json", _) => arguments("json(..)", "one field, and its place unless that is the body"),
        ("hash", [one]) => Ok(KeyRecipe::Hash(Box::new(read(one, depth - 1)?))),
        ("hash", _) => arguments("hash(..)", "one source"),
        ("any", [_, _, ..]) => all().map(KeyRecipe::Any),
        ("any", _) => arguments("any(..)", "two sources or more"),
        ("lower", [one]) => Ok(KeyRecipe::Lower(Box::new(read(one, depth - 1)?))),
        ("lower", _) => arguments("lower(..)", "one source"),
        ("prefix", [one, max_bytes]) => {
            let max_bytes =
                length(max_bytes).ok_or_else(|| RecipeError::Length((*max_bytes).to_owned()))?;
            Ok(KeyRecipe::Prefix(Box::new(read(one, depth - 1)?), max_bytes))
        }
        ("prefix", _) => arguments("prefix(..)", "one source and a length, such as 2KiB"),
        ("cut", [one, quoted]) if let Some(separators) = cut_characters(quoted) => {
            Ok(KeyRecipe::Cut(Box::new(read(one, depth - 1)?), separators.into()))
        }
        ("cut", _) => arguments(
            "cut(..)",
            "one source and ASCII characters in single quotes, such as cut(path:1, './;')",
        ),
        ("first", [_, _, ..]) => all().map(KeyRecipe::First),
        ("first", _) => arguments("first(..)", "two sources or more"),
        ("join", [_, _, ..]) => all().map(KeyRecipe::Join),
        ("join", _) => arguments("join(..)", "two sources or more"),
        (word, _) => Err(RecipeError::Word(word.to_owned())),
    }
}

fn source(text: &str) -> Result<KeyRecipe, RecipeError> {
    if text.contains([')', '\'']) && !text.starts_with("query:") {
        return Err(RecipeError::Unbalanced(text.to_owned()));
    }
    match text.split_once(':') {
        None if text == "client" => Ok(KeyRecipe::Client(AddressPrefix::WHOLE)),
        None if text == "method" => Ok(KeyRecipe::Method),
        None if text == "conversation" => Ok(KeyRecipe::Conversation),
        None if text == "llm-session" => Ok(KeyRecipe::LlmSession(Box::new(LLM_SESSION.parse()?))),
        Some(("client", bits)) => network(bits).map(KeyRecipe::Client),
        Some(("metadata", name)) => {
            Ok(KeyRecipe::Metadata(format!("header:{name}").parse::<KeySource>()?))
        }
        _ => Ok(KeyRecipe::Part(text.parse()?)),
    }
}

/// Splits at commas outside of parentheses and quotes.
fn split(text: &str) -> Option<Vec<&str>> {
    let (commas, is_balanced) = separators(text, b',');
    let starts = std::iter::once(0).chain(commas.iter().map(|at| at + 1));
    let ends = commas.iter().copied().chain([text.len()]);
    is_balanced.then(|| starts.zip(ends).map(|(from, to)| text[from..to].trim()).collect())
}

/// Splits a group from its member at the first slash outside of parentheses and quotes.
pub fn group_and_member(text: &str) -> Option<(&str, &str)> {
    let at = *separators(text, b'/').0.first()?;
    Some((text[..at].trim(), text[at + 1..].trim()))
}

/// Returns the offsets of a separator outside of parentheses and quotes, and whether those are
/// balanced.
fn separators(text: &str, separator: u8) -> (Vec<usize>, bool) {
    let mut found = Vec::new();
    let mut depth = 0_usize;
    let mut is_quoted = false;
    let mut is_balanced = true;
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'\'' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            b'(' => depth += 1,
            b')' => {
                is_balanced &= depth > 0;
                depth = depth.saturating_sub(1);
            }
            _ if byte == separator && depth == 0 => found.push(at),
            _ => {}
        }
    }
    (found, is_balanced && depth == 0 && !is_quoted)
}

/// Parses the characters at which a key is cut. Keys are bytes, so a character of several bytes
/// would also cut others in half.
fn cut_characters(text: &str) -> Option<&str> {
    let plain = text.strip_prefix('\'')?.strip_suffix('\'')?;
    (!plain.is_empty() && plain.is_ascii() && !plain.contains('\'')).then_some(plain)
}

/// Parses the maximum length of a key: `512B`, `2KiB`.
fn length(text: &str) -> Option<usize> {
    let (digits, unit) = match text.strip_suffix("KiB") {
        Some(digits) => (digits, 1024),
        None => (text.strip_suffix('B')?, 1),
    };
    let bytes = parse_digits::<usize>(digits.trim_end())?.checked_mul(unit)?;
    (1..=KEY_MAX_BYTES).contains(&bytes).then_some(bytes)
}

fn network(bits: &str) -> Result<AddressPrefix, RecipeError> {
    let bad = || RecipeError::Network(bits.to_owned());
    let length = |text: &str, max_bits: u8| {
        parse_digits(text).filter(|length| (1..=max_bits).contains(length)).ok_or_else(bad)
    };
    match bits.split_once(':') {
        None => Ok(AddressPrefix { v4: length(bits, 32)?, v6: 128 }),
        Some((v4, v6)) => Ok(AddressPrefix { v4: length(v4, 32)?, v6: length(v6, 128)? }),
    }
}

fn pattern(text: &str) -> Result<PathTemplate, RecipeError> {
    let bad = || RecipeError::Pattern(text.to_owned());
    let (path, is_open) = text.strip_suffix("/*").map_or((text, false), |path| (path, true));
    let names: Vec<&str> = path.strip_prefix('/').ok_or_else(bad)?.split('/').collect();
    let key_indexes: Vec<usize> = (0..names.len()).filter(|n| names[*n] == "{key}").collect();
    let [key] = key_indexes[..] else { return Err(bad()) };
    let key = u8::try_from(key).map_err(|_| bad())?;
    let segments = names.into_iter().map(|name| match name {
        "{key}" | "{}" => Ok(None),
        name => {
            // The name may be plain or percent-encoded.
            let plain = KeySource::decoded(name).map_err(|_| bad())?;
            let plain = str::from_utf8(&plain).map_err(|_| bad())?;
            let is_name = !plain.is_empty() && !plain.contains(['{', '}', '*', '?', '#', '%', '/']);
            if is_name { Ok(Some(plain.into())) } else { Err(bad()) }
        }
    });
    Ok(PathTemplate { segments: segments.collect::<Result<_, _>>()?, key, is_open })
}

/// Parses a field path: `/user/id` as in RFC 6901, or `sub` for a top-level field.
fn pointer(text: &str) -> Result<JsonPointer, RecipeError> {
    let names = text.strip_prefix('/').unwrap_or(text).split('/');
    let names = names.map(|name| name.replace("~1", "/").replace("~0", "~").into());
    let names: Box<[Box<str>]> = names.collect();
    let is_valid = names.iter().all(|name| !name.is_empty()) && names.len() <= POINTER_MAX;
    if is_valid { Ok(JsonPointer(names)) } else { Err(RecipeError::Pointer(text.to_owned())) }
}

/// The deepest field.
const POINTER_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_forms_come_back_and_bad_ones_are_refused_with_a_hint() {
        for good in [
            "path:1",
            "path(/shops/{key}/{}/*)",
            "client",
            "client:24",
            "client:24:56",
            "method",
            "metadata:user-bin",
            "jwt(/sub)",
            "jwt(/a/b~1c, cookie:token)",
            "json(/user/id)",
            "'a, (b'",
            "lower(host)",
            "prefix(json(/prompt), 2KiB)",
            "prefix(header:a, 100B)",
            "cut(path:1, './,;)')",
            "first(header:a, join(path:1, 'x'))",
        ] {
            assert_eq!(good.parse::<KeyRecipe>().unwrap().to_string(), good);
        }
        for (bad, start) in [
            ("", "\"\" is no key source"),
            ("hots", "\"hots\" is no key source"),
            ("pth(/a)", "pth(...) is no key source"),
            ("path(/a)", "\"/a\" is no pattern"),
            ("path(/{key}/{key})", "\"/{key}/{key}\" is no pattern"),
            ("path(a/{key})", "\"a/{key}\" is no pattern"),
            ("client:33", "\"33\" is no length"),
            ("client:24:0", "\"24:0\" is no length"),
            ("json()", "\"\" names no field"),
            ("json(/a//b)", "\"/a//b\" names no field"),
            ("first(host)", "first(..) takes two"),
            ("join()", "join(..) takes two"),
            ("prefix(host)", "prefix(..) takes one source and a length"),
            ("cut(path:1)", "cut(..) takes one source and ASCII characters"),
            ("cut(path:1, .)", "cut(..) takes one source and ASCII characters"),
            ("cut(path:1, '')", "cut(..) takes one source and ASCII characters"),
            ("cut(path:1, '\u{e9}')", "cut(..) takes one source and ASCII characters"),
            ("prefix(host, 2048)", "\"2048\" is no length"),
            ("prefix(host, 0B)", "\"0B\" is no length"),
            ("prefix(host, 9KiB)", "\"9KiB\" is no length"),
            ("lower(host", "\"lower(host\" has an unbalanced"),
            ("lower(host))", "\"lower(host))\" has an unbalanced"),
            ("'a", "\"'a\" has an unbalanced parenthesis or quote"),
            ("header:a b", "\"a b\" is no header name"),
            (
                "lower(lower(lower(lower(lower(lower(lower(lower(host))))))))",
                "the key source is nested too deeply",
            ),
        ] {
            let error = bad.parse::<KeyRecipe>().unwrap_err().to_string();
            assert!(error.starts_with(start), "{bad}: {error}");
        }
        let written = ["path(/caf\u{e9} menu/{key})", "path(/caf%C3%A9%20menu/{key})"];
        let [read, encoded] = written.map(|text| text.parse::<KeyRecipe>().unwrap());
        assert_eq!(read, encoded);
        assert_eq!(group_and_member("host/path:1"), Some(("host", "path:1")));
        assert_eq!(group_and_member("path(/a/{key})"), None);
        assert_eq!(group_and_member("'/'/path(/a/{key})"), Some(("'/'", "path(/a/{key})")));
    }
}
