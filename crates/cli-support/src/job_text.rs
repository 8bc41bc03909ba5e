//! Prints a job's spec in the format of spec files, so operators can edit the output and apply it.

use std::collections::BTreeSet;

use mandoline_core::model::spec::JobSpec;
use mandoline_proto::pb;
use serde_json::{Value, json};

use crate::job_file;

/// The fields that most specs lack, the longest last. YAML ends with them.
const LAST_FIELDS: [&str; 5] = ["max_load_hint", "spread", "spill", "metrics", "homes"];

/// Returns the spec as JSON. If this version does not understand the spec of a newer assigner, the
/// result has only the name.
pub fn json(spec: Option<&pb::JobSpec>) -> Value {
    read(spec).into_iter().map(|(field, value)| (field.to_owned(), value)).collect()
}

/// Returns the fields that differ between two specs, such as `band: 2% -> 5%`.
pub fn changed_fields(before: &pb::JobSpec, after: &pb::JobSpec) -> Vec<String> {
    let old = json(Some(before));
    let new = json(Some(after));
    let names = [&old, &new].into_iter().filter_map(Value::as_object).flat_map(|spec| spec.keys());
    let display = |value: &Value| match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        value => value.to_string(),
    };
    let changed = names.filter(|name| old[name] != new[name]).collect::<BTreeSet<_>>();
    let change =
        |name: &String| format!("{name}: {} -> {}", display(&old[name]), display(&new[name]));
    changed.into_iter().map(change).collect()
}

/// Returns the spec as YAML, with one line per field.
pub fn yaml(spec: Option<&pb::JobSpec>) -> String {
    let mut page = String::new();
    let mut fields = read(spec);
    fields.sort_by_key(|(field, _)| LAST_FIELDS.iter().position(|last| last == field));
    for (field, value) in fields {
        match value {
            Value::Array(list) => {
                page.push_str(&format!("{field}:\n"));
                page.extend(list.iter().map(|value| format!("  - {}\n", flow_style(value))));
            }
            value => page.push_str(&format!("{field}: {}\n", flow_style(&value))),
        }
    }
    page
}

fn read(spec: Option<&pb::JobSpec>) -> Vec<(&'static str, Value)> {
    let spec = spec.cloned().unwrap_or_default();
    let name = spec.name.clone();
    JobSpec::try_from(spec)
        .map_or_else(|_| vec![("name", json!(name))], |spec| job_file::fields(&spec))
}

fn flow_style(value: &Value) -> String {
    match value {
        Value::Object(map) => {
            let fields = map.iter().map(|(name, value)| format!("{name}: {}", flow_style(value)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        Value::String(text) if is_plain(text) => text.clone(),
        // JSON is valid YAML.
        value => value.to_string(),
    }
}

/// Returns true if YAML reads the text as a string without quotes, because it begins unlike a
/// number or ends in a unit.
fn is_plain(text: &str) -> bool {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/' | '%');
    let is_letter = |c: char| c.is_ascii_alphabetic();
    let is_keyword = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"]
        .iter()
        .any(|keyword| text.eq_ignore_ascii_case(keyword));
    text.chars().all(is_safe)
        && !is_keyword
        && (text.starts_with(is_letter) || text.ends_with(['%', 's', 'm', 'h']))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mandoline_core::model::slice::Slice;
    use mandoline_core::model::spec::{
        BalanceBy, Band, BandOf, Consistency, Home, MaxUnavailable, Metric, Ratio, ReplicaBounds,
        Spill,
    };

    use super::*;

    fn check(spec: &JobSpec) {
        let message = pb::JobSpec::from(spec);
        for text in [json(Some(&message)).to_string(), yaml(Some(&message))] {
            let read =
                job_file::parse(&text, "-").unwrap_or_else(|error| panic!("{text}\n{error}"));
            assert_eq!(read, *spec, "{text}");
        }
    }

    #[test]
    fn what_is_shown_can_be_applied() {
        let plain = JobSpec::new("kv".parse().unwrap());
        check(&plain);
        check(&JobSpec::new("7".parse().unwrap()));
        check(&JobSpec::new("no".parse().unwrap()));
        check(&JobSpec {
            band: Band::Fixed { ratio: Ratio::from_millionths(25_000), of: BandOf::Hint },
            churn_budget: Ratio::from_millionths(5),
            max_load_hint: Some(mandoline_core::model::load::Load::from_milli(1_500)),
            reservation: Ratio::percent(10),
            replicas: ReplicaBounds { min: 2, max: ReplicaBounds::ALL },
            spread: Some("0/zone".to_owned()),
            homes: ["eu", "eu-west: 1", "1e3"]
                .iter()
                .enumerate()
                .map(|(at, region)| {
                    let first = mandoline_core::model::key_hash::SliceKey(2 * at as u64);
                    let slice = Slice::new(first, first).unwrap();
                    Home { slice, region: (*region).to_owned() }
                })
                .collect(),
            metrics: vec![
                Metric { name: "1".to_owned(), band: Ratio::percent(20) },
                Metric { name: "memory".to_owned(), band: Ratio::percent(20) },
            ],
            spill: Some(Spill { cap: Ratio::percent(115) }),
            lease: Duration::from_millis(2_500),
            prepare_within: Duration::from_secs(120),
            grace: Duration::from_secs(30),
            return_slices: true,
            local_disks: None,
            resume_within: None,
            balance_by: BalanceBy::Counts,
            brake: Ratio::percent(100),
            max_unavailable: MaxUnavailable::Share(Ratio::from_millionths(12_500)),
            confine_after: 0,
            ..plain.clone()
        });
        check(&JobSpec {
            consistency: Consistency::Exclusive,
            max_unavailable: MaxUnavailable::Tasks(12),
            ..plain
        });
        let fixed = Band::Fixed { ratio: Ratio::percent(2), of: BandOf::Mean };
        check(&JobSpec { band: fixed, ..JobSpec::new("kv".parse().unwrap()) });
    }

    #[test]
    fn fields_of_all_jobs_come_first_and_long_ones_last() {
        let text = "\
name: kv
band: {fixed: 2.5%, of: hint}
churn_budget: 20%
fill_rate: 50%
reservation: 10%
replicas: {max: all, min: 2}
consistency: affinity
lease: 1m
prepare_within: 500ms
grace: 0s
brake: 50%
max_unavailable: 10%
confine_after: 3
heartbeat: 1s
report_every: 5s
balance_every: 10s
max_load_hint: 1000.0
spread: zone
spill: {cap: 115%}
metrics: {connections: {band: 50%}, memory: {band: 20%}}
homes:
  - {region: eu, slice: \"0000000000000000..3fffffffffffffff\"}
  - {region: \"us: 1\", slice: \"4000000000000000..4000000000000000\"}
";
        let spec = job_file::parse(text, "-").unwrap();
        assert_eq!(yaml(Some(&(&spec).into())), text);
        let plain = JobSpec::new("kv".parse().unwrap());
        assert_eq!(
            json(Some(&(&plain).into())).to_string(),
            r#"{"balance_every":"10s","band":"2%","brake":"50%","churn_budget":"100%","confine_after":3,"consistency":"affinity","fill_rate":"100%","grace":"0s","heartbeat":"1s","lease":"5s","max_unavailable":1,"name":"kv","prepare_within":"10s","replicas":{"max":1,"min":1},"report_every":"5s","reservation":"0%"}"#
        );
    }

    #[test]
    fn a_spec_from_the_future_has_a_name_at_least() {
        let spec = pb::JobSpec { name: "kv".to_owned(), band_of: 9, ..Default::default() };
        assert_eq!(yaml(Some(&spec)), "name: kv\n");
    }

    #[test]
    fn a_change_shows_the_old_and_the_new_value() {
        let old = JobSpec::new("kv".parse().unwrap());
        let new = JobSpec {
            churn_budget: Ratio::percent(5),
            spread: Some("zone".to_owned()),
            ..old.clone()
        };
        let changed = changed_fields(&(&old).into(), &(&new).into());
        assert_eq!(changed, ["churn_budget: 100% -> 5%", "spread: none -> zone"]);
        assert_eq!(changed_fields(&(&old).into(), &(&old).into()), Vec::<String>::new());
    }
}
