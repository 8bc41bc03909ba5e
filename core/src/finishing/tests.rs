//! Transcripts of a finisher. Keys are numbers, and slice n has the keys from 100 n to 100 n + 99.

use super::*;

const BEGAN: Generation = Generation { incarnation: 1, number: 7 };

struct Owner {
    finisher: Finisher,
    now: Time,
    work: Vec<WorkId>,
    stores: Vec<StoreId>,
    seen: Vec<String>,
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
    /// Makes an owner that may take a minute.
    fn new(state_path: StatePath) -> Self {
        let finisher = Finisher::new(Duration::from_secs(60), state_path);
        Self { finisher, now: Time::ZERO, work: Vec::new(), stores: Vec::new(), seen: Vec::new() }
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
            "drain" => self.finisher.set_draining(self.now, true),
            "stop" => self.finisher.set_deadline(self.now + Duration::from_secs(numbers[0])),
            "wait" => (0..numbers[0] * 10).for_each(|_| self.tick(100)),
            "ok" | "busy" | "fail" => {
                let reason = if verb == "busy" { StayReason::Busy } else { StayReason::Unstored };
                let staying = keys.map(|key| StayingKey { key, text: None, reason }).collect();
                let mut out = Vec::new();
                self.finisher.stored(self.now, self.stores.remove(0), staying, &mut out);
                self.perform(out);
            }
            "rest" => self.finisher.postpone(self.now, self.stores[0], SliceKey(numbers[0])),
            "error" => self.finisher.store_failed(self.now, self.stores.remove(0)),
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
        let mut out = Vec::new();
        self.finisher.tick(self.now, &mut out);
        self.perform(out);
    }

    fn perform(&mut self, actions: Vec<FinishAction>) {
        for action in actions {
            self.seen.push(match action {
                FinishAction::Store(id, ranges) => {
                    self.stores.push(id);
                    format!("store {}", show(&ranges))
                }
                FinishAction::Seal(_, ranges) => format!("seal {}", show(&ranges)),
                FinishAction::Decline(_, range) => format!("decline {}", show(&[range])),
            });
        }
    }
}

#[track_caller]
fn check(transcript: &[(&str, &str)]) {
    let mut owner = Owner::new(StatePath::Store);
    for (steps, expected) in transcript {
        assert_eq!(owner.run(steps), *expected, "{steps}");
    }
}

#[test]
fn short_requests_and_sockets_end_before_the_store_and_sealed_keys_open_with_their_hand_off() {
    check(&[
        ("ask 5, socket 6, move 0, ask 7, demand 6", "7 waits, Some(Wait)"),
        ("end 5, demand 6, end 6", "Some(End), store 0-99"),
        ("ok, wait 600, ask 5", "seal 0-99, 5 waits"),
        ("over 0, ask 5", ""),
    ]);
}

#[test]
fn a_busy_key_is_served_with_its_sockets_and_follows_when_it_is_quiet() {
    check(&[
        ("ask 5, socket 5, wait 1, move 0, ok", "store 0-4 6-99, seal 0-4 6-99"),
        ("wait 30, ask 5, demand 5, pending", "None, 2 answers (k5)"),
        ("end 5, end 5, demand 5, end 5, ok", "Some(Wait), store 5, seal 5"),
    ]);
}

#[test]
fn a_key_closes_before_the_request_that_follows_its_last_one() {
    let mut owner = Owner::new(StatePath::Store);
    owner.run("ask 5, wait 1, move 0, ok");
    owner.act("end", &[5]);
    assert_eq!(owner.run("ask 5"), "5 waits, store 5");
}

#[test]
fn a_key_whose_requests_overlap_closes_for_five_seconds_in_thirty() {
    check(&[
        ("ask 5, wait 1, move 0, ok", "store 0-4 6-99, seal 0-4 6-99"),
        ("ask 5, end 5, wait 4, ask 5", "5 waits"),
        ("wait 1, ask 5, end 5, wait 20, ask 5, end 5, demand 5", "None"),
        ("wait 5, ask 5, end 5, ask 5, end 5", "5 waits, store 5"),
    ]);
}

#[test]
fn at_the_limit_a_move_for_balance_is_declined_and_a_drain_cuts_and_stores() {
    let busy = ("ask 5, wait 1, move 0, ok, wait 59", "store 0-4 6-99, seal 0-4 6-99");
    check(&[busy, ("wait 1, demand 5", "decline 5, None")]);
    let late = ("drain, wait 59, demand 5, wait 1, demand 5", "None, Some(Cut)");
    check(&[busy, late, ("end 5, ok", "store 5, seal 5")]);
    check(&[busy, late, ("end 5, fail 5, ask 5", "store 5, decline 5")]);
    check(&[busy, late, ("wait 6", "decline 5")]);
    check(&[busy, ("stop 0, demand 5, wait 6", "Some(Cut), seal 5")]);
    check(&[("stop 0, ask 5, move 0, demand 5, end 5", "Some(Wait), store 0-99")]);
}

#[test]
fn keys_that_the_store_keeps_back_are_served_and_retried() {
    check(&[
        ("move 0, busy 5 500, demand 5", "store 0-99, seal 0-4 6-99, None"),
        ("pending, wait 1, fail 5", "1 busy key (0000000000000005), store 5"),
        ("wait 1, pending", "1 key that cannot be stored (0000000000000005)"),
        ("wait 1, ok", "store 5, seal 5"),
        (
            "move 1, fail 101 102 103 104 105 106 107 108 109, wait 1",
            "store 100-199, store 100-199",
        ),
        ("error, demand 101, wait 2, ok", "None, store 100-199, seal 100-199"),
    ]);
}

#[test]
fn while_the_store_fails_only_one_piece_at_a_time_closes_its_sockets() {
    check(&[
        ("socket 5 105 205, move 0, end 5, fail 5", "store 0-99, seal 0-4 6-99"),
        ("socket 5, move 1 2, wait 4, demand 5 105 205", "None, None, None"),
        ("wait 1, demand 5 105 205", "Some(End), None, None"),
        ("end 5, fail 5, socket 5, wait 5, demand 5 105 205", "store 5, None, Some(End), None"),
        ("end 105, ok, demand 5 205", "store 100-199, seal 100-199, None, Some(End)"),
    ]);
}

#[test]
fn a_few_slices_close_at_a_time() {
    let mut owner = Owner::new(StatePath::Store);
    assert_eq!(owner.run("move 0 1 2 3 4 5 6 7 8 9, ask 800").matches("store").count(), 8);
    assert_eq!(owner.run("end 800, ok, demand 900"), "seal 0-99, store 800-899, None");
}

#[test]
fn keys_stay_closed_while_the_store_of_an_aborted_hand_off_runs() {
    check(&[
        ("move 0, over 0, ask 5, move 0", "store 0-99, 5 waits"),
        ("ok, ok", "store 0-99, seal 0-99"),
    ]);
}

#[test]
fn slices_wait_whole_and_are_served_if_they_cannot_be_divided() {
    let mut owner = Owner::new(StatePath::Transfer);
    assert_eq!(owner.run("ask 5, wait 1, move 0, wait 9, demand 6, end 5"), "None, store 0-99");

    let mut owner = Owner::new(StatePath::Store);
    owner.act("ask", &(0..1_200).filter(|key| key % 100 > 0).collect::<Vec<_>>());
    owner.run("wait 1, move 0 1 2 3 4 5 6 7 8 9 10, ok, ok, ok, ok, ok, ok, ok, ok, ok, ok");
    assert_eq!(owner.run("wait 1, demand 1000"), "None");
}

#[test]
fn the_rest_of_a_large_store_goes_in_smaller_pieces() {
    check(&[
        ("move 0, rest 60, ok", "store 0-99, seal 0-59, store 60-89, store 90-99"),
        ("ok, ok", "seal 60-89, seal 90-99"),
    ]);

    // Only eight pieces are closed at a time, so the others are served meanwhile.
    let mut owner = Owner::new(StatePath::Carry);
    assert_eq!(owner.run("move 0, rest 4, ok").matches("store").count(), 1 + 8);
    assert_eq!(owner.run("demand 3 4 99"), "Some(Cut), Some(End), None");
}

#[test]
fn the_last_attempt_of_a_stop_carries_the_good_keys_of_a_slice_with_many_bad_ones() {
    let mut owner = Owner::new(StatePath::Carry);
    assert_eq!(owner.run("stop 1, move 0, fail 1 2 3 4 5 6 7 8 9"), "store 0-99");
    let last = owner.run("wait 1, fail 1 2 3 4 5 6 7 8 9");
    assert!(last.starts_with("store 0-99, seal 0 10-99"), "{last}");
}

#[test]
fn an_owner_that_carries_seals_no_key_without_a_store() {
    for (state_path, is_sealed) in [(StatePath::Store, true), (StatePath::Carry, false)] {
        let seen = Owner::new(state_path).run("ask 5, move 0, wait 1, ok, stop 0, wait 7");
        assert_eq!(seen.contains("seal 5"), is_sealed, "{seen}");
    }
}

#[test]
fn during_a_trial_only_its_keys_leave_and_the_others_do_not_run_out_of_time() {
    let mut owner = Owner::new(StatePath::Carry);
    assert_eq!(owner.run("canary 105, move 1 2, ok, wait 90"), "store 105, seal 105");
    assert_eq!(owner.run("canary 205 105, ok"), "store 205, seal 205");
    assert_eq!(owner.run("all"), "store 100-104 106-199, store 200-204 206-299");

    let mut owner = Owner::new(StatePath::Carry);
    assert_eq!(owner.run("canary, move 1, drain"), "store 100-199");
}
