//! Configuration files and their values, compared with serde-saphyr. The input is a file.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::iter;
use std::str::FromStr;

use mandoline_config_values::units::{ByteSize, Factor, HumanDuration, Percentage};
use mandoline_config_values::yaml_file::deserializer::Spanned;
use mandoline_config_values::yaml_file::{decode_text, parse};
use serde::Deserialize;
use serde_json::Value;

pub(crate) fn check(input: &[u8]) -> bool {
    let Ok(text) = decode_text(input) else { return false };
    check_notation::<HumanDuration>(&text);
    check_notation::<Percentage>(&text);
    check_notation::<ByteSize>(&text);
    if let Err(error) = parse::<Section>(&text, "file") {
        assert!(error.line().contains("file:"), "the error has no position: {}", error.line());
    }

    let Ok(ours) = parse(&text, "file") else { return false };
    // We ignore tags, replace `~/` by the home folder, and merge even a quoted `<<`.
    let has_own_rule = ["!", "~/", "\"<<", "'<<"].iter().any(|it| text.contains(it));
    if !has_own_rule && let Ok(theirs) = serde_saphyr::from_str(&text) {
        assert!(agree(&ours, &theirs), "we read {ours}, and serde-saphyr reads {theirs}");
    }
    true
}

/// Checks that we can read a value as we print it.
fn check_notation<T: FromStr<Err: Debug> + Display>(text: &str) {
    let Ok(value) = text.parse::<T>() else { return };
    let printed = value.to_string();
    assert_eq!(printed.parse::<T>().expect(text).to_string(), printed);
}

/// A section with each type of field.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Section {
    name: Option<Spanned<String>>,
    port: u16,
    offset: i64,
    weight: f64,
    enabled: bool,
    timeout: Option<HumanDuration>,
    factor: Option<Factor>,
    networks: Vec<String>,
    routes: BTreeMap<String, Self>,
}

/// Compares two values. Which words are numbers or booleans is our own rule, so a text may stand
/// for one of them.
fn agree(ours: &Value, theirs: &Value) -> bool {
    match (ours, theirs) {
        (Value::Array(ours), Value::Array(theirs)) => {
            ours.len() == theirs.len() && iter::zip(ours, theirs).all(|(a, b)| agree(a, b))
        }
        (Value::Object(ours), Value::Object(theirs)) => {
            ours.keys().eq(theirs.keys())
                && iter::zip(ours.values(), theirs.values()).all(|(a, b)| agree(a, b))
        }
        (Value::Number(ours), Value::Number(theirs)) => ours.as_f64() == theirs.as_f64(),
        (Value::String(_), Value::Number(_) | Value::Bool(_))
        | (Value::Number(_), Value::String(_)) => true,
        // serde-saphyr knows more spellings of `null`, and rewrites those of infinity and NaN.
        (Value::String(ours), Value::Null) => ours.eq_ignore_ascii_case("null"),
        (Value::String(_), Value::String(it)) if [".inf", "-.inf", ".nan"].contains(&&**it) => true,
        _ => ours == theirs,
    }
}
