//! `mandoline dev`: a whole cluster in one process.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;

use mandoline_tests::command::{assert_success, generation_of, json, mandoline, run, text};
use mandoline_tests::http::ask;
use mandoline_tests::paths::{path_in, program};
use mandoline_tests::ports::free_ports_in_a_row;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::{Pid, Signal, test_kill_process};
use serde_json::Value;

#[test]
fn dev_prints_what_works_and_stops_on_ctrl_c() {
    let mut dev = Process::start(&["dev", "--port-base", "0", "--tasks", "2"]);
    dev.line("Press Ctrl-C to stop.");
    let proxy: SocketAddr = dev.line("proxy ").parse().unwrap();
    let put = ask(proxy, "PUT", "/kv/greeting", "hello").expect("the proxy answers");
    assert_eq!(put.status, 204, "{put:?}");
    let get = ask(proxy, "GET", "/kv/greeting", "").expect("the proxy answers");
    assert_eq!((get.status, get.body.contains("hello")), (200, true), "{get:?}");

    let node = dev.line("assigners ").split_whitespace().next().unwrap().parse().unwrap();
    // An election may begin at any time on a busy machine.
    let ready = until("the node to know a leader", || {
        let ready = ask(node, "GET", "/readyz?verbose", "").expect("the node answers");
        (ready.status == 200).then_some(ready)
    });
    assert!(ready.body.contains("[ok] leader"), "{ready:?}");
    let metrics = ask(node, "GET", "/metrics", "").expect("the node answers");
    assert!(metrics.body.contains("mandoline_assigner_job_tasks{job=\"kv\"} 2"), "{metrics:?}");

    dev.signal(Signal::INT);
    assert_eq!(dev.ended(), Some(0), "{}", dev.stderr());
    assert!(dev.stdout().contains("stopped in"), "{}", dev.stdout());
}

#[test]
fn dev_is_ready_only_when_its_late_tasks_have_their_keys() {
    // So many tasks seldom all register before the first assignment.
    let mut dev = Process::start(&["dev", "--port-base", "0", "--assigners", "1", "--tasks", "30"]);
    let node = dev.line("assigners ").split_whitespace().next().unwrap().to_owned();
    let shown = json(&["assignment", "show", "kv", "-o", "json", "--assigners", &node]);
    let slices = shown["slices"].as_array().unwrap();
    let owners = slices.iter().filter_map(|slice| slice["replicas"][0]["task"].as_str());
    assert_eq!(owners.collect::<BTreeSet<_>>().len(), 30);
}

#[test]
fn a_server_that_cannot_start_ends_dev_with_its_own_words() {
    let server = ["sh", "-c", "printf 'no module %s' \"$0\" >&2; exit 3", "it's 5% $A"];
    let options = ["dev", "--port-base", "0", "--tasks", "1", "--key", "path:0", "--"];
    let output = run(&[&options[..], &server].concat());
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{printed}");
    assert!(printed.contains("server-1 | no module it's 5% $A"), "{printed}");
    assert!(printed.contains("server-1 exited while starting (exit status: 3)"), "{printed}");
}

#[test]
fn a_server_that_is_killed_before_all_are_ready_starts_again() {
    let dir = tempfile::tempdir().unwrap();
    let dies_once = "mkdir \"$0\" && kill -KILL $$; exit 3";
    let options = ["dev", "--port-base", "0", "--tasks", "1", "--key", "path:0", "--"];
    let server = ["sh", "-c", dies_once, &path_in(dir.path(), "started")];
    let output = run(&[&options[..], &server].concat());
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(printed.contains("has ended (exit status: 137), and starts again"), "{printed}");
    assert!(printed.contains("server-1 exited while starting (exit status: 3)"), "{printed}");
}

#[test]
fn the_exit_code_of_a_jvm_after_sigterm_is_a_clean_stop() {
    let like_a_jvm = "trap 'exit 143' TERM; echo started; while :; do sleep 0.1; done";
    let options = ["dev", "--port-base", "0", "--tasks", "1", "--key", "path:0", "--"];
    let mut dev = Process::start(&[&options[..], &["sh", "-c", like_a_jvm]].concat());
    dev.line("server-1 | started");
    dev.signal(Signal::INT);
    assert_eq!(dev.ended(), Some(0), "{}", dev.stdout());
}

#[test]
fn no_process_of_a_linked_programs_build_outlives_dev() {
    // Like cargo, the shell dies of SIGTERM and leaves its child behind.
    let build = "sleep 600 & echo compiler $!; wait";
    for (signal, code) in [(Signal::INT, Some(0)), (Signal::KILL, None)] {
        let options = ["dev", "--port-base", "0", "--tasks", "1", "--linked"];
        let dir = tempfile::tempdir().unwrap();
        let mut dev = mandoline(&options);
        dev.args(["--", "sh", "-c", build]).env("TMPDIR", dir.path());
        let mut dev = Process::spawn(dev);
        let compiler = Pid::from_raw(dev.line("server-1 | compiler").parse().unwrap()).unwrap();
        dev.signal(signal);
        assert_eq!(dev.ended(), code, "{}", dev.stdout());
        until("the compiler to end", || test_kill_process(compiler).err());
    }
}

#[test]
fn a_program_that_builds_its_own_slicelet_runs_behind_a_gate_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let silent_assigner = TcpListener::bind("127.0.0.1:0").unwrap();
    let assigner = silent_assigner.local_addr().unwrap().to_string();
    let mut dev = mandoline(&["dev", "--port-base", "0", "--tasks", "1", "--key", "path:1", "--"]);
    dev.arg(program()).args(["demo", "task", "--name", "a", "--listen", "127.0.0.1:{port}"]);
    dev.args(["--assigners", &assigner, "--cache", &path_in(dir.path(), "cache")]);
    dev.env("TMPDIR", dir.path());
    let mut dev = Process::spawn(dev);
    dev.line("Press Ctrl-C to stop.");
    until("the warning", || dev.stdout().contains("mandoline dev --linked").then_some(()));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn dev_starts_on_a_busy_disk() {
    let dir = tempfile::tempdir().unwrap();
    let source = "#include <unistd.h>\nint fdatasync(int file) { return usleep(200000); }\n";
    std::fs::write(dir.path().join("slow.c"), source).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o", "slow.so", "slow.c"]).current_dir(&dir);
    assert!(compiler.status().unwrap().success());

    let mut dev = mandoline(&["dev", "--port-base", "0", "--tasks", "1", "--for", "1s"]);
    let output = dev.env("LD_PRELOAD", dir.path().join("slow.so")).output().unwrap();
    assert_success(&output);
}

#[test]
fn dev_asks_what_a_file_says() {
    let dir = tempfile::tempdir().unwrap();
    let spec = dir.path().join("shop.yaml");
    std::fs::write(&spec, "name: shop\nband: 10%\nbalance_every: 2s\n").unwrap();
    let spec = spec.to_str().unwrap();
    let args = ["--port-base", "0", "--tasks", "2", "--spec", spec, "--report-every", "300ms"];
    let mut dev = Process::start(&[&["dev"], &args[..]].concat());
    dev.line("Press Ctrl-C to stop.");
    let node = dev.line("assigners ").split_whitespace().next().unwrap().to_owned();
    let job = json(&["job", "get", "shop", "-o", "json", "--assigners", &node]);
    assert_eq!(job["spec"]["band"], "10%");
    // A flag overrides the file, and the file overrides the defaults of dev.
    assert_eq!(job["spec"]["report_every"], "300ms");
    assert_eq!(job["spec"]["balance_every"], "2s");
    assert_eq!(job["unserved"], 0);
    dev.signal(Signal::INT);
    assert_eq!(dev.ended(), Some(0), "{}", dev.stderr());
}

#[test]
fn a_run_ends_with_its_sums_on_a_line() {
    let load = ["--load", "zipf:0.99", "--rate", "100", "--add-task-at", "1s", "--for", "3s"];
    let sums = sums(&[&["--port-base", "0"], &load[..]].concat());
    assert!(sums["requests"].as_u64().unwrap() > 0, "{sums}");
    assert_eq!(sums["failed"], 0, "{sums}");
    for field in
        ["first_try_share", "imbalance_p50", "imbalance_p99", "moves", "key_churn", "load_churn"]
    {
        assert!(sums.get(field).is_some(), "{field}: {sums}");
    }
}

#[test]
fn a_restart_finds_everything_again() {
    let dir = tempfile::tempdir().unwrap();
    let base = free_ports_in_a_row(22).unwrap().to_string();
    let data = ["--data-dir", dir.path().to_str().unwrap(), "--port-base", &base];
    let run = || sums(&[&data[..], &["--for", "1s", "--listen", "127.0.0.1:0"]].concat());
    let before = run();
    let after = run();
    let old = generation_of(&before);
    let new = generation_of(&after);
    assert!(new.0 == old.0 && new.1 > old.1, "nothing was founded anew: {before} {after}");
}

#[test]
fn a_restart_with_other_assigners_is_refused_and_harms_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let base = free_ports_in_a_row(22).unwrap().to_string();
    let data = dir.path().to_str().unwrap();
    let rest = ["--data-dir", data, "--port-base", &base, "--for", "1s", "--listen", "127.0.0.1:0"];
    let with = |assigners| [&rest[..], &["--assigners", assigners]].concat();
    sums(&with("3"));
    for other in ["1", "2", "5"] {
        let output = run(&[&["dev"], &with(other)[..]].concat());
        let err = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{err}");
        let what = format!("{data} holds a cluster of 3 assigners, but --assigners is {other}");
        assert!(err.contains(&what) && err.contains("--assigners 3"), "{err}");
    }
    sums(&with("3"));
}

fn sums(args: &[&str]) -> Value {
    let output = run(&[&["dev", "--json"], args].concat());
    assert_success(&output);
    let out = text(&output.stdout);
    let line = out.lines().last().expect("there is a last line");
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {out}"))
}
