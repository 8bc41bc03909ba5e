//! Assigner nodes as processes, with a job `kv` and its tasks, for tests that use only the command
//! line.

use serde_json::Value;
use tempfile::TempDir;

use crate::command::{json, run, run_with, text};
use crate::http::ask;
use crate::ports::{free_ports, local};
use crate::process::Process;
use crate::wait::until;

/// Assigner nodes as processes.
pub struct Nodes {
    pub nodes: Vec<Process>,
    pub ports: Vec<u16>,
    pub list: String,
    _data: TempDir,
}

impl Nodes {
    pub fn start(count: usize, more: &[&str]) -> Self {
        let data = tempfile::tempdir().unwrap();
        let all = free_ports(2 * count);
        let (ports, peers) = all.split_at(count);
        let seat = |(client, peer)| format!("127.0.0.1:{client}/{peer}");
        let seats: Vec<String> = ports.iter().zip(peers).map(seat).collect();
        let node = |index: usize| {
            let listen = local(ports[index]).to_string();
            let peer = local(peers[index]).to_string();
            let dir = data.path().join(index.to_string());
            let own = ["assigner", "--listen", &listen, "--peer-listen", &peer];
            let both = ["--peers", &seats.join(","), "--data-dir", dir.to_str().unwrap()];
            Process::start(&[&own[..], &both, more].concat())
        };
        let nodes = (0..count).map(node).collect();
        for port in ports {
            until("a node to be ready", || {
                ask(local(*port), "GET", "/readyz", "").filter(|answer| answer.status == 200)
            });
        }
        let list: Vec<String> = ports.iter().map(|port| local(*port).to_string()).collect();
        Self { nodes, ports: ports.to_vec(), list: list.join(","), _data: data }
    }

    pub fn make_job(&self) {
        self.make_job_with_heartbeat("500ms");
    }

    pub fn make_job_with_heartbeat(&self, heartbeat: &str) {
        let spec =
            format!("name: kv\nheartbeat: {heartbeat}\nreport_every: 500ms\nbalance_every: 1s\n");
        let applied = run_with(&["job", "apply", "-", "--assigners", &self.list], &spec);
        assert!(applied.status.success(), "{}", text(&applied.stderr));
    }

    pub fn task(&self, name: &str) -> Process {
        let own = ["demo", "task", "--name", name, "--listen", "127.0.0.1:0"];
        Process::start(&[&own[..], &["--assigners", &self.list]].concat())
    }

    /// Starts tasks, and freezes the assignment once all have slices. Returns when nothing moves.
    pub fn settled_tasks(&self, names: &[&str]) -> Vec<Process> {
        let tasks = names.iter().map(|name| self.task(name)).collect();
        let slices = || self.shown()["slices"].as_array().unwrap().clone();
        until("all tasks to serve", || {
            names.iter().all(|name| self.has_slices(name)).then_some(())
        });
        let frozen = run(&["assignment", "freeze", "kv", "--assigners", &self.list]);
        assert!(frozen.status.success(), "{}", text(&frozen.stderr));
        until("the moves to end", || {
            slices().iter().all(|it| it["transit"].is_null()).then_some(())
        });
        tasks
    }

    pub fn has_slices(&self, task: &str) -> bool {
        self.shown()["slices"]
            .as_array()
            .unwrap()
            .iter()
            .any(|it| it["replicas"][0]["task"] == task)
    }

    pub fn shown(&self) -> Value {
        json(&["assignment", "show", "kv", "-o", "json", "--assigners", &self.list])
    }

    pub fn pin(&self, slice: &str, task: &str) {
        let pinned = run(&["assignment", "pin", "kv", slice, task, "--assigners", &self.list]);
        assert!(pinned.status.success(), "{}", text(&pinned.stderr));
    }
}
