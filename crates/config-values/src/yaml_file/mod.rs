//! Reads configuration files in YAML, and so in JSON too. An error names the file, line, column and
//! field, and suggests a correction.
//!
//! `text_encoding` decodes the text, `yaml_tree` parses it into values with positions,
//! `deserializer` reads the values, and `problem` has the errors.
//!
//! A field without a value is most likely a mistake, and gives a warning. The readers of files that
//! decide about access make it an error, with `ParsedFile::deny_warnings`.

mod text_encoding;
pub mod problem;
mod yaml_tree;
pub mod deserializer;

use std::path::Path;

use mandoline_core::model::user_error::UserError;
use serde::de::DeserializeOwned;
use tracing::warn;

use crate::yaml_file::deserializer::{NodeDeserializer, ReadContext};

pub use crate::yaml_file::text_encoding::{decode_text, read_start, read_stream, read_text};
pub use mandoline_core::model::closest::closest;

/// The value of a file, with warnings.
#[derive(Debug)]
pub struct ParsedFile<T> {
    /// The value.
    pub value: T,
    /// Likely mistakes in the file.
    pub warnings: Vec<UserError>,
    /// True if the file has nothing but comments.
    pub is_empty: bool,
}

impl<T> ParsedFile<T> {
    /// Returns the value, or the first warning as an error.
    pub fn deny_warnings(self) -> Result<T, UserError> {
        self.warnings.into_iter().next().map_or(Ok(self.value), Err)
    }
}

/// Reads a file, and logs its warnings.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<T, UserError> {
    parse(&read_text(path)?, &path.display().to_string())
}

/// Reads the text of the file `name`, and logs its warnings.
pub fn parse<T: DeserializeOwned>(text: &str, name: &str) -> Result<T, UserError> {
    let ParsedFile { value, warnings, .. } = parse_with_warnings(text, name)?;
    warnings.iter().for_each(log_warning);
    Ok(value)
}

/// Reads the text of the file `name`, and returns its warnings.
pub fn parse_with_warnings<T: DeserializeOwned>(
    text: &str,
    name: &str,
) -> Result<ParsedFile<T>, UserError> {
    let context = ReadContext::of_file(name);
    let tree = yaml_tree::parse_tree(text).map_err(|problem| problem.of(name))?;
    let value = T::deserialize(NodeDeserializer::new(&tree, &context));
    let value = value.map_err(|problem| problem.at(tree.at).of(name))?;
    let warnings = context.warnings.into_inner().into_iter();
    let warnings = warnings.map(|warning| warning.of(name)).collect();
    Ok(ParsedFile { value, warnings, is_empty: tree.is_null() })
}

/// Logs a warning about a likely mistake.
pub fn log_warning(warning: &UserError) {
    warn!("{}", warning.line());
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::units::{HumanDuration, Percentage};

    #[derive(Debug, Deserialize, PartialEq)]
    #[serde(deny_unknown_fields)]
    struct Sample {
        name: String,
        #[serde(default)]
        wait: Option<HumanDuration>,
        #[serde(default)]
        band: Option<Percentage>,
        #[serde(default)]
        nested: Option<Nested>,
    }

    #[derive(Debug, Deserialize, PartialEq)]
    #[serde(deny_unknown_fields)]
    struct Nested {
        min: u32,
    }

    fn error(text: &str) -> String {
        parse::<Sample>(text, "kv.yaml").unwrap_err().to_string()
    }

    #[test]
    fn a_good_file_is_read_and_json_too() {
        let yaml = "# a comment\nname: kv\nwait: 5s\nband: 10%\nnested: {min: 2}\n";
        let json = r#"{"name": "kv", "wait": "5s", "band": "10%", "nested": {"min": 2}}"#;
        let sample: Sample = parse(yaml, "kv.yaml").unwrap();
        assert_eq!(sample.wait, Some("5s".parse().unwrap()));
        assert_eq!(parse::<Sample>(json, "kv.json").unwrap(), sample);
    }

    #[test]
    fn an_unknown_field_has_a_place_and_a_suggestion() {
        let error = error("name: kv\nbnad: 10%\n");
        assert!(error.starts_with("error: kv.yaml:2:1: unknown field \"bnad\""), "{error}");
        assert!(error.contains("known fields: name, wait, band, nested"), "{error}");
        assert!(error.ends_with("try: did you mean \"band\"?"), "{error}");
        let far = self::error("name: kv\ncolour: red\n");
        assert!(!far.contains("did you mean"), "{far}");
    }

    #[test]
    fn an_error_shows_the_beginning_of_a_long_value() {
        let long = "x".repeat(100_000);
        for file in [format!("name: kv\nnested: {{min: {long}}}"), format!("name: a: it's {long}")]
        {
            let error = error(&file);
            assert!(error.contains(&long[..90]) && !error.contains(&long[..101]), "{error}");
        }
    }

    #[test]
    fn a_wrong_value_names_field_line_and_what_is_allowed() {
        let cases = [
            ("name: kv\nwait: 5\n", "kv.yaml:2:7: wait: \"5\" is no duration: give a number"),
            ("name: kv\nwait: 5 parsecs\n", "kv.yaml:2:7: wait: \"5 parsecs\" is no duration"),
            ("name: kv\nband: 0.1\n", "kv.yaml:2:7: band: \"0.1\" is no share: give percent"),
            ("name: kv\nwait: [5s]\n", "kv.yaml:2:7: wait: found a list: give a duration"),
            ("name: kv\nnested:\n  min: -1\n", "kv.yaml:3:8: min: "),
        ];
        for (text, expected) in cases {
            let error = error(text);
            assert!(error.starts_with(&format!("error: {expected}")), "{error}");
            assert!(!error.contains("at line"), "{error}");
        }
    }

    #[test]
    fn what_is_missing_or_twice_or_no_yaml_is_named() {
        assert!(error("wait: 5s\n").contains("the field \"name\" is missing"));
        assert!(
            error("name: a\nname: b\n")
                .contains("kv.yaml:2:1: \"name\" is set twice: first in line 1")
        );
        assert!(error("name: [kv\n").starts_with("error: kv.yaml:"));
        let missing = read::<Sample>(Path::new("/nonexistent/kv.yaml")).unwrap_err().to_string();
        assert!(missing.starts_with("error: cannot read /nonexistent/kv.yaml"), "{missing}");
    }

    #[derive(Debug, Deserialize, PartialEq)]
    #[serde(deny_unknown_fields)]
    struct Forms {
        count: Option<u32>,
        hint: Option<f64>,
        on: Option<bool>,
        names: Option<Vec<String>>,
        host: Option<String>,
        timeouts: Option<Nested>,
    }

    fn forms(text: &str) -> ParsedFile<Forms> {
        parse_with_warnings(text, "a.yaml").unwrap()
    }

    #[test]
    fn a_value_means_the_same_however_it_is_written() {
        let plain = forms("count: 1000\nhint: 1000\non: true\nnames: [a, b]\nhost: '*.a.org'\n");
        assert!(plain.warnings.is_empty());
        for text in [
            "count: '1_000'\nhint: '1e3'\non: yes\nnames: a, b\nhost: *.a.org\n",
            "---\ncount: 1_000\nhint: 1_000.0\non: 'true'\nnames:\n- a\n- 'b'\nhost: \"*.a.org\"\n...\n",
            "\u{feff}count: 1000\r\nhint: 1000\r\non: on\r\nnames: [a, b]\r\nhost: '*.a.org'\r\n",
            "--- &all\ncount: 1000\nhint: 1000\non: true\nnames: [a, b]\nhost: '*.a.org'\n",
            "<<: {count: 1000, on: true, names: [z]}\nhint: 1000\nnames: [a, b]\nhost: *.a.org\n",
        ] {
            assert_eq!(forms(text).value, plain.value, "{text}");
        }
    }

    #[test]
    fn a_field_with_nothing_after_it_is_a_slip_unless_it_holds_others() {
        let parsed = forms("count: 3\nhost:\ntimeouts:\n  # min: 3\n");
        assert_eq!((parsed.value.host, parsed.value.timeouts), (None, None));
        let warnings: Vec<String> = parsed.warnings.iter().map(UserError::line).collect();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("a.yaml:2:5: host: there is no value"), "{warnings:?}");
        assert!(forms("count: null\n").warnings.is_empty(), "it says so itself");
        assert_eq!(forms("host: ~\n").warnings.len(), 1, "and lets everything in");
    }

    #[test]
    fn what_is_wrong_is_said_in_the_words_of_the_file() {
        for (text, expected, hint) in [
            ("host: *\n", "\"*\" means something else", "put the value in quotes: '*'"),
            ("host: a: b\n", "\"a: b\" means something else", "put the value in quotes: 'a: b'"),
            ("host: @a\n", "a.yaml:1:7: ", "put the value in quotes: '@a'"),
            ("count: 1\n---\ncount: 2\n", "a.yaml:3:1: a second document", "file of its own"),
            ("timeouts: {min: x}\n", "a.yaml:1:17: min: \"x\" is no whole number", ""),
            ("timeouts: {mni: 1}\n", "a.yaml:1:12: unknown field \"mni\"", "did you mean \"min\"?"),
            (
                "count: 1\n host: a\n",
                "a.yaml:2:6: no field can begin here",
                "align it with the field above",
            ),
            ("count: 5000000000\n", "count: 5000000000 is not allowed: give 0 to 4294967295", ""),
            ("timeouts: 5\n", "timeouts: found \"5\": give fields", ""),
            ("timeouts:\n\tmin: 1\n", "a.yaml:2:", "spaces"),
            ("count:\u{a0}1\nhost: a\n", "a.yaml:1:7: this is a no-break space", "plain space"),
            ("count: 1\nhost:\u{a0}a\non: true\n", "a.yaml:2:6: this is a no-break", "plain space"),
            ("```yaml\ncount: 1\n```\n", "a.yaml:1:1: this is a code fence", "remove the lines"),
            ("count: 1\n```\n", "a.yaml:2:1: this is a code fence", "remove the lines"),
            ("// mine\n\n{\"count\": 1}\n", "a.yaml:1:1: neither YAML nor JSON", "with #"),
            ("// mine\n{\n  \"count\": 1\n}\n", "a.yaml:1:1: neither YAML nor JSON", "with #"),
            ("host: 'a, //b:\u{a0}'\nnames: [a\n", "never closed", "close it"),
            ("timeouts:\n\u{a0}\u{a0}min: 1\n", "a.yaml:2:1: this is a no-break", "plain space"),
            ("{\n // mine\n \"count\": 1\n}\n", "a.yaml:2:2: neither YAML nor JSON", "with #"),
            ("names: [a\n", "a.yaml:", "close it"),
            ("host: 'a\n", "a.yaml:", "close it"),
        ] {
            let failure = parse_with_warnings::<Forms>(text, "a.yaml").unwrap_err().to_string();
            assert!(failure.contains(expected) && failure.contains(hint), "{text}\n{failure}");
        }
    }

    #[test]
    fn a_file_that_repeats_itself_without_end_is_refused_at_once() {
        // Each level is a list of aliases of the level before. The last level is the value of
        // `field`.
        let file = |first: &str, levels: usize, aliases: usize, field: &str| {
            let level = |n| format!("a{n}: &a{n} [{}]", format!("*a{}, ", n - 1).repeat(aliases));
            let later: Vec<String> = (1..=levels).map(level).collect();
            format!("a0: &a0 {first}\n{}\n{field}: *a{levels}", later.join("\n"))
        };
        for (text, expected) in [
            (file("x", 6, 8, "b"), "has more than 250000 values"),
            (file("x", 12, 9, "b"), "the aliases repeat more than 64 MiB"),
            (file("[]", 12, 9, "<<"), "the aliases repeat more than 64 MiB"),
            (file(&"x".repeat(100_000), 1, 100_000, "b"), "the aliases repeat more than 64 MiB"),
            (file("[]", 40_000, 1, "<<"), "this alias stands for more than 255 levels"),
        ] {
            let failure = parse::<serde_json::Value>(&text, "a.yaml").unwrap_err().to_string();
            assert!(failure.contains(expected), "{failure}");
        }
        let deep = "[".repeat(100_000);
        assert!(parse::<serde_json::Value>(&deep, "a.yaml").is_err());
    }
}
