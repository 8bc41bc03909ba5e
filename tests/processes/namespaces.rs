//! Tasks that reach each other over a network: two network namespaces with a virtual cable between them.

use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::process::Command;
use std::thread;

use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::harness::{Process, ask, local, mandoline, text, until};

const KEYS: usize = 1_000;
const DRAINS: usize = 10;

/// Two network namespaces, with names that no other test uses.
struct Spaces([String; 2]);

impl Spaces {
    /// Creates the namespaces, or returns the reason why not. This takes `ip`, and the permission.
    fn new() -> Result<Self, String> {
        let names = ["a", "b"].map(|side| format!("mandoline-{}-{side}", std::process::id()));
        let spaces = Self(names);
        let [a, b] = &spaces.0;
        for name in [a, b] {
            ip(&["netns", "add", name])?;
            ip(&["-n", name, "link", "set", "lo", "up"])?;
        }
        ip(&[
            "-n", a, "link", "add", "cable", "type", "veth", "peer", "name", "cable", "netns", b,
        ])?;
        for (name, side) in [a, b].into_iter().zip(0..) {
            ip(&["-n", name, "address", "add", &format!("{}/24", host(side)), "dev", "cable"])?;
            ip(&["-n", name, "link", "set", "cable", "up"])?;
        }
        Ok(spaces)
    }

    /// Returns the binary's command for one of the namespaces.
    fn command(&self, side: usize, args: &[&str]) -> Command {
        let program = mandoline(&[]);
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.0[side]]).arg(program.get_program()).args(args);
        for (name, _) in program.get_envs() {
            command.env_remove(name);
        }
        command
    }

    /// Runs a function in one of the namespaces.
    fn within<T: Send>(&self, side: usize, what: impl FnOnce() -> T + Send) -> T {
        let space = File::open(format!("/var/run/netns/{}", self.0[side])).unwrap();
        // Uses a separate thread, since it cannot leave the namespace.
        let inside = || {
            move_into_link_name_space(space.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            what()
        };
        thread::scope(|scope| scope.spawn(inside).join().unwrap())
    }
}

impl Drop for Spaces {
    fn drop(&mut self) {
        for name in &self.0 {
            // The namespace may not exist.
            ip(&["netns", "delete", name]).ok();
        }
    }
}

fn ip(args: &[&str]) -> Result<(), String> {
    let output = Command::new("ip").args(args).output().map_err(|error| format!("ip: {error}"))?;
    let why = || format!("ip {}: {}", args.join(" "), text(&output.stderr).trim());
    output.status.success().then_some(()).ok_or_else(why)
}

/// Returns the address of a namespace. The certificate has it, too.
fn host(side: usize) -> String {
    format!("10.213.77.{}", side + 1)
}

fn file(name: &str) -> String {
    format!("{}/../tests/tls/{name}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
#[ignore = "needs the right to create network namespaces"]
fn a_drain_over_a_network_loses_nothing() {
    let spaces = Spaces::new().expect("this user may create network namespaces");
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let token = path("token");
    std::fs::write(&token, "0123456789abcdef0123456789abcdef\n").unwrap();
    let (authority, certificate, key) = (file("authority.pem"), file("node.pem"), file("node.key"));
    let access = ["--tls-ca", &authority, "--token-file", &token];
    let own = ["--tls-cert", &certificate, "--tls-key", &key];
    let [client, peer] = [7400, 7401].map(|port| format!("{}:{port}", host(0)));
    let (data, assigners) = (path("data"), ["--assigners", &client]);
    let listen = ["assigner", "--init", "--listen", &client, "--peer-listen", &peer];
    let node = [&listen[..], &["--data-dir", &data], &own, &access].concat();
    let _node = Process::spawn(spaces.command(0, &node));

    let spec = path("kv.yaml");
    std::fs::write(&spec, "name: kv\nconsistency: exclusive\nheartbeat: 500ms\n").unwrap();
    let apply = [&["job", "apply", &spec][..], &assigners, &access].concat();
    until("the job to be made", || {
        spaces.command(0, &apply).output().unwrap().status.success().then_some(())
    });
    // The tasks listen at addresses that others can reach, and choose their ports for state transfer themselves.
    let task = |number: usize| {
        let (name, side) = (format!("kv-{number}"), number % 2);
        let listen = format!("{}:{}", host(side), 9000 + number);
        let args = ["demo", "task", "--name", &name, "--listen", &listen];
        let args = [&args[..], &assigners, &own, &access].concat();
        let mut task = Process::spawn(spaces.command(side, &args));
        task.line(&format!("task {name} of job kv serves at"));
        task
    };
    let mut tasks: Vec<Process> = (0..3).map(task).collect();
    let proxy = ["proxy", "--listen", "127.0.0.1:8080", "--job", "kv"];
    let _proxy = Process::spawn(spaces.command(0, &[&proxy[..], &assigners, &access].concat()));
    let proxy: SocketAddr = local(8080);

    let (target, value) = (|key: usize| format!("/kv/k{key}"), |key: usize| format!("v{key}"));
    spaces.within(0, || {
        for key in 0..KEYS {
            let put = || ask(proxy, "PUT", &target(key), &value(key));
            until("a value to be taken", || put().filter(|answer| answer.status == 204));
        }
    });
    for number in 3..3 + DRAINS {
        tasks.push(task(number));
        let mut leaves = tasks.remove(0);
        leaves.signal(Signal::TERM);
        assert_eq!(leaves.ended(), Some(0));
        assert!(leaves.stderr().contains("is drained and stops"), "{}", leaves.stderr());
    }
    let lost = spaces.within(0, || {
        let get = |key: &usize| until("an answer", || ask(proxy, "GET", &target(*key), ""));
        (0..KEYS).filter(|key| get(key).body != value(*key)).count()
    });
    let said = tasks.iter().map(Process::stderr).collect::<String>();
    assert_eq!(lost, 0, "of {KEYS} keys after {DRAINS} drains: {said}");
}
