//! The tasks of a `dev` cluster. They come and leave while it runs.

use std::net::SocketAddr;

use mandoline_cli_support::ports;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use tokio::task::JoinSet;

use crate::demo_task::{DemoTask, DemoTaskConfig};

/// The tasks of one job.
#[derive(Debug)]
pub(crate) struct DevTasks {
    job: JobName,
    assigners: Vec<Address>,
    /// The serving tasks with their names, the oldest first.
    serving: Vec<(String, DemoTask)>,
    draining: JoinSet<()>,
    /// The number of the next task.
    next: usize,
}

impl DevTasks {
    /// Starts this many tasks.
    pub(crate) fn start(
        job: &JobName,
        assigners: &[Address],
        count: u16,
    ) -> Result<Self, UserError> {
        let job = job.clone();
        let assigners = assigners.to_vec();
        let mut tasks =
            Self { job, assigners, serving: Vec::new(), draining: JoinSet::new(), next: 0 };
        for _ in 0..count {
            tasks.add()?;
        }
        Ok(tasks)
    }

    /// Returns the name and the address of each serving task.
    pub(crate) fn addresses(&self) -> impl ExactSizeIterator<Item = (&str, SocketAddr)> {
        self.serving.iter().map(|(name, task)| (name.as_str(), task.address()))
    }

    /// Starts one more task, and returns its name and address.
    pub(crate) fn add(&mut self) -> Result<(String, SocketAddr), UserError> {
        let name = format!("kv-{}", self.next);
        let listener = ports::bind(SocketAddr::from(([127, 0, 0, 1], 0)), "a task", "--tasks")?;
        let parsed = name.parse().expect("kv and a number are a valid name");
        let job = self.job.clone();
        let assigners = self.assigners.clone();
        let task = DemoTask::start(DemoTaskConfig::new(parsed, job, listener, assigners))?;
        let address = task.address();
        self.next += 1;
        self.serving.push((name.clone(), task));
        Ok((name, address))
    }

    /// Drains the oldest task and stops it in the background. Returns its name, or `None` if it is
    /// the last one.
    pub(crate) fn drain_oldest(&mut self) -> Option<String> {
        if self.serving.len() < 2 {
            return None;
        }
        let (name, task) = self.serving.remove(0);
        let drained = name.clone();
        self.draining.spawn(async move {
            let how = task.drain().await;
            tracing::info!(task = drained, ?how, "Task stopped");
        });
        Some(name)
    }

    /// Stops all tasks at once.
    pub(crate) async fn stop(self) {
        let mut stopping = self.draining;
        stopping.abort_all();
        for (_, task) in self.serving {
            stopping.spawn(task.end());
        }
        while stopping.join_next().await.is_some() {}
    }
}
