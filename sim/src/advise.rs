//! Advice on sharding a recorded load by a key, in plain words: its limits, a spec to begin with,
//! and warnings.
//!
//! The text depends only on the load and on the results of the policies, so tests can check it.

use std::fmt::Write as _;
use std::time::Duration;

use mandoline_core::balance::planner::Tuning;

use crate::cache_service::log_replay::ReplayOutcome;
use crate::contest::PolicyOutcome;
use crate::interval::Interval;
pub use crate::load_survey::LoadSurvey;
use crate::percentile::Percentiles;

/// Advice about a load.
#[derive(Clone, Debug, PartialEq)]
pub struct Advice {
    /// The number of tasks.
    pub tasks: u32,
    /// The number of intervals and their length.
    pub intervals: (usize, Duration),
    /// The hottest key's share of an interval's load. Intervals with less than a tenth of the mean
    /// load do not count.
    pub hottest_share: Percentiles,
    /// From this number of tasks on, the hottest key is more than one task's share in half of the
    /// intervals.
    pub tasks_bound: u64,
    /// The number of tasks that must serve the hottest key for an even load, in all but one
    /// interval of a hundred; 1 if it never matters.
    pub replicas: u32,
    /// The best possible ratio of the busiest task to the mean: requests come by chance.
    pub floor: f64,
    /// The warnings, a sentence each.
    pub warnings: Vec<String>,
}

impl Advice {
    /// Examines a load with at least one request.
    pub fn new(survey: &LoadSurvey, intervals: &[Interval], length: Duration, tasks: u32) -> Self {
        // In a quiet interval a single request can be all the load.
        let total: u64 = intervals.iter().map(Interval::total).sum();
        let quiet = total / (10 * intervals.len().max(1)) as u64;
        let busy: Vec<&Interval> =
            intervals.iter().filter(|interval| interval.total() > quiet).collect();
        let share = |interval: &&Interval| {
            let hottest = interval.loads().iter().map(|(_, load)| *load).max().unwrap_or(0);
            hottest as f64 / interval.total().max(1) as f64
        };
        let hottest_share = Percentiles::of(busy.iter().map(share).collect()).unwrap_or_default();
        let requests = survey.requests as f64 / busy.len().max(1) as f64 / f64::from(tasks);
        let chance = (2.0 * f64::from(tasks).ln() / requests.max(1e-9)).sqrt();
        let mut advice = Self {
            tasks,
            intervals: (intervals.len(), length),
            hottest_share,
            tasks_bound: (1.0 / hottest_share.p50.max(1e-9) + 1e-9).floor() as u64,
            replicas: replicas(hottest_share.p99, tasks),
            floor: 1.0 + chance,
            warnings: Vec::new(),
        };
        advice.warnings = advice.warn(survey, requests);
        advice
    }

    fn warn(&self, survey: &LoadSurvey, requests: f64) -> Vec<String> {
        let keys = survey.keys();
        let tasks = self.tasks;
        let mut warnings = Vec::new();
        if keys == 1 {
            warnings.push(
                "There is one key only: sharding by it sends everything to one task. Choose another part of the request."
                    .to_owned(),
            );
        } else if keys < tasks as usize {
            warnings.push(format!(
                "There are more tasks ({tasks}) than keys ({keys}): some tasks stay idle unless keys have replicas."
            ));
        } else if keys < 10 * tasks as usize {
            warnings.push(format!(
                "There are only {keys} keys for {tasks} tasks: few keys are hard to spread evenly."
            ));
        }
        if requests < 100.0 {
            warnings.push(format!(
                "A task gets {requests:.0} requests in an interval: too few to tell load from chance. Use a longer log, longer \
                 intervals or fewer tasks."
            ));
        }
        if self.intervals.0 < 20 {
            warnings.push(format!(
                "The log gives {} intervals: too few for figures about 99 in 100.",
                self.intervals.0
            ));
        }
        if survey.span < Duration::from_secs(86_400) {
            warnings.push(format!(
                "The log spans {}, less than a day: it does not show how the load shifts from day to night.",
                format_duration(survey.span)
            ));
        }
        warnings
    }

    /// Answers whether sharding by this key would help, and gives the figures behind the answer.
    ///
    /// It compares Mandoline with a ring both at peaks and in a typical interval, because the two
    /// can differ. It is a plain yes only if both favour Mandoline.
    pub fn verdict(
        &self,
        survey: &LoadSurvey,
        outcomes: &[PolicyOutcome],
        caches: &[ReplayOutcome],
    ) -> String {
        const QUESTION: &str = "Would sharding by this key help?";
        if survey.keys() == 1 {
            return format!("{QUESTION} No: there is one key only.\n");
        }
        let policy = self.chosen_policy(outcomes);
        let (Some((ours, _)), Some((ring, _))) =
            (result(outcomes, policy), result(outcomes, "ring"))
        else {
            return format!("{QUESTION} The log is too short to tell.\n");
        };
        if survey.keys() as f64 > survey.requests as f64 * UNIQUE_KEYS_MAX {
            return format!(
                "{QUESTION} No: hardly any key is requested twice. Choose another key.\n"
            );
        }

        let peak = Comparison { ours: ours.p99, ring: ring.p99 };
        // Both tables have a typical interval, and their rings differ in their luck. The verdict
        // takes the one that favours Mandoline less. The replay has the default spec, so it counts
        // only if that is also the suggested one.
        let in_contest = Comparison { ours: ours.p50, ring: ring.p50 };
        let is_default = self.choose(outcomes) == SpecChoice { replicas: false, spill: false };
        let (typical, source) = match Comparison::of_replay(caches) {
            Some(replayed) if is_default && replayed.ratio() > in_contest.ratio() => {
                (replayed, "BUSIEST in the second table")
            }
            _ => (in_contest, "P50 in the same rows"),
        };
        let without_replicas = result(outcomes, "mandoline, one task a key")
            .map(|(one, _)| one.p99)
            .filter(|one| *one > EVEN_ENOUGH);

        let answer = if peak.ours > EVEN_ENOUGH {
            "Only in part"
        } else if without_replicas.is_some() {
            "Only if several tasks may serve one key"
        } else {
            "Yes"
        };
        let caveat = match (peak.favours_us(), typical.favours_us()) {
            (true, true) => "",
            (true, false) => " But except at peaks, a hash ring is about as even or better.",
            (false, true) => " But at peaks, a hash ring is about as even or better.",
            (false, false) => " But a hash ring is about as even or better.",
        };

        let mut text = format!(
            "{QUESTION} {answer}.{caveat}\n\
             At peaks, the busiest of {} tasks gets {:.2} times the mean load, and on a ring {:.2} times\n\
             (P99 in the rows `{policy}` and `ring` of the first table).\n\
             In a typical interval it gets {:.2} times, and on a ring {:.2} times ({source}).\n",
            self.tasks, peak.ours, peak.ring, typical.ours, typical.ring
        );
        if let Some(one) = without_replicas {
            let _ = writeln!(text, "With one task for each key, it gets {one:.2} times at peaks.");
        }
        if policy == "mandoline+spill" {
            text.push_str("These figures need spill: callers pass over a busy owner, which suits only caches.\n");
        }
        text
    }

    /// Describes the load and its limits.
    pub fn describe(&self, survey: &LoadSurvey) -> String {
        let Self { tasks, intervals: (count, length), .. } = *self;
        let mut text = format!(
            "{} requests for {} keys in {}; analysed in {count} intervals of {}.\n\nThe hottest keys:\n",
            survey.requests,
            survey.keys(),
            format_duration(survey.span),
            format_duration(length)
        );
        for (key, share) in survey.hottest(HOTTEST) {
            let _ = writeln!(text, "  {:>6.2} %  {}", share * 100.0, printable(key));
        }
        let Percentiles { p50, p99, .. } = self.hottest_share;
        let _ = writeln!(
            text,
            "\nThe hottest key gets {:.1} % of the load or more in half of the intervals, and {:.1} % in one of a hundred.",
            p50 * 100.0,
            p99 * 100.0
        );
        let bound = self.tasks_bound;
        let _ = if u64::from(tasks) > bound {
            writeln!(
                text,
                "That is more than the share of one of {tasks} tasks: a single task with this key is {:.1} times as busy as the\n\
                 mean. Beyond {bound} task{}, more tasks do not help this key, but replicas or spill do.",
                p50 * f64::from(tasks),
                if bound == 1 { "" } else { "s" }
            )
        } else {
            writeln!(
                text,
                "With up to {bound} tasks this is less than one task's share, so the load can still be even."
            )
        };
        let _ = match self.replicas {
            1 => writeln!(text, "No key needs replicas."),
            replicas if p99 * f64::from(tasks) <= 1.0 => writeln!(
                text,
                "At its hottest, the key has {:.1} times one task's share, so one task can carry it. If replicas are\n\
                 allowed, the planner gives it {replicas}, to leave room for peaks.",
                p99 * f64::from(tasks)
            ),
            replicas => writeln!(
                text,
                "At its hottest, the key has {:.1} times one task's share: too much for an even load. With {replicas} replicas, each has\n\
                 {:.1} times a task's share.",
                p99 * f64::from(tasks),
                p99 * f64::from(tasks) / f64::from(replicas)
            ),
        };
        let _ = writeln!(
            text,
            "Requests come by chance, so even the best planner leaves the busiest task at about {:.3} times the mean.",
            self.floor
        );
        text
    }

    /// Describes the results of our planner and of hashing.
    pub fn compare(&self, outcomes: &[PolicyOutcome]) -> String {
        let of = |name: &str| result(outcomes, name);
        let (Some((ours, churn)), Some((ring, _))) = (of("mandoline"), of("ring")) else {
            return String::new();
        };
        let mut text = format!(
            "Mandoline keeps the busiest task within {:.2} times the mean in half of the intervals and within {:.2} in 99 of 100,\n\
             and moves {:.3} % of the load in an interval to do so. Consistent hashing moves nothing, but its busiest task\n\
             is at {:.2} and {:.2}.\n",
            ours.p50,
            ours.p99,
            churn * 100.0,
            ring.p50,
            ring.p99
        );
        if let Some((spilling, churn)) = of("mandoline+spill")
            && self.choose(outcomes).spill
        {
            let _ = writeln!(
                text,
                "The remaining peaks come faster than a planner can react. If every task can serve every key, even if slower, as\n\
                 with caches, let callers spill, which means to pass over a busy task: this limits the busiest task at once.\n\
                 With spill the busiest task is at {:.2} and {:.2}, and {:.3} % of the load moves.",
                spilling.p50,
                spilling.p99,
                churn * 100.0
            );
        }
        if let Some((one, churn)) = of("mandoline, one task a key")
            && self.replicas > 1
        {
            let _ = writeln!(
                text,
                "If each key may be served by one task only, the busiest task is at {:.2} and {:.2}, and {:.3} % of the load moves.",
                one.p50,
                one.p99,
                churn * 100.0
            );
        }
        if let Some((better, imbalance)) = self.beaten_by(outcomes) {
            let _ = writeln!(
                text,
                "On this load {better} is more even than any of these: {:.2} and {:.2}.",
                imbalance.p50, imbalance.p99
            );
        }
        text
    }

    /// Chooses the simplest spec among the best ones. Without results, the load alone decides.
    fn choose(&self, outcomes: &[PolicyOutcome]) -> SpecChoice {
        let p99 = |name: &str| Some(result(outcomes, name)?.0.p99);
        let Some(ours) = p99("mandoline") else {
            return SpecChoice { replicas: self.replicas > 1, spill: false };
        };
        let is_worth = |better: f64, than: f64| better < than * REQUIRED_RATIO;
        let spill = p99("mandoline+spill")
            .is_some_and(|spilling| ours > SPILL_FROM && is_worth(spilling, ours));
        let replicas = self.replicas > 1
            && (spill || p99("mandoline, one task a key").is_none_or(|one| is_worth(ours, one)));
        SpecChoice { replicas, spill }
    }

    /// Returns the policy that works as the suggested spec.
    fn chosen_policy(&self, outcomes: &[PolicyOutcome]) -> &'static str {
        match self.choose(outcomes) {
            SpecChoice { spill: true, .. } => "mandoline+spill",
            SpecChoice { replicas: false, .. } if self.replicas > 1 => "mandoline, one task a key",
            _ => "mandoline",
        }
    }

    /// Returns another policy with a clearly better result than the recommended one, if any.
    fn beaten_by<'a>(&self, outcomes: &'a [PolicyOutcome]) -> Option<(&'a str, Percentiles)> {
        let all = || outcomes.iter().filter_map(|o| Some((o.policy.as_str(), o.imbalance?)));
        let chosen = self.chosen_policy(outcomes);
        let (_, chosen) = all().find(|(name, _)| *name == chosen)?;
        let others = all().filter(|(name, _)| !name.starts_with("mandoline"));
        let best = others.min_by(|(_, a), (_, b)| a.p99.total_cmp(&b.p99))?;
        (best.1.p99 < chosen.p99 * REQUIRED_RATIO && best.1.p50 <= chosen.p50).then_some(best)
    }

    /// Writes a job spec to begin with.
    pub fn spec(&self, name: &str, outcomes: &[PolicyOutcome]) -> String {
        let mut text = format!("name: {name}\n");
        let SpecChoice { replicas, spill } = self.choose(outcomes);
        if replicas {
            let _ = writeln!(
                text,
                "# The hottest key needs this many. Remove `replicas` if only one task may serve a key.\nreplicas: {{min: 1, max: {}}}",
                self.replicas
            );
        }
        if spill {
            text.push_str(
                "# Remove `spill` if a task cannot serve the keys of other tasks.\nspill: {cap: 115%}\n",
            );
        }
        text
    }
}

/// Returns the imbalance and the churn of a policy.
fn result(outcomes: &[PolicyOutcome], name: &str) -> Option<(Percentiles, f64)> {
    let found = outcomes.iter().find(|outcome| outcome.policy == name)?;
    Some((found.imbalance?, found.load_churn))
}

/// The busiest task's load over the mean, with Mandoline and on a ring.
#[derive(Clone, Copy, Debug)]
struct Comparison {
    ours: f64,
    ring: f64,
}

impl Comparison {
    fn of_replay(caches: &[ReplayOutcome]) -> Option<Self> {
        let busiest = |name: &str| Some(caches.iter().find(|it| it.policy == name)?.busiest);
        Some(Self { ours: busiest("mandoline")?, ring: busiest("ring")? })
    }

    fn ratio(self) -> f64 {
        self.ours / self.ring
    }

    fn favours_us(self) -> bool {
        self.ratio() < REQUIRED_RATIO
    }
}

/// The options of the suggested spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SpecChoice {
    /// Several tasks may serve one key.
    replicas: bool,
    /// Callers may pass over an overloaded task.
    spill: bool,
}

/// A result counts as better than another only below this part of its imbalance. A smaller gain is
/// not worth a more complex spec, or leaving a ring that works.
const REQUIRED_RATIO: f64 = 0.97;
/// Up to this ratio of the busiest task to the mean, a load counts as even: tasks usually have that
/// much headroom.
const EVEN_ENOUGH: f64 = 1.5;
/// With more keys for each request than this, a task would hardly ever find a key in its memory.
const UNIQUE_KEYS_MAX: f64 = 0.95;
/// The number of hottest keys to show.
const HOTTEST: usize = 5;
/// Spill is advised if the planner alone exceeds this imbalance once in a hundred intervals: twice
/// the usual cap.
const SPILL_FROM: f64 = 1.3;
/// The length to which keys are cut.
const KEY_CHARS_MAX: usize = 60;

/// Returns the number of tasks that the planner gives a key with this share of the load.
fn replicas(share: f64, tasks: u32) -> u32 {
    let ratio = |ratio: mandoline_core::model::spec::Ratio| f64::from(ratio.millionths()) / 1e6;
    let of_mean = share * f64::from(tasks);
    if of_mean <= ratio(Tuning::STANDARD.grow_above) {
        return 1;
    }
    ((of_mean / ratio(Tuning::STANDARD.grow_to)).ceil() as u32).clamp(1, tasks)
}

/// Makes a key printable on one line.
fn printable(key: &str) -> String {
    let plain: String = key.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect();
    if plain.chars().count() <= KEY_CHARS_MAX {
        return plain;
    }
    let cut: String = plain.chars().take(KEY_CHARS_MAX).collect();
    format!("{cut}...")
}

/// Formats a length of time in its largest whole unit.
fn format_duration(length: Duration) -> String {
    let seconds = length.as_secs_f64();
    match seconds {
        ..120.0 => format!("{seconds:.0} s"),
        ..7_200.0 => format!("{:.0} min", seconds / 60.0),
        ..172_800.0 => format!("{:.1} h", seconds / 3_600.0),
        _ => format!("{:.1} days", seconds / 86_400.0),
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::key_hash::SliceKey;

    use super::*;
    use crate::load_survey::tests::survey;
    use crate::timed_request::TimedRequest;

    fn interval(hottest: u64, others: u64) -> Interval {
        let others = (1..=others).map(|key| (SliceKey(key), 1));
        Interval::new(others.chain([(SliceKey(1_000), hottest)]).collect())
    }

    #[test]
    fn a_hot_key_bounds_how_many_tasks_help_and_says_how_many_must_serve_it() {
        let intervals = vec![interval(50, 50); 30];
        let survey = survey(50, 30_000, 100_000);
        let advice = Advice::new(&survey, &intervals, Duration::from_secs(60), 10);
        assert_eq!((advice.tasks_bound, advice.replicas), (2, 10));
        assert_eq!(survey.hottest(1), [("k0", 0.51)]);
        let description = advice.describe(&survey);
        assert!(description.contains("with this key is 5.0 times as busy"), "{description}");
        assert!(description.contains("  51.00 %  k0"), "{description}");
        assert_eq!(
            advice.spec("kv", &[]),
            "name: kv\n# The hottest key needs this many. Remove `replicas` if only one task may serve a key.\nreplicas: {min: 1, max: 10}\n"
        );
    }

    #[test]
    fn a_key_that_fits_on_one_task_is_not_called_too_hot() {
        let survey = survey(50, 30_000, 100_000);
        let advice = Advice::new(&survey, &vec![interval(12, 88); 30], Duration::from_secs(60), 5);
        let description = advice.describe(&survey);
        assert!(
            description.contains("0.6 times one task's share, so one task can"),
            "{description}"
        );
    }

    /// Results of policies, each with the 99th percentile of its imbalance.
    fn outcomes(found: &[(&str, f64)]) -> Vec<PolicyOutcome> {
        let outcome = |(policy, p99): &(&str, f64)| PolicyOutcome {
            policy: (*policy).to_owned(),
            imbalance: Some(Percentiles { p50: 1.1, p90: *p99, p99: *p99, max: *p99 }),
            load_churn: 0.0,
            key_churn: 0.0,
            forced_churn: 0.0,
            moves: 0,
            plan_ms: None,
            slices: 0,
            unserved: 0.0,
            series: Vec::new(),
        };
        found.iter().map(outcome).collect()
    }

    #[test]
    fn what_did_best_is_recommended() {
        let hot = vec![interval(50, 50); 30];
        let survey = survey(50, 30_000, 100_000);
        let advice = Advice::new(&survey, &hot, Duration::from_secs(60), 10);
        let check =
            |planner, one, spilling, ring, replicas, spill, answer: &str, description: &str| {
                let outcomes = outcomes(&[
                    ("mandoline", planner),
                    ("mandoline, one task a key", one),
                    ("mandoline+spill", spilling),
                    ("ring", ring),
                ]);
                let spec = advice.spec("kv", &outcomes);
                assert_eq!(
                    (spec.contains("replicas:"), spec.contains("spill:")),
                    (replicas, spill)
                );
                let verdict = advice.verdict(&survey, &outcomes, &[]);
                assert!(verdict.contains(&format!("help? {answer}")), "{verdict}");
                let found = advice.compare(&outcomes);
                assert!(found.contains(description), "{found}");
            };
        check(2.0, 5.0, 1.2, 5.0, true, true, "Only if", "let callers spill");
        check(1.6, 5.0, 1.9, 5.0, true, false, "Only in part", "If each key may be served");
        check(
            1.2,
            1.2,
            1.1,
            5.0,
            false,
            false,
            "Yes",
            "If each key may be served by one task only",
        );
        check(1.5, 1.6, 1.9, 1.3, true, false, "Only if", "On this load ring is more even");
    }

    #[test]
    fn the_verdict_agrees_with_both_tables() {
        let survey = survey(1_000, 100_000, 200_000);
        let advice = Advice::new(&survey, &vec![interval(1, 999); 30], Duration::from_secs(60), 4);
        let replayed = |(policy, busiest)| ReplayOutcome {
            policy,
            hit_rate: 0.9,
            busiest,
            busiest_by_time: None,
        };
        // Mandoline always has 1.30 at peaks and 1.18 in a typical interval.
        for (ring_peak, ring_typical, answer) in [
            (1.40, 1.35, "Yes."),
            (1.40, 1.16, "Yes. But except at peaks, a hash ring is about as even or better."),
            (1.31, 1.25, "Yes. But at peaks, a hash ring is about as even or better."),
            (1.20, 1.16, "Yes. But a hash ring is about as even or better."),
        ] {
            let mut outcomes = outcomes(&[("mandoline", 1.3), ("ring", ring_peak)]);
            outcomes[1].imbalance.as_mut().unwrap().p50 = 1.3;
            let caches = [("mandoline", 1.18), ("ring", ring_typical)].map(replayed);
            let verdict = advice.verdict(&survey, &outcomes, &caches);
            assert!(verdict.contains(&format!("help? {answer}\n")), "{verdict}");
            for figure in [1.3, 1.18, ring_peak, ring_typical] {
                assert!(verdict.contains(&format!(" {figure:.2} times")), "{verdict}");
            }
        }
    }

    #[test]
    fn a_replay_without_replicas_does_not_judge_a_spec_with_them() {
        let survey = survey(50, 30_000, 100_000);
        let advice = Advice::new(&survey, &vec![interval(50, 50); 30], Duration::from_secs(60), 5);
        let outcomes =
            outcomes(&[("mandoline", 1.2), ("mandoline, one task a key", 2.5), ("ring", 2.5)]);
        let caches = ["mandoline", "ring"].map(|policy| ReplayOutcome {
            policy,
            hit_rate: 0.9,
            busiest: 2.5,
            busiest_by_time: None,
        });
        let verdict = advice.verdict(&survey, &outcomes, &caches);
        assert!(verdict.contains("typical interval it gets 1.10 times"), "{verdict}");
    }

    #[test]
    fn keys_that_never_repeat_are_not_worth_sharding() {
        let mut survey = LoadSurvey::default();
        for number in 0..100 {
            let (at, key) = (Duration::from_secs(number), number.to_string().into());
            survey.take(&TimedRequest { at, key, weight: 1, bytes: None, took: None });
        }
        let advice = Advice::new(&survey, &[interval(1, 99)], Duration::from_secs(60), 2);
        let verdict = advice.verdict(&survey, &outcomes(&[("mandoline", 1.1), ("ring", 1.4)]), &[]);
        assert!(verdict.contains("No: hardly any key"), "{verdict}");
    }

    #[test]
    fn an_even_load_needs_nothing() {
        let intervals = vec![interval(1, 999); 30];
        let survey = survey(1_000, 100_000, 200_000);
        let advice = Advice::new(&survey, &intervals, Duration::from_secs(60), 4);
        assert_eq!((advice.tasks_bound, advice.replicas), (1_000, 1));
        assert_eq!(advice.warnings, Vec::<String>::new());
        assert_eq!(advice.spec("kv", &[]), "name: kv\n");
        assert!(advice.describe(&survey).contains("No key needs replicas."));
    }

    #[test]
    fn what_makes_it_uncertain_is_said() {
        let check = |keys, tasks, expected: &str| {
            let survey = survey(keys, 100, 50);
            let advice = Advice::new(&survey, &[interval(3, 4)], Duration::from_secs(60), tasks);
            let found = advice.warnings.iter().any(|warning| warning.contains(expected));
            assert!(found, "{expected}: {:?}", advice.warnings);
        };
        check(1, 4, "There is one key only");
        check(3, 4, "more tasks (4) than keys (3)");
        check(20, 4, "only 20 keys for 4 tasks");
        check(20, 4, "A task gets 25 requests in an interval");
        check(20, 4, "gives 1 intervals");
        check(20, 4, "spans 50 s, less than a day");
    }

    #[test]
    fn keys_are_shown_on_a_line() {
        assert_eq!(printable("a\nb"), "a\u{fffd}b");
        assert_eq!(printable(&"é".repeat(100)).chars().count(), 63);
    }
}
