//! A server is a tree of processes. `tests/servers` has the same for real servers.

use std::path::Path;

use mandoline_tests::ports::{free_address, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};

use crate::gate::{child_of, first_child};

/// A wrapper with a child, and with an orphan. Each prints its id.
const TREE: &str = "(sleep 600 & echo orphan $!); sleep 600 & echo child $!; echo wrapper $$; wait";

/// Starts a gate for a shell script. It waits for assigners, which do not exist.
fn start(options: &[&str], script: &str) -> Process {
    start_command(options, &["sh", "-c", script])
}

fn start_command(options: &[&str], command: &[&str]) -> Process {
    let assigners = free_address().to_string();
    let agent = ["agent", "--job", "rooms", "--assigners", &assigners];
    let gate = ["--gate", "127.0.0.1:0", "--key", "path:0"];
    Process::start(&[&agent[..], &gate, options, &["--"], command].concat())
}

fn runs(pid: &str) -> bool {
    Path::new("/proc").join(pid).exists()
}

#[test]
fn no_process_is_left_after_a_stop_or_after_a_kill_of_the_gate() {
    for (signal, code) in [(Signal::TERM, Some(0)), (Signal::KILL, None)] {
        let mut agent = start(&["--stop-within", "10m"], TREE);
        let processes = ["orphan", "child", "wrapper"].map(|name| agent.line(name));
        agent.signal(signal);
        // This comes first, since `ended` waits without a limit for all that hold the output.
        until("the end of the tree", || (!processes.iter().any(|pid| runs(pid))).then_some(()));
        assert_eq!(agent.ended(), code);
    }
}

#[test]
fn a_server_without_a_gate_outlives_its_agent_and_sees_its_parent_end() {
    let ports = free_ports(2);
    let (server, assigners) = (local(ports[0]), local(ports[1]));
    let line = format!("agent --job rooms --for {server} --assigners {assigners}");
    let script = "echo started; while grep -qw PPid:.$PPID /proc/$$/status; do sleep 0.1; done; echo outlived";
    let words: Vec<_> = line.split(' ').chain(["--", "sh", "-c", script]).collect();
    let mut agent = Process::start(&words);
    agent.line("started");
    agent.signal(Signal::KILL);
    until("the server to notice", || agent.stdout().contains("outlived").then_some(()));
}

#[test]
fn the_death_of_the_reaper_is_a_crash_of_the_server() {
    let mut agent = start(&[], TREE);
    agent.line("wrapper");
    let reaper = Pid::from_raw(first_child(agent.id().cast_signed())).unwrap();
    kill_process(reaper, Signal::KILL).unwrap();
    // This waits until no process holds the agent's output.
    assert_eq!(agent.ended(), Some(128 + 9));
}

#[test]
fn a_stop_reaches_the_child_of_a_wrapper_that_keeps_the_signal_to_itself() {
    let child = "trap \"echo stored; exit\" TERM; echo child $$; while sleep 0.1; do :; done";
    let mut agent = start(&["--stop-within", "6s"], &format!("trap : TERM; sh -c '{child}'; :"));
    agent.line("child");
    agent.signal(Signal::TERM);
    assert_eq!(agent.ended(), Some(0), "{}", agent.stderr());
    assert!(agent.stdout().contains("stored"));
}

#[test]
fn a_server_gets_no_second_sigterm_after_its_wrapper_has_passed_one_on() {
    let child = "trap \"trap - TERM; sleep 1; echo stored; exit\" TERM; echo child; while sleep 0.1; do :; done";
    let mut agent =
        start(&["--stop-within", "10m"], &format!("trap 'kill $!' TERM; sh -c '{child}' & wait"));
    agent.line("child");
    agent.signal(Signal::TERM);
    agent.ended();
    assert!(agent.stdout().contains("stored"));
}

#[test]
fn no_survivor_of_a_crash_stores_keys_that_have_moved() {
    let child = "trap \"echo stored\" TERM; echo child; while sleep 0.1; do :; done";
    let mut agent = start(&[], &format!("sh -c '{child}'; :"));
    agent.line("child");
    kill_process(Pid::from_raw(child_of(&agent)).unwrap(), Signal::KILL).unwrap();
    assert_eq!(agent.ended(), Some(128 + 9));
    assert!(!agent.stdout().contains("stored"));
}

#[test]
fn a_server_that_ignores_sigterm_is_named_and_killed() {
    let mut agent = start(&["--stop-within", "200ms"], &format!("trap '' TERM; {TREE}"));
    let child = agent.line("child");
    agent.signal(Signal::TERM);
    assert_eq!(agent.ended(), Some(128 + 9));
    agent.event("Server did not stop within --stop-within", &[("processes", &child)]);
    assert!(!runs(&child));
}

#[test]
fn a_model_server_may_finish_its_answers_after_sigterm() {
    let script =
        "trap 'sleep 2; echo answered; exit' TERM; echo started; while sleep 0.1; do :; done";
    let mut agent = start(&["--stop-within", "200ms", "--finish-answers", "10m"], script);
    agent.line("started");
    agent.signal(Signal::TERM);
    assert_eq!(agent.ended(), Some(0), "{}", agent.stderr());
    assert!(agent.stdout().contains("answered"));
}

#[test]
fn a_command_that_cannot_work_is_explained_and_leaves_nothing() {
    for (command, expected) in [
        (&["no-such-server"][..], "cannot start no-such-server"),
        (&["npm start"], "without quotes"),
        (&["sh", "-c", "sleep 600 &"], "sh went into the background"),
    ] {
        let mut agent = start_command(&[], command);
        assert_eq!(agent.ended(), Some(2), "{command:?}");
        assert!(agent.stderr().contains(expected), "{}", agent.stderr());
    }
}

#[test]
fn a_server_gets_its_port_by_a_placeholder() {
    let mut agent =
        start_command(&[], &["sh", "-c", "echo ports $PORT $1; exec sleep 600", "sh", "{port}"]);
    let line = agent.line("ports");
    let (variable, word) = line.split_once(' ').unwrap();
    assert_eq!(variable.parse::<u16>().unwrap().to_string(), word);
}
