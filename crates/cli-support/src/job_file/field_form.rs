//! The forms of settings in spec files: `10%`, `5s`, `{min: 1, max: all}`. Each form reads a
//! setting, prints it and describes it for the JSON Schema.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::str::FromStr;
use std::time::Duration;

use mandoline_core::model::load::Load;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{
    BalanceBy, Band, BandOf, Consistency, Home, MaxUnavailable, Metric, Ratio, ReplicaBounds, Spill,
};
use serde::Deserialize;
use serde_json::{Value, json};

use mandoline_config_values::number;
use mandoline_config_values::text::{Text, TextOr};
use mandoline_config_values::units::{Factor, HumanDuration, Percentage};

/// The form of a setting in spec files.
pub(super) trait FieldForm: Sized {
    /// The setting in core.
    type Setting;

    /// Returns the setting. Parts that the file leaves out have their defaults.
    fn read(self, default: &Self::Setting) -> Result<Self::Setting, String>;

    /// Returns the value to print. `None` leaves the field out.
    fn print(setting: &Self::Setting) -> Option<Value>;

    /// Returns the rules for the value in the JSON Schema.
    fn schema() -> Value;

    /// Returns the default for the JSON Schema.
    fn schema_default(default: &Self::Setting) -> Option<Value> {
        Self::print(default)
    }
}

/// Implements [`FieldForm`] for one form of a setting.
macro_rules! field_form {
    ($form:ty => $setting:ty, read: $read:expr, print: $print:expr, schema: $schema:tt) => {
        impl FieldForm for $form {
            type Setting = $setting;

            fn read(self, _: &$setting) -> Result<$setting, String> {
                let read: fn(Self) -> Result<$setting, String> = $read;
                read(self)
            }

            fn print(setting: &$setting) -> Option<Value> {
                let print: fn(&$setting) -> Option<Value> = $print;
                print(setting)
            }

            fn schema() -> Value {
                json!($schema)
            }
        }
    };
}

field_form! {
    Percentage => Ratio,
    read: |Self(ratio)| Ok(ratio),
    print: |ratio| Some(json!(ratio.to_string())),
    schema: { "$ref": "#/$defs/share" }
}

field_form! {
    HumanDuration => Duration,
    read: |Self(length)| Ok(length),
    print: |length| Some(json!(Self(*length).to_string())),
    schema: { "$ref": "#/$defs/duration" }
}

/// A duration that is printed only if it was given.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct OptionalDuration(HumanDuration);

field_form! {
    OptionalDuration => Option<Duration>,
    read: |Self(HumanDuration(length))| Ok(Some(length)),
    print: |length| length.map(|length| json!(HumanDuration(length).to_string())),
    schema: { "$ref": "#/$defs/duration" }
}

// Few jobs turn such a field on, so it is printed only then.
field_form! {
    bool => bool,
    read: Ok,
    print: |is_on| is_on.then_some(json!(true)),
    schema: { "type": "boolean", "default": false }
}

/// A fixed band: `{fixed: 2.5%, of: hint}`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FixedBand {
    fixed: Percentage,
    of: Option<BandBase>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase", expecting = "mean or hint")]
enum BandBase {
    Mean,
    Hint,
}

field_form! {
    TextOr<Percentage, FixedBand> => Band,
    read: |given| Ok(match given {
        Self::Text(Percentage(floor)) => Band::Adaptive(floor),
        Self::Fields(FixedBand { fixed: Percentage(ratio), of }) => {
            let of = match of {
                None | Some(BandBase::Mean) => BandOf::Mean,
                Some(BandBase::Hint) => BandOf::Hint,
            };
            Band::Fixed { ratio, of }
        }
    }),
    print: |band| Some(match band {
        Band::Adaptive(floor) => json!(floor.to_string()),
        Band::Fixed { ratio, of: BandOf::Mean } => json!({ "fixed": ratio.to_string() }),
        Band::Fixed { ratio, of } => json!({ "fixed": ratio.to_string(), "of": of.to_string() }),
    }),
    schema: {
        "oneOf": [
            { "$ref": "#/$defs/share" },
            {
                "type": "object",
                "additionalProperties": false,
                "required": ["fixed"],
                "properties": {
                    "fixed": { "$ref": "#/$defs/share" },
                    "of": {
                        "description": "Of the mean load of a task, or of max_load_hint.",
                        "enum": ["mean", "hint"],
                        "default": "mean",
                    },
                },
            },
        ],
    }
}

// The load that a task can take, in units a second.
field_form! {
    f64 => Option<Load>,
    read: |load| Load::from_units(load).map(Some).map_err(|error| error.to_string()),
    print: |load| load.map(|load| json!(load.units())),
    schema: { "type": "number", "exclusiveMinimum": 0, "maximum": 1_000_000_000 }
}

/// The bounds of a slice's replicas: `{min: 2, max: all}`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ReplicaRange {
    min: Option<Text<ReplicaCount>>,
    max: Option<Text<ReplicaCount>>,
}

/// A number of replicas, or `all` for one on each task.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaCount(u32);

impl FromStr for ReplicaCount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match parse_task_count(text) {
            Some(count) => Ok(Self(count)),
            None if text == "all" => Ok(Self(ReplicaBounds::ALL)),
            None => Err(format!("{text:?} is no number of tasks: give a whole number, or all")),
        }
    }
}

impl FieldForm for TextOr<ReplicaCount, ReplicaRange> {
    type Setting = ReplicaBounds;

    /// One number sets both bounds. The default of `max` is at least `min`.
    fn read(self, default: &ReplicaBounds) -> Result<ReplicaBounds, String> {
        let (min, max) = match self {
            Self::Text(ReplicaCount(count)) => return Ok(ReplicaBounds { min: count, max: count }),
            Self::Fields(ReplicaRange { min, max }) => (min, max),
        };
        let min = min.map_or(default.min, |Text(ReplicaCount(min))| min);
        let max = max.map_or_else(|| min.max(default.max), |Text(ReplicaCount(max))| max);
        Ok(ReplicaBounds { min, max })
    }

    fn print(bounds: &ReplicaBounds) -> Option<Value> {
        let count = |count: u32| match count {
            ReplicaBounds::ALL => json!("all"),
            count => json!(count),
        };
        Some(json!({ "min": count(bounds.min), "max": count(bounds.max) }))
    }

    fn schema() -> Value {
        json!({
            "oneOf": [
                { "$ref": "#/$defs/count" },
                {
                    "type": "object",
                    "additionalProperties": false,
                    "properties": {
                        "min": { "default": 1, "$ref": "#/$defs/count" },
                        "max": { "default": 1, "$ref": "#/$defs/count" },
                    },
                },
            ],
        })
    }

    /// Each bound has its own default.
    fn schema_default(_: &ReplicaBounds) -> Option<Value> {
        None
    }
}

// The name of a task's label.
field_form! {
    String => Option<String>,
    read: |label| Ok(Some(label)),
    print: |label| label.as_ref().map(|label| json!(label)),
    schema: { "$ref": "#/$defs/label", "examples": ["zone"] }
}

/// Keys with a home region: `{group: tenant-7, region: us}`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HomeKeys {
    slice: Option<Text<Slice>>,
    group: Option<String>,
    region: String,
}

impl HomeKeys {
    fn into_home(self) -> Result<Home, String> {
        let slice = match (self.slice, self.group) {
            (Some(Text(slice)), None) => slice,
            (None, Some(group)) => Slice::of_group(group.as_bytes()),
            (Some(_), Some(group)) => {
                return Err(format!("group {group:?} has a slice too: give only one of them"));
            }
            (None, None) => {
                let region = self.region;
                return Err(format!("of region {region:?}: give a slice or a group"));
            }
        };
        Ok(Home { slice, region: self.region })
    }
}

field_form! {
    Vec<HomeKeys> => Vec<Home>,
    read: |given| {
        let homes = given.into_iter().map(HomeKeys::into_home);
        let mut homes = homes.collect::<Result<Vec<_>, _>>()?;
        homes.sort_by_key(|home| home.slice);
        Ok(homes)
    },
    print: |homes| {
        let home = |home: &Home| json!({ "slice": home.slice.to_string(), "region": home.region });
        (!homes.is_empty()).then(|| homes.iter().map(home).collect())
    },
    schema: {
        "type": "array",
        "maxItems": 10_000,
        "items": {
            "type": "object",
            "additionalProperties": false,
            "required": ["region"],
            "properties": {
                "slice": {
                    "description": "The first and the last key's place in hex, both included.",
                    "examples": ["0000000000000000..3fffffffffffffff"],
                    "type": "string",
                    "pattern": r"^[0-9A-Fa-f]{1,16}\.\.[0-9A-Fa-f]{1,16}$",
                },
                "group": { "description": "All keys of a group.", "type": "string" },
                "region": { "type": "string", "minLength": 1, "maxLength": 128 },
            },
            "oneOf": [{ "required": ["slice"] }, { "required": ["group"] }],
        },
    }
}

/// The settings of a metric: `{band: 20%}`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MetricBand {
    band: Percentage,
}

field_form! {
    BTreeMap<String, MetricBand> => Vec<Metric>,
    read: |given| {
        let metric = |(name, MetricBand { band: Percentage(band) })| Metric { name, band };
        Ok(given.into_iter().map(metric).collect())
    },
    print: |metrics| {
        let metric =
            |metric: &Metric| (metric.name.clone(), json!({ "band": metric.band.to_string() }));
        (!metrics.is_empty()).then(|| Value::Object(metrics.iter().map(metric).collect()))
    },
    schema: {
        "type": "object",
        "maxProperties": 4,
        "propertyNames": { "$ref": "#/$defs/label" },
        "additionalProperties": {
            "type": "object",
            "additionalProperties": false,
            "required": ["band"],
            "properties": { "band": { "$ref": "#/$defs/share" } },
        },
    }
}

/// When callers may pass over a task: `{cap: 1.15}`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SpillCap {
    cap: Factor,
}

field_form! {
    SpillCap => Option<Spill>,
    read: |Self { cap: Factor(cap) }| Ok(Some(Spill { cap })),
    print: |spill| spill.map(|spill| json!({ "cap": spill.cap.to_string() })),
    schema: {
        "type": "object",
        "additionalProperties": false,
        "required": ["cap"],
        "properties": {
            "cap": {
                "description": "The load of a task in relation to the mean.",
                "examples": [1.15, "115%"],
                "oneOf": [
                    { "type": "number", "exclusiveMinimum": 1, "maximum": 10 },
                    { "$ref": "#/$defs/share" },
                ],
            },
        },
    }
}

/// `affinity` or `exclusive`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase", expecting = "affinity or exclusive")]
pub(super) enum ConsistencyField {
    Affinity,
    Exclusive,
}

field_form! {
    ConsistencyField => Consistency,
    read: |given| Ok(match given {
        Self::Affinity => Consistency::Affinity,
        Self::Exclusive => Consistency::Exclusive,
    }),
    print: |consistency| Some(json!(consistency.to_string())),
    schema: { "enum": ["affinity", "exclusive"] }
}

/// `answers` or `counts`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase", expecting = "answers or counts")]
pub(super) enum BalanceByField {
    Answers,
    Counts,
}

// Few jobs set this field, so its default is not printed.
field_form! {
    BalanceByField => BalanceBy,
    read: |given| Ok(match given {
        Self::Answers => BalanceBy::Answers,
        Self::Counts => BalanceBy::Counts,
    }),
    print: |by| (*by == BalanceBy::Counts).then(|| json!(by.to_string())),
    schema: { "enum": ["answers", "counts"] }
}

/// A number of tasks, such as `1`, or a share of them, such as `10%`.
#[derive(Clone, Copy, Debug)]
pub(super) struct TasksOrShare(MaxUnavailable);

impl FromStr for TasksOrShare {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (parse_task_count(text), text.parse()) {
            (Some(count), _) => Ok(Self(MaxUnavailable::Tasks(count))),
            (None, Ok(Percentage(share))) => Ok(Self(MaxUnavailable::Share(share))),
            _ => Err(format!(
                "{text:?} is no number of tasks: give a whole number, or a share such as 10%"
            )),
        }
    }
}

field_form! {
    Text<TasksOrShare> => MaxUnavailable,
    read: |Self(TasksOrShare(given))| Ok(given),
    print: |unavailable| Some(match unavailable {
        MaxUnavailable::Tasks(count) => json!(count),
        MaxUnavailable::Share(share) => json!(share.to_string()),
    }),
    schema: {
        "examples": [1, "10%"],
        "oneOf": [
            { "type": "integer", "minimum": 1, "maximum": 10_000 },
            { "$ref": "#/$defs/share" },
        ],
    }
}

/// The number of tasks with a local disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskCount(u32);

impl FromStr for DiskCount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_task_count(text).map(Self).ok_or_else(|| {
            format!("{text:?} is no number of tasks: say how many the job begins with, such as 3")
        })
    }
}

field_form! {
    Text<DiskCount> => Option<u32>,
    read: |Self(DiskCount(count))| Ok(Some(count)),
    print: |count| count.map(|count| json!(count)),
    schema: { "type": "integer", "minimum": 1, "maximum": 10_000 }
}

// A number of crashes. 0 means never.
field_form! {
    u32 => u32,
    read: |count| Ok(count),
    print: |count| Some(json!(count)),
    schema: { "type": "integer", "minimum": 0, "maximum": 1_000 }
}

/// Reads a number of tasks. Larger numbers become `u32::MAX`, which the spec's check refuses.
fn parse_task_count(text: &str) -> Option<u32> {
    let number = number::parse_integer(text).filter(|number| *number >= 0)?;
    Some(u32::try_from(number).unwrap_or(u32::MAX))
}
