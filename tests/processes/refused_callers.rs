//! Processes that the access file refuses. They say why, keep trying, and work once the file is
//! corrected.

use std::fs;

use mandoline_access::caller_token::TokenDigest;
use mandoline_tests::command::run_with;
use mandoline_tests::http::ask;
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::path_in;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;

#[test]
fn a_refused_process_says_why_and_takes_up_a_corrected_access_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let token = |name: &str| {
        fs::write(path(name), format!("token-of-{name}-0123456789")).unwrap();
        path(name)
    };
    let [nodes, ann, tasks, proxies] = ["nodes", "ann", "tasks", "proxies"].map(token);
    let access = |rights: [&str; 2]| {
        let caller = |name: &str, right: &str| {
            let digest = TokenDigest::of(&fs::read(path(name)).unwrap());
            format!("  {name}: {{tokens: [{digest}], may: ['{right}']}}\n")
        };
        let callers =
            [("nodes", "peer"), ("ann", "admin"), ("tasks", rights[0]), ("proxies", rights[1])];
        let callers: String = callers.iter().map(|(name, right)| caller(name, right)).collect();
        fs::write(path("access.yaml"), format!("callers:\n{callers}")).unwrap();
    };
    access(["serve other", "call other"]);
    let ports = free_ports(4);
    let [assigner, peer, proxy, admin] =
        [0, 1, 2, 3].map(|index: usize| local(ports[index]).to_string());
    let flags = ["--init", "--access-file", &path("access.yaml"), "--token-file", &nodes];
    let _node = spawn_node(&assigner, &peer, &path("data"), &flags);
    let apply = ["job", "apply", "-", "--assigners", &assigner, "--token-file", &ann];
    until("the job", || run_with(&apply, "name: kv\n").status.success().then_some(()));

    let args = ["demo", "task", "--name", "kv-0", "--listen", "127.0.0.1:0"];
    let with = ["--assigners", &assigner, "--token-file"];
    let task = Process::start(&[&args[..], &with, &[&tasks]].concat());
    let args = ["proxy", "--job", "kv", "--key", "path:1", "--listen", &proxy, "--admin", &admin];
    let follower = Process::start(&[&args[..], &with, &[&proxies]].concat());
    for (process, expected) in [
        (&task, "tasks may not do this: it needs the permission `serve kv` in the access file"),
        (
            &follower,
            "proxies may not do this: it needs the permission `call kv` in the access file",
        ),
    ] {
        process.until_logged(expected);
    }
    assert!(!task.stderr().contains("if no assigner runs there"), "{}", task.stderr());
    access(["serve kv", "proxy"]);
    until("the key to be served", || {
        ask(proxy.parse().unwrap(), "PUT", "/kv/a", "1").filter(|response| response.status == 204)
    });
    let log = follower.stderr();
    let refusals = log.lines().filter(|line| line.contains("A server refuses this process"));
    let is_about_watch = |line: &&str| line.contains("`call kv`");
    assert_eq!(refusals.filter(is_about_watch).count(), 1, "{log}");
}
