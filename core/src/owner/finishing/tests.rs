//! Transcripts of a finisher. Keys are numbers, and slice n has the keys from 100 n to 100 n + 99.

use std::sync::Arc;

use super::*;
use crate::model::assignment::{Assignment, SliceAssignment};
use crate::model::task::{SessionId, Task, TaskInfo, TaskPhase};

const BEGAN: Generation = Generation { incarnation: 1, number: 7 };

struct Owner {
    finisher: Finisher,
    now: Time,
    work: Vec<WorkId>,
    evictions: Vec<EvictionId>,
    seen: Vec<String>,
    assignment: Assignment,
}

const ME: SessionId = SessionId(1);

/// Returns the session of the owner's task that a reload has started. The owner is number 0.
fn session(reload: u64, phase: TaskPhase) -> (SessionId, Arc<Task>) {
    let mut info = TaskInfo::new("a".parse().unwrap(), reload, "a:1".parse().unwrap());
    info.abilities.reload = reload;
    let session = SessionId(ME.0 + reload);
    (session, Arc::new(Task { phase, ..Task::new(session, info) }))
}

fn slice(number: u64) -> Slice {
    Slice::new(SliceKey(number * 100), SliceKey(number * 100 + 99)).unwrap()
}

fn show(ranges: &[Slice]) -> String {
    let one = |range: &Slice| match (range.first().0, range.last().0) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    };
    ranges.iter().map(one).collect::<Vec<_>>().join(" ")
}

impl Owner {
    /// Makes an owner that may take a minute. Its sticky keys are idle after 20 s.
    fn new(state_path: StatePath) -> Self {
        let mut finisher = Finisher::new(Duration::from_secs(60), state_path);
        let limits = StickyLimits {
            idle_after: Duration::from_secs(20),
            max_keys: 30,
            delays_leaving: true,
        };
        finisher.sticky = StickyKeys::new(limits);
        let mut assignment = Assignment::exclusive("kv".parse().unwrap(), BEGAN);
        assignment.tasks.extend([session(0, TaskPhase::Serving)]);
        let (work, evictions, seen) = Default::default();
        Self { finisher, now: Time::ZERO, work, evictions, seen, assignment }
    }

    /// Runs steps, and returns what happened. Each step takes a millisecond.
    fn run(&mut self, steps: &str) -> String {
        for step in steps.split(", ") {
            let mut words = step.split(' ');
            let verb = words.next().unwrap();
            let numbers: Vec<u64> = words.map(|word| word.parse().unwrap()).collect();
            self.act(verb, &numbers);
            self.tick(1);
        }
        std::mem::take(&mut self.seen).join(", ")
    }

    fn act(&mut self, verb: &str, numbers: &[u64]) {
        let keys = numbers.iter().copied().map(SliceKey);
        match verb {
            "ask" | "socket" => keys.for_each(|key| self.begin(key, verb == "socket")),
            "end" => keys.for_each(|key| {
                let id = self.work.remove(self.work.iter().position(|id| id.key == key).unwrap());
                self.finisher.end_work(self.now, id);
            }),
            "move" => numbers.iter().for_each(|n| self.finisher.finish(self.now, BEGAN, slice(*n))),
            "over" => self.finisher.unseal(&[slice(numbers[0])]),
            "canary" => self.finisher.set_canary_keys(Some(keys.collect())),
            "all" => self.finisher.set_canary_keys(None),
            "drain" => {
                self.assignment.tasks.extend([session(0, TaskPhase::Draining)]);
                self.finisher.set_draining(self.now, true);
            }
            "reload" => self.assignment.tasks.extend([session(1, TaskPhase::Serving)]),
            "rollback" => self.assignment.tasks.retain(|session, _| *session == ME),
            "slices" => (1..numbers[0]).for_each(|number| {
                let assigned =
                    SliceAssignment { token: Generation { number, ..BEGAN }, ..Default::default() };
                self.assignment.slices.set(slice(number), assigned);
            }),
            "stick" => keys.for_each(|key| {
                if !self.finisher.sticky.add(self.now, key) {
                    self.seen.push(format!("no room for {}", key.0));
                }
            }),
            "new" => keys.for_each(|key| {
                self.finisher.sticky.add_new(self.now, key, Duration::from_secs(10));
            }),
            "healthy" => self.finisher.sticky.set_health(self.now, OwnerHealth::Healthy),
            "unhealthy" => self.finisher.sticky.set_health(self.now, OwnerHealth::Unhealthy),
            "silent" => self.finisher.sticky.set_health(self.now, OwnerHealth::Unusable),
            "hurry" => {
                self.finisher.sticky.limit_leaving(self.now + Duration::from_secs(numbers[0]));
            }
            "reset" => {
                let keys = self.finisher.sticky.take(&[slice(numbers[0])]);
                self.seen.push(format!("{} reset", keys.len()));
            }
            "stop" => self.finisher.set_deadline(self.now + Duration::from_secs(numbers[0])),
            "wait" => (0..numbers[0] * 10).for_each(|_| self.tick(100)),
            "ok" | "busy" | "fail" => {
                let reason = if verb == "busy" { StayReason::Busy } else { StayReason::Unstored };
                let staying = keys.map(|key| StayingKey { key, text: None, reason }).collect();
                let mut out = Vec::new();
                self.finisher.evicted(self.now, self.evictions.remove(0), staying, &mut out);
                self.perform(out);
            }
            "rest" => self.finisher.postpone(self.now, self.evictions[0], SliceKey(numbers[0])),
            "error" => self.finisher.eviction_failed(self.now, self.evictions.remove(0)),
            "demand" => {
                let demands = keys.map(|key| format!("{:?}", self.finisher.demand(key)));
                self.seen.extend(demands);
            }
            "pending" => self.seen.extend(self.finisher.pending().describe(true)),
            _ => panic!("no step {verb}"),
        }
    }

    fn begin(&mut self, key: SliceKey, is_socket: bool) {
        let Ok(id) = self.finisher.begin_work(self.now, key) else {
            return self.seen.push(format!("{} waits", key.0));
        };
        self.finisher.name(id, KeyText::new(format!("k{}", key.0).as_bytes()));
        if is_socket {
            self.finisher.set_listening(id, true);
        }
        self.work.push(id);
    }

    fn tick(&mut self, millis: u64) {
        self.now += Duration::from_millis(millis);
        self.finisher.sticky.follow(self.now, &self.assignment, ME);
        let mut out = Vec::new();
        self.finisher.tick(self.now, &mut out);
        self.perform(out);
    }

    fn perform(&mut self, actions: Vec<FinishAction>) {
        for action in actions {
            self.seen.push(match action {
                FinishAction::Evict(id, ranges) => {
                    self.evictions.push(id);
                    format!("evict {}", show(&ranges))
                }
                FinishAction::Seal(_, ranges) => format!("seal {}", show(&ranges)),
                FinishAction::Decline(_, range) => format!("decline {}", show(&[range])),
            });
        }
    }
}

#[track_caller]
fn check(transcript: &[(&str, &str)]) {
    let mut owner = Owner::new(StatePath::Eviction);
    for (steps, expected) in transcript {
        assert_eq!(owner.run(steps), *expected, "{steps}");
    }
}

#[test]
fn short_requests_and_sockets_end_before_the_eviction_and_sealed_keys_open_with_their_hand_off() {
    check(&[
        ("ask 5, socket 6, move 0, ask 7, demand 6", "7 waits, Some(Wait)"),
        ("end 5, demand 6, end 6", "Some(End), evict 0-99"),
        ("ok, wait 600, ask 5", "seal 0-99, 5 waits"),
        ("over 0, ask 5", ""),
    ]);
}

#[test]
fn a_busy_key_is_served_with_its_sockets_and_follows_when_it_is_quiet() {
    check(&[
        ("ask 5, socket 5, wait 1, move 0, ok", "evict 0-4 6-99, seal 0-4 6-99"),
        ("wait 30, ask 5, demand 5, pending", "None, 2 responses (k5)"),
        ("end 5, end 5, demand 5, end 5, ok", "Some(Wait), evict 5, seal 5"),
    ]);
}

#[test]
fn a_key_closes_before_the_request_that_follows_its_last_one() {
    let mut owner = Owner::new(StatePath::Eviction);
    owner.run("ask 5, wait 1, move 0, ok");
    owner.act("end", &[5]);
    assert_eq!(owner.run("ask 5"), "5 waits, evict 5");
}

#[test]
fn a_key_whose_requests_overlap_closes_for_five_seconds_in_thirty() {
    check(&[
        ("ask 5, wait 1, move 0, ok", "evict 0-4 6-99, seal 0-4 6-99"),
        ("ask 5, end 5, wait 4, ask 5", "5 waits"),
        ("wait 1, ask 5, end 5, wait 20, ask 5, end 5, demand 5", "None"),
        ("wait 5, ask 5, end 5, ask 5, end 5", "5 waits, evict 5"),
    ]);
}

#[test]
fn at_the_limit_a_move_for_balance_is_declined_and_a_drain_cuts_and_evicts() {
    let busy = ("ask 5, wait 1, move 0, ok, wait 59", "evict 0-4 6-99, seal 0-4 6-99");
    check(&[busy, ("wait 1, demand 5", "decline 5, None")]);
    let late = ("drain, wait 59, demand 5, wait 1, demand 5", "None, Some(Cut)");
    check(&[busy, late, ("end 5, ok", "evict 5, seal 5")]);
    check(&[busy, late, ("end 5, fail 5, ask 5", "evict 5, decline 5")]);
    check(&[busy, late, ("wait 6", "decline 5")]);
    check(&[busy, ("stop 0, demand 5, wait 6", "Some(Cut), seal 5")]);
    check(&[("stop 0, ask 5, move 0, demand 5, end 5", "Some(Wait), evict 0-99")]);
}

#[test]
fn keys_that_the_application_keeps_back_are_served_and_retried() {
    check(&[
        ("move 0, busy 5 500, demand 5", "evict 0-99, seal 0-4 6-99, None"),
        ("pending, wait 1, fail 5", "1 busy key (0000000000000005), evict 5"),
        ("wait 1, pending", "1 key that cannot be saved (0000000000000005)"),
        ("wait 1, ok", "evict 5, seal 5"),
        (
            "move 1, fail 101 102 103 104 105 106 107 108 109, wait 1",
            "evict 100-199, evict 100-199",
        ),
        ("error, demand 101, wait 2, ok", "None, evict 100-199, seal 100-199"),
    ]);
}

#[test]
fn while_evictions_fail_only_one_piece_at_a_time_closes_its_sockets() {
    check(&[
        ("socket 5 105 205, move 0, end 5, fail 5", "evict 0-99, seal 0-4 6-99"),
        ("socket 5, move 1 2, wait 4, demand 5 105 205", "None, None, None"),
        ("wait 1, demand 5 105 205", "Some(End), None, None"),
        ("end 5, fail 5, socket 5, wait 5, demand 5 105 205", "evict 5, None, Some(End), None"),
        ("end 105, ok, demand 5 205", "evict 100-199, seal 100-199, None, Some(End)"),
    ]);
}

#[test]
fn a_few_slices_close_at_a_time() {
    let mut owner = Owner::new(StatePath::Eviction);
    assert_eq!(owner.run("move 0 1 2 3 4 5 6 7 8 9, ask 800").matches("evict").count(), 8);
    assert_eq!(owner.run("end 800, ok, demand 900"), "seal 0-99, evict 800-899, None");
}

#[test]
fn keys_stay_closed_while_the_eviction_for_an_aborted_hand_off_runs() {
    check(&[
        ("move 0, over 0, ask 5, move 0", "evict 0-99, 5 waits"),
        ("ok, ok", "evict 0-99, seal 0-99"),
    ]);
}

#[test]
fn slices_wait_whole_and_are_served_if_they_cannot_be_divided() {
    let mut owner = Owner::new(StatePath::Transfer);
    assert_eq!(owner.run("ask 5, wait 1, move 0, wait 9, demand 6, end 5"), "None, evict 0-99");

    let mut owner = Owner::new(StatePath::Eviction);
    owner.act("ask", &(0..1_200).filter(|key| key % 100 > 0).collect::<Vec<_>>());
    owner.run("wait 1, move 0 1 2 3 4 5 6 7 8 9 10, ok, ok, ok, ok, ok, ok, ok, ok, ok, ok");
    assert_eq!(owner.run("wait 1, demand 1000"), "None");
}

#[test]
fn the_rest_of_a_large_eviction_goes_in_smaller_pieces() {
    check(&[
        ("move 0, rest 60, ok", "evict 0-99, seal 0-59, evict 60-89, evict 90-99"),
        ("ok, ok", "seal 60-89, seal 90-99"),
    ]);

    // Only eight pieces are closed at a time, so the others are served meanwhile.
    let mut owner = Owner::new(StatePath::Carry);
    assert_eq!(owner.run("move 0, rest 4, ok").matches("evict").count(), 1 + 8);
    assert_eq!(owner.run("demand 3 4 99"), "Some(Cut), Some(End), None");
}

#[test]
fn the_last_attempt_of_a_stop_carries_the_good_keys_of_a_slice_with_many_bad_ones() {
    let mut owner = Owner::new(StatePath::Carry);
    assert_eq!(owner.run("stop 1, move 0, fail 1 2 3 4 5 6 7 8 9"), "evict 0-99");
    let last = owner.run("wait 1, fail 1 2 3 4 5 6 7 8 9");
    assert!(last.starts_with("evict 0-99, seal 0 10-99"), "{last}");
}

#[test]
fn an_owner_that_carries_seals_no_key_without_an_eviction() {
    for (state_path, is_sealed) in [(StatePath::Eviction, true), (StatePath::Carry, false)] {
        let seen = Owner::new(state_path).run("ask 5, move 0, wait 1, ok, stop 0, wait 7");
        assert_eq!(seen.contains("seal 5"), is_sealed, "{seen}");
    }
}

#[test]
fn during_a_trial_only_its_keys_leave_and_the_others_do_not_run_out_of_time() {
    let mut owner = Owner::new(StatePath::Carry);
    assert_eq!(owner.run("canary 105, move 1 2, ok, wait 90"), "evict 105, seal 105");
    assert_eq!(owner.run("canary 205 105, ok"), "evict 205, seal 205");
    assert_eq!(owner.run("all"), "evict 100-104 106-199, evict 200-204 206-299");

    let mut owner = Owner::new(StatePath::Carry);
    assert_eq!(owner.run("canary, move 1, drain"), "evict 100-199");
}

#[test]
fn a_sticky_key_is_served_until_it_is_idle_and_the_rest_of_its_slice_leaves_at_once() {
    check(&[
        ("stick 5 7, move 0, ok", "evict 0-4 6 8-99, seal 0-4 6 8-99"),
        ("wait 15, ask 5, end 5, demand 5 7, pending", "None, None, 2 live sessions"),
        ("wait 6, ok", "evict 7, seal 7"),
        ("ask 5, end 5, demand 5, wait 19", "None"),
        ("wait 2, ok, reset 0", "evict 5, seal 5, 0 reset"),
    ]);
}

#[test]
fn a_socket_keeps_its_key_sticky_and_a_move_for_balance_gives_up() {
    check(&[
        ("socket 5, stick 5, move 0, ok, wait 59, demand 5", "evict 0-4 6-99, seal 0-4 6-99, None"),
        ("wait 1, demand 5", "decline 5, None"),
    ]);
}

#[test]
fn a_key_that_becomes_sticky_while_its_slice_closes_stays() {
    check(&[(
        "ask 5, move 0, demand 5, stick 5, end 5, demand 5",
        "Some(Wait), evict 0-4 6-99, None",
    )]);
}

#[test]
fn sticky_keys_yield_to_a_limit_a_stop_and_bad_health() {
    let held = ("socket 5, stick 5, move 0, ok, wait 30", "evict 0-4 6-99, seal 0-4 6-99");
    let reset = ("end 5, ok, reset 0", "evict 5, seal 5, 1 reset");
    check(&[held, ("drain, wait 59, demand 5, wait 2, demand 5", "None, Some(Cut)"), reset]);
    check(&[held, ("stop 9, wait 8, demand 5, wait 2, demand 5", "None, Some(Cut)"), reset]);
    check(&[held, ("silent, demand 5", "Some(End)"), reset]);
}

#[test]
fn an_unhealthy_owner_that_responds_keeps_its_sessions_for_five_minutes() {
    let ill = ("socket 5, stick 5, unhealthy, wait 290, unhealthy", "");
    let held = ("move 0, ok, wait 9, demand 5", "evict 0-4 6-99, seal 0-4 6-99, None");
    check(&[ill, held, ("wait 2, demand 5", "Some(End)")]);
    check(&[ill, held, ("silent, demand 5", "Some(End)")]);
    check(&[ill, held, ("healthy, unhealthy, wait 20, demand 5", "None")]);
}

#[test]
fn a_new_key_stays_for_a_while_and_its_loss_is_no_reset() {
    let held = ("new 5, move 0, ok, wait 9", "evict 0-4 6-99, seal 0-4 6-99");
    check(&[held, ("wait 2", "evict 5")]);
    check(&[held, ("stick 5, wait 19", ""), ("wait 2", "evict 5")]);
    check(&[held, ("silent, ok, reset 0", "evict 5, seal 5, 0 reset")]);
}

#[test]
fn a_million_new_keys_take_bounded_room_and_none_of_the_live_ones() {
    let mut owner = Owner::new(StatePath::Eviction);
    owner.run("stick 5");
    owner.act("new", &(100..1_000_100).collect::<Vec<_>>());
    assert_eq!(owner.finisher.sticky.count(), 4);
    assert_eq!(owner.run("stick 7, wait 11, reset 0"), "2 reset");
    assert_eq!(owner.finisher.sticky.count(), 0);
}

#[test]
fn an_operator_shortens_the_wait_of_a_reload_until_it_is_rolled_back() {
    let began = ("socket 5, stick 5, reload, hurry 10", "");
    let held = ("move 0, ok, wait 9, demand 5", "evict 0-4 6-99, seal 0-4 6-99, None");
    check(&[began, held, ("hurry 30, wait 2, demand 5", "Some(End)")]);
    check(&[began, ("rollback, reload", ""), held, ("wait 2, demand 5", "None")]);
}

#[test]
fn the_limit_of_a_reload_runs_from_its_start_and_ends_with_a_rollback() {
    let began = ("socket 5, stick 5, reload, wait 50", "");
    let held = ("move 0, ok, wait 9, demand 5", "evict 0-4 6-99, seal 0-4 6-99, None");
    check(&[began, held, ("wait 2, demand 5", "Some(End)")]);
    check(&[began, ("rollback, reload", ""), held, ("wait 2, demand 5", "None")]);
}

#[test]
fn many_sticky_keys_share_a_few_ranges_and_further_ones_find_no_room() {
    let mut owner = Owner::new(StatePath::Eviction);
    // Sixteen pairs of keys, with gaps of one within a pair and of three between two.
    let pairs = (0..16).flat_map(|pair| [6 * pair, 6 * pair + 2]);
    owner.act("stick", &pairs.collect::<Vec<_>>());
    let seen = owner.run("move 0");
    assert!(seen.starts_with("no room for 90, no room for 92, evict 1 3-5 9-11 15-17 "), "{seen}");
    assert!(seen.ends_with(" 81-83 87-99"), "{seen}");
}

#[test]
fn a_job_with_too_many_slices_divides_none_for_balance() {
    check(&[
        ("stick 5, slices 1000, move 0 1, ok", "evict 100-199, seal 100-199"),
        ("drain", "evict 0-4 6-99"),
    ]);
}
