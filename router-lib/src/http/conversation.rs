//! Hashes the beginning of a conversation with a language model: the system prompt and the first
//! user message.
//!
//! Each turn sends both again, but not always in the same form. Clients turn a text into a list of
//! parts, and move their `cache_control` marks. So only the texts count, and not the structure
//! around them. Images count too.

use std::borrow::Cow;
use std::fmt;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_source::KeyError;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// Returns the hash of the beginning of the prompt in a request's body.
pub(crate) fn beginning(json: &[u8]) -> Result<SliceKey, KeyError> {
    parse(json).or_else(|_| parse(&without_surrogates(json))).unwrap_or_else(|_| {
        match serde_json::from_slice::<IgnoredAny>(json) {
            // The JSON has another shape. Its server decides about it.
            Ok(_) => Err(KeyError::NoKey),
            Err(_) => Err(KeyError::Unreadable),
        }
    })
}

fn parse(json: &[u8]) -> serde_json::Result<Result<SliceKey, KeyError>> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    let found = reader.deserialize_map(RequestVisitor)?;
    reader.end().map(|()| found)
}

/// Turns each `\ud..` into `\u0..`. Valid JSON can have half of an emoji, which is no Unicode, but
/// the same in all turns.
fn without_surrogates(json: &[u8]) -> Vec<u8> {
    let mut copy = json.to_vec();
    for (start, escape) in json.windows(3).enumerate() {
        if escape.eq_ignore_ascii_case(br"\ud") {
            copy[start + 2] = b'0';
        }
    }
    copy
}

/// Reads the object of a request.
struct RequestVisitor;

impl<'de> Visitor<'de> for RequestVisitor {
    type Value = Result<SliceKey, KeyError>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut digests = [None; PROMPT_FIELDS.len()];
        let mut has_duplicate = false;
        while let Some(name) = fields.next_key::<Cow<'de, str>>()? {
            let Some(index) = PROMPT_FIELDS.iter().position(|(known, _)| *known == name) else {
                fields.next_value::<IgnoredAny>()?;
                continue;
            };
            let (_, max_bytes) = PROMPT_FIELDS[index];
            let mut digest = Digest { hash: None, bytes_left: max_bytes, is_user: false };
            fields.next_value_seed(&mut digest)?;
            has_duplicate |= digests[index].replace(digest.hash).is_some();
        }
        if has_duplicate {
            return Ok(Err(KeyError::Twice));
        }
        let hash = |digests: &[Option<Option<SliceKey>>]| {
            digests.iter().flatten().flatten().copied().reduce(chain)
        };
        let (usual, others) = digests.split_at(USUAL_FIELDS);
        Ok(hash(usual).or_else(|| hash(others)).ok_or(KeyError::NoKey))
    }
}

/// The hash of the texts and numbers in a value, up to the end of the first user message.
struct Digest {
    hash: Option<SliceKey>,
    bytes_left: usize,
    /// Whether a message had the role `user`.
    is_user: bool,
}

impl Digest {
    fn add(&mut self, bytes: &[u8]) {
        let counted = &bytes[..bytes.len().min(self.bytes_left)];
        if !counted.is_empty() {
            self.bytes_left -= counted.len();
            let new = SliceKey::of(counted);
            self.hash = Some(self.hash.map_or(new, |before| chain(before, new)));
        }
    }
}

impl<'de> DeserializeSeed<'de> for &mut Digest {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Digest {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a prompt")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        // The role can stand before the parts of its own message.
        let was_user = std::mem::take(&mut self.is_user);
        while !self.is_user && self.bytes_left > 0 {
            if elements.next_element_seed(&mut *self)?.is_none() {
                self.is_user = was_user;
                return Ok(());
            }
        }
        self.is_user = was_user;
        while elements.next_element::<IgnoredAny>()?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<Cow<'de, str>>()? {
            match &*name {
                "role" => self.is_user |= fields.next_value::<Cow<'de, str>>()? == "user",
                "type" | "cache_control" => _ = fields.next_value::<IgnoredAny>()?,
                _ => fields.next_value_seed(&mut *self)?,
            }
        }
        Ok(())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let text = if text.starts_with(BILLING_LINE) {
            text.split_once('\n').map_or("", |(_, rest)| rest)
        } else {
            text
        };
        self.add(text.as_bytes());
        Ok(())
    }

    /// A token has four bytes, as it has in a text on average.
    fn visit_u64<E: Error>(self, token: u64) -> Result<(), E> {
        self.add(&token.to_le_bytes()[..4]);
        Ok(())
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }
}

fn chain(before: SliceKey, next: SliceKey) -> SliceKey {
    SliceKey::of([before.0.to_le_bytes(), next.0.to_le_bytes()].as_flattened())
}

/// The fields with a prompt in the APIs of OpenAI and Anthropic, and how many bytes of each count.
/// A raw `prompt` has no messages and grows with each turn. About 1,000 tokens of it count: a
/// shorter prompt is cheap to compute again.
const PROMPT_FIELDS: [(&str, usize); 8] = [
    ("system", usize::MAX),
    ("instructions", usize::MAX),
    ("messages", usize::MAX),
    ("input", usize::MAX),
    ("prompt", 4 << 10),
    // SGLang's own API, and rerankers.
    ("text", 4 << 10),
    ("input_ids", 4 << 10),
    ("query", 4 << 10),
];
/// Some clients begin the system prompt with this line, and change it with each turn.
const BILLING_LINE: &str = "x-anthropic-billing-header:";
/// The number of usual fields at the start of `PROMPT_FIELDS`. The rest count only if these give no
/// hash, since `text` is a setting in the Responses API.
const USUAL_FIELDS: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_turns_of_one_conversation_are_alike_and_conversations_differ() {
        let raw = |tail: &str| format!(r#"{{"prompt": "{}{tail}"}}"#, "x".repeat(4096));
        let tokens = |last: u32| format!(r#"{{"prompt": [{}{last}]}}"#, "7,".repeat(1024));
        let image = |data: &str| {
            let part = format!(r#"{{"type": "image_url", "image_url": {{"url": "{data}"}}}}"#);
            format!(
                r#"{{"messages": [{{"role": "user", "content": [{{"text": "look"}}, {part}]}}]}}"#
            )
        };
        let conversations: [&[&str]; 13] = [
            &[
                r#"{"messages": [{"role": "system", "content": "s"}, {"role": "user", "content": "hi"}]}"#,
                r#"{"messages": [{"role": "system", "content": "s"}, {"content": "hi", "role": "user"},
                    {"role": "assistant", "content": "yes"}, {"role": "user", "content": "more"}], "n": 2}"#,
            ],
            &[
                r#"{"messages": [{"role": "system", "content": "s"}, {"role": "user", "content": "ho"}]}"#,
            ],
            &[
                r#"{"system": "t", "messages": [{"role": "user",
                    "content": [{"type": "text", "text": "hi", "cache_control": {"ttl": "1h"}}]}]}"#,
                r#"{"messages": [{"role": "user", "content": "h\u0069"}, {"role": "user", "content": "x"}],
                    "system": [{"type": "text", "text": "t"}]}"#,
            ],
            &[
                r#"{"instructions": "u", "input": "hi"}"#,
                r#"{"instructions": "u", "input": [{"role": "user", "content": "hi"}, {"output": "x"}]}"#,
            ],
            &[&raw("first"), &raw("first, and more")],
            &[&tokens(1), &tokens(2)],
            &[r#"{"prompt": [7, 8]}"#, r#"{"input_ids": [7, 8]}"#],
            &[r#"{"text": "hey"}"#, r#"{"input": "hey", "text": {"verbosity": "low"}}"#],
            &[
                r#"{"system": [{"text": "x-anthropic-billing-header: cch=1;"}, {"text": "v"}]}"#,
                r#"{"system": "x-anthropic-billing-header: cch=2;\nv"}"#,
            ],
            &[
                r#"{"system": "cut \ud83d", "input": "a"}"#,
                r#"{"system": "cut \uD83D", "input": "a"}"#,
            ],
            &[r#"{"system": "cut \ud83d", "input": "b"}"#],
            &[&image("AAAA")],
            &[&image("AAAB")],
        ];
        let mut seen = Vec::new();
        for turns in conversations {
            let first = beginning(turns[0].as_bytes()).unwrap();
            assert!(!seen.contains(&first), "{}", turns[0]);
            seen.push(first);
            for turn in turns {
                assert_eq!(beginning(turn.as_bytes()), Ok(first), "{turn}");
            }
        }
    }

    #[test]
    fn a_body_without_one_prompt_has_no_beginning() {
        let deep = format!(r#"{{"messages": {}{}}}"#, "[".repeat(5000), "]".repeat(5000));
        for (json, error) in [
            (r#"{"model": "m"}"#, KeyError::NoKey),
            (r#"{"messages": [], "prompt": null}"#, KeyError::NoKey),
            (&deep, KeyError::NoKey),
            (r#"{"input": "a", "input": "b"}"#, KeyError::Twice),
            (r#"{"messages": [{"role": "user", "content": "hi"}"#, KeyError::Unreadable),
            ("", KeyError::Unreadable),
        ] {
            assert_eq!(beginning(json.as_bytes()), Err(error), "{json}");
        }
    }
}
