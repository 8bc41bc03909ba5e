//! Validates specs. Each error names the field, its value and the valid values.

use std::fmt::Arguments;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::model::load::{LOAD_MAX_UNITS, Load};
use crate::model::spec::{
    Band, BandOf, Consistency, HOMES_MAX, Home, JobSpec, LEASE_MAX, METRICS_MAX, MaxUnavailable,
    Metric, Ratio, ReplicaBounds, SpecError,
};
use crate::model::task::{LABEL_MAX_BYTES, TASKS_MAX};
use crate::model::text::{SHOWN_MAX, shortened};

const NONE: Ratio = Ratio::percent(0);
const TINY: Ratio = Ratio::from_millionths(1);
const ALL: Ratio = Ratio::percent(100);
const TEN_TIMES: Ratio = Ratio::percent(1_000);
const MOMENT: Duration = Duration::from_millis(100);
const HOUR: Duration = Duration::from_secs(3_600);
/// With a shorter lease, one election would cost every owner its slices. With a longer one, a crash
/// would leave slices unserved for minutes.
const LEASES: RangeInclusive<Duration> = Duration::from_secs(2)..=LEASE_MAX;
/// No job has more crashes than this to wait for.
const CONFINE_AFTER_MAX: u32 = 1_000;

type Checked = Result<(), SpecError>;

pub(super) fn check(spec: &JobSpec) -> Checked {
    let band = "give more than 0% and at most 1000%";
    ratio("band", spec.band.ratio(), TINY..=TEN_TIMES, band)?;
    let part = "give more than 0% and at most 100%";
    ratio("churn_budget", spec.churn_budget, TINY..=ALL, part)?;
    ratio("fill_rate", spec.fill_rate, TINY..=ALL, part)?;
    ratio("reservation", spec.reservation, NONE..=ALL, "give 0% to 100%")?;
    load_hint(spec)?;

    let ReplicaBounds { min, max } = spec.replicas;
    let is_range = (1..=max).contains(&min) && max <= ReplicaBounds::ALL;
    let value = format_args!("min {min}, max {max}");
    require(is_range, "replicas", value, "give 1 <= min <= max <= 10000")?;
    if let Some(label) = &spec.spread {
        key("spread", label)?;
    }
    homes(&spec.homes)?;
    metrics(&spec.metrics)?;
    if let Some(spill) = spec.spill {
        // With a cap at the mean or below, most tasks would be passed over.
        let above = Ratio::from_millionths(1_000_001);
        let hint = "give more than 100% and at most 1000%, such as 115%";
        ratio("spill.cap", spill.cap, above..=TEN_TIMES, hint)?;
    }

    duration("heartbeat", spec.heartbeat, MOMENT..=HOUR, "give 100ms to 1h")?;
    duration("report_every", spec.report_every, MOMENT..=HOUR, "give 100ms to 1h")?;
    duration("balance_every", spec.balance_every, MOMENT..=HOUR, "give 100ms to 1h")?;
    let brake = "give more than 0% and at most 100%; at 100% the brake never holds";
    ratio("brake", spec.brake, TINY..=ALL, brake)?;
    duration("lease", spec.lease, LEASES, "give 2s to 60s")?;
    duration("prepare_within", spec.prepare_within, Duration::ZERO..=HOUR, "give 0s to 1h")?;
    duration("grace", spec.grace, Duration::ZERO..=HOUR, "give 0s to 1h")?;

    let is_valid_limit = match spec.max_unavailable {
        MaxUnavailable::Tasks(count) => (1..=TASKS_MAX).contains(&(count as usize)),
        MaxUnavailable::Share(share) => (TINY..=ALL).contains(&share),
    };
    let hint = "give 1 to 10000 tasks, or more than 0% and at most 100%";
    require(is_valid_limit, "max_unavailable", format_args!("{}", spec.max_unavailable), hint)?;
    let after = spec.confine_after;
    let hint = "give 1 to 1000, or 0 for never";
    require(after <= CONFINE_AFTER_MAX, "confine_after", format_args!("{after}"), hint)?;

    resume_within(spec)?;
    local_disks(spec)?;
    match spec.consistency {
        Consistency::Affinity => Ok(()),
        Consistency::Exclusive => exclusive(spec),
    }
}

fn resume_within(spec: &JobSpec) -> Checked {
    let Some(within) = spec.resume_within else { return Ok(()) };
    duration("resume_within", within, Duration::ZERO..=HOUR, "give 0s to 1h")?;
    let is_exclusive = spec.consistency == Consistency::Exclusive;
    let hint = "leave it out: only an owner with a lease can resume its session";
    require(is_exclusive, "resume_within", format_args!("{within:?} in an affinity job"), hint)
}

/// Checks for settings that would take a key to a task without its data.
fn local_disks(spec: &JobSpec) -> Checked {
    let Some(tasks) = spec.local_disks else { return Ok(()) };
    let is_count = (1..=TASKS_MAX).contains(&(tasks as usize));
    require(is_count, "local_disks", format_args!("{tasks}"), "give 1 to 10000 tasks")?;
    let hint = "leave it out: only the task with a key's data may answer";
    let others = [
        ("replicas", spec.replicas.max > 1),
        ("spill", spec.spill.is_some()),
        ("homes", !spec.homes.is_empty()),
    ];
    others.into_iter().try_for_each(|(field, is_set)| {
        require(!is_set, field, format_args!("set beside local_disks"), hint)
    })
}

/// Checks for settings that exclusive jobs cannot have.
fn exclusive(spec: &JobSpec) -> Checked {
    let ReplicaBounds { min, max } = spec.replicas;
    let value = format_args!("min {min}, max {max} in an exclusive job");
    let hint = "give min 1, max 1: an exclusive slice has one owner";
    require((min, max) == (1, 1), "replicas", value, hint)?;
    if let Some(spill) = spec.spill {
        let value = format_args!("{} in an exclusive job", spill.cap);
        require(false, "spill.cap", value, "leave spill out: only the owner may answer")?;
    }
    let value = format_args!("{:?} beside a lease of {:?}", spec.heartbeat, spec.lease);
    let hint = "give at most a third of lease, so that two lost heartbeats do not end it";
    require(spec.heartbeat * 3 <= spec.lease, "heartbeat", value, hint)
}

/// Fails unless a condition is met. `value` is what the spec has instead.
fn require(is_met: bool, field: &'static str, value: Arguments<'_>, hint: &'static str) -> Checked {
    if is_met { Ok(()) } else { Err(SpecError { field, value: value.to_string(), hint }) }
}

fn ratio(
    field: &'static str,
    ratio: Ratio,
    valid: RangeInclusive<Ratio>,
    hint: &'static str,
) -> Checked {
    require(valid.contains(&ratio), field, format_args!("{ratio}"), hint)
}

fn duration(
    field: &'static str,
    length: Duration,
    valid: RangeInclusive<Duration>,
    hint: &'static str,
) -> Checked {
    require(valid.contains(&length), field, format_args!("{length:?}"), hint)
}

/// Checks the load hint. The load that a task can take is never guessed, so settings based on it
/// need the hint.
fn load_hint(spec: &JobSpec) -> Checked {
    if let Some(load) = spec.max_load_hint {
        let is_possible = load > Load::ZERO && load.units() <= LOAD_MAX_UNITS;
        let hint = "give more than 0 and at most 1e9 units a second";
        return require(is_possible, "max_load_hint", format_args!("{load}"), hint);
    }
    let needs = "give max_load_hint too, the load that an ordinary task can take";
    let is_of_hint = matches!(spec.band, Band::Fixed { of: BandOf::Hint, .. });
    require(!is_of_hint, "band", format_args!("{} of hint", spec.band.ratio()), needs)?;
    ratio("reservation", spec.reservation, NONE..=NONE, needs)
}

/// Checks a name that must fit both a Kubernetes label and a metric label.
fn key(field: &'static str, text: &str) -> Checked {
    let usual = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/');
    let is_key = (1..=LABEL_MAX_BYTES).contains(&text.len()) && text.chars().all(usual);
    let hint = "give 1 to 128 of a-z, A-Z, 0-9, '-', '_', '.' and '/'";
    require(is_key, field, format_args!("{:?}", shortened(text, SHOWN_MAX)), hint)
}

fn homes(homes: &[Home]) -> Checked {
    let value = format_args!("a list of {}", homes.len());
    require(homes.len() <= HOMES_MAX, "homes", value, "give at most 10000")?;
    for pair in homes.windows(2) {
        let one = pair[0].slice;
        let next = pair[1].slice;
        let hint = "give them in order, without overlap";
        require(one.last() < next.first(), "homes", format_args!("{one} and then {next}"), hint)?;
    }
    for home in homes {
        // Any text is valid as a task's label, but an empty one has no meaning.
        let is_label = (1..=LABEL_MAX_BYTES).contains(&home.region.len());
        let value = format_args!("{:?}", shortened(&home.region, SHOWN_MAX));
        let hint = "give 1 to 128 bytes, the same as in the tasks' label region";
        require(is_label, "homes.region", value, hint)?;
    }
    Ok(())
}

fn metrics(metrics: &[Metric]) -> Checked {
    let value = format_args!("a list of {}", metrics.len());
    require(metrics.len() <= METRICS_MAX, "metrics", value, "give at most 4")?;
    for (index, metric) in metrics.iter().enumerate() {
        key("metrics.name", &metric.name)?;
        let hint = "give more than 0% and at most 1000%";
        ratio("metrics.band", metric.band, TINY..=TEN_TIMES, hint)?;
        let is_new = metrics[..index].iter().all(|other| other.name != metric.name);
        require(is_new, "metrics", format_args!("{:?} twice", metric.name), "name each once")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::model::key_hash::SliceKey;
    use crate::model::slice::Slice;
    use crate::model::spec::Spill;

    use super::*;

    fn good() -> JobSpec {
        JobSpec::new("kv".parse().unwrap())
    }

    fn home(first: u64, last: u64, region: &str) -> Home {
        let slice = Slice::new(SliceKey(first), SliceKey(last)).unwrap();
        Home { slice, region: region.to_owned() }
    }

    fn metric(name: &str, percent: u32) -> Metric {
        Metric { name: name.to_owned(), band: Ratio::percent(percent) }
    }

    fn check(spec: &JobSpec, message: &str) {
        let error = spec.check().unwrap_err().to_string();
        assert!(error.starts_with(message), "{error}");
    }

    #[test]
    fn all_that_may_be_asked_at_once_makes_sense() {
        let spec = JobSpec {
            band: Band::Fixed { ratio: Ratio::percent(2), of: BandOf::Hint },
            churn_budget: Ratio::percent(5),
            fill_rate: Ratio::percent(50),
            max_load_hint: Some(Load::from_milli(1)),
            reservation: Ratio::percent(100),
            replicas: ReplicaBounds { min: 3, max: ReplicaBounds::ALL },
            spread: Some("topology.kubernetes.io/zone".to_owned()),
            homes: vec![home(0, 9, "eu"), home(10, 10, "us"), home(12, u64::MAX, "eu")],
            metrics: vec![metric("memory", 20), metric("connections", 1_000)],
            spill: Some(Spill { cap: Ratio::percent(115) }),
            lease: Duration::from_secs(60),
            prepare_within: Duration::ZERO,
            grace: HOUR,
            brake: ALL,
            max_unavailable: MaxUnavailable::Share(ALL),
            confine_after: 0,
            ..good()
        };
        assert_eq!(spec.check(), Ok(()));
        assert_eq!(good().check(), Ok(()));
    }

    #[test]
    fn values_out_of_range_are_named() {
        let bounds = |min, max| JobSpec { replicas: ReplicaBounds { min, max }, ..good() };
        let band = |percent| Band::Adaptive(Ratio::percent(percent));
        let unavailable = |max_unavailable| JobSpec { max_unavailable, ..good() };
        let spill = |percent| Some(Spill { cap: Ratio::percent(percent) });
        for (spec, message) in [
            (JobSpec { band: band(0), ..good() }, "band is 0%"),
            (JobSpec { band: band(1_001), ..good() }, "band is 1001%"),
            (JobSpec { churn_budget: Ratio::percent(101), ..good() }, "churn_budget is 101%"),
            (JobSpec { fill_rate: NONE, ..good() }, "fill_rate is 0%"),
            (JobSpec { max_load_hint: Some(Load::ZERO), ..good() }, "max_load_hint is 0: give"),
            (
                JobSpec { max_load_hint: Some(Load::from_milli(u64::MAX)), ..good() },
                "max_load_hint is 1844",
            ),
            (bounds(0, 1), "replicas is min 0, max 1"),
            (bounds(3, 2), "replicas is min 3, max 2"),
            (bounds(1, 10_001), "replicas is min 1, max 10001"),
            (JobSpec { spill: spill(100), ..good() }, "spill.cap is 100%"),
            (JobSpec { spill: spill(1_001), ..good() }, "spill.cap is 1001%"),
            (JobSpec { heartbeat: Duration::from_millis(1), ..good() }, "heartbeat is 1ms"),
            (JobSpec { report_every: Duration::from_secs(3_601), ..good() }, "report_every is 36"),
            (JobSpec { balance_every: Duration::ZERO, ..good() }, "balance_every is 0ns"),
            (JobSpec { lease: Duration::from_millis(1_999), ..good() }, "lease is 1.999s: give 2s"),
            (JobSpec { lease: Duration::from_secs(61), ..good() }, "lease is 61s: give 2s to 60s"),
            (JobSpec { prepare_within: HOUR * 2, ..good() }, "prepare_within is 7200s: give 0s"),
            (JobSpec { grace: HOUR * 2, ..good() }, "grace is 7200s: give 0s to 1h"),
            (JobSpec { brake: NONE, ..good() }, "brake is 0%: give more than 0%"),
            (JobSpec { brake: Ratio::percent(101), ..good() }, "brake is 101%"),
            (unavailable(MaxUnavailable::Tasks(0)), "max_unavailable is 0: give 1 to 10000 tasks"),
            (unavailable(MaxUnavailable::Tasks(10_001)), "max_unavailable is 10001"),
            (unavailable(MaxUnavailable::Share(NONE)), "max_unavailable is 0%"),
            (unavailable(MaxUnavailable::Share(Ratio::percent(101))), "max_unavailable is 101%"),
            (JobSpec { confine_after: 1_001, ..good() }, "confine_after is 1001: give 1 to 1000"),
        ] {
            check(&spec, message);
        }
    }

    #[test]
    fn an_exclusive_slice_has_one_owner_who_is_heard_of_often() {
        let exclusive = || JobSpec { consistency: Consistency::Exclusive, ..good() };
        assert_eq!(exclusive().check(), Ok(()));
        let spread = Some("zone".to_owned());
        let tight = JobSpec {
            lease: Duration::from_secs(3),
            heartbeat: Duration::from_secs(1),
            spread,
            ..exclusive()
        };
        assert_eq!(tight.check(), Ok(()));
        let slow = JobSpec { lease: Duration::from_millis(2_999), ..tight };
        check(&slow, "heartbeat is 1s beside a lease of 2.999s: give at most a third of lease");
        assert_eq!(JobSpec { consistency: Consistency::Affinity, ..slow }.check(), Ok(()));
        let replicas = ReplicaBounds { min: 1, max: 2 };
        let two = JobSpec { replicas, ..exclusive() };
        check(&two, "replicas is min 1, max 2 in an exclusive job: give min 1, max 1");
        let spill = Some(Spill { cap: Ratio::percent(115) });
        check(&JobSpec { spill, ..exclusive() }, "spill.cap is 115% in an exclusive job: leave");
    }

    #[test]
    fn a_share_of_the_tasks_is_one_at_least() {
        let tenth = MaxUnavailable::Share(Ratio::percent(10));
        assert_eq!([0, 9, 19, 20, 100].map(|tasks| tenth.of(tasks)), [1, 1, 1, 2, 10]);
        assert_eq!(MaxUnavailable::Tasks(3).of(1), 3);
    }

    #[test]
    fn what_a_task_can_take_is_never_guessed() {
        let of_hint = Band::Fixed { ratio: Ratio::percent(2), of: BandOf::Hint };
        let band = JobSpec { band: of_hint, ..good() };
        check(&band, "band is 2% of hint: give max_load_hint");
        let reservation = JobSpec { reservation: Ratio::percent(10), ..good() };
        check(&reservation, "reservation is 10%: give max_load_hint");
        let hint = Some(Load::from_milli(1_000));
        for spec in [band, reservation.clone()] {
            assert_eq!(JobSpec { max_load_hint: hint, ..spec }.check(), Ok(()));
        }
        let all = JobSpec { max_load_hint: hint, reservation: Ratio::percent(101), ..reservation };
        check(&all, "reservation is 101%: give 0% to 100%");
    }

    #[test]
    fn homes_are_in_order_and_somewhere() {
        let homes = |homes: Vec<Home>| JobSpec { homes, ..good() };
        for (list, message) in [
            (
                vec![home(0, 9, "eu"), home(9, 10, "us")],
                "homes is 0000000000000000..0000000000000009",
            ),
            (vec![home(5, 9, "eu"), home(0, 1, "us")], "homes is 0000000000000005"),
            (vec![home(0, 9, "")], "homes.region is \"\""),
            (vec![home(0, 9, &"x".repeat(129))], "homes.region is \"xxx"),
            (vec![home(0, 9, "eu"); HOMES_MAX + 1], "homes is a list of 10001"),
        ] {
            check(&homes(list), message);
        }
    }

    #[test]
    fn labels_and_metrics_have_names_that_fit_everywhere() {
        for (label, message) in [("", "spread is \"\""), ("a zone", "spread is \"a zone\"")] {
            check(&JobSpec { spread: Some(label.to_owned()), ..good() }, message);
        }
        for (metrics, message) in [
            (vec![metric("", 1)], "metrics.name is \"\""),
            (vec![metric("memory", 0)], "metrics.band is 0%"),
            (vec![metric("memory", 1), metric("memory", 2)], "metrics is \"memory\" twice"),
            (
                ["a", "b", "c", "d", "e"].map(|name| metric(name, 1)).into(),
                "metrics is a list of 5",
            ),
        ] {
            check(&JobSpec { metrics, ..good() }, message);
        }
    }
}
