//! An assigner and a job, with agents for servers that run inside the test.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use mandoline_core::model::key_hash::SliceKey;
use mandoline_tests::command::{command_of, json, mandoline, text};
use mandoline_tests::http::{HttpResponse, ask, until_ready};
use mandoline_tests::jobs::apply_job;
use mandoline_tests::nodes::SingleNode;
use mandoline_tests::paths::program;
use mandoline_tests::ports::{free_addresses, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};

use crate::gate::server::{HOOK, HookMode, Server};

/// A node with the job `rooms`. The key `ann` moves only when the test says so.
pub(super) struct Scene {
    pub(super) assigner: String,
    pub(super) node: SingleNode,
    /// The value of `MANDOLINE_LOG` for agents and proxies.
    log_filter: &'static str,
    /// The value of `MANDOLINE_STORE` for agents and commands.
    pub(super) store_url: Option<String>,
}

/// A server and its agent.
pub(super) struct Task<S = Server> {
    pub(super) name: &'static str,
    /// The address for callers.
    pub(super) address: SocketAddr,
    /// The process with the slicelet. A server that links the library is its own agent.
    pub(super) agent: Process,
    pub(super) server: S,
}

impl Scene {
    pub(super) fn start(spec: &str) -> Self {
        Self::with_node(SingleNode::start(&[]), spec, "info,mandoline::slicelet=debug")
    }

    pub(super) fn with_node(node: SingleNode, spec: &str, log_filter: &'static str) -> Self {
        let assigner = node.assigner.clone();
        let often = "report_every: 500ms\nbalance_every: 1s\n";
        let pace = if spec.contains("report_every") { "" } else { often };
        let spec = format!("name: rooms\n{pace}{spec}");
        apply_job(&assigner, &spec);
        Self { assigner, node, log_filter, store_url: None }
    }

    pub(super) fn process(&self, command: &str, args: &[&str]) -> Process {
        let words = [command, "--job", "rooms", "--assigners", &self.assigner];
        let mut process = command_of(program(), &words);
        process.args(args).env("MANDOLINE_LOG", self.log_filter);
        process.envs(self.store_variable());
        Process::spawn(process)
    }

    /// Runs an operator's command, and returns what it printed.
    pub(super) fn run(&self, line: &str) -> String {
        let args: Vec<&str> = line.split(' ').chain(["--assigners", &self.assigner]).collect();
        let output = mandoline(&args).envs(self.store_variable()).output().unwrap();
        text(&output.stdout) + &text(&output.stderr)
    }

    fn store_variable(&self) -> Option<(&str, &str)> {
        Some(("MANDOLINE_STORE", self.store_url.as_deref()?))
    }

    /// Starts a gate whose command only waits. The server starts after it, as its child would.
    /// Unless the options say otherwise, the server saves its own state.
    pub(super) fn start_gate(&self, name: &'static str, hook: HookMode, more: &[&str]) -> Task {
        self.start_plain_gate(name, hook, &[&["--hook", HOOK], or_own_state(more), more].concat())
    }

    /// Does the same with no option for state but these.
    pub(super) fn start_plain_gate(
        &self,
        name: &'static str,
        hook: HookMode,
        more: &[&str],
    ) -> Task {
        let ports = free_ports(2);
        let gate = local(ports[0]).to_string();
        let server = local(ports[1]).to_string();
        let args = ["--name", name, "--gate", &gate, "--for", &server, "--key", "path:0"];
        let checks = ["--every", "100ms", "--within", "60s"];
        let mut agent =
            self.process("agent", &[&args, &checks[..], more, &["--", "sleep", "600"]].concat());
        agent.event("Health check failed", &[]);
        let server = Server::start(local(ports[1]), hook);
        Task { name, address: local(ports[0]), agent, server }
    }

    /// Starts two gates. The first has the key `ann`.
    pub(super) fn two_gates(&self) -> (Task, Task) {
        self.two_gates_with(&[])
    }

    /// Does the same, with options for the first.
    pub(super) fn two_gates_with(&self, more: &[&str]) -> (Task, Task) {
        self.two_different_gates(more, &[])
    }

    /// Does the same, with options for each.
    pub(super) fn two_different_gates(&self, first: &[&str], second: &[&str]) -> (Task, Task) {
        let mut a = self.start_gate("a", HookMode::Works, first);
        let mut b = self.start_gate("b", HookMode::Works, second);
        for task in [&mut a, &mut b] {
            task.agent.event("Task is registered", &[]);
        }
        self.settle_at(&a);
        (a, b)
    }

    /// Waits until the leader lists a task. A task that was frozen beyond its lease can need a
    /// heartbeat to register again, and the leader refuses a pin to it until then.
    pub(super) fn until_listed<S>(&self, task: &Task<S>) {
        until("the task to be listed", || {
            let tasks = json(&["task", "list", "--json", "--assigners", &self.assigner]);
            tasks.as_array()?.iter().any(|listed| listed["name"] == task.name).then_some(())
        });
    }

    /// Moves the key `ann` to a task, and waits until that task serves it for good.
    pub(super) fn settle_at<S>(&self, task: &Task<S>) {
        self.pin(task);
        // A join may still be taking the key away, and then the pin brings it back.
        until("the key to rest", || self.rests_at(task).then_some(()));
        task.until_served();
    }

    /// Returns true if a task has the key `ann`, and that key does not move.
    fn rests_at<S>(&self, task: &Task<S>) -> bool {
        let shown =
            json(&["assignment", "show", "rooms", "-o", "json", "--assigners", &self.assigner]);
        let key = SliceKey::of(b"ann").to_string();
        let mut slices = shown["slices"].as_array().unwrap().iter();
        let slice = slices.rfind(|it| it["slice"].as_str().unwrap()[..16] <= *key).unwrap();
        slice["replicas"][0]["task"] == task.name && slice["transit"].is_null()
    }

    /// Starts a proxy, and returns its address.
    pub(super) fn proxy(&self) -> (Process, SocketAddr) {
        self.proxy_with(&[])
    }

    /// Does the same with more options.
    pub(super) fn proxy_with(&self, more: &[&str]) -> (Process, SocketAddr) {
        let [front, admin] = free_addresses();
        let address_flags = ["--listen", &front.to_string(), "--admin", &admin.to_string()];
        let proxy =
            self.process("proxy", &[&["--key", "path:0"], &address_flags[..], more].concat());
        until_ready(admin);
        (proxy, front)
    }

    /// Begins to move the key `ann`.
    pub(super) fn pin<S>(&self, to: &Task<S>) {
        let printed = self.run(&format!("assignment pin rooms key:ann {}", to.name));
        assert!(!printed.contains("error"), "{printed}");
    }
}

/// Returns the option for a server that saves its own state, unless `options` have chosen another
/// way. The server has the handlers, so its gate would otherwise want a store.
pub(super) fn or_own_state(options: &[&str]) -> &'static [&'static str] {
    let is_chosen = |it: &&str| ["--carry", "--store", "--state=rebuild"].contains(it);
    if options.iter().any(is_chosen) { &[] } else { &["--state=own"] }
}

impl<S> Task<S> {
    pub(super) fn get(&self, path: &str) -> HttpResponse {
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
        Self::send_head(address, &format!("GET {path}"), headers)
    }

    /// Sends the head of a POST, and none of its body.
    pub(super) fn post(address: SocketAddr, path: &str, length: usize) -> Self {
        let headers = format!("connection: close\r\ncontent-length: {length}");
        Self::send_head(address, &format!("POST {path}"), &headers)
    }

    pub(super) fn send_head(address: SocketAddr, start: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let request = format!("{start} HTTP/1.1\r\nhost: a\r\n{headers}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        Self(BufReader::new(stream))
    }

    /// Opens a WebSocket for a key.
    pub(super) fn socket(address: SocketAddr, key: &str) -> Self {
        Self::upgrade(address, &format!("/{key}/socket"))
    }

    pub(super) fn upgrade(address: SocketAddr, path: &str) -> Self {
        let mut caller = Self::send(address, path, "connection: upgrade\r\nupgrade: websocket");
        assert_eq!(caller.status(), 101);
        caller
    }

    /// Returns a client's text frame of one byte, with a mask of zeros.
    pub(super) const fn frame(byte: u8) -> [u8; 7] {
        [0x81, 0x81, 0, 0, 0, 0, byte]
    }

    pub(super) fn say(&mut self, byte: u8) {
        self.0.get_mut().write_all(&Self::frame(byte)).unwrap();
    }

    /// Reads a server's text frame of one byte.
    pub(super) fn hear(&mut self) -> u8 {
        let mut frame = [0; 3];
        self.0.read_exact(&mut frame).unwrap();
        assert_eq!(frame[..2], [0x81, 1]);
        frame[2]
    }

    /// Returns true if any byte has come and was not read yet.
    pub(super) fn has_input(&mut self) -> bool {
        self.0.get_ref().set_nonblocking(true).unwrap();
        let has_input = self.0.fill_buf().is_ok();
        self.0.get_ref().set_nonblocking(false).unwrap();
        has_input
    }

    pub(super) fn into_stream(self) -> TcpStream {
        self.0.into_inner()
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
