//! `mandoline task`: lists and drains tasks, and asks whether one may restart.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::status_output::{self, job_name, task_named};
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use serde_json::json;

use crate::admin_commands::{AdminArgs, no_such_job};
use crate::drain::DrainWait;

/// Lists and drains tasks: the processes that serve a job
#[derive(Debug, Subcommand)]
pub(crate) enum TaskCommand {
    /// Lists the tasks of all jobs, or of one
    List {
        /// List only the tasks of this job
        job: Option<JobName>,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Moves all slices of a task to other tasks, and gives it no new ones
    ///
    /// Example: mandoline task drain kv-3 --wait && kill $PID
    Drain {
        #[command(flatten)]
        which: TaskSelector,
        /// Wait until the task can be stopped. Exit with 1 if that takes longer than --within, or
        /// if the task loses state or aborts requests
        #[arg(long)]
        wait: bool,
        /// How long --wait waits [default: 1m, plus the --finish-within of a gate]
        #[arg(long, value_name = "DURATION")]
        within: Option<HumanDuration>,
        /// Allow a drain in a job with `local_disks`, although the keys leave their data behind
        ///
        /// With --job, this also reassigns the slices of a task that is not running.
        #[arg(long)]
        without_data: bool,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Asks whether a task may restart now; if not, prints the reason and exits with 1
    ///
    /// After a yes, the task counts as leaving for ten seconds, so that two tasks that ask at the
    /// same time do not both get a yes.
    ///
    /// The answer is no if more tasks than the job's `max_unavailable` would then be unavailable. A
    /// task is unavailable while it drains, is in its grace period, has stopped sending heartbeats
    /// or has just got a yes, and for two minutes after it has left. The answer is also no if no
    /// other task could take over in an exclusive job, or if a slice of a replicated job would be
    /// left without a replica.
    ///
    /// If state moves with its keys, the other tasks also need room for those keys. A yes comes
    /// with a warning if the keys are unlikely to move within the task's grace period.
    ///
    /// A new leader says no for its first ten seconds. For its first two minutes, it counts every
    /// task that has not reconnected as unavailable, even one that left long ago.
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
    /// If too many tasks go missing at once, the assigners stop reassigning the job's slices. This
    /// is called the brake, and `mandoline status` then shows the missing tasks. Confirm only if
    /// you know that these tasks have stopped serving. In an exclusive job, the keys still wait for
    /// the leases of their owners to expire.
    ///
    /// Example: mandoline task believe-lost kv
    #[command(verbatim_doc_comment)]
    BelieveLost {
        /// The job's name
        job: JobName,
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
        let has_task = |job: &&pb::JobStatus| task_named(job, task).is_some();
        let matching_jobs: Vec<&str> = jobs.iter().filter(has_task).map(job_name).collect();
        match matching_jobs[..] {
            [job] => Ok(job.to_owned()),
            [] => Err(UserError::new(format!("no job has a task {task}"))
                .try_this("list all tasks with `mandoline task list`")),
            _ => Err(UserError::new(format!("{} jobs have a task {task}", matching_jobs.len()))
                .because(matching_jobs.join(", "))
                .try_this("name the job with --job")),
        }
    }
}

/// Runs `task`.
pub(crate) async fn task(command: TaskCommand) -> Result<ExitCode, UserError> {
    match command {
        TaskCommand::List { job, ask } => return list_tasks(job, &ask).await,
        TaskCommand::Drain { which, wait, within, without_data, ask } => {
            let request = pb::DrainTaskRequest { without_data, ..Default::default() };
            return drain_task(&which, request, wait, within.map(|it| it.0), &ask).await;
        }
        TaskCommand::MayRestart { which, ask } => return may_restart(&which, &ask).await,
        TaskCommand::BelieveLost { job, ask } => {
            let request = pb::BelieveLostRequest { job: job.to_string() };
            let check_command = format!("mandoline job get {job}");
            let tasks =
                ask.client()?.change(request, &check_command, AdminStub::believe_lost).await?.tasks;
            let json = json!({ "job": job.as_str(), "tasks": tasks });
            ask.output.print(&json, format!("confirmed as lost: {}\n", tasks.join(", ")));
        }
        TaskCommand::Undrain { which, ask } => {
            let client = ask.client()?;
            let job = which.job(&client).await?;
            let request = pb::DrainTaskRequest { undrain: true, ..Default::default() };
            set_phase(&client, &job, &which.name, request).await?;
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

/// Drains a task. With `wait`, also waits for the end of the drain.
async fn drain_task(
    which: &TaskSelector,
    request: pb::DrainTaskRequest,
    wait: bool,
    within: Option<Duration>,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let client = ask.client()?;
    let name = &which.name;
    let job = which.job(&client).await?;

    let drain_wait = if wait { Some(DrainWait::prepare(&client, &job, name).await?) } else { None };
    set_phase(&client, &job, name, request).await?;
    let state = match drain_wait {
        Some(drain_wait) => Some(drain_wait.run(within).await?),
        None => None,
    };

    let state = state.as_ref();
    let json = json!({
        "job": job,
        "task": name.as_str(),
        "slices": state.map(|it| it.task.slices),
        "sockets": state.map(|it| it.task.closing_sockets + it.task.kept_sockets),
        "waits_for": state.map(|it| &it.task.waits_for).filter(|it| !it.is_empty()),
        "lost_keys": state.map(|it| it.lost_keys),
        "lost_slices": state.map(|it| it.lost_slices + it.slices_lost_by_others),
        "cut_answers": state.map(|it| it.cut_responses),
        "moved_keys": state.map(|it| it.moved_keys.with_state),
        "empty_keys": state.map(|it| it.moved_keys.empty),
    });
    if let Some(line) = state.and_then(|it| it.moved_keys.describe()) {
        eprintln!("{line}");
    }
    let text = state.map_or_else(|| format!("task {name} is draining\n"), |it| it.describe(name));
    ask.output.print(&json, text);
    let has_failed = state.is_some_and(|it| !it.has_succeeded());
    Ok(ExitCode::from(u8::from(has_failed)))
}

/// Runs the restart check for a task, and prints its result.
async fn may_restart(which: &TaskSelector, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let client = ask.client()?;
    let job = which.job(&client).await?;
    let task = which.name.to_string();
    let request = pb::MayRestartRequest { job: job.clone(), task: task.clone() };
    let pb::MayRestartReply { yes, reason, warning } =
        client.ask(request, AdminStub::may_restart).await?;
    let refusal = (!yes).then_some(&reason);
    let mut json = json!({ "job": job, "task": task, "may_restart": yes, "reason": refusal });
    if !warning.is_empty() {
        eprintln!("warning: task {task} may lose keys, because {warning}");
        json["warning"] = warning.into();
    }
    let text = if yes {
        format!("task {task} may restart\n")
    } else {
        format!("task {task} may not restart now: {reason}\n")
    };
    ask.output.print(&json, text);
    Ok(if yes { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Drains a task, or cancels its drain.
async fn set_phase(
    client: &AssignerClient,
    job: &str,
    task: &TaskName,
    request: pb::DrainTaskRequest,
) -> Result<(), UserError> {
    let request = pb::DrainTaskRequest { job: job.to_owned(), task: task.to_string(), ..request };
    let check_command = format!("mandoline task list {job}");
    client.change(request, &check_command, AdminStub::drain_task).await.map(drop)
}
