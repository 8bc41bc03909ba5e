//! Generates `schema.json` from the types that read the file. This is a test, so that the program
//! does not link the generator.
//!
//! The first paragraph of a field's doc comment is its description for users, in editors and in
//! `docs/proxy/settings.md`. Further paragraphs are for readers of the code. After a change, run
//! `MANDOLINE_BLESS=1 cargo test --workspace schema` twice: the first run writes the schema, and
//! the second the page.

use mandoline_config_values::text_form::TextForm;
use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, transform_subschemas};
use serde_json::{Value, json};

use crate::file::options::ProxyArgs;

#[test]
fn the_checked_in_schema_is_that_of_the_types() {
    let text = format!("{:#}\n", schema());
    if std::env::var_os("MANDOLINE_BLESS").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/src/file/schema.json"), text).unwrap();
    } else {
        assert!(text == super::SCHEMA, "run this with MANDOLINE_BLESS=1");
    }
}

fn schema() -> Value {
    let mut schema = SchemaSettings::draft2020_12()
        .with_transform(RecursiveTransform(lift_shared_fields))
        .with_transform(RecursiveTransform(leave_out_null))
        .with_transform(RecursiveTransform(write_for_users))
        // Editors know no formats such as `uint32`.
        .with_transform(RecursiveTransform(|schema: &mut Schema| drop(schema.remove("format"))))
        .into_generator()
        .into_root_schema_for::<ProxyArgs>();
    let root = schema.clone();
    allow_one_text_for_a_list(&mut schema, &root);
    schema.to_value()
}

/// In a file, the fields of the member `..` stand beside the other fields.
fn lift_shared_fields(schema: &mut Schema) {
    let Some(Value::Object(fields)) = schema.get_mut("properties") else { return };
    let Some(mut shared) = fields.remove("..") else { return };
    if let Value::Object(more) = shared["properties"].take() {
        fields.extend(more);
    }
    if let Some(Value::Array(required)) = schema.get_mut("required") {
        required.retain(|name| name != "..");
    }
}

/// A field may be missing. But a field without a value is most likely a mistake.
fn leave_out_null(schema: &mut Schema) {
    let Some(rules) = schema.as_object_mut() else { return };
    rules.retain(|rule, value| rule != "default" || !value.is_null());
    if let Some(Value::Array(types)) = rules.get("type") {
        let first = types[0].clone();
        rules.insert("type".into(), first);
    }
    if let Some(Value::Object(first)) = rules.remove("anyOf").map(|mut either| either[0].take()) {
        for (rule, value) in first {
            rules.entry(rule).or_insert(value);
        }
    }
}

/// The doc comment of a flag is its help, which ends with the default and has no full stop.
fn write_for_users(schema: &mut Schema) {
    let has_default = schema.get("default").is_some();
    let Some(Value::String(text)) = schema.get_mut("description") else { return };
    let first = text.split("\n\n").next().unwrap_or_default().replace('\n', " ");
    *text = match first.strip_suffix(']').and_then(|help| help.rsplit_once(" [default: ")) {
        Some((help, default)) if has_default || default == "none" => format!("{help}."),
        Some((help, default)) => format!("{help}. Default: {default}."),
        None => format!("{}.", first.trim_end_matches('.')),
    };
}

/// A file may write `methods: GET` for `methods: [GET]`, and several texts with commas.
fn allow_one_text_for_a_list(schema: &mut Schema, root: &Schema) {
    transform_subschemas(&mut |inner: &mut Schema| allow_one_text_for_a_list(inner, root), schema);
    let Some(item) = schema.get("items").cloned() else { return };
    let form = item["$ref"].as_str().and_then(|path| root.pointer(path)).unwrap_or(&item);
    if form["type"] == "string" {
        let several = json!({ "type": "string", "pattern": "," });
        schema.remove("type");
        schema.insert("anyOf".into(), json!([{ "type": "array" }, item, several]));
    }
}

/// Stands for `KeyFrom`, because the library that users link knows no schemas.
pub(crate) struct KeyForm;

impl TextForm for KeyForm {
    const NAME: Option<&str> = Some("key");
    const ABOUT: &str = "An expression for a part of a request, such as `path:1`, `header:x-user` or \
        `json(/user/id)`.";
    const PATTERN: Option<&str> = Some(r".");
}
