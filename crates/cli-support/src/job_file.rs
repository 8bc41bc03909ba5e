//! The spec of a job as text: reads spec files in YAML or JSON, prints specs in the same form, and
//! gives their JSON Schema.
//!
//! `spec_fields!` lists the fields, once for all three. So each field is written down in three
//! places: in `core/src/model/spec.rs`, on the wire (`admin.proto` with `proto/src/job.rs`), and in
//! this list.
//!
//! Missing fields have the defaults of [`JobSpec::new`], and unknown fields are errors.

mod field_form;

use std::collections::BTreeMap;

use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_core::model::user_error::UserError;
use serde_json::{Map, Value, json};

use crate::job_file::field_form::{
    BalanceByField, ConsistencyField, DiskCount, FieldForm, FixedBand, HomeKeys, MetricBand,
    OptionalDuration, ReplicaCount, ReplicaRange, SpillCap, TasksOrShare,
};
use mandoline_config_values::text::{Text, TextOr};
use mandoline_config_values::units::{HumanDuration, Percentage};
use mandoline_config_values::yaml_file;

/// Makes the code that goes through all fields, from one list. Each field has its description in
/// the JSON Schema, its name and its form. If a field of `JobSpec` is missing, the list does not
/// compile.
macro_rules! spec_fields {
    ($($(#[doc = $description:literal])+ $field:ident: $form:ty,)+) => {
        /// A spec file. Only the name has no default.
        #[derive(Debug, serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct JobSpecFile {
            name: String,
            $($field: Option<$form>,)+
        }

        impl JobSpecFile {
            fn into_spec(self) -> Result<JobSpec, String> {
                let name = JobName::new(&self.name).map_err(|error| format!("name: {error}"))?;
                let default = JobSpec::new(name);
                Ok(JobSpec {
                    $($field: match self.$field {
                        Some(given) => given
                            .read(&default.$field)
                            .map_err(|error| format!("{}: {error}", stringify!($field)))?,
                        None => default.$field,
                    },)+
                    name: default.name,
                })
            }
        }

        /// Returns the fields that are set, each with its value as in a spec file.
        pub fn fields(spec: &JobSpec) -> Vec<(&'static str, Value)> {
            let name = ("name", Some(json!(spec.name.as_str())));
            let others = [$((stringify!($field), <$form>::print(&spec.$field)),)+];
            let all = [name].into_iter().chain(others);
            all.filter_map(|(field, value)| Some((field, value?))).collect()
        }

        /// Returns the rules of the JSON Schema for each field but the name.
        fn field_schemas(default: &JobSpec) -> Vec<(&'static str, Value)> {
            vec![$((
                stringify!($field),
                field_schema::<$form>(concat!($($description),+), &default.$field),
            ),)+]
        }
    };
}

spec_fields! {
    /// Whether slow and failing tasks get fewer keys (answers), or only the load decides (counts).
    balance_by: BalanceByField,
    /// How far above the capacity-weighted mean a task's load may lie before slices are moved off
    /// it: a share is the floor of a band that adapts to how well loads can be foreseen.
    band: TextOr<Percentage, FixedBand>,
    /// How much of the job's load one balancing round may move, emergencies apart.
    churn_budget: Percentage,
    /// How much of the mean task load a newcomer is given in one round at most.
    fill_rate: Percentage,
    /// The load that an ordinary task, one of capacity 1, can take, in units a second.
    max_load_hint: f64,
    /// Load that is reckoned with although nobody measured it: this share of what all tasks can
    /// take, evenly over all keys. Needs max_load_hint.
    reservation: Percentage,
    /// How many tasks may serve one slice: so many, or as many as the load asks for between two
    /// bounds.
    replicas: TextOr<ReplicaCount, ReplicaRange>,
    /// The label over whose values the replicas of a slice are spread.
    spread: String,
    /// Keys that live in tasks of one region, by their label `region`.
    homes: Vec<HomeKeys>,
    /// Further loads that each task is kept within a band of.
    metrics: BTreeMap<String, MetricBand>,
    /// Lets callers pass over a task that is loaded beyond the cap.
    spill: SpillCap,
    /// Whether a key may for a moment be served by two tasks, while an assignment spreads, or
    /// never. It stays what it was when the job was made.
    consistency: ConsistencyField,
    /// How long an owner may serve after it last asked to, in an exclusive job.
    lease: HumanDuration,
    /// How long a silent owner may come back with its state, in an exclusive job. No task serves
    /// its keys meanwhile.
    resume_within: OptionalDuration,
    /// How long a new owner may take to get ready before a move goes on without it.
    prepare_within: HumanDuration,
    /// How long the slices of a task that stopped without drain wait for it to be back under its
    /// name.
    grace: HumanDuration,
    /// Whether a task that comes back under its name gets its former slices, for data that survives
    /// a restart.
    return_slices: bool,
    /// For data on the disks of tasks: the number of tasks over which the keys are spread once.
    /// After that only an operator moves them.
    local_disks: Text<DiskCount>,
    /// The share of tasks that is lost within one lease, from which on nothing is reassigned for a
    /// while; 100% is never.
    brake: Percentage,
    /// How many tasks may be away or leaving at once when another asks whether it may restart.
    max_unavailable: Text<TasksOrShare>,
    /// After so many crashes of tasks that served the same keys, these keys are confined; 0 is
    /// never.
    confine_after: u32,
    /// How often a task says that it lives.
    heartbeat: HumanDuration,
    /// How often a task reports its load.
    report_every: HumanDuration,
    /// How often the load is balanced.
    balance_every: HumanDuration,
}

/// The output of `job get`. Only the spec is used.
#[derive(Debug, serde::Deserialize)]
struct JobGetOutput {
    spec: JobSpecFile,
}

/// Reads a spec from the text of the file `name`.
pub fn parse(text: &str, name: &str) -> Result<JobSpec, UserError> {
    // `job get --json` prints the spec in the field `spec`, next to the job's status.
    let is_output = yaml_file::parse(text, name)
        .is_ok_and(|file: Value| file.get("spec").is_some() && file.get("version").is_some());
    let file = if is_output {
        yaml_file::parse::<JobGetOutput>(text, name)?.spec
    } else {
        yaml_file::parse(text, name)?
    };
    checked_spec(file).map_err(|error| error.at(name))
}

/// The field `job` of a service file: a name, or a whole spec.
#[derive(Debug, serde::Deserialize)]
#[serde(transparent)]
pub struct ServiceJob(TextOr<JobName, JobSpecFile>);

impl ServiceJob {
    /// Returns the spec. The job is exclusive, unless the file says otherwise.
    pub fn into_spec(self) -> Result<JobSpec, UserError> {
        match self.0 {
            TextOr::Text(name) => {
                Ok(JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(name) })
            }
            TextOr::Fields(mut file) => {
                file.consistency.get_or_insert(ConsistencyField::Exclusive);
                checked_spec(file)
            }
        }
    }
}

fn checked_spec(file: JobSpecFile) -> Result<JobSpec, UserError> {
    let spec = file.into_spec().map_err(UserError::new)?;
    spec.check().map_err(UserError::new)?;
    Ok(spec)
}

/// Returns the JSON Schema of spec files, for editors.
pub fn schema() -> Value {
    let default = JobSpec::new("job".parse().expect("the name is good"));
    let name = json!({
        "description": "The job's name.",
        "type": "string",
        "pattern": "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$",
    });
    let fields = [("name", name)].into_iter().chain(field_schemas(&default));
    let fields: Map<String, Value> =
        fields.map(|(field, rules)| (field.to_owned(), rules)).collect();
    json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "Mandoline job spec",
        "description":
            "The settings of a job. docs/configuration.md says what each field does and when to change it.",
        "type": "object",
        "additionalProperties": false,
        "required": ["name"],
        "properties": fields,
        "$defs": {
            "share": {
                "type": "string",
                "pattern": r"^([0-9]+(\.[0-9]*)?|\.[0-9]+) *%$",
                "examples": ["10%"],
            },
            "duration": {
                "type": "string",
                "pattern": r"^([0-9]+(\.[0-9]*)?|\.[0-9]+) *(ms|s|m|h|d)$",
                "examples": ["500ms", "5s"],
            },
            "count": {
                "oneOf": [{ "type": "integer", "minimum": 1, "maximum": 10_000 }, { "const": "all" }],
            },
            "label": { "type": "string", "pattern": "^[A-Za-z0-9._/-]{1,128}$" },
        },
    })
}

/// Returns the rules of the JSON Schema for a field.
fn field_schema<F: FieldForm>(description: &str, default: &F::Setting) -> Value {
    let mut rules = F::schema();
    rules["description"] = json!(description.trim_start());
    if let Some(default) = F::schema_default(default) {
        rules["default"] = default;
    }
    rules
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mandoline_core::model::load::Load;
    use mandoline_core::model::slice::Slice;
    use mandoline_core::model::spec::{
        BalanceBy, Band, BandOf, Consistency, Home, MaxUnavailable, Metric, Ratio, ReplicaBounds,
        Spill,
    };
    use mandoline_proto::pb;

    use super::*;
    use crate::status_output;

    fn kv() -> JobSpec {
        JobSpec::new("kv".parse().unwrap())
    }

    #[test]
    fn a_spec_is_read_from_yaml_and_json() {
        let yaml =
            "name: kv\nband: 12.5%\nchurn_budget: 5%\nreplicas: {min: 2}\nheartbeat: 500ms\n";
        let json = r#"{"name":"kv","band":"12.5%","churn_budget":"5%","replicas":{"min":2},"heartbeat":"500ms"}"#;
        let spec = JobSpec {
            band: Band::Adaptive(Ratio::from_millionths(125_000)),
            churn_budget: Ratio::percent(5),
            replicas: ReplicaBounds { min: 2, max: 2 },
            heartbeat: Duration::from_millis(500),
            ..kv()
        };
        assert_eq!(parse(yaml, "kv.yaml").unwrap(), spec);
        assert_eq!(parse(json, "kv.json").unwrap(), spec);
        assert_eq!(parse("name: kv", "-").unwrap(), kv());
    }

    #[test]
    fn a_value_may_be_written_in_more_than_one_way() {
        let spec = JobSpec {
            replicas: ReplicaBounds { min: 3, max: 3 },
            max_unavailable: MaxUnavailable::Tasks(3),
            max_load_hint: Some(Load::from_units(1_000.0).unwrap()),
            ..kv()
        };
        for text in [
            "name: kv\nreplicas: {min: 3, max: 3}\nmax_unavailable: 3\nmax_load_hint: 1000\n",
            "name: kv\nreplicas: 3\nmax_unavailable: '3'\nmax_load_hint: 1_000\n",
            "name: 'kv'\nreplicas: '3'\nmax_unavailable: \"3\"\nmax_load_hint: '1000'\n",
        ] {
            assert_eq!(parse(text, "kv.yaml").unwrap(), spec, "{text}");
        }
    }

    #[test]
    fn what_job_get_answers_can_be_applied() {
        let spec = JobSpec { churn_budget: Ratio::percent(3), ..kv() };
        let status =
            pb::JobStatus { spec: Some((&spec).into()), version: 7, ..pb::JobStatus::default() };
        assert_eq!(parse(&status_output::job_page(&status), "-").unwrap(), spec);
        assert_eq!(parse(&status_output::job_json(&status).to_string(), "-").unwrap(), spec);
        let misspelt =
            status_output::job_json(&status).to_string().replace("\"lease\"", "\"laese\"");
        assert!(parse(&misspelt, "-").unwrap_err().to_string().contains("did you mean \"lease\"?"));
    }

    #[test]
    fn everything_can_be_asked_for() {
        let yaml = "\
name: kv
band: {fixed: 2.5%, of: hint}
fill_rate: 50%
max_load_hint: 1000
reservation: 10%
replicas: {min: 2, max: all}
spread: zone
homes:
  - {group: tenant-7, region: us}
  - {slice: 0000000000000000..00000000ffffffff, region: eu}
metrics: {memory: {band: 20%}, connections: {band: 50%}}
spill: {cap: 1.15}
lease: 1m
prepare_within: 0s
grace: 1h
return_slices: true
balance_by: counts
brake: 100%
max_unavailable: 10%
confine_after: 0
";
        let home = |slice, region: &str| Home { slice, region: region.to_owned() };
        let metric =
            |name: &str, percent| Metric { name: name.to_owned(), band: Ratio::percent(percent) };
        let expected = JobSpec {
            band: Band::Fixed { ratio: Ratio::from_millionths(25_000), of: BandOf::Hint },
            fill_rate: Ratio::percent(50),
            max_load_hint: Some(Load::from_milli(1_000_000)),
            reservation: Ratio::percent(10),
            replicas: ReplicaBounds { min: 2, max: ReplicaBounds::ALL },
            spread: Some("zone".to_owned()),
            homes: vec![
                home("0..ffffffff".parse().unwrap(), "eu"),
                home(Slice::of_group(b"tenant-7"), "us"),
            ],
            metrics: vec![metric("connections", 50), metric("memory", 20)],
            spill: Some(Spill { cap: Ratio::percent(115) }),
            lease: Duration::from_secs(60),
            prepare_within: Duration::ZERO,
            grace: Duration::from_secs(3_600),
            return_slices: true,
            local_disks: None,
            resume_within: None,
            balance_by: BalanceBy::Counts,
            brake: Ratio::percent(100),
            max_unavailable: MaxUnavailable::Share(Ratio::percent(10)),
            confine_after: 0,
            ..kv()
        };
        assert_eq!(parse(yaml, "kv.yaml").unwrap(), expected);
        let owned = parse("name: kv\nconsistency: exclusive\nmax_unavailable: 7", "-").unwrap();
        let consistency = Consistency::Exclusive;
        let max_unavailable = MaxUnavailable::Tasks(7);
        assert_eq!(owned, JobSpec { consistency, max_unavailable, ..kv() });
        assert_eq!(parse("name: kv\nconsistency: affinity", "-").unwrap(), kv());
        let of_mean = parse("name: kv\nband: {fixed: 10%}", "-").unwrap().band;
        assert_eq!(of_mean, Band::Fixed { ratio: Ratio::percent(10), of: BandOf::Mean });
    }

    /// Checks the start of the message for each wrong spec.
    fn check_refused(cases: &[(&str, &str)]) {
        for (fields, expected) in cases {
            let text = format!("name: kv\n{fields}");
            let failure = parse(&text, "kv.yaml").unwrap_err().to_string();
            assert!(failure.starts_with(&format!("error: {expected}")), "{text}\n{failure}");
        }
    }

    #[test]
    fn an_unreadable_value_is_refused_with_its_place() {
        check_refused(&[
            ("band: 0.1", "kv.yaml:2:7: band: \"0.1\" is no share: give percent"),
            ("band: [1%]", "kv.yaml:2:7: band: found a list: give one value, or fields"),
            ("band: {fixed: 1%, of: max}", "kv.yaml:2:23: of: \"max\" is none of mean, hint"),
            ("max_load_hint: .nan", "kv.yaml:2:16: max_load_hint: \".nan\" is no number"),
            ("max_load_hint: many", "kv.yaml:2:16: max_load_hint: "),
            (
                "replicas: {max: many}",
                "kv.yaml:2:17: max: \"many\" is no number of tasks: give a whole number, or all",
            ),
            ("replicas: {max: -1}", "kv.yaml:2:17: max: \"-1\" is no number of tasks"),
            (
                "homes: [{slice: 1..0, region: eu}]",
                "kv.yaml:2:17: slice: \"1..0\" is no slice: give FIRST..LAST in hex",
            ),
            ("metrics: {memory: 20%}", "kv.yaml:2:19: memory: found \"20%\""),
            ("spill: {cap: x}", "kv.yaml:2:14: cap: \"x\" is no factor: give"),
            ("spill: 1.15", "kv.yaml:2:8: spill: "),
            ("consistency: eventual", "kv.yaml:2:14: consistency: \"eventual\" is none of"),
            (
                "consistency: [a]",
                "kv.yaml:2:14: consistency: found a list: give affinity or exclusive",
            ),
            ("lease: 5", "kv.yaml:2:8: lease: \"5\" is no duration"),
            ("max_unavailable: -1", "kv.yaml:2:18: max_unavailable: \"-1\" is no number"),
            (
                "max_unavailable: few",
                "kv.yaml:2:18: max_unavailable: \"few\" is no number of tasks: give a whole number, or a share",
            ),
            ("confine_after: -1", "kv.yaml:2:16: confine_after: "),
            ("heartbeat: 1", "kv.yaml:2:12: heartbeat: \"1\" is no duration"),
        ]);
    }

    #[test]
    fn an_unknown_repeated_or_missing_field_is_named() {
        check_refused(&[
            ("replicas: {mim: 3}", "kv.yaml:2:12: unknown field \"mim\""),
            ("band: {fixd: 1%}", "kv.yaml:2:8: unknown field \"fixd\""),
            ("band: {of: hint}", "kv.yaml:2:7: the field \"fixed\" is missing"),
            ("metrics: {m: {band: 1%}, m: {band: 2%}}", "kv.yaml:2:26: \"m\" is set twice"),
            ("homes: [{region: eu}]", "kv.yaml: homes: of region \"eu\": give a slice or a group"),
            (
                "homes: [{slice: 0..1, group: a, region: eu}]",
                "kv.yaml: homes: group \"a\" has a slice too",
            ),
        ]);
        let nameless = parse("band: 10%", "kv.yaml").unwrap_err().to_string();
        assert!(nameless.starts_with("error: kv.yaml:1:1: the field \"name\" is missing"));
    }

    #[test]
    fn a_value_out_of_range_is_refused_with_the_range() {
        check_refused(&[
            ("band: 0%", "kv.yaml: band is 0%"),
            ("max_load_hint: -1", "kv.yaml: max_load_hint: -1 is no load"),
            ("replicas: {min: 3, max: 2}", "kv.yaml: replicas is min 3, max 2"),
            ("replicas: {max: 9999999999}", "kv.yaml: replicas is min 1, max 4294967295"),
            ("spread: a zone", "kv.yaml: spread is \"a zone\""),
            (
                "homes: [{slice: 0..1, region: eu}, {slice: 1..2, region: us}]",
                "kv.yaml: homes is 0000000000000000..0000000000000001 and then",
            ),
            ("spill: {cap: 15%}", "kv.yaml: spill.cap is 15%: give more than 100%"),
            ("lease: 1s", "kv.yaml: lease is 1s: give 2s to 60s"),
            ("grace: 2h", "kv.yaml: grace is 7200s: give 0s to 1h"),
            ("brake: 0%", "kv.yaml: brake is 0%: give more than 0%"),
            ("max_unavailable: 0", "kv.yaml: max_unavailable is 0: give 1 to 10000"),
        ]);
        for (name, expected) in
            [("a/b", "the name \"a/b\" has '/'"), (&*"x".repeat(64), "64 bytes long")]
        {
            let failure = parse(&format!("name: {name}"), "kv.yaml").unwrap_err().to_string();
            assert!(failure.starts_with("error: kv.yaml: name: "), "{failure}");
            assert!(failure.contains(expected), "{failure}");
        }
    }

    #[test]
    fn fields_that_exclude_each_other_are_named() {
        check_refused(&[
            ("band: {fixed: 1%, of: hint}", "kv.yaml: band is 1% of hint: give max_load_hint too"),
            (
                "consistency: exclusive\nreplicas: {min: 2}",
                "kv.yaml: replicas is min 2, max 2 in an exclusive job: give min 1, max 1",
            ),
            (
                "consistency: exclusive\nspill: {cap: 1.15}",
                "kv.yaml: spill.cap is 115% in an exclusive job: leave spill out",
            ),
            (
                "consistency: exclusive\nlease: 2s",
                "kv.yaml: heartbeat is 1s beside a lease of 2s: give at most a third of lease",
            ),
        ]);
    }
}
