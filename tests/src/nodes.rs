//! Assigner nodes as processes, with a job `kv` and its tasks, for tests that use only the command
//! line.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::command::{assert_success, command_of, json, run, run_with, text};
use crate::http::until_ready;
use crate::jobs::{apply_job, demo_task};
use crate::paths::{path_in, program};
use crate::ports::{free_addresses, free_ports, local};
use crate::process::Process;
use crate::wait::until;

/// Returns the command for an assigner node with these addresses for clients and peers.
pub fn node_command(program: &Path, listen: &str, peer: &str, data_dir: &str) -> Command {
    let args = ["assigner", "--listen", listen, "--peer-listen", peer, "--data-dir", data_dir];
    command_of(program, &args)
}

/// Starts such a node with further flags.
pub fn spawn_node(listen: &str, peer: &str, data_dir: &str, flags: &[&str]) -> Process {
    let mut command = node_command(program(), listen, peer, data_dir);
    command.args(flags);
    Process::spawn(command)
}

/// A node that founds a cluster alone, by `--init`.
pub struct SingleNode {
    pub process: Process,
    /// The address for clients.
    pub address: SocketAddr,
    /// The same address as text, for `--assigners`.
    pub assigner: String,
    pub data: TempDir,
    /// The address for other nodes.
    pub peer: SocketAddr,
}

impl SingleNode {
    /// Starts the node, and waits until it is ready.
    pub fn start(flags: &[&str]) -> Self {
        Self::spawn(flags).when_ready()
    }

    /// Starts the node, and creates a job from a spec in YAML.
    #[track_caller]
    pub fn with_job(spec: &str) -> Self {
        let node = Self::start(&[]);
        apply_job(&node.assigner, spec);
        node
    }

    /// Starts the node with this value of `MANDOLINE_LOG`, and waits until it is ready.
    pub fn start_logging(filter: &str) -> Self {
        Self::spawn_with(&[], &[("MANDOLINE_LOG", filter)]).when_ready()
    }

    /// Starts the node, and returns at once.
    pub fn spawn(flags: &[&str]) -> Self {
        Self::spawn_with(flags, &[])
    }

    fn spawn_with(flags: &[&str], variables: &[(&str, &str)]) -> Self {
        let data = tempfile::tempdir().unwrap();
        let [address, peer] = free_addresses();
        let assigner = address.to_string();
        let data_dir = data.path().to_str().unwrap();
        let mut command = node_command(program(), &assigner, &peer.to_string(), data_dir);
        command.arg("--init").args(flags).envs(variables.iter().copied());
        Self { process: Process::spawn(command), address, assigner, data, peer }
    }

    fn when_ready(self) -> Self {
        until_ready(self.address);
        self
    }

    /// Kills the node, and waits until it is gone.
    pub fn kill(&mut self) {
        self.process.signal(Signal::KILL);
        self.process.ended();
    }

    /// Starts a killed node with its data and without further flags, and waits until it is ready.
    pub fn start_again(&mut self) {
        let data_dir = self.data.path().to_str().unwrap();
        self.process = spawn_node(&self.assigner, &self.peer.to_string(), data_dir, &[]);
        until_ready(self.address);
    }

    pub fn restart(&mut self) {
        self.kill();
        self.start_again();
    }

    /// Returns the arguments of a command, with the flag that sends it to this node.
    pub fn to<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        [args, &["--assigners", &self.assigner]].concat()
    }

    /// Runs an operator's command against this node.
    pub fn run(&self, args: &[&str]) -> Output {
        run(&self.to(args))
    }

    /// Runs an operator's command that must succeed, and returns its output as JSON.
    pub fn json(&self, args: &[&str]) -> Value {
        json(&self.to(&[args, &["-o", "json"]].concat()))
    }

    /// Runs a command, and asserts its exit code and a part of what it prints on either stream.
    #[track_caller]
    pub fn check(&self, args: &[&str], code: i32, expected: &str) {
        self.check_with(args, "", code, expected);
    }

    /// Does the same with a text on standard input.
    #[track_caller]
    pub fn check_with(&self, args: &[&str], input: &str, code: i32, expected: &str) {
        let output = run_with(&self.to(args), input);
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {printed}");
        assert!(printed.contains(expected), "{args:?} does not say {expected:?}: {printed}");
    }
}

/// Nodes that found a cluster together, by `--peers`.
pub struct Nodes {
    pub nodes: Vec<Process>,
    /// The ports for clients.
    pub ports: Vec<u16>,
    /// The value of `--assigners`.
    pub list: String,
    _data: TempDir,
}

impl Nodes {
    /// Starts the nodes, and waits until all are ready.
    pub fn start(count: usize, flags: &[&str]) -> Self {
        let nodes = Self::spawn(count, flags);
        for port in &nodes.ports {
            until_ready(local(*port));
        }
        nodes
    }

    /// Starts the nodes, and returns at once.
    pub fn spawn(count: usize, flags: &[&str]) -> Self {
        let data = tempfile::tempdir().unwrap();
        let all = free_ports(2 * count);
        let (ports, peers) = all.split_at(count);
        let member = |(client, peer)| format!("127.0.0.1:{client}/{peer}");
        let members: Vec<String> = ports.iter().zip(peers).map(member).collect();
        let members = members.join(",");
        let flags = [&["--peers", members.as_str()], flags].concat();
        let node = |index: usize| {
            let listen = local(ports[index]).to_string();
            let peer = local(peers[index]).to_string();
            let dir = path_in(data.path(), &index.to_string());
            spawn_node(&listen, &peer, &dir, &flags)
        };
        let nodes = (0..count).map(node).collect();
        let list: Vec<String> = ports.iter().map(|port| local(*port).to_string()).collect();
        Self { nodes, ports: ports.to_vec(), list: list.join(","), _data: data }
    }

    /// Runs an operator's command against these nodes.
    pub fn run(&self, args: &[&str]) -> Output {
        run(&[args, &["--assigners", &self.list]].concat())
    }

    /// Runs an operator's command that must succeed, and returns its output as JSON.
    pub fn json(&self, args: &[&str]) -> Value {
        json(&[args, &["-o", "json", "--assigners", &self.list]].concat())
    }

    pub fn make_job(&self) {
        self.make_job_with_heartbeat("500ms");
    }

    pub fn make_job_with_heartbeat(&self, heartbeat: &str) {
        let spec =
            format!("name: kv\nheartbeat: {heartbeat}\nreport_every: 500ms\nbalance_every: 1s\n");
        apply_job(&self.list, &spec);
    }

    pub fn task(&self, name: &str) -> Process {
        demo_task(name, &self.list)
    }

    /// Starts tasks, and freezes the assignment once all have slices. Returns when nothing moves.
    pub fn settled_tasks(&self, names: &[&str]) -> Vec<Process> {
        let tasks = names.iter().map(|name| self.task(name)).collect();
        let slices = || self.assignment()["slices"].as_array().unwrap().clone();
        until("all tasks to serve", || {
            names.iter().all(|name| self.has_slices(name)).then_some(())
        });
        assert_success(&self.run(&["assignment", "freeze", "kv"]));
        until("the moves to end", || {
            slices().iter().all(|it| it["transit"].is_null()).then_some(())
        });
        tasks
    }

    pub fn has_slices(&self, task: &str) -> bool {
        self.assignment()["slices"]
            .as_array()
            .unwrap()
            .iter()
            .any(|it| it["replicas"][0]["task"] == task)
    }

    pub fn assignment(&self) -> Value {
        self.json(&["assignment", "show", "kv"])
    }

    pub fn pin(&self, slice: &str, task: &str) {
        assert_success(&self.run(&["assignment", "pin", "kv", slice, task]));
    }
}
