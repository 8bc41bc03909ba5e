//! The example `stored_counter`: under `mandoline dev`, and in a cluster by hand.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mandoline_tests::command::{assert_fails, mandoline, text};
use mandoline_tests::http::try_ask;
use mandoline_tests::paths::path_in;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::{Signal, kill_process};

use crate::dev_linked::{self, process_ids, stop};
use crate::{Scene, built};

/// Starts `dev`, and returns the address of its proxy too.
fn start(folder: &Path, more: &[&str]) -> (Process, SocketAddr) {
    let program = built("stored_counter");
    let rest = ["--linked", "--key", "path:0", "--", program.to_str().unwrap()];
    let mut dev = dev_linked::start(folder, &[more, &rest].concat());
    let proxy = dev.line("proxy ").trim_start_matches("http://").parse().unwrap();
    (dev, proxy)
}

fn ask(proxy: SocketAddr, method: &str, key: &str) -> Option<u64> {
    let response = try_ask(proxy, method, &format!("/{key}"), "").ok()?;
    (response.status == 200).then(|| response.body.trim().parse().unwrap())
}

fn until_read(proxy: SocketAddr, key: &str) -> u64 {
    until("a server to answer", || ask(proxy, "GET", key))
}

#[test]
fn a_count_outlasts_a_crash_of_all_servers_and_a_restart_of_dev() {
    let dir = tempfile::tempdir().unwrap();
    let file = path_in(dir.path(), "mandoline-dev.sqlite");
    let (dev, proxy) = start(dir.path(), &[]);
    assert_eq!([(); 3].map(|()| ask(proxy, "POST", "ann")), [1, 2, 3].map(Some));

    process_ids(&dev).into_iter().for_each(|id| kill_process(id, Signal::KILL).unwrap());
    until("all servers to start again", || (process_ids(&dev).len() == 6).then_some(()));
    assert_eq!(until_read(proxy, "ann"), 3);
    assert_eq!(until("a count", || ask(proxy, "POST", "ann")), 4);

    let second = ["dev", "--port-base=0", "--linked", &format!("--store={file}"), "--", "true"];
    assert_fails(&second, 2, "another `mandoline dev` is using it");
    stop(dev);

    let (dev, proxy) = start(dir.path(), &[]);
    assert_eq!(ask(proxy, "POST", "ann"), Some(5));
    stop(dev);
}

#[test]
fn no_count_is_given_twice_while_keys_move_and_servers_crash() {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    let dir = tempfile::tempdir().unwrap();
    let (dev, proxy) = start(dir.path(), &["--store=counts", "--shuffle"]);
    let is_over = AtomicBool::new(false);
    let answers = AtomicU64::new(0);
    let write = |key| {
        let counts = std::iter::repeat_with(|| ask(proxy, "POST", key));
        let counts = counts.take_while(|_| !is_over.load(Ordering::Relaxed)).flatten();
        counts.inspect(|_| _ = answers.fetch_add(1, Ordering::Relaxed)).collect::<Vec<_>>()
    };

    let acknowledged = std::thread::scope(|scope| {
        let writers = KEYS.map(|key| [(); 2].map(|()| scope.spawn(move || write(key))));
        let crashes = scope.spawn(|| {
            for victim in 0..4 {
                let goal = answers.load(Ordering::Relaxed) + 300;
                until("more counts", || (answers.load(Ordering::Relaxed) > goal).then_some(()));
                let id = until("a server", || process_ids(&dev).get(victim).copied());
                kill_process(id, Signal::KILL).unwrap();
                until("its restart", || (process_ids(&dev).len() > victim + 3).then_some(()));
            }
        });
        let crashed = crashes.join();
        is_over.store(true, Ordering::Relaxed);
        crashed.unwrap();
        writers.map(|pair| pair.map(|writer| writer.join().unwrap()).concat())
    });

    // After the loss of a write, the next one would get the same count.
    for (key, counts) in KEYS.into_iter().zip(acknowledged) {
        let distinct: BTreeSet<u64> = counts.iter().copied().collect();
        assert_eq!(distinct.len(), counts.len(), "{key}");
        assert!(until_read(proxy, key) >= *distinct.last().unwrap(), "{key}");
    }
    stop(dev);
}

#[test]
fn a_second_cluster_gets_the_rows_only_by_a_take_over() {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", path_in(dir.path(), "counts"));
    let bind = |scene: &Scene, url: &str, more: &[&str]| {
        let words = [&["store", "bind", "counters", "--assigners", &scene.assigner], more].concat();
        let Output { status, stdout, stderr } =
            mandoline(&words).env("MANDOLINE_STORE", url).output().unwrap();
        format!("{}: {}{}", status.code().unwrap(), text(&stdout), text(&stderr))
    };
    let [old, new] = [(); 2].map(|()| Scene::start("{name: counters, consistency: exclusive}"));

    for (scene, url, more, code, expected) in [
        (&old, "", &[][..], 2, "MANDOLINE_STORE is not set"),
        (&old, &url, &[], 0, "job counters is bound"),
        (&old, &url, &["--json"], 0, "unchanged"),
        (&new, &url, &[], 2, "mandoline store bind counters --take-over"),
        (&new, &url, &["--take-over"], 0, "has taken over"),
    ] {
        let printed = bind(scene, url, more);
        assert!(
            printed.starts_with(&format!("{code}: ")) && printed.contains(expected),
            "{printed}"
        );
    }
}

#[test]
fn a_gated_server_with_a_store_needs_a_hook() {
    assert_fails(&["dev", "--store", "--key", "path:0", "--", "true"], 2, "--store needs a hook");
}
