//! Scenarios for balancing policies: a load, interval by interval, and a fleet.
//!
//! A synthetic scenario is written as one line of words with commas, such as
//! `zipf:0.99,keys=1000000,drift,fail`:
//!
//! | word | meaning |
//! |---|---|
//! | `zipf:ALPHA` or `uniform` | the first word: the popularity of keys |
//! | `keys=N` | the number of keys; default 100,000 |
//! | `rate=N` | requests an interval for each task at the start; default 20,000, with `uniform` 100 |
//! | `intervals=N` | the number of intervals; default 60 |
//! | `warmup=N` | the number of first intervals that do not count; default 10, at most a sixth of all |
//! | `drift`, `drift=SHARE` | in each interval this share (0.02) of the load goes over to other keys |
//! | `flash` | five times, one key rises to 10 % of the load and 20 others to 1 % each |
//! | `diurnal` | four regions take turns: amplitude 0.6, period 48 intervals |
//! | `growing` | the load doubles over the run |
//! | `alternating` | two sets of hot keys take turns, five intervals each |
//! | `static` | none of these; the default |
//! | `fail`, `fail=SHARE` | this share (0.05) of the tasks is gone from interval 20 to 40 |
//! | `rolling` | every task is replaced once, from interval 20 over 30 intervals |
//! | `scale`, `scale=TIMES` | this many times (2) the tasks from interval 20 to 45 |
//! | `hetero`, `hetero=A/B/C` | tasks have these capacities in turn (1/2/0.5) |
//! | `late`, `late=SHARE` | this share (0.05) of the reports is late or missing |
//!
//! `synthetic.rs` defines the load exactly. The words from `fail` on also work with a trace.

use std::borrow::Cow;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;

use mandoline_core::model::closest::closest;

use crate::fleet::{Fleet, FleetError, FleetEvents};
use crate::interval::Interval;
use crate::synthetic::{LoadShape, SyntheticLoad};
use crate::workload::WorkloadError;

/// The maximum number of keys of a synthetic scenario: at some 70 bytes a key, 1.4 GB.
pub const KEYS_MAX: u64 = 20_000_000;
/// The maximum number of requests in an interval for each task.
pub const RATE_MAX: f64 = 1e9;
/// The maximum number of intervals of a synthetic scenario.
pub const INTERVALS_MAX: usize = 100_000;

/// The words of a scenario, as an error lists them. Those from `fail` on are events.
const WORDS: &str = "keys, rate, intervals, warmup, drift, flash, diurnal, growing, alternating, static, \
                     fail, rolling, scale, hetero, late";
const EVENT_WORDS: &str = "fail, rolling, scale, hetero, late";

impl FleetEvents {
    /// Reads a word. Returns false if it names no event.
    fn take(&mut self, word: &str, value: Option<&str>) -> Result<bool, ScenarioError> {
        match word {
            "fail" => self.fail = Some(number(word, value, Some(0.05), 0.0..=1.0)?),
            "rolling" => self.rolling = flag(word, value)?,
            "scale" => self.scale = Some(number(word, value, Some(2), 1..=100)?),
            "hetero" => {
                let list = value.unwrap_or("1/2/0.5").split('/');
                let times = |text| number(word, Some(text), None, 0.001..=1_000_000.0);
                self.hetero = list.map(times).collect::<Result<_, _>>()?;
            }
            "late" => self.late = Some(number(word, value, Some(0.05), 0.0..=1.0)?),
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Reads the words of events alone, such as `fail,late=0.1`.
impl FromStr for FleetEvents {
    type Err = ScenarioError;

    fn from_str(text: &str) -> Result<Self, ScenarioError> {
        let mut events = Self::default();
        for (word, value) in words(text) {
            if !events.take(word, value)? {
                return Err(unknown(word, EVENT_WORDS));
            }
        }
        Ok(events)
    }
}

/// A synthetic scenario for any number of tasks, as given by `--workload`.
#[derive(Clone, Debug, PartialEq)]
pub struct ScenarioSpec {
    // The original text.
    text: String,
    // For a single task.
    shape: LoadShape,
    events: FleetEvents,
}

/// A text describes no scenario, or the scenario cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    /// The first word does not give the popularity of keys.
    #[error(
        "{0:?} does not begin with the popularity of keys: begin with zipf:ALPHA or uniform, such as \
         zipf:0.99,keys=1000000,drift"
    )]
    Start(String),
    /// A word is unknown.
    #[error("there is no {word:?} in a workload: {advice}")]
    Word {
        /// The word.
        word: String,
        /// What to write in its place.
        advice: String,
    },
    /// A word has a value but takes none.
    #[error("{0:?} takes no value: write the word alone")]
    Bare(String),
    /// A value is missing, not a number, or out of range.
    #[error("{word}={value:?} is out of range: give a number from {min} to {max}")]
    Number {
        /// The word.
        word: String,
        /// Its value.
        value: String,
        /// The least allowed value.
        min: String,
        /// The greatest allowed value.
        max: String,
    },
    /// No interval would count.
    #[error("no interval counts: warmup={warmup} must be less than intervals={intervals}")]
    Warmup {
        /// The number of warm-up intervals.
        warmup: usize,
        /// The number of all intervals.
        intervals: usize,
    },
    /// The exponent of Zipf's law is out of range.
    #[error(transparent)]
    Workload(#[from] WorkloadError),
    /// The fleet is not valid.
    #[error(transparent)]
    Fleet(#[from] FleetError),
}

impl FromStr for ScenarioSpec {
    type Err = ScenarioError;

    fn from_str(text: &str) -> Result<Self, ScenarioError> {
        let (first, rest) = text.split_once(',').unwrap_or((text, ""));
        let (law, rate) = match first.trim() {
            "uniform" => ("zipf:0", 100.0),
            law if law.starts_with("zipf:") => (law, 20_000.0),
            _ => return Err(ScenarioError::Start(text.to_owned())),
        };
        let mut shape = LoadShape {
            keys: law.parse()?,
            requests: rate,
            intervals: 60,
            warmup: 0,
            drift: None,
            flash: false,
            diurnal: false,
            growing: false,
            alternating: false,
        };
        let mut warmup = None;
        let mut events = FleetEvents::default();
        for (word, value) in words(rest) {
            match word {
                "keys" => {
                    let keys = number(word, value, None, 1..=KEYS_MAX)?;
                    shape.keys = format!("{law},keys={keys}").parse()?;
                }
                "rate" => shape.requests = number(word, value, None, 0.001..=RATE_MAX)?,
                "intervals" => shape.intervals = number(word, value, None, 1..=INTERVALS_MAX)?,
                "warmup" => warmup = Some(number(word, value, None, 0..=INTERVALS_MAX)?),
                "drift" => shape.drift = Some(number(word, value, Some(0.02), 0.0..=1.0)?),
                "flash" => shape.flash = flag(word, value)?,
                "diurnal" => shape.diurnal = flag(word, value)?,
                "growing" => shape.growing = flag(word, value)?,
                "alternating" => shape.alternating = flag(word, value)?,
                "static" => _ = flag(word, value)?,
                _ if events.take(word, value)? => {}
                _ => return Err(unknown(word, WORDS)),
            }
        }

        shape.warmup = warmup.unwrap_or_else(|| (shape.intervals / 6).min(10));
        if shape.warmup >= shape.intervals {
            let warmup = shape.warmup;
            let intervals = shape.intervals;
            return Err(ScenarioError::Warmup { warmup, intervals });
        }
        Ok(Self { text: text.to_owned(), shape, events })
    }
}

impl ScenarioSpec {
    /// Returns the number of keys.
    pub fn keys(&self) -> u64 {
        self.shape.keys.keys()
    }
}

impl fmt::Display for ScenarioSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

/// Splits a text into words with their values.
fn words(text: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let words = text.split(',').map(str::trim).filter(|word| !word.is_empty());
    words.map(|word| word.split_once('=').map_or((word, None), |(word, value)| (word, Some(value))))
}

/// Reads a word that takes no value.
fn flag(word: &str, value: Option<&str>) -> Result<bool, ScenarioError> {
    value.map_or(Ok(true), |_| Err(ScenarioError::Bare(word.to_owned())))
}

/// Reads a number. Without a default, the value is required.
fn number<N: FromStr + PartialOrd + fmt::Display>(
    word: &str,
    value: Option<&str>,
    default: Option<N>,
    allowed: RangeInclusive<N>,
) -> Result<N, ScenarioError> {
    let parsed = value.map_or(default, |value| value.parse().ok());
    parsed.filter(|number| allowed.contains(number)).ok_or_else(|| ScenarioError::Number {
        word: word.to_owned(),
        value: value.unwrap_or_default().to_owned(),
        min: allowed.start().to_string(),
        max: allowed.end().to_string(),
    })
}

fn unknown(word: &str, known: &str) -> ScenarioError {
    let known: Vec<&str> = known.split(", ").collect();
    ScenarioError::Word { word: word.to_owned(), advice: advise(word, &known) }
}

/// Names the most similar known word if one is close enough, otherwise all.
pub(crate) fn advise(word: &str, known: &[&str]) -> String {
    match closest(word, known) {
        Some(near) => format!("did you mean {near:?}?"),
        None => format!("use {}", known.join(", ")),
    }
}

/// A load and a fleet, the same for every policy.
#[derive(Clone, Debug)]
pub struct Scenario {
    name: String,
    fleet: Fleet,
    load: ScenarioLoad,
    warmup: usize,
}

#[derive(Clone, Debug)]
enum ScenarioLoad {
    Synthetic(LoadShape),
    Recorded(Arc<[Interval]>),
}

impl Scenario {
    /// Makes a synthetic scenario for this many tasks.
    pub fn synthetic(recipe: &ScenarioSpec, tasks: u32) -> Result<Self, ScenarioError> {
        let fleet = Fleet::new(tasks, recipe.events.clone())?;
        let requests = recipe.shape.requests * f64::from(tasks);
        let shape = LoadShape { requests, ..recipe.shape };
        Ok(Self {
            name: recipe.to_string(),
            fleet,
            warmup: shape.warmup,
            load: ScenarioLoad::Synthetic(shape),
        })
    }

    /// Makes a scenario from recorded intervals. The first does not count, because the plan for it
    /// has seen no load.
    pub fn recorded(name: &str, intervals: Vec<Interval>, fleet: Fleet) -> Self {
        Self {
            name: name.to_owned(),
            fleet,
            load: ScenarioLoad::Recorded(intervals.into()),
            warmup: 1,
        }
    }

    /// Returns its name; for a synthetic scenario the original text.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the fleet. The seed decides on failed tasks and late reports.
    pub fn fleet(&self, seed: u64) -> Fleet {
        self.fleet.clone().seeded(seed)
    }

    /// Returns the number of intervals.
    pub fn count(&self) -> usize {
        match &self.load {
            ScenarioLoad::Synthetic(shape) => shape.intervals,
            ScenarioLoad::Recorded(intervals) => intervals.len(),
        }
    }

    /// Returns the number of warm-up intervals.
    pub fn warmup(&self) -> usize {
        self.warmup
    }

    /// Returns the intervals of a seed in order. Recorded ones are the same for all seeds.
    pub fn intervals(&self, seed: u64) -> Box<dyn Iterator<Item = Cow<'_, Interval>> + '_> {
        match &self.load {
            ScenarioLoad::Synthetic(shape) => {
                Box::new(SyntheticLoad::new(*shape, seed).map(Cow::Owned))
            }
            ScenarioLoad::Recorded(intervals) => Box::new(intervals.iter().map(Cow::Borrowed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    use crate::interval;
    use crate::recorded_traces;
    use crate::replay::LoadReplay;

    fn recipe(text: &str) -> ScenarioSpec {
        text.parse().unwrap()
    }

    fn error(text: &str) -> String {
        text.parse::<ScenarioSpec>().unwrap_err().to_string()
    }

    #[test]
    fn a_workload_is_one_line_of_words() {
        let all = recipe("zipf:1.2,keys=500, rate=30,drift=0.1,flash,fail,hetero=1/3");
        assert_eq!((all.shape.keys.alpha(), all.shape.keys.keys()), (1.2, 500));
        assert_eq!((all.shape.requests, all.shape.drift, all.shape.flash), (30.0, Some(0.1), true));
        let events =
            FleetEvents { fail: Some(0.05), hetero: vec![1.0, 3.0], ..FleetEvents::default() };
        assert_eq!(all.events, events);
        let plain = recipe("uniform");
        assert_eq!((plain.shape.keys.alpha(), plain.shape.requests), (0.0, 100.0));
        assert_eq!((plain.shape.intervals, plain.shape.warmup), (60, 10));
        let short = recipe("zipf:1,intervals=6").shape;
        assert_eq!((short.intervals, short.warmup), (6, 1));
        assert_eq!(recipe("zipf:0.99,static").shape, recipe("zipf:0.99").shape);
        assert_eq!("rolling,scale=3".parse::<FleetEvents>().unwrap().scale, Some(3));
    }

    #[test]
    fn what_is_wrong_with_a_workload_is_said() {
        assert!(error("drift").contains("begin with zipf:ALPHA"));
        assert!(error("zipf:x").contains("exponent"));
        assert!(error("zipf:1,drfit").ends_with("did you mean \"drift\"?"));
        assert!(error("zipf:1,sunshine").contains("use keys, rate"));
        assert!(error("zipf:1,flash=2").contains("takes no value"));
        for bad in ["keys", "keys=0", "keys=1e9", "rate=NaN", "rate=-1", "intervals=0", "drift=2"] {
            assert!(error(&format!("zipf:1,{bad}")).contains("out of range"), "{bad}");
        }
        assert!(error("zipf:1,intervals=9,warmup=9").contains("no interval counts"));
        assert!("fail,flash".parse::<FleetEvents>().is_err());
        for bad in ["zipf:1,hetero=1/0", "zipf:1,scale=0", "zipf:1,fail=x"] {
            assert!(error(bad).contains("out of range"), "{bad}");
        }
    }

    #[test]
    fn a_scenario_that_cannot_be_is_refused() {
        let refused =
            |text, tasks| Scenario::synthetic(&recipe(text), tasks).unwrap_err().to_string();
        assert!(refused("zipf:1", 0).contains("no tasks"));
        assert!(refused("zipf:1", 10_001).contains("too many"));
        assert!(refused("zipf:1,scale", 5_001).contains("10002 tasks"));
    }

    #[test]
    fn load_is_by_the_tasks_at_the_start() {
        let scenario = Scenario::synthetic(&recipe("zipf:1,keys=100,rate=500,scale"), 4).unwrap();
        let totals: Vec<u64> = scenario.intervals(1).map(|interval| interval.total()).collect();
        assert_eq!((totals.len(), scenario.count(), scenario.warmup()), (60, 60, 10));
        assert!(totals.iter().all(|total| (1_700..2_300).contains(total)), "{totals:?}");
        assert_eq!(scenario.fleet(1).members(20).len(), 8);
    }

    #[test]
    #[ignore = "needs recorded traces"]
    fn recorded_load_is_a_scenario() {
        let path = recorded_traces::trace("nasa_http_19950801.tsv.zst");
        let replay = LoadReplay::open(&path, None).unwrap();
        let intervals = interval::cut(replay, Duration::from_secs(900), usize::MAX).unwrap();
        let scenario = Scenario::recorded("nasa", intervals, Fleet::steady(5).unwrap());
        assert_eq!((scenario.count(), scenario.warmup()), (52, 1));
        let requests: u64 = scenario.intervals(1).map(|interval| interval.total()).sum();
        assert_eq!(requests, 30_969);
    }
}
