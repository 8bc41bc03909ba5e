//! Reads one field of a JSON text, for keys in bodies and tokens. A duplicate field is refused,
//! because parsers disagree about it. The path is a JSON pointer (RFC 6901), in which digits are an
//! index into an array.

use std::fmt;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_recipe;
use mandoline_core::model::key_source::KeyError;
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};

use crate::http::conversation;

/// A JSON parser.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SerdeJson;

impl key_recipe::JsonReader for SerdeJson {
    fn field(&self, json: &[u8], path: &[Box<str>]) -> Result<Vec<u8>, KeyError> {
        let mut reader = serde_json::Deserializer::from_slice(json);
        let found = FieldSeed(path).deserialize(&mut reader).map_err(|error| {
            let twice = error.is_data() && error.to_string().starts_with(TWICE);
            if twice { KeyError::Twice } else { KeyError::Unreadable }
        })?;
        reader.end().map_err(|_| KeyError::Unreadable)?;
        found.ok_or(KeyError::NoKey)
    }

    fn conversation(&self, json: &[u8]) -> Result<SliceKey, KeyError> {
        conversation::beginning(json)
    }
}

const TWICE: &str = "field twice";

/// The field at the end of a path.
struct FieldSeed<'a>(&'a [Box<str>]);

impl<'de> DeserializeSeed<'de> for FieldSeed<'_> {
    type Value = Option<Vec<u8>>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldSeed<'_> {
    type Value = Option<Vec<u8>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "a string, a number or a boolean" } else { "an object" })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let Some((name, rest)) = self.0.split_first() else {
            return Err(A::Error::invalid_type(Unexpected::Map, &self));
        };
        let mut found = None;
        let mut has_seen_name = false;
        while let Some(key) = map.next_key::<std::borrow::Cow<'de, str>>()? {
            if *key != **name {
                let _: IgnoredAny = map.next_value()?;
            } else if has_seen_name {
                return Err(A::Error::custom(TWICE));
            } else {
                has_seen_name = true;
                found = map.next_value_seed(FieldSeed(rest))?;
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let step = self.0.split_first().and_then(|(name, rest)| Some((array_index(name)?, rest)));
        let Some((index, rest)) = step else {
            return Err(A::Error::invalid_type(Unexpected::Seq, &self));
        };
        for _ in 0..index {
            if elements.next_element::<IgnoredAny>()?.is_none() {
                return Ok(None);
            }
        }
        let found = elements.next_element_seed(FieldSeed(rest))?;
        // Read the array to its end, or the parser reports a broken text.
        if found.is_some() {
            while elements.next_element::<IgnoredAny>()?.is_some() {}
        }
        Ok(found.flatten())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        self.scalar(text)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Self::Value, E> {
        self.scalar(if value { "true" } else { "false" })
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Self::Value, E> {
        self.scalar(&number.to_string())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Self::Value, E> {
        self.scalar(&number.to_string())
    }

    /// Treats `null` as a missing field.
    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }
}

impl FieldSeed<'_> {
    /// Returns a scalar at the end of the path. In the middle of the path it has no fields.
    fn scalar<E: Error>(self, text: &str) -> Result<Option<Vec<u8>>, E> {
        Ok(self.0.is_empty().then(|| text.as_bytes().to_vec()))
    }
}

/// Parses an array index: from 0, without leading zeros (RFC 6901, 4).
fn array_index(name: &str) -> Option<usize> {
    let is_canonical = name == "0" || !name.starts_with(['0', '+']);
    if is_canonical { name.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::key_recipe::JsonReader as _;

    use super::*;

    #[test]
    fn a_field_is_found_or_refused() {
        let find = |json: &str, path: &str| {
            let path: Vec<Box<str>> = path.split('/').map(Into::into).collect();
            SerdeJson.field(json.as_bytes(), &path).map(|found| String::from_utf8(found).unwrap())
        };
        for (json, path, wanted) in [
            (r#"{"a": "x"}"#, "a", Ok("x")),
            (r#"{"a": 7, "b": {"c": true}}"#, "a", Ok("7")),
            (r#"{"a": -7}"#, "a", Ok("-7")),
            (r#"{"a": 7, "b": {"c": true}}"#, "b/c", Ok("true")),
            (r#"{"\u0061": "\u00e9\n"}"#, "a", Ok("\u{e9}\n")),
            (r#"{"b": {"a": 1}}"#, "a", Err(KeyError::NoKey)),
            (r#"{"a": null}"#, "a", Err(KeyError::NoKey)),
            (r#"{"a": "x"}"#, "a/b", Err(KeyError::NoKey)),
            (r#"{"a": "x", "a": "y"}"#, "a", Err(KeyError::Twice)),
            (r#"{"a": {"b": 1}, "\u0061": {"b": 1}}"#, "a/b", Err(KeyError::Twice)),
            (r#"{"a": {"b": 1}}"#, "a", Err(KeyError::Unreadable)),
            (r#"{"a": ["x"]}"#, "a", Err(KeyError::Unreadable)),
            (r#"{"items": [{"id": "x"}, {"id": "y"}]}"#, "items/0/id", Ok("x")),
            (r#"{"items": [{"id": "x"}, {"id": "y"}]}"#, "items/1/id", Ok("y")),
            (r#"{"items": [{"id": "x"}]}"#, "items/1/id", Err(KeyError::NoKey)),
            (r#"{"items": []}"#, "items/0/id", Err(KeyError::NoKey)),
            (r#"{"items": {"0": {"id": "x"}}}"#, "items/0/id", Ok("x")),
            (r#"[["a", "b"], 7]"#, "0/1", Ok("b")),
            (r#"[["a", "b"], 7]"#, "00/1", Err(KeyError::Unreadable)),
            (r#"[["a", "b"], 7]"#, "-", Err(KeyError::Unreadable)),
            (r#"{"items": [{"id": "x", "id": "y"}]}"#, "items/0/id", Err(KeyError::Twice)),
            (r#"{"items": [{"id": "x"}, }"#, "items/0/id", Err(KeyError::Unreadable)),
            // One number in two notations would be two keys.
            (r#"{"a": 1.0}"#, "a", Err(KeyError::Unreadable)),
            (r#"{"a": 1} x"#, "a", Err(KeyError::Unreadable)),
            (r#"{"a": 1"#, "a", Err(KeyError::Unreadable)),
            ("", "a", Err(KeyError::Unreadable)),
            ("[]", "a", Err(KeyError::Unreadable)),
            (&"[".repeat(1000), "a", Err(KeyError::Unreadable)),
            (&format!("{{\"b\": {}, \"a\": 1}}", "[".repeat(500)), "a", Err(KeyError::Unreadable)),
        ] {
            assert_eq!(find(json, path), wanted.map(str::to_owned), "{path} of {json}");
        }
    }
}
