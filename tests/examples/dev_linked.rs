//! `mandoline dev --linked`, with the cart service of the example `backhaul`.

use std::net::SocketAddr;
use std::path::Path;

use mandoline_tests::command::{command_of, mandoline, run, text};
use mandoline_tests::http::try_ask;
use mandoline_tests::paths::write_file;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::built;

/// Starts `dev` in a folder, which gets its store.
pub(crate) fn start(folder: &Path, args: &[&str]) -> Process {
    let mut command = mandoline(&[&["dev", "--port-base", "0"], args].concat());
    command.current_dir(folder);
    let mut dev = Process::spawn(command);
    dev.line("Press Ctrl-C to stop.");
    dev
}

/// Returns the process ids of all servers so far, in the order of their starts.
pub(crate) fn process_ids(dev: &Process) -> Vec<Pid> {
    let id = |line: &str| Pid::from_raw(line.split_once(" runs as process ")?.1.parse().ok()?);
    dev.stdout().lines().filter_map(id).collect()
}

pub(crate) fn stop(mut dev: Process) {
    dev.signal(Signal::INT);
    assert_eq!(dev.ended(), Some(0), "{}", dev.stdout());
    assert!(process_ids(&dev).into_iter().all(|id| test_kill_process(id).is_err()));
}

#[test]
fn carts_of_a_service_file_outlast_a_shuffle() {
    let dir = tempfile::tempdir().unwrap();
    let service = format!(
        "job: shop\nkey: path:1\nlinked: true\ncarry: true\ncommand: [{:?}]",
        built("backhaul")
    );
    let service = write_file(dir.path(), "service.yaml", &service);
    let mut dev = start(dir.path(), &["--service", &service, "--shuffle", "--tasks", "2"]);
    let proxy: SocketAddr = dev.line("proxy ").trim_start_matches("http://").parse().unwrap();
    let carts = || (0..10).map(|user| format!("/carts/{user}"));
    for cart in carts() {
        assert_eq!(try_ask(proxy, "POST", &cart, &cart).unwrap().status, 200);
    }

    // Once each server has been empty, every cart has moved.
    let seen = dev.stdout().len();
    for line in ["moved all keys off server-1", "moved all keys off server-2"] {
        until(line, || dev.stdout()[seen..].contains(line).then_some(()));
    }
    for cart in carts() {
        let response = try_ask(proxy, "GET", &cart, "").unwrap();
        assert!(response.body.contains(&cart), "{cart}: {response:?}");
    }
    stop(dev);
    assert!(!dir.path().join("mandoline-dev.sqlite").exists());
}

#[test]
fn a_crashed_task_starts_again_and_has_its_carts() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev =
        start(dir.path(), &["--linked", "--tasks", "1", "--", built("backhaul").to_str().unwrap()]);
    let server: SocketAddr = dev.line("servers ").trim_start_matches("http://").parse().unwrap();
    assert_eq!(dev.line("store "), "mandoline-dev.sqlite");
    assert_eq!(try_ask(server, "POST", "/carts/ann", "apples").unwrap().status, 200);
    let reload = run(&["reload", &server.to_string()]);
    assert!(text(&reload.stderr).contains("rolling restart"), "{reload:?}");

    kill_process(process_ids(&dev)[0], Signal::KILL).unwrap();
    dev.line("server-1 has ended (signal: 9");
    let cart = until("the next process to serve", || {
        try_ask(server, "GET", "/carts/ann", "").ok().filter(|response| response.status == 200)
    });
    assert_eq!(cart.body, "apples\n");
    stop(dev);
}

#[test]
fn a_map_does_not_start_without_the_variable_of_its_store() {
    let mut task = command_of(&built("backhaul"), &[]);
    task.envs([("MANDOLINE_ASSIGNERS", "127.0.0.1:1"), ("MANDOLINE_LISTEN", "127.0.0.1:1")]);
    let printed = text(&task.output().unwrap().stderr);
    assert!(printed.contains("MANDOLINE_STORE is not set") && printed.contains("`memory`"));
}

#[test]
fn a_linked_program_behind_a_gate_says_how_to_start_it() {
    let options = ["dev", "--port-base", "0", "--tasks", "1", "--key", "path:1", "--"];
    let output = run(&[&options[..], &[built("backhaul").to_str().unwrap()]].concat());
    let printed = text(&output.stdout);
    assert_eq!(output.status.code(), Some(2), "{printed}");
    assert!(printed.contains("behind a gate") && printed.contains("dev --linked"), "{printed}");
}
