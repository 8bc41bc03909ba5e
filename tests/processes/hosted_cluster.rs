//! Assigner nodes on hosts of their own. The operator and the callers are on host 0, and the nodes
//! on the next ones.

use std::net::SocketAddr;
use std::ops::RangeInclusive;

use mandoline_tests::command::{assert_success, run, run_with};
use mandoline_tests::http::{ask, until_ready};
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::ports::local;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use serde_json::Value;
use tempfile::TempDir;

use crate::hosts::{Hosts, port_of};

/// The host of the operator and the callers.
pub(crate) const CALLERS: usize = 0;
const CLIENT_PORT: u16 = 7400;
const PEER_PORT: u16 = 7401;

/// A cluster on several hosts.
pub(crate) struct HostedCluster {
    /// The processes of the nodes. The first is on host 1.
    pub(crate) nodes: Vec<Option<Process>>,
    /// The value of `--assigners`.
    pub(crate) list: String,
    pub(crate) hosts: Hosts,
    data: TempDir,
}

impl HostedCluster {
    /// Starts nodes, with this many further hosts after theirs.
    pub(crate) fn start(nodes: usize, more_hosts: usize) -> Self {
        let all = |name: fn(usize) -> String| (1..=nodes).map(name).collect::<Vec<_>>().join(",");
        let mut cluster = Self {
            nodes: (0..nodes).map(|_| None).collect(),
            list: all(|host| port_of(host, CLIENT_PORT).to_string()),
            hosts: Hosts::new(1 + nodes + more_hosts),
            data: tempfile::tempdir().unwrap(),
        };
        let peers = all(|host| format!("{}/{PEER_PORT}", port_of(host, CLIENT_PORT)));
        cluster.node_hosts().for_each(|host| cluster.start_node(host, &["--peers", &peers]));
        cluster.until_whole();
        cluster
    }

    pub(crate) const fn node_hosts(&self) -> RangeInclusive<usize> {
        1..=self.nodes.len()
    }

    /// Starts the node of a host.
    pub(crate) fn start_node(&mut self, host: usize, more: &[&str]) {
        let [listen, peer] = [CLIENT_PORT, PEER_PORT].map(|port| port_of(host, port).to_string());
        let dir = self.data.path().join(host.to_string());
        let flags = [&["--insecure"], more].concat();
        let spawn = || spawn_node(&listen, &peer, dir.to_str().unwrap(), &flags);
        self.nodes[host - 1] = Some(self.hosts.within(host, spawn));
    }

    /// Kills a node, wipes its disk, and has it join as a new one.
    pub(crate) fn lose_disk(&mut self, host: usize) {
        self.nodes[host - 1] = None;
        std::fs::remove_dir_all(self.data.path().join(host.to_string())).unwrap();
        let other = port_of(host % self.nodes.len() + 1, PEER_PORT).to_string();
        self.start_node(host, &["--join", &other]);
    }

    /// Waits until each node is ready, and all are voters that answer the leader.
    pub(crate) fn until_whole(&self) {
        let is_ready = |host| {
            let response = self
                .hosts
                .within(CALLERS, || ask(port_of(host, CLIENT_PORT), "GET", "/readyz", ""));
            response.is_some_and(|response| response.status == 200)
        };
        until("all nodes to work", || {
            let status = self.json(&["cluster", "status"]);
            let nodes = status["nodes"].as_array()?;
            let works = |node: &Value| node["voter"] == true && node["reachable"] == true;
            let all_work = nodes.len() == self.nodes.len() && nodes.iter().all(works);
            (all_work && self.node_hosts().all(is_ready)).then_some(())
        });
    }

    /// Returns the host of the leader.
    pub(crate) fn leader(&self) -> usize {
        until("a leader", || {
            let status = self.json(&["cluster", "status"]);
            let leader = status["nodes"].as_array()?.iter().find(|node| node["leader"] == true)?;
            let is_there =
                |host: &usize| leader["client_address"] == port_of(*host, CLIENT_PORT).to_string();
            self.node_hosts().find(is_there)
        })
    }

    pub(crate) fn apply(&self, spec: &str) {
        let args = ["job", "apply", "-", "--assigners", &self.list];
        let applied = self.hosts.within(CALLERS, || run_with(&args, spec));
        assert_success(&applied);
    }

    /// Runs an operator's command. Returns its output, or null if there is none.
    pub(crate) fn json(&self, args: &[&str]) -> Value {
        let args = [args, &["-o", "json", "--timeout", "3s", "--assigners", &self.list]].concat();
        serde_json::from_slice(&self.hosts.within(CALLERS, || run(&args)).stdout)
            .unwrap_or_default()
    }

    /// Returns the text and the advice of an alarm, if `check` has it.
    pub(crate) fn alarm(&self, name: &str) -> Option<String> {
        let found = self.json(&["check"]);
        let alarm = found["alarms"].as_array()?.iter().find(|alarm| alarm["alarm"] == name)?;
        Some(format!("{}: {}", alarm["what"].as_str()?, alarm["advice"].as_str()?))
    }

    /// Starts a program that calls the assigners.
    pub(crate) fn client(&self, host: usize, args: &[&str]) -> Process {
        let args = [args, &["--assigners", &self.list]].concat();
        self.hosts.within(host, || Process::start(&args))
    }

    /// Starts a task of the sample service.
    pub(crate) fn task(&self, host: usize, job: &str, port: u16) -> Process {
        let name = format!("{job}-{port}");
        let listen = port_of(host, port).to_string();
        let args =
            ["demo", "task", "--insecure", "--job", job, "--name", &name, "--listen", &listen];
        let mut task = self.client(host, &args);
        task.line(&format!("task {name} of job {job} serves at"));
        task
    }

    /// Starts a proxy for a job on the callers' host.
    pub(crate) fn proxy(&self, job: &str, port: u16) -> (Process, SocketAddr) {
        let listen = local(port).to_string();
        let admin = local(port + 1).to_string();
        let proxy =
            self.client(CALLERS, &["proxy", "--job", job, "--listen", &listen, "--admin", &admin]);
        self.hosts.within(CALLERS, || until_ready(local(port + 1)));
        (proxy, local(port))
    }
}
