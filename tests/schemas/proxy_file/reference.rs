//! Writes `docs/proxy/settings.md` from the schema, if `MANDOLINE_BLESS` is set.

use std::fmt::Write as _;

use serde_json::Value;

use crate::proxy_file::schema;

#[test]
fn the_page_of_settings_says_what_the_schema_says() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/proxy/settings.md");
    let page = page(&schema());
    if std::env::var_os("MANDOLINE_BLESS").is_some() {
        std::fs::write(path, &page).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == page, "run this with MANDOLINE_BLESS=1");
}

fn page(schema: &Value) -> String {
    let mut page = format!("{HEAD}{}\n", description(schema));
    let named = schema["$defs"].as_object().unwrap().iter().map(|(name, it)| (name.as_str(), it));
    let (sections, values): (Vec<_>, Vec<_>) =
        named.partition(|(_, it)| it["properties"].is_object());
    for (name, section) in [("top_level", schema)].into_iter().chain(sections) {
        writeln!(page, "\n## {}\n", title(name)).unwrap();
        if section != schema {
            writeln!(page, "{}\n", description(section)).unwrap();
        }
        page += "| field | type | default | meaning |\n|---|---|---|---|\n";
        for (field, rules) in fields(section) {
            let is_required =
                section["required"].as_array().is_some_and(|all| all.contains(&field.into()));
            let default = if is_required { "required".to_owned() } else { text(&rules["default"]) };
            let kind = kind(schema, rules);
            writeln!(page, "| `{field}` | {kind} | {default} | {} |", description(rules)).unwrap();
        }
    }
    page += "\n## Values\n\n| type | form |\n|---|---|\n";
    for (name, form) in values {
        writeln!(page, "| {} | {} |", name.replace('_', " "), description(form)).unwrap();
    }
    page
}

fn kind(schema: &Value, rules: &Value) -> String {
    if let Some((name, form)) = referred(schema, rules) {
        let words = name.replace('_', " ");
        let is_section = form["properties"].is_object();
        return if is_section { format!("[{words}](#{})", name.replace('_', "-")) } else { words };
    }
    if let (Some(choices), Value::Null) = (rules["oneOf"].as_array(), &rules["type"]) {
        let mut choices: Vec<String> = choices.iter().map(|rules| kind(schema, rules)).collect();
        choices.dedup();
        return choices.join(" or ");
    }
    if rules["items"].is_object() {
        return format!("list of {}", kind(schema, &rules["items"]));
    }
    match rules["type"].as_str().unwrap_or_else(|| panic!("no type: {rules}")) {
        "object" => {
            let named = rules["patternProperties"].as_object().and_then(|all| all.values().next());
            format!(
                "map of {}",
                kind(schema, named.unwrap_or_else(|| &rules["additionalProperties"]))
            )
        }
        "string" => "text".to_owned(),
        other => other.to_owned(),
    }
}

fn referred<'a>(schema: &'a Value, rules: &'a Value) -> Option<(&'a str, &'a Value)> {
    let name = rules["$ref"].as_str()?.strip_prefix("#/$defs/")?;
    Some((name, &schema["$defs"][name]))
}

fn fields(section: &Value) -> impl Iterator<Item = (&str, &Value)> {
    section["properties"].as_object().unwrap().iter().map(|(name, rules)| (name.as_str(), rules))
}

fn description(rules: &Value) -> String {
    let text = rules["description"].as_str().unwrap_or_else(|| panic!("no description: {rules}"));
    text.replace('|', "\\|")
}

fn title(name: &str) -> String {
    let words = name.split('_').map(|word| match word {
        "cors" | "http" | "jwt" | "tls" => word.to_uppercase(),
        _ => word.to_owned(),
    });
    let title = words.collect::<Vec<_>>().join(" ");
    title[..1].to_uppercase() + &title[1..]
}

fn text(value: &Value) -> String {
    match value {
        Value::Null | Value::Object(_) => String::new(),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(", "),
        Value::String(text) => format!("`{text}`"),
        other => format!("`{other}`"),
    }
}

const HEAD: &str = "# Settings of the proxy

<!-- Generated from the doc comments of the types: see proxy/src/file/schema.rs. -->

This page lists every field of the [proxy's](../proxy.md) file, and `mandoline proxy schema` prints
the same as JSON Schema. Most fields of the top level are flags, too: `hold_wait` is `--hold-wait`.
[Values](#values) explains the types. In place of a list of texts, you may write one text.

";
