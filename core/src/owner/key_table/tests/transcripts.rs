//! Transcripts of a table. Keys are letters, and each step takes a second.

use std::time::Duration;

use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::time::Time;
use crate::owner::key_table::tests::full_scan::check_index;
use crate::owner::key_table::{
    CallPace, Conditions, Export, KeyLimit, KeyOrigin, KeyRight, KeyTable, NamedKey, Placement,
    Pressure, ServerState, StateHome, UnloadCall, UnloadReason,
};

/// Runs steps for a server that saves its state, and returns what the requests and the server saw.
fn run(max_keys: usize, steps: &str) -> String {
    run_with(evict(max_keys), StateHome::SelfSaved, steps)
}

/// Does the same for a server that has the only copy of its state.
fn run_in_memory(limit: KeyLimit, steps: &str) -> String {
    run_with(limit, StateHome::Memory, steps)
}

const fn evict(max_keys: usize) -> KeyLimit {
    KeyLimit::Evict { max_keys, idle_after: Duration::MAX }
}

fn run_with(limit: KeyLimit, home: StateHome, steps: &str) -> String {
    let mut table = KeyTable::new(limit, home);
    let mut now = Time::ZERO;
    let mut conditions = Conditions::default();
    let mut batch = None;
    let mut right = KeyRight::Owned;
    let mut calls = Vec::<UnloadCall>::new();
    let mut seen = Vec::new();
    let key = |name: &str| NamedKey {
        hash: SliceKey(name.as_bytes()[0].into()),
        text: name.into(),
        kind: None,
    };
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
            ("pause", name) => table.pause_socket(&key(name)),
            ("socket?", name) => {
                let step = table.next_socket_step(now, &key(name), right, conditions);
                seen.push(format!("{step:?}"));
                seen.extend(table.next_snapshot().map(|key| format!("Snapshot {}", key.text)));
            }
            ("copied", name) => table.end_snapshot(now, &key(name), Some(Export::State(()))),
            ("uncopied", name) => table.end_snapshot(now, &key(name), None),
            ("closed", name) => {
                table.end_pause(&key(name));
                table.leave(now, &key(name));
            }
            ("spares", bytes) => table.reset_spares(bytes.parse().unwrap()),
            ("imported", name) => {
                table.leave(now, &key(name));
                table.keep_spare(&key(name), (), 1);
            }
            ("crash", _) => conditions.has_server_ended = true,
            ("lose", _) => table.unload(Slice::FULL, UnloadReason::Lost),
            ("batch?", _) => {
                let keys = table.begin_batch(&[Slice::FULL], conditions).1;
                seen.extend(keys.iter().map(|key| format!("{} leaves", key.text)));
            }
            ("restore?", name) => seen.push(format!("{:?}", table.begin_restore(now, &key(name)))),
            ("worker", _) => table.note_process_replaced(),
            ("forgot", name) => table.note_forgotten(&key(name)),
            ("void?", name) => seen.push(format!("void {}", table.is_void(&key(name)))),
            ("closing", _) => right = KeyRight::Releasing,
            ("ended", _) => table.lose_all(),
            ("release", _) => {
                right = KeyRight::Releasing;
                table.unload(Slice::FULL, UnloadReason::Moved);
            }
            ("left", _) => table.remove(Slice::FULL, false),
            ("removed", _) => table.remove(Slice::FULL, true),
            ("lapse", _) => right = KeyRight::Gone,
            ("own", _) => right = KeyRight::Owned,
            ("idle", seconds) => {
                if let KeyLimit::Evict { idle_after, .. } = &mut table.limit {
                    *idle_after = Duration::from_secs(seconds.parse().unwrap());
                }
                table.unload_idle(now);
            }
            ("empty", names) => {
                names.split(' ').for_each(|it| table.end_probe(&key(it), Some(&Export::Empty)));
            }
            ("found", names) => {
                names.split(' ').for_each(|it| table.end_probe(&key(it), Some(&Export::State(()))));
            }
            ("unanswered", name) => table.end_probe(&key(name), None),
            (verb @ ("put" | "rescue"), name) => {
                let origin =
                    if verb == "put" { KeyOrigin::StayingTask } else { KeyOrigin::LeavingTask };
                let refusal = table.stage(now, &key(name), Generation::ZERO, origin).err();
                seen.extend(refusal.map(|why| format!("{name} {why:?}")));
            }
            ("arrived", _) => table.settle(now, Slice::FULL, |_| Some(here(Generation::ZERO))),
            ("off", _) => table.settle(now, Slice::FULL, |_| None),
            ("outdated", _) => {
                table.settle(now, Slice::FULL, |_| Some(here(Generation::ZERO.next())));
            }
            ("create", name) => {
                seen.extend(table.create_state(&key(name)).err().map(|_| format!("{name} Full")));
            }
            ("delete", name) => table.clear_state(&key(name)),
            ("export", _) => {
                let (mut begun, keys) = table.begin_batch(&[Slice::FULL], conditions);
                keys.into_iter().for_each(|key| begun.add(key, Export::State(())));
                batch = Some(begun);
            }
            ("taken", _) => {
                let refusal = table.end_batch(&batch.take().unwrap(), conditions).err();
                seen.extend(refusal.map(|why| format!("{why:?}")));
            }
            ("released", _) => table.note_released(Slice::FULL),
            ("restore", name) => {
                table.begin_restore(now, &key(name)).unwrap();
                table.note_restored(&key(name));
                table.leave(now, &key(name));
            }
            ("silent", _) => conditions.server = ServerState::GivenUp,
            ("back", _) => conditions.server = ServerState::Responsive,
            ("stop", _) => conditions.is_stopping = true,
            ("pressure", _) => {
                right = KeyRight::Releasing;
                table.relieve(Conditions { lease: Pressure::Close, ..conditions });
            }
            ("keys?", _) => {
                seen.push(format!("{} of {} loaded", table.loaded_keys(), table.keys.len()));
            }
            ("abandon", name) => table.abandon(now, &key(name)),
            ("ok", _) => table.end_call(now, &calls.remove(0), Some(&[])),
            ("busy", name) => table.end_call(now, &calls.remove(0), Some(&[key(name)])),
            ("fail", _) => table.end_call(now, &calls.remove(0), None),
            ("ack?", _) => seen.push(format!("ack {}", table.unevicted(Slice::FULL).count() == 0)),
            ("lost?", _) => seen.push(format!("{} lost", table.take_report().lost.len())),
            ("gone?", _) => seen.push(format!("{} gone", table.take_report().forgotten.len())),
            ("room?", name) => seen.push(format!("room {}", !table.has_no_room_for(&key(name), 0))),
            ("wait", _) => {}
            _ => panic!("no step {step}"),
        }
        let probes = std::iter::from_fn(|| table.next_probe(now));
        let mut probed: Vec<_> = probes.map(|key| key.text).collect();
        if !probed.is_empty() {
            probed.sort();
            seen.push(format!("Probe {}", probed.join(" ")));
        }
        while let Some(call) = table.next_call(now, |_| right) {
            let names: Vec<&str> = call.keys.iter().map(|key| &*key.text).collect();
            seen.push(format!("{:?} {}", call.reason, names.join(" ")));
            calls.push(call);
        }
        check_index(&table);
    }
    seen.join(", ")
}

const fn here(token: Generation) -> Placement {
    Placement { generation: token, moving_since: None, own_token: Some(token), is_announced: true }
}

#[test]
fn a_release_waits_for_the_users_of_each_key_and_then_for_the_hook() {
    let steps = "ask a b, open c, release, ok, ack?, close c, ack?, ok, ack?, removed, own, ask a";
    assert_eq!(run(9, steps), "Moved a b, ack false, Moved c, ack false, ack true");
}

#[test]
fn a_key_that_is_not_evicted_stays_and_is_lost_only_with_its_slice() {
    let steps = "ask a b, release, busy a, ack?, own, ask a, release, fail, lapse, release, lost?";
    assert_eq!(run(9, steps), "Moved a b, ack false, Moved a, Moved a, 0 lost");
    let steps = "ask a b, lapse, removed, removed, lost?, fail, own, ask a, ok, ok, ask a, lost?";
    assert_eq!(run(9, steps), "Lost a b, 2 lost, Lost a, Lost b, a waits, 0 lost");
}

#[test]
fn the_server_forgets_a_key_again_if_an_abandoned_handler_may_have_loaded_it() {
    let moved = "open a, abandon a, release, close a, ok, ack?, removed, lost?, own";
    let seen = "Moved a, ack true, 0 lost";
    assert_eq!(run(9, &format!("{moved}, ask a, ok, ask a")), format!("{seen}, a waits, Lost a"));
    let again = format!("{moved}, ask a, ok, ask a, release, ok, own, ask a");
    assert_eq!(run(9, &again), format!("{seen}, a waits, Lost a, Moved a, a waits, Lost a"));
    let later = format!("{moved}, idle 1{}, idle 1", ", wait".repeat(300));
    assert_eq!(run(9, &later), format!("{seen}, Lost a"));
}

#[test]
fn a_key_that_is_lost_during_a_call_waits_for_its_end_and_for_the_call_about_the_loss() {
    let steps = "ask a, release, lapse, removed, own, ask a, ok, ask a, ok, ask a";
    assert_eq!(run(9, steps), "Moved a, a waits, Lost a, a waits");
}

#[test]
fn one_bad_key_or_many_long_ones_cost_the_others_nothing() {
    let steps = "ask a b c, release, fail, release, ok, fail, ok, release";
    assert_eq!(run(9, steps), "Moved a b c, Moved a, Moved b, Moved c, Moved b");
    let [a, b, c] = ["a", "b", "c"].map(|letter| letter.repeat(7_000));
    assert!(run(9, &format!("ask {a} {b} {c}, release")) == format!("Moved {a} {b}, Moved {c}"));
}

#[test]
fn a_key_stays_loaded_if_its_release_is_aborted() {
    assert_eq!(run(9, "open a, release, own, ask a, close a, ack?"), "ack false");
    assert_eq!(run(9, "ask a, release, own, ask a, fail, ask a"), "Moved a, a waits");
}

#[test]
fn an_idle_key_is_evicted_only_under_a_lease_and_stays_if_the_hook_fails() {
    assert_eq!(run(9, "open a, ask b, wait, ask c, idle 2, ask b, ok, ask b"), "Idle b, b waits");
    assert_eq!(run(9, "ask a, lapse, idle 1, own, ask a"), "");
    assert_eq!(run(9, "ask a, idle 1, fail, ask a"), "Idle a");
}

#[test]
fn a_key_is_idle_by_its_last_use() {
    assert_eq!(run(9, "ask a b, wait, wait, ask a, idle 3, ok, idle 3"), "Idle b, Idle a");
    let steps = "ask a, open a, idle 2, close a, idle 2, keys?, idle 2";
    assert_eq!(run(9, steps), "1 of 1 loaded, Idle a");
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

#[test]
fn a_half_full_table_evicts_the_keys_that_have_no_state() {
    let half = |rest| run_in_memory(evict(6), &format!("ask a b c, idle 600, {rest}"));
    assert_eq!(run_in_memory(evict(6), "ask a b, idle 600"), "");
    assert_eq!(
        half("found a, unanswered b, ask a b c, empty c, ask c, ok, keys?, lost?"),
        "Probe a b c, c waits, Idle c, c waits, 2 of 2 loaded, 0 lost"
    );
    assert_eq!(half("found a b c, ask a, idle 600"), "Probe a b c", "the table has not grown");
    assert_eq!(half("found a b c, ask a d, idle 600"), "Probe a b c, Probe a d");
    assert_eq!(half("found a b c, idle 2"), "Probe a b c, Idle a b c", "a probe is no request");
}

#[test]
fn no_probe_evicts_a_key_that_may_still_get_state() {
    let steps = "open a b, abandon b, close b, ask c, idle 600";
    assert_eq!(run_in_memory(evict(6), steps), "Probe c");
    let cancelled = "ask a, idle 600, release, own, ask a, empty a, keys?";
    assert_eq!(run_in_memory(evict(2), cancelled), "Probe a, 1 of 1 loaded");
    let with_copy = "ask a, export, taken, release, fail, own, idle 600";
    assert_eq!(run_in_memory(evict(2), with_copy), "Moved a");
}

#[test]
fn a_new_key_is_refused_if_no_key_is_empty() {
    let full = |rest| {
        let seen = run_in_memory(evict(3), &format!("ask a b c, idle 600, found a b c, {rest}"));
        seen.strip_prefix("Probe a b c, ").unwrap().to_owned()
    };
    assert_eq!(full("idle 600, idle 600, lost?"), "0 lost");
    assert_eq!(
        full("ask b d, idle 600, ask d, idle 600, empty b, ok, ask d, lost?"),
        "d waits, Probe b, d waits, Idle b, 0 lost"
    );
    assert_eq!(
        full("ask a d, idle 600, found a, ask d, room? d, idle 600, room? d, room? a, lost?"),
        "d waits, Probe a, d waits, room true, room false, room true, 0 lost"
    );
    assert_eq!(
        full("ask b d, idle 600, empty b, ok, ask d e, idle 600, room? e"),
        "d waits, Probe b, Idle b, e waits, Probe d, room true"
    );
}

#[test]
fn no_new_key_is_refused_while_another_key_may_be_empty() {
    let full = |rest| {
        let seen = run_in_memory(evict(2), &format!("ask a, idle 600, found a, {rest}"));
        seen.strip_prefix("Probe a, ").unwrap().replace("c waits, ", "")
    };
    let retry = "ask c, idle 600";
    assert_eq!(full(format!("open b, {retry}, close b, {retry}")), "Probe b", "b was in use");
    let failures = format!(", {retry}, empty b, fail").repeat(5);
    assert!(full(format!("ask b{failures}, {retry}, room? c")).ends_with("Probe b, room true"));
    let silence = format!(", {retry}, unanswered b").repeat(3);
    assert_eq!(
        full(format!("ask b{silence}, {retry}, room? c")),
        "Probe b, Probe b, Probe b, room false"
    );
}

#[test]
fn a_key_that_cannot_be_evicted_does_not_keep_new_keys_waiting() {
    let steps = "ask a, removed, fail, ask b c, idle 600, found b, ask c, idle 600, room? c";
    let expected = "Lost a, c waits, Lost a, Probe b, c waits, room false";
    assert_eq!(run_in_memory(evict(2), steps), expected);
}

#[test]
fn a_key_whose_move_is_cancelled_comes_back_into_a_full_table() {
    let steps = "ask a, export, taken, release, ok, own, ask b, restore a, keys?";
    assert_eq!(run_in_memory(evict(1), steps), "Moved a, 2 of 2 loaded");
}

#[test]
fn a_task_that_leaves_may_use_all_room() {
    let steps = "ask a, idle 600, found a, ask a, rescue b, idle 600, found a, rescue b, idle 600";
    assert_eq!(run_in_memory(evict(1), steps), "Probe a, b Full, Probe a, b Full");
    let steps = "ask a b c, put d, rescue d, close d, rescue e, arrived, idle 600, lost?";
    assert_eq!(run_in_memory(evict(4), steps), "d Full, e Full, Probe a b c, 0 lost");
}

#[test]
fn a_staged_key_gets_no_request_and_no_call_until_its_move_has_ended() {
    let staged = "put a, put a, close a, put a, close a, ask a, idle 1, release, removed, own";
    let seen = "a InUse, a waits";
    assert_eq!(run(9, &format!("{staged}, arrived, ask a, lost?")), format!("{seen}, 0 lost"));
    assert_eq!(run(9, &format!("{staged}, off, lost?")), format!("{seen}, Lost a, 0 lost"));
    let outdated = format!("{staged}, outdated, ask a, ok, ask a, lost?");
    assert_eq!(run(9, &outdated), format!("{seen}, Lost a, a waits, 1 lost"));
    assert_eq!(run(9, "put a, off, ask b"), "", "the hook waits for the PUT");
}

#[test]
fn a_staged_key_is_sent_on_only_after_it_has_arrived() {
    assert_eq!(run_in_memory(evict(9), "put a, close a, batch?"), "");
    assert_eq!(run_in_memory(evict(9), "put a, close a, arrived, batch?"), "a leaves");
}

#[test]
fn a_key_is_staged_only_after_the_server_forgot_it_and_never_displaces_another() {
    assert_eq!(run(9, "ask a, removed, put a, ok, put a"), "Lost a, a InUse");
    let stale = "open a, abandon a, release, close a, ok, put a, ok, put a";
    assert_eq!(run(9, stale), "Moved a, a InUse, Lost a");
    assert_eq!(run(10, "ask a b c d e f, put h, close h, put i, arrived, idle 600"), "i Full");
}

#[test]
fn a_table_that_rejects_keeps_only_keys_with_state_and_never_evicts_one() {
    let full = |rest| {
        run_in_memory(KeyLimit::Reject { max_keys: 1 }, &format!("open a, create a, {rest}"))
    };
    assert_eq!(full("close a, ask b c, idle 0, keys?"), "1 of 1 loaded");
    assert_eq!(full("create a, open b, create b, put c"), "b Full, c Full");
    assert_eq!(full("delete a, close a, keys?, open b, create b"), "0 of 0 loaded");
    assert_eq!(full("close a, stop, pressure, keys?"), "1 of 1 loaded");
    assert_eq!(full("open b, removed, lost?"), "1 lost");
    let cancelled = "close a, export, taken, release, ok, own, open b, create b, restore a, keys?";
    assert_eq!(full(cancelled), "Moved a, 2 of 2 loaded");
}

#[test]
fn a_copy_goes_back_unless_the_application_has_surely_kept_its_key() {
    let sent = |rest| run_in_memory(evict(9), &format!("ask a, export, taken, release, {rest}"));
    assert_eq!(sent("ok, own, ask a, restore a, ask a, lost?"), "Moved a, a waits, 0 lost");
    assert_eq!(sent("busy a, own, ask a"), "Moved a");
    assert_eq!(sent("fail, release, busy a, own, ask a"), "Moved a, Moved a, a waits");
}

#[test]
fn a_copy_is_lost_with_its_slice_unless_the_task_has_released_it() {
    let moved = |rest| run_in_memory(evict(9), &format!("ask a, export, taken, release, {rest}"));
    assert_eq!(moved("ok, released, removed, lost?"), "Moved a, 0 lost");
    assert_eq!(moved("ok, removed, lost?"), "Moved a, 1 lost");
    assert_eq!(moved("ok, released, export, taken, removed, lost?"), "Moved a, 1 lost");
    assert_eq!(moved("removed, lost?"), "Moved a, 1 lost", "the key counts once");
}

#[test]
fn no_key_leaves_by_an_outdated_batch() {
    assert_eq!(run_in_memory(evict(9), "ask a, silent, export, back, taken"), "ServerIsBack");
    assert_eq!(run_in_memory(evict(9), "ask a, export, removed, taken"), "Lost a, KeysLost");
}

#[test]
fn a_paused_socket_closes_only_when_its_key_has_a_copy_or_is_lost() {
    for (steps, expected) in [
        ("closing, socket? a, export, socket? a, own, socket? a", "Wait, Wait, Resume"),
        ("closing, export, taken, release, socket? a, closed a, ok", "Close, Moved a"),
        (
            "lapse, socket? a, copied a, socket? a, closed a, own, restore? a, ok, ask a, restore a, ask a, lost?",
            "Wait, Snapshot a, Close, None, Lost a, a waits, 0 lost",
        ),
        (
            "closing, export, taken, release, socket? a, closed a, busy a, own, restore? a",
            "Close, Moved a, None, Lost a",
        ),
        (
            "open a, lapse, socket? a, close a, own, ask a, socket? a",
            "Wait, a waits, Wait, Snapshot a",
        ),
        ("open a, lapse, socket? a, own, socket? a, ask a", "Wait, Resume"),
        ("lapse, socket? a, uncopied a, own, socket? a", "Wait, Snapshot a, Resume"),
        ("open a, lapse, socket? a, close a, socket? a", "Wait, Wait, Snapshot a"),
        ("removed, socket? a, closed a, lost?", "Close, Lost a, 1 lost"),
        ("lapse, socket? a, copied a, ended, lost?", "Wait, Snapshot a, 1 lost"),
        ("export, lapse, socket? a, copied a, taken", "Wait, Snapshot a, SocketsClosed"),
    ] {
        let steps = format!("open a, pause a, {steps}");
        assert_eq!(run_in_memory(evict(9), &steps), expected, "{steps}");
    }
}

#[test]
fn after_a_crash_the_keys_without_a_request_leave_by_their_spares() {
    let arrive = "spares 2, put a, imported a, put b, imported b, put c, imported c, arrived";
    for (steps, expected) in [
        ("ask a, crash, batch?", "b leaves"),
        ("spares 0, crash, batch?", ""),
        ("removed, crash, batch?", "Lost a b c"),
        ("ask a, crash, export, taken, lose, released, removed, lost?", "Lost a b c, 2 lost"),
    ] {
        assert_eq!(run_in_memory(evict(9), &format!("{arrive}, {steps}")), expected, "{steps}");
    }
}

#[test]
fn only_the_keys_that_a_replaced_worker_has_taken_along_are_lost() {
    let steps = "ask a b, worker, found a, forgot b, empty b, ok, gone?, keys?, worker";
    let expected = "Probe a b, Lost b, 1 gone, 1 of 1 loaded, Probe a";
    assert_eq!(run_in_memory(evict(9), steps), expected);
}

#[test]
fn a_forgotten_key_fails_its_users_and_counts_once() {
    let steps = "open a, void? a, forgot a, forgot a, void? a, ask a, close a, ok, ask a, gone?";
    assert_eq!(run_in_memory(evict(9), steps), "void false, void true, a waits, Lost a, 1 gone");
}

#[test]
fn an_ending_lease_evicts_an_only_copy_only_if_the_task_stops() {
    assert_eq!(run(9, "ask a, pressure, ok, lost?"), "Moved a, 0 lost");
    assert_eq!(run_in_memory(evict(9), "ask a, pressure, lost?"), "0 lost");
    assert_eq!(run_in_memory(evict(9), "ask a, stop, pressure, ok, lost?"), "Moved a, 1 lost");
}

#[test]
fn calls_run_at_once_only_while_that_does_not_slow_the_server_down() {
    let widths = |bytes, millis_for: fn(u64) -> u64| {
        let mut pace = CallPace::default();
        [(); 4].map(|()| {
            let calls = pace.width();
            pace.note_round(calls, calls * bytes, Duration::from_millis(millis_for(calls as u64)));
            calls
        })
    };
    assert_eq!(widths(100, |_| 10), [1, 2, 4, 4], "its handlers wait");
    assert_eq!(widths(100, |calls| 10 * calls), [1, 2, 1, 2], "it has one thread");
    assert_eq!(widths(100, |_| 500), [1; 4], "it is slow");
    assert_eq!(widths(2 << 20, |_| 10), [1; 4], "its states are large");
}
