//! Compares the JSON Schema of job specs with the parser: both accept the same examples. The
//! examples of the documentation are tested too.

use mandoline_cli_support::job_file::{parse, schema};
use mandoline_config_values::yaml_file;
use serde_json::Value;

use crate::json_schema::fits;

/// Specs that schema and parser accept.
const GOOD: &[&str] = &[
    "name: kv",
    "{name: kv, band: 12.5%}",
    "{name: kv, band: .5 %}",
    "{name: kv, band: {fixed: 1%}}",
    "{name: kv, band: {fixed: 1%, of: mean}}",
    "{name: kv, band: {fixed: 1%, of: hint}, max_load_hint: 0.5}",
    "{name: kv, churn_budget: 5%, fill_rate: 25%, reservation: 0%}",
    "{name: kv, max_load_hint: 1000, reservation: 100%}",
    "{name: kv, replicas: 3}",
    "{name: kv, replicas: all}",
    "{name: kv, replicas: {}}",
    "{name: kv, replicas: {min: 2}}",
    "{name: kv, replicas: {min: 2, max: all}}",
    "{name: kv, replicas: {min: all, max: 10000}}",
    "{name: kv, spread: topology.kubernetes.io/zone}",
    "{name: kv, homes: []}",
    "{name: kv, homes: [{slice: 0..ff, region: eu}, {group: a, region: us}]}",
    "{name: kv, metrics: {}}",
    "{name: kv, metrics: {a: {band: 1%}, b: {band: 2%}, c: {band: 3%}, d: {band: 4%}}}",
    "{name: kv, spill: {cap: 1.15}}",
    "{name: kv, spill: {cap: 115%}}",
    "{name: kv, spill: {cap: 10}}",
    "{name: kv, consistency: exclusive, lease: 5s, replicas: {min: 1, max: 1}}",
    "{name: kv, consistency: affinity, lease: 1m, prepare_within: 0s, grace: 1h}",
    "{name: kv, return_slices: true}",
    "{name: kv, local_disks: 3}",
    "{name: kv, consistency: exclusive, resume_within: 30s}",
    "{name: kv, balance_by: counts}",
    "{name: kv, brake: 100%, max_unavailable: 1, confine_after: 0}",
    "{name: kv, max_unavailable: 10%, confine_after: 1000}",
    "{name: kv, heartbeat: 500ms, report_every: 1.5s, balance_every: 1m}",
];

/// Specs that neither accepts.
const BAD: &[&str] = &[
    "{band: 10%}",
    "{name: a b}",
    "{name: -a}",
    "{name: kv, bnad: 10%}",
    "{name: kv, band: 10}",
    "{name: kv, band: 1e1%}",
    "{name: kv, band: {of: mean}}",
    "{name: kv, band: {fixed: 1%, of: max}}",
    "{name: kv, band: {fixed: 1%, off: mean}}",
    "{name: kv, fill_rate: [1%]}",
    "{name: kv, max_load_hint: 0}",
    "{name: kv, max_load_hint: -1}",
    "{name: kv, max_load_hint: 2e9}",
    "{name: kv, max_load_hint: many}",
    "{name: kv, replicas: 0}",
    "{name: kv, replicas: {min: 0}}",
    "{name: kv, replicas: {max: 10001}}",
    "{name: kv, replicas: {max: many}}",
    "{name: kv, replicas: {mx: 1}}",
    "{name: kv, spread: a zone}",
    "{name: kv, spread: ''}",
    "{name: kv, homes: {}}",
    "{name: kv, homes: [{slice: 0..ff}]}",
    "{name: kv, homes: [{region: eu}]}",
    "{name: kv, homes: [{slice: 0..ff, group: a, region: eu}]}",
    "{name: kv, homes: [{slice: 0-ff, region: eu}]}",
    "{name: kv, homes: [{slice: 0..ff, region: ''}]}",
    "{name: kv, metrics: {memory: 1%}}",
    "{name: kv, metrics: {memory: {}}}",
    "{name: kv, metrics: {'a b': {band: 1%}}}",
    "{name: kv, metrics: {a: {band: 1%}, b: {band: 1%}, c: {band: 1%}, d: {band: 1%}, e: {band: 1%}}}",
    "{name: kv, spill: 1.15}",
    "{name: kv, spill: {}}",
    "{name: kv, spill: {cap: 1}}",
    "{name: kv, spill: {cap: 11}}",
    "{name: kv, spill: {cap: much}}",
    "{name: kv, consistency: eventual}",
    "{name: kv, consistency: Exclusive}",
    "{name: kv, lease: 5}",
    "{name: kv, prepare_within: never}",
    "{name: kv, grace: -1s}",
    "{name: kv, return_slices: always}",
    "{name: kv, local_disks: true}",
    "{name: kv, local_disks: 0}",
    "{name: kv, balance_by: time}",
    "{name: kv, brake: 0.5}",
    "{name: kv, max_unavailable: 0}",
    "{name: kv, max_unavailable: 10001}",
    "{name: kv, max_unavailable: few}",
    "{name: kv, max_unavailable: 1.5}",
    "{name: kv, confine_after: -1}",
    "{name: kv, confine_after: 1001}",
    "{name: kv, confine_after: never}",
    "{name: kv, heartbeat: 5}",
    "{name: kv, heartbeat: 5 parsecs}",
];

/// Returns true if schema and parser accept a spec, and fails if they disagree.
fn taken(yaml: &str) -> bool {
    let value: Value = yaml_file::parse(yaml, "-").unwrap();
    let by_schema = fits(&schema(), &schema(), &value);
    let by_parser = parse(yaml, "-");
    assert_eq!(by_schema, by_parser.is_ok(), "{yaml}\n{by_parser:?}");
    by_schema
}

#[test]
fn the_schema_and_the_parser_take_the_same() {
    for good in GOOD {
        assert!(taken(good), "{good}");
    }
    for bad in BAD {
        assert!(!taken(bad), "{bad}");
    }
}

#[test]
fn what_only_the_parser_can_tell_it_tells() {
    // The schema limits neither the number before a unit nor combinations of fields.
    for bad in [
        "{name: kv, band: 0%}",
        "{name: kv, churn_budget: 101%}",
        "{name: kv, heartbeat: 1ms}",
        "{name: kv, lease: 1s}",
        "{name: kv, grace: 2h}",
        "{name: kv, brake: 0%}",
        "{name: kv, max_unavailable: 0%}",
        "{name: kv, consistency: exclusive, replicas: {min: 2}}",
        "{name: kv, consistency: exclusive, spill: {cap: 1.15}}",
        "{name: kv, consistency: exclusive, heartbeat: 2s}",
        "{name: kv, reservation: 10%}",
        "{name: kv, replicas: {min: 3, max: 2}}",
        "{name: kv, spill: {cap: 15%}}",
        "{name: kv, homes: [{slice: 1..0, region: eu}]}",
    ] {
        let value: Value = yaml_file::parse(bad, "-").unwrap();
        assert!(fits(&schema(), &schema(), &value), "{bad}");
        assert!(parse(bad, "-").is_err(), "{bad}");
    }
}

/// Returns the manual's section on job specs. The rest of its page has other kinds of YAML.
fn documentation() -> &'static str {
    let page = include_str!("../../docs/configuration.md");
    let (_, rest) = page.split_once("\n## The job spec\n").expect("the page has this section");
    rest.split_once("\n## ").map_or(rest, |(section, _)| section)
}

#[test]
fn the_documentation_has_every_field() {
    let page = documentation();
    for (field, rules) in schema()["properties"].as_object().unwrap() {
        assert!(
            page.contains(&format!("| `{field}` |")),
            "docs/configuration.md has no row for {field}"
        );
        let section = page.contains(&format!("\n#### `{field}`\n"));
        assert!(section || field == "name", "docs/configuration.md has no section on {field}");
        assert!(rules["description"].is_string(), "the schema does not say what {field} is");
    }
}

#[test]
fn each_bound_of_the_replicas_has_its_default() {
    let default = parse("name: kv", "-").unwrap().replicas;
    let bounds = &schema()["properties"]["replicas"]["oneOf"][1]["properties"];
    assert_eq!(bounds["min"]["default"], default.min);
    assert_eq!(bounds["max"]["default"], default.max);
}

#[test]
fn the_documentation_has_good_examples() {
    let page = documentation();
    let examples: Vec<&str> =
        page.split("```yaml\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    assert!(examples.len() > 5, "{examples:?}");
    for example in examples {
        assert!(taken(example), "{example}");
    }
}
