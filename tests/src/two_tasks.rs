//! An assigner node, a job and two tasks as processes, for tests of operators' commands.

use serde_json::Value;

use crate::command::{assert_fails, run_with, text};
use crate::nodes::SingleNode;
use crate::process::Process;
use crate::wait::until;

/// A node, and a job with two tasks that both serve.
pub struct Scene {
    pub assigner: String,
    node: SingleNode,
    pub tasks: Vec<Process>,
}

impl Scene {
    /// Starts a node, a job and two tasks that both serve.
    pub fn start() -> Self {
        let spec = "name: kv\nheartbeat: 500ms\nreport_every: 500ms\nbalance_every: 1s\n";
        let node = SingleNode::with_job(spec);
        let mut scene = Self { assigner: node.assigner.clone(), node, tasks: vec![] };
        for (name, labels) in [("kv-0", "zone=a,region=us"), ("kv-1", "zone=b,region=eu")] {
            let listen = ["--listen", "127.0.0.1:0", "--assigners", &scene.assigner];
            let args = [&["demo", "task", "--name", name, "--label", labels], &listen[..]].concat();
            scene.tasks.push(Process::start(&args));
        }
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
        self.node.data.path().to_str().unwrap()
    }

    pub fn to<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        self.node.to(args)
    }

    pub fn json(&self, args: &[&str]) -> Value {
        self.node.json(args)
    }

    pub fn run_with(&self, args: &[&str], input: &str) -> String {
        let output = run_with(&self.to(args), input);
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    pub fn refused(&self, args: &[&str], code: i32, expected: &str) {
        assert_fails(&self.to(args), code, expected);
    }
}
