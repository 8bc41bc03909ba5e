//! Messages between processes, and on disk, keep their field numbers.

use std::collections::BTreeMap;

use mandoline_tests::paths::repository_path;

use super::read_from_all_releases;

/// Returns the type of each field by message and number, and each call of a service: `Slice 1` is
/// `uint64`.
fn fields(schema: &str) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    let mut within = vec![];
    // Ignores the package name, since there is only one package.
    let plain = |name: &str| name.rsplit('.').next().unwrap_or_default().to_owned();
    for line in schema.lines().map(|line| line.split("//").next().unwrap_or_default().trim()) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = words.iter().position(|word| *word == "=");
        match (&words[..], number) {
            (["message" | "enum" | "service", name, "{"], _) => within.push(*name),
            (["oneof", _, "{"], _) => within.push(""),
            (["}"], _) => drop(within.pop()),
            (["rpc", ..], _) => {
                fields.insert(line.replace(".mandoline.v1.", ""), String::new());
            }
            // The type, the name, `=` and the number. Names are not sent.
            ([.., _], Some(at)) if at > 0 && !within.is_empty() => {
                let path: Vec<&str> =
                    within.iter().copied().filter(|name| !name.is_empty()).collect();
                let kind: Vec<String> = words[..at - 1].iter().map(|word| plain(word)).collect();
                let number = words[at + 1].trim_end_matches(';');
                fields.insert(format!("{} {number}", path.join(".")), kind.join(" "));
            }
            _ => {}
        }
    }
    fields
}

#[test]
fn messages_keep_their_fields_and_services_their_calls() {
    let folder = repository_path("proto/mandoline/v1");
    let files = std::fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    let now: String = files.map(|file| std::fs::read_to_string(file).unwrap()).collect();
    let then = fields(&read_from_all_releases("wire.proto"));
    let now = fields(&now);
    assert!(then.len() > 700, "hardly anything was read: {then:?}");
    let differs = then.iter().filter(|(field_path, kind)| now.get(*field_path) != Some(*kind));
    let differs: Vec<String> = differs
        .map(|(field_path, kind)| format!("{field_path} was {kind}, is {:?}", now.get(field_path)))
        .collect();
    assert!(differs.is_empty(), "not as released:\n{}", differs.join("\n"));
}
