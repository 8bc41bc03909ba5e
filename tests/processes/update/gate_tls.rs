//! Released gates without TLS take the changelog's three steps to `mutual` during their update.

use std::path::Path;

use mandoline_tests::command::command_of;
use mandoline_tests::http::{ask, until_ready};
use mandoline_tests::paths::{program, released_program, tls_file};
use mandoline_tests::ports::{free_address, free_addresses};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;

use super::stop;
use super::writer::Writer;
use crate::guarded_cluster::{GuardedCluster, words};
use crate::hooked_agents::{AgentOptions, Server};
use crate::hooked_server::Hook;

async fn start_gate(
    cluster: &GuardedCluster,
    name: &str,
    program: &Path,
    tls: &str,
) -> (Process, Server) {
    let admin = free_address();
    let shared = cluster.options.join(" ");
    let options = AgentOptions {
        program,
        hook: Some(Hook::Handlers),
        flags: &format!("--job kv --carry --idle-after 24h --admin {admin} {shared} {tls}"),
        store_url: None,
        log_folder: cluster.folder.path(),
    };
    let started = options.start(name).await;
    until_ready(admin);
    started
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released program"]
async fn no_write_fails_while_gates_turn_tls_on() {
    let old = &*released_program();
    let new = program();
    let cluster = GuardedCluster::of(old, "{name: kv, consistency: exclusive}");
    let names = ["a", "b"];
    let mut gates = Vec::new();
    for name in names {
        gates.push(start_gate(&cluster, name, old, "").await);
    }
    let mut restart = async |index: usize, program, tls| {
        stop(&mut gates[index].0).await;
        gates[index] = start_gate(&cluster, names[index], program, tls).await;
        gates[index].1.address
    };

    let [listen, admin] = free_addresses();
    let config = cluster.folder.path().join("proxy.yaml");
    let configure = |job: &str| {
        let routes = "routes: [{job: kv, key: 'path:1'}]";
        let text =
            format!("{{listen: '{listen}', admin: '{admin}', {routes}, jobs: {{kv: {job}}}}}");
        std::fs::write(config.with_extension("new"), text).unwrap();
        std::fs::rename(config.with_extension("new"), &config).unwrap();
    };
    configure("{}");
    let start = words(&["proxy", "--config", config.to_str().unwrap()], &cluster.options);
    let proxy = Process::spawn(command_of(old, &start));
    until("the proxy", || ask(listen, "POST", "/kv/first", "").filter(|it| it.status == 200));
    let writer = Writer::start(move |round| {
        for path in (0..30).map(|key| format!("/kv/{key}")) {
            let response = ask(listen, "POST", &path, "x").unwrap();
            assert_eq!((response.status, response.body), (200, "x".repeat(round)), "{path}");
        }
    });

    // One gate takes the first step before its update, and the other one during it.
    restart(0, old, "--gate-tls optional --insecure").await;
    restart(1, new, "--gate-tls optional --insecure").await;

    let [ca, cert, key] = ["authority.pem", "node.pem", "node.key"].map(tls_file);
    configure(&format!("{{tls: {{ca: {ca}, cert: {cert}, key: {key}}}}}"));
    proxy.until_logged("Reloaded the configuration");

    for index in [1, 0] {
        let gate = restart(index, new, "--gate-tls mutual").await;
        assert_eq!(ask(gate, "POST", "/kv/0", "x").unwrap().status, 403);
    }
    writer.finish();
}
