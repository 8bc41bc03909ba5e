//! Trials against simulated traffic.

use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::*;

/// The chance that a request fails, by its key, the seconds since the trial began, and whether
/// the new server gets it.
type Failures = fn(u64, f64, bool) -> f64;

/// Runs 200 trials with this many requests a second for 60 keys. Returns how many rejected the
/// new server, and the most failures that it had in one.
fn run(rate: u64, fails: Failures) -> (usize, u32) {
    let verdicts: Vec<_> = (0..200).filter_map(|seed| run_one(seed, rate, fails)).collect();
    assert_eq!(verdicts.len(), 200);
    let most = verdicts.iter().map(|it| it.failures).max().unwrap();
    (verdicts.iter().filter(|it| it.is_worse).count(), most)
}

fn run_one(seed: u64, rate: u64, fails: Failures) -> Option<Verdict> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut logs = [ResponseLog::default(), ResponseLog::default()];
    let mut canary = None::<Canary>;
    for step in 0..60 * rate {
        let now = Time::from_millis(step * 1_000 / rate);
        if step == 30 * rate {
            canary = Canary::begin(now, &logs[0]);
        }
        let key = SliceKey(rng.random_range(0..60));
        let has_passed = |it: &Canary| it.keys().is_none_or(|keys| keys.contains(&key));
        let is_new = canary.as_ref().is_some_and(has_passed);
        let seconds = step as f64 / rate as f64 - 30.0;
        logs[usize::from(is_new)].note(now, key, rng.random_bool(fails(key.0, seconds, is_new)));
        if let Some(verdict) = canary.as_mut().and_then(|it| it.judge(now, &logs[0], &logs[1])) {
            return Some(verdict);
        }
    }
    None
}

#[test]
fn a_release_that_fails_is_rejected_after_a_few_responses() {
    for rate in [1, 10, 100] {
        assert_eq!(run(rate, |_, _, is_new| f64::from(is_new)), (200, 3), "{rate} a second");
    }
    let (rejected, _) = run(30, |key, _, is_new| f64::from(is_new || key < 6));
    assert_eq!(rejected, 200, "some tenants failed before");
}

#[test]
fn a_good_release_passes_whatever_else_fails() {
    let cases: [(&str, Failures); 6] = [
        ("nothing fails", |_, _, _| 0.0),
        ("one tenant fails", |key, _, _| f64::from(key == 7)),
        ("the database is down", |_, _, _| 1.0),
        ("it goes down with the reload", |_, seconds, _| f64::from(seconds >= 0.0)),
        ("it is flaky", |_, _, _| 0.5),
        ("a few requests fail", |_, _, _| 0.03),
    ];
    for (case, fails) in cases {
        for rate in [2, 30] {
            assert_eq!(run(rate, fails).0, 0, "{case}, at {rate} a second");
        }
    }
}

#[test]
fn one_new_session_can_reject_a_release_but_one_unknown_tenant_cannot() {
    let [mut old, mut new] = [ResponseLog::default(), ResponseLog::default()];
    (0..10).for_each(|key| old.note(Time::ZERO, SliceKey(key), false));
    (0..3).for_each(|_| new.note(Time::ZERO, SliceKey(77), true));
    let mut canary = Canary::begin(Time::ZERO, &old).unwrap();
    assert_eq!(canary.judge(Time::ZERO, &old, &new), None);

    let mut canary = canary.with_only_new_keys();
    assert_eq!(canary.keys(), None);
    assert!(canary.judge(Time::ZERO, &old, &new).unwrap().is_worse);
}

#[test]
fn an_idle_server_gets_no_trial_and_quiet_keys_are_joined_by_others() {
    let at = |seconds: u64| Time::from_millis(seconds * 1_000);
    let mut old = ResponseLog::default();
    (0..10).for_each(|key| old.note(at(0), SliceKey(key), false));
    assert!(Canary::begin(at(30), &old).is_none());

    let mut canary = Canary::begin(at(1), &old).unwrap();
    let widths = [1, 2, 3, 4].map(|seconds| {
        assert_eq!(canary.judge(at(seconds), &old, &ResponseLog::default()), None);
        canary.keys().map(<[_]>::len)
    });
    assert_eq!(widths, [Some(4), Some(8), Some(10), None]);
    assert!(!canary.judge(at(16), &old, &ResponseLog::default()).unwrap().is_worse);
}

/// What a server does with a request.
#[derive(Clone, Copy, PartialEq)]
enum Reply {
    /// It responds after this many milliseconds.
    After(u64),
    /// It begins its response at once, and ends it after this many milliseconds.
    Stream(u64),
    /// It breaks its response off after this many milliseconds.
    Cut(u64),
}

const NEVER: Reply = Reply::After(1_000_000);
const PROMPT: Reply = Reply::After(10);

/// The reply by a request's method, the seconds since the trial began, and whether the new server
/// gets it.
type Replies = fn(&str, f64, bool) -> Reply;

/// Runs a trial with a GET and a POST for one of 30 keys in each interval. Returns the verdict, the
/// seconds that it took, and whether most keys were still with the old server.
fn run_replies(seed: u64, every_millis: u64, replies: Replies) -> (Verdict, u64, bool) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut logs = [ResponseLog::default(), ResponseLog::default()];
    let mut events = BTreeMap::<u64, Vec<(usize, RequestId, SliceKey, Reply)>>::new();
    let mut canary = None::<Canary>;
    for millis in (0..).step_by(10) {
        let now = Time::from_millis(millis);
        if millis == 60_000 {
            canary = Canary::begin(now, &logs[0]);
        }
        let key = SliceKey(rng.random_range(0..30));
        let has_passed = |it: &Canary| it.keys().is_none_or(|keys| keys.contains(&key));
        let server = usize::from(canary.as_ref().is_some_and(has_passed));
        for method in ["GET", "POST"].into_iter().filter(|_| millis % every_millis == 0) {
            let log = &mut logs[server];
            let id = log.waits.begin(now, Endpoint::new(method, &format!("/{key}")));
            let reply = replies(method, millis as f64 / 1_000.0 - 60.0, server == 1);
            let (Reply::After(time) | Reply::Stream(time) | Reply::Cut(time)) = reply;
            if reply != Reply::After(time) {
                log.waits.note_head(now, id);
                log.note(now, key, false);
            }
            events.entry(millis + time).or_default().push((server, id, key, reply));
        }
        for (server, id, key, reply) in events.remove(&millis).unwrap_or_default() {
            let log = &mut logs[server];
            match reply {
                Reply::After(_) => {
                    log.waits.note_head(now, id);
                    log.note(now, key, false);
                }
                Reply::Cut(_) => log.note(now, key, true),
                Reply::Stream(_) => {}
            }
            log.waits.end(now, id);
        }
        let Some(canary) = canary.as_mut().filter(|_| millis % 250 == 0) else { continue };
        if let Some(verdict) = canary.judge(now, &logs[0], &logs[1]) {
            return (verdict, millis / 1_000 - 60, canary.keys().is_some_and(|it| it.len() <= 16));
        }
    }
    unreachable!("each trial ends")
}

#[test]
fn a_release_that_hangs_or_cuts_bodies_is_rejected() {
    let cases: [(&str, Replies); 4] = [
        ("all requests hang", |_, _, is_new| if is_new { NEVER } else { PROMPT }),
        (
            "writes hang",
            |method, _, is_new| if is_new && method == "POST" { NEVER } else { PROMPT },
        ),
        ("writes hang beside long polls", |method, _, is_new| match method {
            "GET" => Reply::After(25_000),
            _ if is_new => NEVER,
            _ => PROMPT,
        }),
        ("bodies break off", |_, _, is_new| if is_new { Reply::Cut(2_000) } else { PROMPT }),
    ];
    for (case, replies) in cases {
        for (seed, every_millis) in (0..10).zip([20, 500].into_iter().cycle()) {
            let (verdict, seconds, has_spared_most) = run_replies(seed, every_millis, replies);
            assert!(verdict.is_worse && seconds <= 25, "{case}, seed {seed}: {verdict:?}");
            assert!(has_spared_most || every_millis > 20, "{case}, seed {seed}");
        }
    }
}

#[test]
fn a_good_release_passes_however_long_its_requests_take() {
    let cases: [(&str, Replies); 6] = [
        ("long polls", |method, _, _| if method == "GET" { Reply::After(25_000) } else { PROMPT }),
        ("polls that never end", |method, _, _| if method == "GET" { NEVER } else { PROMPT }),
        ("slow streams", |_, _, _| Reply::Stream(40_000)),
        ("a cold start", |_, _, is_new| if is_new { Reply::After(8_000) } else { PROMPT }),
        ("the database hangs", |_, seconds, _| if seconds >= -5.0 { NEVER } else { PROMPT }),
        ("it begins to hang", |_, seconds, _| if seconds > 0.0 { NEVER } else { PROMPT }),
    ];
    for (case, replies) in cases {
        for (seed, every_millis) in (0..10).zip([20, 500].into_iter().cycle()) {
            let (verdict, seconds, _) = run_replies(seed, every_millis, replies);
            assert!(!verdict.is_worse && seconds <= 25, "{case}, seed {seed}: {verdict:?}");
            assert!(verdict.has_had_requests, "{case}, seed {seed}");
        }
    }
}

#[test]
fn a_single_request_rejects_a_release_if_it_hangs_and_no_other_is_answered() {
    let at = |seconds: u64| Time::from_millis(seconds * 1_000);
    let [mut old, mut new] = [ResponseLog::default(), ResponseLog::default()];
    (0..3).for_each(|_| old.note(at(0), SliceKey(1), false));
    let mut canary = Canary::begin(at(0), &old).unwrap();
    new.waits.begin(at(14), Endpoint::new("POST", "/1"));
    assert_eq!(canary.judge(at(15), &old, &new), None);
    let verdict = canary.judge(at(24), &old, &new).unwrap();
    assert_eq!((verdict.is_worse, verdict.hanging), (true, 1));
}

#[test]
fn a_rare_stall_of_the_old_server_excuses_no_hanging_request() {
    let at = |seconds: u64| Time::from_millis(seconds * 1_000);
    let endpoint = Endpoint::new("POST", "/graphql");
    for (slow_ones, is_worse) in [(1, true), (10, false)] {
        let [mut old, mut new] = [ResponseLog::default(), ResponseLog::default()];
        for number in 0..100 {
            let id = old.waits.begin(at(0), endpoint);
            old.waits.note_head(at(if number < slow_ones { 6 } else { 0 }), id);
            old.waits.end(at(6), id);
            old.note(at(6), SliceKey(number), false);
        }
        let mut canary = Canary::begin(at(7), &old).unwrap();
        for _ in 0..5 {
            new.waits.begin(at(8), endpoint);
        }
        assert_eq!(canary.judge(at(22), &old, &new).unwrap().is_worse, is_worse, "{slow_ones}");
    }
}
