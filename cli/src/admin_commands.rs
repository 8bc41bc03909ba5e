//! The commands `status`, `task` and `cluster`. Each asks one assigner and prints the answer. The
//! exit code is 0 for yes, 1 for no and 2 for an error.

use std::io::Read as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, Subcommand};
use mandoline_core::name::{JobName, TaskName};
use mandoline_core::user_error::UserError;
use mandoline_distributor::node_address::NodeAddress;
use mandoline_input::units::HumanDuration;
use mandoline_proto::pb;
use mandoline_proxy::access_log::timestamp::timestamp;
use mandoline_terminal::assigner_client::{AdminStub, AssignerClient, ClientArgs};
use mandoline_terminal::status_output::{self, OutputArgs, job_name, similar_job, task_named};
use serde_json::json;
use tokio::time::Instant;

/// The output format, and the assigners to ask.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    #[command(flatten)]
    pub(crate) output: OutputArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl AdminArgs {
    /// Returns a client for the assigners. It does not connect yet.
    pub(crate) fn client(&self) -> Result<AssignerClient, UserError> {
        AssignerClient::new(&self.client)
    }

    /// Returns the status of a job, and a client for more questions. If the job does not exist,
    /// prints that and returns `None`.
    pub(crate) async fn find_job(
        &self,
        job: &JobName,
    ) -> Result<Option<(AssignerClient, pb::JobStatus)>, UserError> {
        let client = self.client()?;
        let found = client.job_status(job).await?;
        if found.is_none() {
            no_such_job(&client, job).await;
        }
        Ok(found.map(|status| (client, status)))
    }
}

/// A job as a word. Some commands took it as `--job` before.
#[derive(Debug, Args)]
pub(crate) struct JobArg {
    /// The job's name
    // clap lets a required argument be missing if one that excludes it is there.
    #[arg(required = true)]
    job: Option<JobName>,
    #[arg(long = "job", value_name = "JOB", conflicts_with = "job", hide = true)]
    job_option: Option<JobName>,
}

impl JobArg {
    /// Returns the job's name.
    pub(crate) fn name(self) -> JobName {
        self.job.or(self.job_option).expect("clap requires one of them")
    }
}

/// Tasks: the processes that serve a job
#[derive(Debug, Subcommand)]
pub(crate) enum TaskCommand {
    /// Lists the tasks of all jobs, or of one
    List {
        /// List only the tasks of this job
        job: Option<JobName>,
        #[arg(long = "job", value_name = "JOB", conflicts_with = "job", hide = true)]
        job_option: Option<JobName>,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Moves all slices of a task to other tasks, and gives it no new ones
    ///
    /// Example: mandoline task drain kv-3 --wait && kill $PID
    Drain {
        #[command(flatten)]
        which: TaskSelector,
        /// Wait until the task has no slices; exits with 1 if it still has some after --within
        #[arg(long)]
        wait: bool,
        /// How long --wait waits
        #[arg(long, default_value = "1m", value_name = "DURATION")]
        within: HumanDuration,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Asks whether a task may restart now; if not, prints the reason and exits with 1
    ///
    /// After a yes, the task counts as leaving for ten seconds, so two tasks that ask at the same
    /// time do not both get a yes.
    ///
    /// The answer is no if more than the job's `max_unavailable` tasks would then be away. A task
    /// is away while it drains, is in its grace period, is not heard by the leader or has a yes,
    /// and for two minutes after it has left. The answer is also no if no other task could take
    /// over in an exclusive job, or if a slice of a replicated job has no other replica that stays.
    ///
    /// A new leader says no for ten seconds. For two minutes it counts all tasks that are not back,
    /// even those that left long ago.
    ///
    /// Example: until mandoline task may-restart kv-3; do sleep 2; done && kill $PID
    MayRestart {
        #[command(flatten)]
        which: TaskSelector,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Confirms that the missing tasks of a job are lost, and gives their slices to other tasks
    ///
    /// If too many tasks are missing at once, the job's brake stops all reassignment.
    /// `mandoline status` shows the missing tasks. Confirm only if you know that they no longer
    /// serve. The keys of an exclusive job still wait for the leases of their owners to expire.
    ///
    /// Example: mandoline task believe-lost kv
    #[command(verbatim_doc_comment)]
    BelieveLost {
        #[command(flatten)]
        job: JobArg,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Cancels a drain: the task may get slices again
    Undrain {
        #[command(flatten)]
        which: TaskSelector,
        #[command(flatten)]
        ask: AdminArgs,
    },
}

/// The task that a command is for.
#[derive(Debug, Args)]
pub(crate) struct TaskSelector {
    /// The task's name
    #[arg(env = "MANDOLINE_NAME")]
    name: TaskName,
    /// The task's job; needed only if several jobs have a task of this name
    #[arg(long)]
    job: Option<JobName>,
}

impl TaskSelector {
    /// Returns the task's job: the given one, or else the only one that has a task of this name.
    async fn job(&self, client: &AssignerClient) -> Result<String, UserError> {
        if let Some(job) = &self.job {
            return Ok(job.to_string());
        }
        let task = self.name.as_str();
        let jobs = client.status().await?.jobs;
        let has = |job: &&pb::JobStatus| task_named(job, task).is_some();
        let having: Vec<&str> = jobs.iter().filter(has).map(job_name).collect();
        match having[..] {
            [job] => Ok(job.to_owned()),
            [] => Err(UserError::new(format!("no job has a task {task}"))
                .try_this("list all tasks with `mandoline task list`")),
            _ => Err(UserError::new(format!("{} jobs have a task {task}", having.len()))
                .because(having.join(", "))
                .try_this("name the job with --job")),
        }
    }
}

/// Nodes of the control plane
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Shows the nodes, the leader, and how much of the log each node has
    ///
    /// While one node replaces another, they are marked `joining` and `leaving`. If that change is
    /// interrupted, the next leader finishes it.
    Status(AdminArgs),
    /// Makes a running node a voting member
    ///
    /// A new node adds itself: start it with `mandoline assigner --join HOST:7401`. This command is
    /// for a node that was removed or has remained a learner.
    ///
    /// It also sets the new address of a member, which a node usually announces by itself.
    Add {
        /// The node's number, as `cluster status` shows it
        #[arg(value_parser = parse_node_number)]
        node: u64,
        /// The node's address: HOST, HOST:PEER_PORT or HOST:CLIENT_PORT/PEER_PORT
        seat: NodeAddress,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Removes a node from the cluster for good; its number is not used again
    Remove {
        /// The node's number, as `cluster status` shows it
        #[arg(value_parser = parse_node_number)]
        node: u64,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Transfers leadership to another node, within milliseconds
    Transfer {
        /// The new leader [default: any node with an up-to-date log]
        #[arg(value_parser = parse_node_number)]
        node: Option<u64>,
        #[command(flatten)]
        ask: AdminArgs,
    },
}

/// Reads `3` or `n3`.
fn parse_node_number(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix('n').unwrap_or(text).parse().ok().filter(|node| *node > 0);
    number.ok_or_else(|| format!("{text:?} is no node: give its number, such as n3"))
}

/// Runs `status`.
pub(crate) async fn status(ask: AdminArgs) -> Result<ExitCode, UserError> {
    let status = ask.client()?.status().await?;
    ask.output.print(&status_output::status_json(&status), status_output::status_table(&status));
    Ok(ExitCode::SUCCESS)
}

/// Runs `task`.
pub(crate) async fn task(command: TaskCommand) -> Result<ExitCode, UserError> {
    match command {
        TaskCommand::List { job, job_option, ask } => {
            return list_tasks(job.or(job_option), &ask).await;
        }
        TaskCommand::Drain { which, wait, within, ask } => {
            return drain_task(&which, wait.then_some(within.0), &ask).await;
        }
        TaskCommand::MayRestart { which, ask } => return may_restart(&which, &ask).await,
        TaskCommand::BelieveLost { job, ask } => {
            let job = job.name();
            let request = pb::BelieveLostRequest { job: job.to_string() };
            let look = format!("mandoline job get {job}");
            let tasks = ask.client()?.change(request, &look, AdminStub::believe_lost).await?.tasks;
            let json = json!({ "job": job.as_str(), "tasks": tasks });
            ask.output.print(&json, format!("confirmed as lost: {}\n", tasks.join(", ")));
        }
        TaskCommand::Undrain { which, ask } => {
            let job = set_phase(&ask.client()?, &which, true).await?;
            let json = json!({ "job": job, "task": which.name.as_str() });
            ask.output.print(&json, format!("task {} may get slices again\n", which.name));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Lists the tasks of one job or of all.
async fn list_tasks(job: Option<JobName>, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let client = ask.client()?;
    let jobs = match &job {
        Some(job) => match client.job_status(job).await? {
            Some(status) => vec![status],
            None => return Ok(no_such_job(&client, job).await),
        },
        None => client.status().await?.jobs,
    };
    let json = jobs.iter().flat_map(|status| {
        status.tasks.iter().map(|task| {
            let mut json = status_output::task_json(status, task);
            json["job"] = job_name(status).into();
            json
        })
    });
    ask.output.print(&json.collect(), status_output::task_table(jobs.iter()));
    Ok(ExitCode::SUCCESS)
}

/// Drains a task. Waits for as long as `within` until it has no slices, if that is given.
async fn drain_task(
    which: &TaskSelector,
    within: Option<Duration>,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let client = ask.client()?;
    let job = set_phase(&client, which, false).await?;
    let left = match within {
        Some(within) => Some(wait_drained(&client, &job, &which.name, within).await?),
        None => None,
    };
    let name = &which.name;
    let json = json!({
        "job": job,
        "task": name.as_str(),
        "slices": left.as_ref().map(|left| left.slices),
        "sockets": left.as_ref().map(|left| left.closing_sockets + left.kept_sockets),
    });
    let text = match &left {
        None => format!("task {name} is draining\n"),
        Some(pb::TaskStatus { slices: slices @ 1.., .. }) => {
            format!("task {name} still has {slices} slices\n")
        }
        Some(pb::TaskStatus { closing_sockets: sockets @ 1.., .. }) => {
            format!("task {name} still has {sockets} sockets, which are being closed\n")
        }
        Some(pb::TaskStatus { kept_sockets: sockets @ 1.., .. }) => format!(
            "task {name} is drained, but {sockets} sockets stay open until you stop it: `on_move: close` in their route would close them\n"
        ),
        Some(_) => format!("task {name} is drained: you can stop it\n"),
    };
    ask.output.print(&json, text);
    Ok(if left.is_none_or(|left| is_drained(&left)) {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(1)
    })
}

const fn is_drained(task: &pb::TaskStatus) -> bool {
    task.slices == 0 && task.closing_sockets == 0
}

/// Asks the restart gate.
async fn may_restart(which: &TaskSelector, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let client = ask.client()?;
    let job = which.job(&client).await?;
    let task = which.name.to_string();
    let request = pb::MayRestartRequest { job: job.clone(), task: task.clone() };
    let pb::MayRestartReply { yes, reason } = client.ask(request, AdminStub::may_restart).await?;
    let shown = (!yes).then_some(&reason);
    let json = json!({ "job": job, "task": task, "may_restart": yes, "reason": shown });
    let text = match yes {
        true => format!("task {task} may restart\n"),
        false => format!("task {task} may not restart now: {reason}\n"),
    };
    ask.output.print(&json, text);
    Ok(if yes { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Runs `cluster`.
pub(crate) async fn cluster(command: ClusterCommand) -> Result<ExitCode, UserError> {
    match command {
        ClusterCommand::Status(ask) => {
            let mut status = ask.client()?.status().await?;
            status.jobs.clear();
            let table = status_output::node_table(&status);
            let text = format!("{}{table}", status_output::stale_warning(&status));
            ask.output.print(&status_output::status_json(&status), text);
        }
        ClusterCommand::Add { node, seat, ask } => {
            let request = pb::AddMemberRequest {
                node,
                client_address: seat.client.to_string(),
                peer_address: seat.peer.to_string(),
            };
            let node = ask.client()?.change(request, SHOW_NODES, AdminStub::add_member).await?.node;
            ask.output.print(&json!({ "node": node }), format!("node n{node} is a member\n"));
        }
        ClusterCommand::Remove { node, ask } => {
            let request = pb::RemoveMemberRequest { node };
            ask.client()?.change(request, SHOW_NODES, AdminStub::remove_member).await?;
            let text = format!("node n{node} was removed from the cluster\n");
            ask.output.print(&json!({ "node": node }), text);
        }
        ClusterCommand::Transfer { node, ask } => {
            let request = pb::TransferRequest { node: node.unwrap_or_default() };
            let reply = ask.client()?.change(request, SHOW_NODES, AdminStub::transfer).await?;
            let pb::TransferReply { leader } = reply;
            let text = format!("node n{leader} is the leader\n");
            ask.output.print(&json!({ "leader": leader }), text);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The command that shows whether a change of the cluster took effect.
const SHOW_NODES: &str = "mandoline cluster status";

/// Drains a task, or cancels its drain. Returns the task's job.
async fn set_phase(
    client: &AssignerClient,
    which: &TaskSelector,
    undrain: bool,
) -> Result<String, UserError> {
    let name = which.name.as_str();
    let job = which.job(client).await?;
    let request = pb::DrainTaskRequest { job: job.clone(), task: name.to_owned(), undrain };
    let look = format!("mandoline task list {job}");
    client.change(request, &look, AdminStub::drain_task).await?;
    Ok(job)
}

/// Waits until a task is drained, and returns what it has left at the end. A task that is gone has
/// nothing.
async fn wait_drained(
    client: &AssignerClient,
    job: &str,
    task: &TaskName,
    within: Duration,
) -> Result<pb::TaskStatus, UserError> {
    let end = Instant::now() + within;
    loop {
        let jobs = client.status().await?.jobs;
        let found = jobs.iter().find(|status| job_name(status) == job);
        let left =
            found.and_then(|job| task_named(job, task.as_str())).cloned().unwrap_or_default();
        if is_drained(&left) || Instant::now() >= end {
            return Ok(left);
        }
        // A person at a terminal notices no shorter delay.
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Prints that the job does not exist, and returns the exit code.
pub(crate) async fn no_such_job(client: &AssignerClient, job: &JobName) -> ExitCode {
    let jobs = client.status().await.unwrap_or_default().jobs;
    let meant = similar_job(job.as_str(), &jobs);
    eprintln!("there is no job {job}: `mandoline job list` shows all jobs{meant}");
    ExitCode::from(1)
}

/// Writes a time in milliseconds since 1970. Zero is unknown.
pub(crate) fn time(at_ms: u64) -> Option<String> {
    (at_ms != 0).then(|| timestamp(UNIX_EPOCH + Duration::from_millis(at_ms)))
}

/// Returns the text of a file, and its name for messages. `-` is standard input.
pub(crate) fn read(file: &Path) -> Result<(String, String), UserError> {
    if file.as_os_str() == "-" {
        let mut text = String::new();
        std::io::stdin()
            .take(1 << 20)
            .read_to_string(&mut text)
            .map_err(|error| UserError::new("cannot read standard input").because(error))?;
        return Ok((text, "standard input".to_owned()));
    }
    Ok((mandoline_input::yaml_file::read_text(file)?, file.display().to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_a_number() {
        assert_eq!(parse_node_number("n3"), Ok(3));
        assert_eq!(parse_node_number("12"), Ok(12));
        for bad in ["", "n", "0", "-1", "x"] {
            assert!(parse_node_number(bad).is_err(), "{bad}");
        }
    }
}
