//! Callers and servers of one language, while tasks and the leader come and go.

use mandoline_tests::command::json;
use mandoline_tests::nodes::Nodes;
use mandoline_tests::ports::free_address;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use crate::clients::driver::{Driver, command, other_drivers};

/// A driver as a server, with its agent. Dropping it kills both.
struct Task {
    agent: Process,
    server: Process,
}

impl Task {
    /// Starts a task, and waits until it has slices.
    fn start(nodes: &Nodes, driver: &str, number: usize) -> Self {
        let name = format!("kv-{number}");
        let address = free_address().to_string();
        let mut server = command(driver, &nodes.list);
        server.args(["serve", &address]);
        let server = Process::spawn(server);
        let task = ["agent", "--job", "kv", "--name", &name, "--for", &address];
        let checks = ["--health", "/livez", "--every", "200ms", "--assigners", &nodes.list];
        let stop = ["--then-stop", &server.id().to_string()];
        let mut agent = Process::start(&[&task[..], &checks, &stop].concat());
        agent.event("Task is registered", &[("task", &name)]);
        until("the task to have slices", || nodes.has_slices(&name).then_some(()));
        Self { agent, server }
    }

    fn drain(mut self) {
        self.agent.signal(Signal::TERM);
        assert_eq!(self.agent.ended(), Some(0), "{}", self.agent.stderr());
        self.server.ended();
    }
}

#[test]
#[ignore = "needs the drivers of other languages"]
fn no_request_fails_while_tasks_restart_and_die() {
    for driver in other_drivers() {
        let mut nodes = Nodes::start(3, &[]);
        nodes.make_job_with_heartbeat("1s");
        let mut tasks: Vec<Task> = (0..6).map(|nth| Task::start(&nodes, &driver, nth)).collect();
        let mut caller = Driver::start(&driver, &nodes.list);
        caller.ready();
        assert_eq!(caller.ask("load 500"), "ok");
        // Only the servers report load.
        until("the servers to report the load", || {
            let job = json(&["job", "get", "kv", "--json", "--assigners", &nodes.list]);
            (job["offered"].as_f64()? > 0.0).then_some(())
        });

        for nth in 0..6 {
            tasks.remove(0).drain();
            tasks.push(Task::start(&nodes, &driver, nth));
        }

        drop(tasks.remove(0));
        until("the killed task to be lost", || (!nodes.has_slices("kv-0")).then_some(()));

        let status = || json(&["status", "--json", "--assigners", &nodes.list]);
        let leader = until("a leader", || {
            let status = status();
            let leader = status["nodes"].as_array()?.iter().find(|node| node["leader"] == true)?;
            nodes.list.split(',').position(|node| leader["client_address"] == node)
        });
        drop(nodes.nodes.remove(leader));
        // The next leader moves keys.
        tasks.push(Task::start(&nodes, &driver, 0));
        tasks.remove(0).drain();

        let result = caller.ask("stop");
        assert!(result.ends_with(" failed 0"), "{driver}: {result}");
    }
}
