//! Transcripts of one key in a table with a store. A state is a letter, and `-` is none.

use std::time::Duration;

use crate::model::generation::Generation;
use crate::model::key_hash::SliceKey;
use crate::model::slice::Slice;
use crate::model::time::Time;
use crate::owner::key_table::tests::full_scan::check_index;
use crate::owner::key_table::{
    Conditions, Export, KeyLimit, KeyOrigin, KeyRight, KeyTable, NamedKey, Placement, Pressure,
    StateDigest, StateHome, StepResult, StoreLane, StoreStep, UnflushedCopy,
};
use crate::owner::stamp::Stamp;

/// A table with a driver, and a database that answers at once.
struct Rig {
    table: KeyTable<()>,
    key: NamedKey,
    token: Generation,
    memory: u8,
    row: Row,
    backup: Row,
    is_store_away: bool,
    /// The first step of a chain that has begun, and has no answer yet.
    pending: Option<StoreStep>,
    seen: Vec<String>,
}

#[derive(Clone, Copy)]
struct Row {
    stamp: Stamp,
    version: Stamp,
    state: u8,
}

/// Runs steps, and returns what requests, the application and the database saw.
fn run(steps: &str) -> String {
    let mut rig = Rig::new();
    for step in steps.split(", ") {
        let (verb, rest) = step.split_once(' ').unwrap_or((step, "-"));
        rig.step(verb, rest.as_bytes());
        check_index(&rig.table);
        let report = rig.table.take_report();
        let reports = [("lost", !report.lost.is_empty()), ("went back", report.rewritten > 0)];
        rig.seen.extend(reports.iter().filter(|it| it.1).map(|it| it.0.to_owned()));
    }
    rig.seen.join(", ")
}

impl Rig {
    fn new() -> Self {
        let limit = KeyLimit::Evict { max_keys: 10, idle_after: Duration::ZERO };
        let row = Row { stamp: Stamp::ZERO, version: Stamp::ZERO, state: b'-' };
        Self {
            table: KeyTable::new(limit, StateHome::Store),
            key: NamedKey { hash: SliceKey(1), text: "key".into(), kind: None },
            token: token(5),
            memory: b'-',
            row,
            backup: row,
            is_store_away: false,
            pending: None,
            seen: Vec::new(),
        }
    }

    /// `words` is a state, and then the token of the owner that has saved it, if any.
    fn step(&mut self, verb: &str, words: &[u8]) {
        let Self { table, key, .. } = self;
        let now = Time::ZERO;
        let version = words.get(1).map(|it| Stamp { token: token((it - b'0').into()), count: 1 });
        match verb {
            "open" => {
                assert!(table.enter(now, key));
                table.load(key, self.token).unwrap();
            }
            "ready?" => self.seen.push(format!("{:?}", table.load(key, self.token))),
            "close" => drop(table.leave(now, key)),
            "write" => {
                table.note_change(key).unwrap();
                self.memory = words[0];
            }
            "read" => {
                let waits = if table.ticket(key).unwrap().is_some() { " waits" } else { "" };
                self.seen.push(format!("read {}{waits}", self.memory as char));
            }
            "arrive" => self.arrive(words[0], version),
            "move?" => self.seen.push(format!("{:?}", table.flush(key))),
            "cut-off?" => self.seen.push(match table.unflushed_copy(key) {
                UnflushedCopy::Since(Some(version)) if version > self.row.version => "newer".into(),
                UnflushedCopy::Since(Some(_)) => "not newer".into(),
                other => format!("{other:?}"),
            }),
            "needless?" => self.seen.push(table.is_statement_needless(key).to_string()),
            "sweep" => table.unload_idle(now),
            "retry" => table.retry_store_work(),
            "at" => {
                let seconds = str::from_utf8(words).unwrap().parse().unwrap();
                table.look_for_hidden_changes(now + Duration::from_secs(seconds));
                self.seen.push(format!("{seconds}s"));
                self.run_driver();
            }
            "risk?" => self.seen.push(format!("{} at risk", table.keys_at_risk())),
            "gate" => table.expect_hidden_changes(),
            "timer" => self.memory = words[0],
            "stay" => table.end_flush(key),
            "worker" => table.note_process_replaced(),
            "delete?" => {
                self.seen.push(table.begin_deletion(key, self.token).is_some().to_string());
            }
            "crash" => table.lose_all(),
            "token" => self.token = token((words[0] - b'0').into()),
            "row" => {
                let version = version.unwrap();
                self.row = Row { stamp: version, version, state: words[0] };
            }
            "backup" => self.backup = self.row,
            "failover" => self.row = self.backup,
            "noticed" => table.check_all_rows(),
            "away" | "back" => self.is_store_away = verb == "away",
            "run" => self.run_driver(),
            "begin" => self.pending = self.begin_chain().map(|it| it.1),
            "copy" => self.copy_for_move(),
            "cut" => {
                let stop = Conditions { last_release: Pressure::Cut, ..Conditions::default() };
                table.pause_socket(key);
                let step = table.next_socket_step(now, key, KeyRight::Releasing, stop);
                self.seen.push(format!("{step:?}"));
                table.end_pause(key);
            }
            "step" => _ = self.run_chain(),
            "lane?" => {
                let lane = self.begin_chain().map(|(lane, step)| {
                    self.pending = Some(step);
                    lane
                });
                self.seen.push(format!("{:?}", lane.expect("a chain is due")));
            }
            "." => self.seen.clear(),
            _ => panic!("unknown step {verb}"),
        }
    }

    fn arrive(&mut self, state: u8, version: Option<Stamp>) {
        let Self { table, key, token, .. } = self;
        table.stage(Time::ZERO, key, *token, KeyOrigin::LeavingTask).unwrap();
        self.memory = state;
        table.note_carried(key, *token, version, StateDigest([state; 32]));
        table.leave(Time::ZERO, key);
        let own_token = Some(*token);
        let here =
            Placement { generation: *token, moving_since: None, own_token, is_announced: true };
        table.settle(Time::ZERO, Slice::FULL, |_| Some(here));
    }

    fn copy_for_move(&mut self) {
        let (mut batch, _) = self.table.begin_batch(&[Slice::FULL], Conditions::default());
        batch.add(self.key.clone(), Export::State(()));
        batch.note_receipt(1, &[]).unwrap();
        self.table.end_batch(&batch, Conditions::default()).unwrap();
    }

    /// Runs all chains and calls, until none is due.
    fn run_driver(&mut self) {
        loop {
            let call = self.table.next_call(Time::ZERO, |_| KeyRight::Owned);
            if let Some(call) = call {
                self.seen.push(format!("evict {:?}", call.reason));
                self.table.end_call(Time::ZERO, &call, Some(&[]));
            }
            if !self.run_chain() {
                return;
            }
        }
    }

    fn begin_chain(&mut self) -> Option<(StoreLane, StoreStep)> {
        let begin = |lane| Some((lane, self.table.next_store_step(lane, |_| KeyRight::Owned)?.1));
        StoreLane::ALL.into_iter().find_map(begin)
    }

    /// Returns false if no chain is due.
    fn run_chain(&mut self) -> bool {
        let mut next = self.pending.take().or_else(|| self.begin_chain().map(|it| it.1));
        let is_due = next.is_some();
        while let Some(step) = next {
            let result = self.execute(step);
            next = self.table.end_store_step(Time::ZERO, &self.key, result);
        }
        is_due
    }

    fn execute(&mut self, step: StoreStep) -> StepResult {
        let (name, result) = match step {
            StoreStep::Export(_) => return StepResult::Exported(StateDigest([self.memory; 32])),
            StoreStep::Import => {
                self.memory = self.row.state;
                (format!("import {}", self.memory as char), StepResult::Imported)
            }
            _ if self.is_store_away => ("failed".to_owned(), StepResult::Failed),
            StoreStep::Check => ("check".to_owned(), StepResult::Checked(self.row.version)),
            StoreStep::Claim(stamp) | StoreStep::Save(stamp) if stamp < self.row.stamp => {
                ("refused".to_owned(), StepResult::Refused)
            }
            StoreStep::Claim(stamp) => {
                self.row.stamp = stamp;
                let digest = StateDigest([self.row.state; 32]);
                ("claim".to_owned(), StepResult::Claimed(self.row.version, digest))
            }
            StoreStep::Save(stamp) => {
                self.row = Row { stamp, version: stamp, state: self.memory };
                (format!("save {}", self.memory as char), StepResult::Saved)
            }
        };
        self.seen.push(name);
        result
    }
}

const fn token(number: u64) -> Generation {
    Generation { incarnation: 1, number }
}

/// Runs steps for a key that is loaded, has the saved state `a`, and has one request.
fn run_loaded(steps: &str) -> String {
    run(&format!("open, run, backup, write a, run, ., {steps}"))
}

#[test]
fn requests_share_one_load_and_then_read_without_the_store() {
    assert_eq!(
        run("row a1, open, open, ready?, run, ready?, read, open, run, read"),
        "Ok(false), claim, import a, Ok(true), read a, read a"
    );
}

#[test]
fn concurrent_writes_share_one_save_and_reads_wait_for_it() {
    assert_eq!(run_loaded("write b, write c, read, run, read"), "read c waits, save c, read c");
}

#[test]
fn unchanged_state_is_not_saved_unless_a_save_is_in_doubt() {
    assert_eq!(run_loaded("write b, write a, run, read"), "read a");
    assert_eq!(run_loaded("away, write b, run, write a, back, sweep, run"), "failed, save a");
}

#[test]
fn while_the_store_is_away_only_saved_keys_take_requests() {
    assert_eq!(
        run("away, open, run, ready?, back, sweep, run"),
        "failed, Ok(false), claim, import -"
    );
    assert_eq!(run_loaded("away, noticed, run, ready?, read"), "failed, Ok(true), read a");
    assert_eq!(
        run_loaded("away, write b, run, ready?, back, sweep, run, ready?"),
        "failed, Ok(false), save b, Ok(true)"
    );
}

#[test]
fn a_task_that_is_cut_off_sends_a_copy_with_its_last_confirmed_version() {
    assert_eq!(run("away, open, run, close, cut-off?"), "failed, Missing");
    assert_eq!(run_loaded("away, write b, run, cut-off?"), "failed, not newer");
    assert_eq!(run("arrive a, cut-off?"), "Since(None)");
    // The claim has found the row older, and the task is cut off before it can save again.
    let set_back = "failover, noticed, step, step, ., cut-off?";
    assert_eq!(run_loaded(set_back), "newer");
}

#[test]
fn a_statement_is_needless_once_its_load_has_no_request_or_its_key_has_a_copy() {
    assert_eq!(run("open, begin, needless?, close, needless?"), "false, true");
    assert_eq!(run_loaded("write b, close, begin, needless?, copy, needless?"), "false, true");
}

#[test]
fn a_failed_change_is_a_retry_only_while_a_request_or_a_move_waits_for_it() {
    assert_eq!(run_loaded("write b, lane?"), "FirstAttempts");
    for (steps, lane) in [
        ("sweep", "Retries"),
        ("close, move?, sweep", "Retries"),
        ("close, retry", "Background"),
        ("close, retry, run, open, retry", "Retries"),
    ] {
        let seen = run_loaded(&format!("away, write b, run, {steps}, ., lane?, back, run"));
        assert!(seen.starts_with(&format!("{lane}, save b")), "{steps}: {seen}");
    }
}

#[test]
fn a_key_leaves_only_after_the_store_has_confirmed_it() {
    assert_eq!(run_loaded("close, sweep, run"), "check, evict Idle");
    assert_eq!(run_loaded("write b, close, sweep, run"), "save b, evict Idle");
    assert_eq!(run_loaded("close, away, sweep, run, open, ready?"), "failed, Ok(true)");
    assert_eq!(run_loaded("close, away, move?, run, move?"), "Pending, failed, Failing");
    assert!(run_loaded("close, move?, run, move?").starts_with("Pending, check, Saved"));
}

#[test]
fn a_gate_saves_what_a_timer_has_changed_before_the_key_leaves() {
    assert_eq!(run_loaded("gate, close, timer b, sweep, run"), "save b, evict Idle");
    assert_eq!(
        run_loaded("gate, close, move?, run, stay, timer b, sweep, run"),
        "Pending, check, save b, evict Idle"
    );
}

#[test]
fn a_gate_looks_for_changes_by_timers_ever_less_often() {
    let steps = "gate, write b, run, ., close, at 0, timer c, at 1, timer d, at 2, at 3, timer e, at 6, at 7";
    assert_eq!(run_loaded(steps), "0s, 1s, save c, 2s, 3s, save d, 6s, 7s, save e");
    let used_again = "gate, write b, at 0, at 1, at 3, write c, at 4, ., timer d, at 5";
    assert_eq!(run_loaded(used_again), "5s, save d");
    assert_eq!(run_loaded("write b, at 0, ., timer c, at 1"), "1s", "a library sees each change");
}

#[test]
fn a_flush_takes_the_place_of_a_quiet_round() {
    let steps = "gate, write b, close, at 0, move?, run, ., timer c, at 1, stay, at 2, at 3";
    assert_eq!(run_loaded(steps), "1s, 2s, 3s, save c");
}

#[test]
fn an_export_that_ends_after_a_move_has_copied_the_key_is_not_saved() {
    // The copy lets the key's sockets close, and then the server drops the room.
    assert_eq!(run_loaded("gate, move?, ., begin, copy, timer -, run"), "");
    assert_eq!(run_loaded("gate, move?, ., begin, timer -, run"), "save -");
}

#[test]
fn a_socket_that_is_cut_without_a_copy_voids_its_key() {
    assert_eq!(run_loaded("gate, cut, timer -, close, sweep, run"), "Close, evict Lost");
}

#[test]
fn a_new_worker_gets_the_keys_again_that_are_saved_and_unused() {
    assert_eq!(run_loaded("close, worker, run"), "evict Lost");
    assert_eq!(run_loaded("worker, run, ready?"), "Ok(true)");
    assert_eq!(run("arrive a, worker, run"), "claim, save a");
}

#[test]
fn a_deletion_voids_the_copy_once_that_is_saved() {
    assert_eq!(run_loaded("delete?, ready?"), "true, Err(CopyVoid)");
    assert_eq!(run("arrive a, delete?, run, delete?"), "false, claim, save a, true");
    assert_eq!(run_loaded("close, copy, delete?"), "false");
}

#[test]
fn a_newer_owner_in_the_store_voids_the_copy() {
    assert_eq!(
        run_loaded("row z6, write b, run, ready?, close, run"),
        "refused, refused, Err(CopyVoid), evict Lost"
    );
    assert_eq!(
        run_loaded("row z6, token 7, ready?, run, ready?"),
        "Ok(false), claim, Err(CopyVoid)"
    );
}

#[test]
fn a_new_token_is_claimed_and_keeps_the_copy() {
    assert_eq!(run_loaded("token 7, ready?, run, read"), "Ok(false), claim, read a");
}

#[test]
fn the_newer_of_carried_state_and_the_row_wins() {
    for (before, expected) in [
        ("row a3, arrive a3", "claim, read a"),
        ("row b4, arrive a3", "claim, import b, read b"),
        ("row b2, arrive a3", "claim, save a, went back, read a"),
    ] {
        assert_eq!(run(&format!("{before}, run, open, run, read")), expected, "{before}");
    }
}

#[test]
fn state_from_a_task_without_a_store_wins_and_is_at_risk_until_it_is_saved() {
    assert_eq!(
        run("row b4, arrive a, risk?, run, risk?, crash"),
        "1 at risk, claim, save a, 0 at risk"
    );
    assert_eq!(run("arrive a, crash"), "lost");
    assert_eq!(
        run("arrive a, open, step, ready?, run, ready?"),
        "claim, Ok(false), save a, Ok(true)"
    );
}

#[test]
fn an_owner_saves_again_what_the_database_has_lost() {
    assert_eq!(run_loaded("failover, noticed, run"), "check, claim, save a, went back");
    assert_eq!(
        run_loaded("failover, close, sweep, run"),
        "check, claim, save a, evict Idle, went back"
    );
    assert_eq!(run_loaded("noticed, run"), "check");
}
