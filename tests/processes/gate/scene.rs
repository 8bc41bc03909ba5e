//! An assigner and a job, with agents for servers that run inside the test.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use crate::gate::server::{HOOK, HookMode, Server};
use crate::harness::{Answer, PATIENCE, Process, ask, free_ports, local, run_with, text, until};

/// A node with the job `rooms`. The key `ann` moves only when the test says so.
pub(super) struct Scene {
    assigner: String,
    _node: Process,
    _data: tempfile::TempDir,
}

/// A server and its agent.
pub(super) struct Task {
    pub(super) name: &'static str,
    /// The address for callers.
    pub(super) address: SocketAddr,
    pub(super) agent: Process,
    pub(super) server: Server,
}

impl Scene {
    pub(super) fn start(spec: &str) -> Self {
        let data = tempfile::tempdir().unwrap();
        let ports = free_ports(2);
        let assigner = local(ports[0]).to_string();
        let peer = local(ports[1]).to_string();
        let place = ["--data-dir", data.path().to_str().unwrap(), "--listen", &assigner];
        let node =
            Process::start(&[&["assigner", "--init", "--peer-listen", &peer], &place[..]].concat());
        until("the node", || {
            ask(local(ports[0]), "GET", "/readyz", "").filter(|it| it.status == 200)
        });
        let spec = format!("name: rooms\nreport_every: 500ms\nbalance_every: 1s\n{spec}");
        let applied = run_with(&["job", "apply", "-", "--assigners", &assigner], &spec);
        assert!(applied.status.success(), "{}", text(&applied.stderr));
        Self { assigner, _node: node, _data: data }
    }

    pub(super) fn process(&self, command: &str, args: &[&str]) -> Process {
        Process::start(
            &[&[command, "--job", "rooms", "--assigners", &self.assigner], args].concat(),
        )
    }

    /// Runs an operator's command, and returns what it printed.
    pub(super) fn run(&self, line: &str) -> String {
        let args: Vec<&str> = line.split(' ').chain(["--assigners", &self.assigner]).collect();
        let output = run_with(&args, "");
        text(&output.stdout) + &text(&output.stderr)
    }

    /// Starts a gate whose command only waits. The server starts after it, as its child would.
    pub(super) fn start_gate(&self, name: &'static str, hook: HookMode, more: &[&str]) -> Task {
        let ports = free_ports(2);
        let gate = local(ports[0]).to_string();
        let server = local(ports[1]).to_string();
        let args = ["--name", name, "--gate", &gate, "--for", &server, "--key", "path:0"];
        let checks = ["--hook", HOOK, "--every", "100ms", "--within", "60s"];
        let mut agent =
            self.process("agent", &[&args, &checks[..], more, &["--", "sleep", "600"]].concat());
        agent.event("Health check failed", &[]);
        Task { name, address: local(ports[0]), agent, server: Server::start(local(ports[1]), hook) }
    }

    /// Starts two gates. The first has the key `ann`.
    pub(super) fn two_gates(&self) -> (Task, Task) {
        let [mut a, mut b] = ["a", "b"].map(|name| self.start_gate(name, HookMode::Works, &[]));
        for task in [&mut a, &mut b] {
            task.agent.event("Task is registered", &[]);
        }
        self.pin(&a);
        a.until_served();
        (a, b)
    }

    /// Begins to move the key `ann`.
    pub(super) fn pin(&self, to: &Task) {
        let said = self.run(&format!("assignment pin rooms key:ann {}", to.name));
        assert!(!said.contains("error"), "{said}");
    }
}

impl Task {
    pub(super) fn get(&self, path: &str) -> Answer {
        ask(self.address, "GET", path, "").unwrap()
    }

    /// Waits until the server answers for the key `ann`, and returns the gate's headers.
    pub(super) fn until_served(&self) -> String {
        until("the key to be served", || Some(self.get("/ann")).filter(|it| it.status == 200)).body
    }
}

/// A connection on which a request was sent.
pub(super) struct Caller(BufReader<TcpStream>);

impl Caller {
    pub(super) fn send(address: SocketAddr, path: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n{headers}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        Self(BufReader::new(stream))
    }

    /// Opens a WebSocket for a key.
    pub(super) fn socket(address: SocketAddr, key: &str) -> Self {
        let upgrade = "connection: upgrade\r\nupgrade: websocket";
        let mut caller = Self::send(address, &format!("/{key}/socket"), upgrade);
        assert_eq!(caller.status(), 101);
        caller
    }

    /// Reads the head of the answer.
    pub(super) fn status(&mut self) -> u16 {
        let lines = self.0.by_ref().lines().map(Result::unwrap);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        head[0].split(' ').nth(1).unwrap().parse().unwrap()
    }

    /// Reads until the other side closes.
    pub(super) fn rest(&mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        self.0.read_to_end(&mut rest).unwrap();
        rest
    }
}
