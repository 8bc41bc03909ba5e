//! The JSON Schema of the proxy's file, made from the types that read it.
//!
//! The first paragraph of a field's doc comment is its description for users, in editors and in
//! `docs/proxy/settings.md`. Further paragraphs are for readers of the code.

use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, transform_subschemas};
use serde_json::{Value, json};

use crate::file::options::ProxyArgs;

/// Returns the schema.
pub fn schema() -> Value {
    let mut schema = SchemaSettings::draft2020_12()
        .with_transform(RecursiveTransform(lift_shared_fields))
        .with_transform(RecursiveTransform(leave_out_null))
        .with_transform(RecursiveTransform(keep_first_paragraph))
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

fn keep_first_paragraph(schema: &mut Schema) {
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = text.split("\n\n").next().unwrap_or_default().replace('\n', " ");
    }
}

/// A file may write `methods: GET` for `methods: [GET]`.
fn allow_one_text_for_a_list(schema: &mut Schema, root: &Schema) {
    transform_subschemas(&mut |inner: &mut Schema| allow_one_text_for_a_list(inner, root), schema);
    let Some(item) = schema.get("items").cloned() else { return };
    let form = item["$ref"].as_str().and_then(|path| root.pointer(path)).unwrap_or(&item);
    if form["type"] == "string" {
        schema.remove("type");
        schema.insert("anyOf".into(), json!([{ "type": "array" }, item]));
    }
}
