//! An assigner node, a job and two tasks as processes, for tests of operators' commands.

use serde_json::Value;

use crate::command::{json, run, run_with, text};
use crate::http::ask;
use crate::ports::{free_ports, local};
use crate::process::Process;
use crate::wait::until;

/// A node, and a job with two tasks that both serve.
pub struct Scene {
    pub assigner: String,
    pub processes: Vec<Process>,
    data: tempfile::TempDir,
}

impl Scene {
    /// Starts a node, a job and two tasks that both serve.
    pub fn start() -> Self {
        let data = tempfile::tempdir().unwrap();
        let ports = free_ports(2);
        let assigner = local(ports[0]).to_string();
        let peer = local(ports[1]).to_string();
        let kept = data.path().to_str().unwrap();
        let place = ["--data-dir", kept, "--listen", &assigner, "--peer-listen", &peer];
        let mut processes = vec![Process::start(&[&["assigner", "--init"], &place[..]].concat())];
        until("the node to be ready", || {
            ask(local(ports[0]), "GET", "/readyz", "").filter(|answer| answer.status == 200)
        });
        let scene = Self { assigner, processes: vec![], data };
        let spec = "name: kv\nheartbeat: 500ms\nreport_every: 500ms\nbalance_every: 1s\n";
        scene.run_with(&["job", "apply", "-"], spec);
        for (name, labels) in [("kv-0", "zone=a,region=us"), ("kv-1", "zone=b,region=eu")] {
            let listen = ["--listen", "127.0.0.1:0", "--assigners", &scene.assigner];
            let args = [&["demo", "task", "--name", name, "--label", labels], &listen[..]].concat();
            processes.push(Process::start(&args));
        }
        let scene = Self { processes, ..scene };
        until("both tasks to serve", || {
            let tasks = scene.json(&["task", "list"]);
            let serves = |task: &Value| task["slices"].as_u64() > Some(0);
            let tasks = tasks.as_array()?;
            (tasks.len() == 2 && tasks.iter().all(serves)).then_some(())
        });
        scene
    }

    /// Returns the data directory of the node.
    pub fn data_dir(&self) -> &str {
        self.data.path().to_str().unwrap()
    }

    pub fn to<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        [args, &["--assigners", &self.assigner]].concat()
    }

    pub fn json(&self, args: &[&str]) -> Value {
        json(&[args, &["-o", "json", "--assigners", &self.assigner]].concat())
    }

    pub fn run_with(&self, args: &[&str], input: &str) -> String {
        let output = run_with(&self.to(args), input);
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    pub fn refused(&self, args: &[&str], code: i32, says: &str) {
        let output = run(&self.to(args));
        let err = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {err}");
        assert!(err.contains(says), "{args:?} does not say {says:?}: {err}");
    }
}
