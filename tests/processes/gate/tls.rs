//! A gate speaks TLS, and admits only callers with a right to its job.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use mandoline_tests::command::run_with;
use mandoline_tests::http::ask;
use mandoline_tests::paths::tls_file;
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use crate::gate::carry::add;
use crate::gate::keyed_server::KeyedServer;
use crate::gate::server::{HOOK, HookMode, Server};
use crate::gate::{CARRY, CLOSE, REGISTERED};
use crate::guarded_cluster::{
    GuardedCluster, ask_with_header, assert_refuses_strangers, until_served, words,
};

impl GuardedCluster {
    /// Starts a gate. Returns it with its address, and with that of its server.
    fn gate(&self, mode: &str) -> (Process, SocketAddr, SocketAddr) {
        self.gate_with(mode, Ipv4Addr::LOCALHOST, &["--state=rebuild"])
    }

    fn gate_with(
        &self,
        mode: &str,
        ip: Ipv4Addr,
        more: &[&str],
    ) -> (Process, SocketAddr, SocketAddr) {
        let [mut gate, server] = free_addresses();
        gate.set_ip(ip.into());
        let own = [
            format!("--gate={gate}"),
            format!("--for={server}"),
            format!("--gate-tls={mode}"),
            format!("--tls-crl={}", tls_file("callers.crl")),
        ];
        let options = [&self.options[..], &own].concat();
        let agent = words(&["agent", "--job=rooms", "--key=path:0", "--every=100ms"], &options);
        let mut agent = Process::start(&[&agent[..], more, &["--", "sleep", "600"]].concat());
        agent.event("Health check failed", &[]);
        (agent, gate, server)
    }
}

#[test]
fn a_caller_without_a_right_never_reaches_the_server() {
    let cluster = GuardedCluster::start();
    let (_agent, gate, server) = cluster.gate("mutual");
    let server = Server::start(server, HookMode::Works);
    until_served(gate, Some("ann"));
    assert_refuses_strangers(gate);
    assert!(!server.events().contains(&"request secret".to_owned()));

    let [front, admin] = free_addresses();
    let [ca, cert, key] = ["authority.pem", "caller-ann.pem", "caller.key"].map(tls_file);
    let config = cluster.folder.path().join("proxy.yaml");
    let yaml = format!(
        "{{listen: '{front}', admin: '{admin}', routes: [{{job: rooms, key: 'path:0'}}], jobs: {{rooms: {{tls: {{ca: {ca}, cert: {cert}, key: {key}}}}}}}}}"
    );
    std::fs::write(&config, yaml).unwrap();
    let _proxy =
        Process::start(&words(&["proxy", "--config", config.to_str().unwrap()], &cluster.options));
    until("the proxy", || ask(front, "GET", "/ann", "").filter(|it| it.status == 200));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn other_services_and_proxies_learn_that_a_gate_demands_certificates() {
    let cluster = GuardedCluster::start();
    let options = ["--state=rebuild", "--gate-tls-name=localhost"];
    let (_agent, _, server) = cluster.gate_with("mutual", Ipv4Addr::new(127, 0, 0, 2), &options);
    let _server = Server::start(server, HookMode::Works);

    let [front, admin] = free_addresses();
    let addresses = [format!("--listen={front}"), format!("--admin={admin}")];
    let options = [&cluster.options[..], &addresses].concat();
    let _proxy = Process::start(&words(&["proxy", "--job=rooms", "--key=path:0"], &options));
    until("the proxy", || ask(front, "POST", "/ann/add", "x").filter(|it| it.status == 200));

    let other_job = [("MANDOLINE_JOB".to_owned(), "carts".to_owned())];
    let apply = words(&["job", "apply", "-"], &cluster.options);
    assert!(run_with(&apply, "{name: carts, consistency: exclusive}").status.success());
    let mut caller = KeyedServer::spawn("caller", &[&cluster.variables()[..], &other_job].concat());
    caller.agent.event(REGISTERED, &[]);
    assert_eq!(caller.server.call("/client", "ann"), "xy");
}

#[test]
fn only_a_proxy_or_another_gate_may_name_a_user() {
    let cluster = GuardedCluster::start();
    let [(_far, far, _far_server), (_near, near, near_server)] = ["far", "near"].map(|name| {
        let options = ["--state=rebuild", "--backhaul", "--name", name];
        let (mut agent, gate, server) = cluster.gate_with("mutual", Ipv4Addr::LOCALHOST, &options);
        let server = Server::start(server, HookMode::Works);
        agent.event(REGISTERED, &[]);
        (agent, gate, server)
    });
    let drain = words(&["task", "drain", "near", "--wait"], &cluster.options);
    assert!(run_with(&drain, "").status.success());

    for gate in [far, near] {
        until_served(gate, Some("ann"));
        assert_refuses_strangers(gate);
        for (caller, header, status, shown) in [
            ("ann", "mandoline_subject: bob", 403, "permission `proxy`"),
            ("ann", "mandoline-hops: 0", 403, "mandoline-hops"),
            ("ann", "via: 1.1 mandoline-forged", 200, "mandoline-gate-key: ann"),
            ("node", "mandoline-subject: bob", 200, "mandoline-subject: bob"),
        ] {
            let response =
                ask_with_header(gate, Some(caller), "ann", &format!("{CLOSE}\r\n{header}"));
            let has_status = response.starts_with(&format!("HTTP/1.1 {status}"));
            assert!(has_status && response.contains(shown), "{caller} {header}: {response}");
        }
    }
    assert_eq!(near_server.events(), [""; 0]);
}

#[test]
fn a_gate_takes_plain_callers_only_while_tls_is_optional() {
    let cluster = GuardedCluster::start();
    for (mode, status) in [("optional", 200), ("required", 403)] {
        let (mut agent, gate, server) = cluster.gate(mode);
        let _server = Server::start(server, HookMode::Works);
        until_served(gate, None);
        assert_eq!(ask(gate, "GET", "/ann", "").unwrap().status, status);
        agent.signal(Signal::TERM);
        assert_eq!(agent.ended(), Some(0));
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn a_gate_that_checks_its_callers_refuses_a_server_on_all_addresses() {
    let cluster = GuardedCluster::start();
    let (mut agent, _, server) = cluster.gate("mutual");
    let _listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, server.port())).unwrap();
    assert_eq!(agent.ended(), Some(2));
    assert!(agent.stderr().contains("listens on all addresses"), "{}", agent.stderr());
}

#[test]
fn memory_moves_between_gates_that_demand_certificates() {
    check_carry(Ipv4Addr::LOCALHOST, &[]);
}

#[test]
fn memory_moves_between_keyed_tasks_that_demand_certificates() {
    let cluster = GuardedCluster::with_job("{name: rooms, consistency: exclusive}");
    let mut old = KeyedServer::spawn("old", &cluster.variables());
    assert_eq!(add(old.address, "ann", "secret"), "secret");
    let mut new = KeyedServer::spawn("new", &cluster.variables());
    new.agent.event(REGISTERED, &[]);
    old.agent.signal(Signal::TERM);
    assert_eq!(old.agent.ended(), Some(0));
    assert_eq!(add(new.address, "ann", ""), "secret");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn with_a_name_the_certificate_of_a_gate_needs_no_address() {
    check_carry(Ipv4Addr::new(127, 0, 0, 2), &["--gate-tls-name=localhost"]);
}

#[test]
fn a_gate_refuses_a_name_that_its_own_certificate_lacks() {
    let cluster = GuardedCluster::start();
    let agent = ["agent", "--job=rooms", "--key=path:0", "--gate=127.0.0.1:0", "--gate-tls=mutual"];
    let agent = words(&agent, &cluster.options);
    for (name, expected) in [("rooms.gate", "not valid for rooms.gate"), ("a b", "a host name")] {
        let mut agent =
            Process::start(&[&agent[..], &["--gate-tls-name", name, "--", "true"]].concat());
        assert_eq!(agent.ended(), Some(2));
        assert!(agent.stderr().contains(expected), "{}", agent.stderr());
    }
}

fn check_carry(next_ip: Ipv4Addr, options: &[&str]) {
    let cluster = GuardedCluster::with_job("{name: rooms, consistency: exclusive}");
    let start = |ip| {
        let (agent, gate, server) =
            cluster.gate_with("mutual", ip, &[&["--hook", HOOK], CARRY, options].concat());
        (agent, gate, Server::start(server, HookMode::Works))
    };
    let (mut old_agent, old_gate, old_server) = start(Ipv4Addr::LOCALHOST);
    until_served(old_gate, Some("ann"));
    old_server.memory().insert("ann".to_owned(), b"secret".into());
    let (mut new_agent, _, new_server) = start(next_ip);
    new_agent.event("Task is registered", &[]);
    old_agent.signal(Signal::TERM);
    assert_eq!(old_agent.ended(), Some(0));
    assert_eq!(new_server.memory()["ann"], b"secret");
}
