//! Runs the examples as their first lines describe: real processes with a real assigner.
// Test helpers may unwrap, too.
#![allow(clippy::unwrap_used)]

mod echo;
mod backhaul;
mod dev_linked;
mod stored_counter;
mod two_regions;
mod sharded_cache;
mod rate_limiter;
mod rendezvous;
mod stub_routing;
mod reqwest_client;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use mandoline_tests::command::{assert_success, command_of};
use mandoline_tests::jobs::until_job_applied;
use mandoline_tests::nodes::SingleNode;
use mandoline_tests::paths::{program, repository_path};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use serde_json::Value;

/// An assigner with one job.
struct Scene {
    assigner: String,
    node: SingleNode,
}

impl Scene {
    /// Creates a job with this spec.
    fn start(spec: &str) -> Self {
        let node = SingleNode::spawn(&[]);
        let assigner = node.assigner.clone();
        until_job_applied(&assigner, spec);
        Self { assigner, node }
    }

    /// Runs an operator's command.
    fn operator(&self, args: &[&str]) -> Output {
        self.node.run(args)
    }

    /// Waits until this many tasks serve the job, and then freezes it. Otherwise keys could move,
    /// and tasks would drop their values. Slices of tasks that leave still move.
    fn settle(&self, job: &str, tasks: usize) {
        let json = |args: &[&str]| -> Option<Value> {
            serde_json::from_slice(&self.operator(&[args, &["-o", "json"]].concat()).stdout).ok()
        };
        until("every task to have slices", || {
            let listed = json(&["task", "list"])?;
            let serves = |task: &&Value| task["slices"].as_u64() > Some(0);
            (listed.as_array()?.iter().filter(serves).count() == tasks).then_some(())
        });
        assert_success(&self.operator(&["assignment", "freeze", job]));
        until("what is on its way to arrive", || {
            let shown = json(&["assignment", "show", job])?;
            shown["slices"].as_array()?.iter().all(|slice| slice["transit"].is_null()).then_some(())
        });
    }

    /// Returns the command for an example.
    fn example(&self, name: &str, args: &[&str]) -> Command {
        let mut command = Command::new(built(name));
        command.env("MANDOLINE_ASSIGNERS", &self.assigner).args(args).stdin(Stdio::null());
        command
    }

    /// Runs an example to its end, and returns its output.
    fn output_of(&self, name: &str, args: &[&str]) -> String {
        let mut process = Process::spawn(self.example(name, args));
        assert_eq!(process.ended(), Some(0), "{name} {args:?}: {}", process.stderr());
        process.stdout()
    }

    /// Starts a task of an example on a free port, and waits until it is ready. Also returns its
    /// address.
    fn task(&self, example: &str, args: &[&str], name: &str) -> (Process, SocketAddr) {
        let mut task = Process::spawn(self.example(example, args));
        let printed = task.line(&format!("{name} serves"));
        (task, printed.rsplit(' ').next().unwrap().parse().unwrap())
    }
}

/// Returns the path of an example. `cargo test` builds the examples, unless it is given a target.
fn built(name: &str) -> PathBuf {
    let built = program().with_file_name("examples").join(name);
    assert!(built.exists(), "{name} is not built; run `cargo build --workspace --examples`");
    built
}

/// Sends a signal to a task, and checks that it hands over its slices and exits with 0.
fn stop(mut task: Process, signal: Signal) {
    task.signal(signal);
    assert_eq!(task.ended(), Some(0), "{}", task.stderr());
}

#[test]
fn an_example_is_read_at_one_sitting_and_says_how_to_run_it() {
    let folder = repository_path("examples");
    let page = std::fs::read_to_string(folder.join("../docs/examples.md")).unwrap();
    let mut seen = 0;
    for file in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let name = file.file_stem().unwrap().to_str().unwrap().to_owned();
        if file.extension().is_none_or(|ending| ending != "rs") || name == "build" {
            continue;
        }
        let source = std::fs::read_to_string(&file).unwrap();
        assert!(source.lines().count() < 150, "{name}.rs has {} lines", source.lines().count());
        let mut commands = source.lines().filter_map(|line| line.strip_prefix("//!     "));
        let run = format!("target/debug/examples/{name}");
        assert!(commands.any(|command| command.contains(&run)), "{name}.rs shows no {run}");
        assert!(page.contains(&run), "docs/examples.md does not run {name}");
        let mut process = Process::spawn(command_of(&built(&name), &["--what"]));
        assert_eq!(process.ended(), Some(1), "{name} takes --what");
        let printed = process.stderr();
        let usage = format!("usage: {name} ");
        // An example that takes its settings from the environment has no arguments to explain.
        let advice = if source.contains("::from_env(") { "mandoline dev --linked" } else { &usage };
        assert!(printed.contains(advice), "{name} --what says {printed}");
        seen += 1;
    }
    assert!(seen >= 7, "{seen} examples");
}
