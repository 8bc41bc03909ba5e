//! Transcripts of a table. Keys are letters, and each step takes a second.

use super::*;

/// Runs steps, and returns what the requests and the hook saw.
fn run(limit: usize, steps: &str) -> String {
    let mut table = KeyTable::new(limit);
    let mut now = Instant::now();
    let mut right = KeyRight::Owned;
    let mut calls = Vec::<HookCall>::new();
    let mut seen = Vec::new();
    let key =
        |name: &str| NamedKey { place: SliceKey(name.as_bytes()[0].into()), text: name.into() };
    for step in steps.split(", ") {
        now += Duration::from_secs(1);
        match step.split_once(' ').unwrap_or((step, "")) {
            (verb @ ("open" | "ask"), names) => {
                for name in names.split(' ') {
                    now += Duration::from_millis(1);
                    if !table.enter(now, &key(name)) {
                        seen.push(format!("{name} waits"));
                    } else if verb == "ask" {
                        table.leave(now, &key(name));
                    }
                }
            }
            ("close", name) => drop(table.leave(now, &key(name))),
            ("release", _) => {
                right = KeyRight::Releasing;
                table.unload(now, Slice::FULL, UnloadReason::Released);
            }
            ("left", _) => table.unload(now, Slice::FULL, UnloadReason::Left),
            ("removed", _) => table.unload(now, Slice::FULL, UnloadReason::Lost),
            ("lapse", _) => right = KeyRight::Gone,
            ("own", _) => right = KeyRight::Owned,
            ("idle", seconds) => {
                table.unload_idle(now, Duration::from_secs(seconds.parse().unwrap()));
            }
            (result @ ("ok" | "fail"), _) => table.end_call(now, calls.remove(0), result == "ok"),
            ("ack?", _) => seen.push(format!("ack {}", !table.has_unstored(Slice::FULL))),
            ("wait", _) => {}
            _ => panic!("no step {step}"),
        }
        while let Some(call) = table.next_call(now, |_| right) {
            let names: Vec<&str> = call.keys.iter().map(|key| &*key.text).collect();
            seen.push(format!("{:?} {}", call.reason, names.join(" ")));
            calls.push(call);
        }
    }
    seen.join(", ")
}

#[test]
fn a_release_waits_for_the_users_of_each_key_and_then_for_the_hook() {
    let steps = "ask a b, open c, release, ok, ack?, close c, ack?, ok, ack?, removed, own, ask a";
    assert_eq!(run(9, steps), "Released a b, ack false, Released c, ack false, ack true");
}

#[test]
fn a_failed_release_is_repeated_until_the_right_ends_and_is_a_loss_then() {
    let steps = "ask a, release, fail, wait, lapse, fail, wait, own, ask a, fail, wait, ok, ask a";
    assert_eq!(run(9, steps), "Released a, Released a, Lost a, a waits, Lost a");
}

#[test]
fn a_key_that_is_lost_during_a_call_waits_for_its_end_and_for_the_call_about_the_loss() {
    let steps = "ask a, release, lapse, removed, own, ask a, ok, ask a, ok, ask a";
    assert_eq!(run(9, steps), "Released a, a waits, Lost a, a waits");
}

#[test]
fn one_bad_key_or_many_long_ones_cost_the_others_nothing() {
    let steps = "ask a b c, release, fail, wait, ok, fail, ok, wait";
    assert_eq!(run(9, steps), "Released a b c, Released a, Released b, Released c, Released b");
    let [a, b, c] = ["a", "b", "c"].map(|letter| letter.repeat(7_000));
    assert!(
        run(9, &format!("ask {a} {b} {c}, release")) == format!("Released {a} {b}, Released {c}")
    );
}

#[test]
fn a_key_stays_loaded_if_its_release_is_aborted() {
    assert_eq!(run(9, "open a, release, own, ask a, close a, ack?"), "ack false");
    assert_eq!(run(9, "ask a, release, own, ask a, fail, ask a"), "Released a, a waits");
}

#[test]
fn an_idle_key_is_stored_only_under_a_lease_and_stays_if_the_hook_fails() {
    assert_eq!(run(9, "open a, ask b, wait, ask c, idle 2, ask b, ok, ask b"), "Idle b, b waits");
    assert_eq!(run(9, "ask a, lapse, idle 1, own, ask a"), "");
    assert_eq!(run(9, "ask a, idle 1, fail, ask a"), "Idle a");
}

#[test]
fn a_key_that_left_an_affinity_job_is_not_admitted_before_the_server_forgot_it() {
    assert_eq!(run(9, "ask a, left, fail, ask a, ok, ask a"), "Left a, a waits, Left a");
    let steps = format!("ask a, left{}", ", fail, wait".repeat(10));
    assert_eq!(run(9, &steps), format!("{}Lost a", "Left a, ".repeat(10)));
    assert_eq!(run(9, "open a, left, release, lapse, close a"), "Left a", "the agent stops");
    assert_eq!(run(9, "ask a, idle 1, left, fail, ask a"), "Idle a, a waits, Left a");
}

#[test]
fn a_full_table_unloads_the_least_recently_used_keys() {
    let steps = "open a, ask b c d e f g h i j, ask b, ask k, idle 600, ok, ask k";
    assert_eq!(run(10, steps), "k waits, Idle c d e");
}
