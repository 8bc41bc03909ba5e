//! The command `job`: specs and their history.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::output::print_text;
use mandoline_cli_support::text_table::TextTable;
use mandoline_cli_support::{job_file, job_text, status_output};
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_proto::pb::plan_change_request::Change;
use serde_json::{Value, json};

use crate::admin_commands::{AdminArgs, read, time};
use crate::planning::{apply_plan, show_plan};

/// Creates, shows and deletes jobs; a job is one sharded service
#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// Creates or updates a job from a spec file
    ///
    /// A spec holds the job's settings, as YAML or JSON. Fields that you leave out get their
    /// defaults. These are the most important fields, with their defaults:
    ///
    ///   name: kv
    ///   band: 2%                # a task may always have this much more load than the mean
    ///   churn_budget: 100%      # how much load one round may move
    ///   replicas: {min: 1, max: 1}
    ///   heartbeat: 1s
    ///   report_every: 5s
    ///   balance_every: 10s
    ///
    /// docs/configuration.md describes all fields.
    ///
    /// Examples:
    ///   mandoline job apply kv.yaml
    ///   echo 'name: kv' | mandoline job apply -
    ///   mandoline job apply --plan 5f3a9c01
    #[command(verbatim_doc_comment)]
    Apply {
        /// The spec file; `-` reads standard input
        #[arg(required_unless_present = "plan")]
        file: Option<PathBuf>,
        /// Carry out a plan from `job plan` or `what-if`. This fails if the spec or the tasks have
        /// changed since the plan was made. Slices that the balancer has moved in the meantime stay
        /// where they are
        #[arg(long, value_name = "ID", conflicts_with_all = ["file", "if_version"])]
        plan: Option<String>,
        /// Apply only if the job is at this version (0: only if it does not exist)
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Previews `apply`: what would change and move, why, and the effect on the load
    ///
    /// The command changes nothing. It prints a plan with the moves that the balancer would make
    /// now, and `mandoline job apply --plan ID` carries them out. A plan is valid for an hour, as
    /// long as the spec and the tasks do not change. The job does not have to exist yet.
    ///
    /// Example: mandoline job plan kv.yaml
    #[command(verbatim_doc_comment)]
    Plan {
        /// The spec file; `-` reads standard input
        file: PathBuf,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Checks a spec as `apply` does, without contacting an assigner
    Validate {
        /// The spec file; `-` reads standard input
        file: PathBuf,
    },
    /// Prints the JSON Schema of specs, for editors
    ///
    /// Example: mandoline job schema > job.schema.json
    Schema,
    /// Shows a job, its tasks and their load; exits with 1 if the job does not exist
    Get {
        /// The job's name
        name: JobName,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Lists the jobs
    List(AdminArgs),
    /// Lists the newest versions of a job's spec, newest first, with what each changed
    ///
    /// Example: mandoline job history kv
    History {
        /// The job's name
        name: JobName,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Restores an earlier version of a job's spec
    ///
    /// Examples:
    ///   mandoline job rollback kv
    ///   mandoline job rollback kv --to 3
    #[command(verbatim_doc_comment)]
    Rollback {
        /// The job's name
        name: JobName,
        /// The version to restore [default: the one before the newest]
        #[arg(long, value_name = "VERSION")]
        to: Option<u64>,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Removes `local_disks` from a job's spec, so that its keys move without their data
    ///
    /// `apply` and `rollback` refuse a spec that leaves this field out, because a key that moves
    /// starts empty at its next task. Use this command if the data is no longer on the tasks'
    /// disks, and then remove the field from your spec file too.
    ///
    /// Example: mandoline job remove-local-disks tenants
    RemoveLocalDisks {
        /// The job's name
        name: JobName,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Deletes a job; a job that still has tasks needs --force
    ///
    /// Callers keep using the last assignment. If you create the job again, callers follow its new
    /// assignment, and tasks that are still running join it.
    ///
    /// Example: mandoline job delete kv
    Delete {
        /// The job's name
        name: JobName,
        /// Delete the job even if it has tasks, which then lose their keys. In an exclusive job,
        /// the command waits for their leases to expire
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        ask: AdminArgs,
    },
}

/// Runs `job`.
pub(crate) async fn job(command: JobCommand) -> Result<ExitCode, UserError> {
    match command {
        JobCommand::Apply { plan: Some(plan), ask, .. } => return apply_plan(plan, &ask).await,
        JobCommand::Apply { file, if_version, ask, .. } => {
            let (spec, _) = read_spec(&file.unwrap_or_default())?;
            let request = pb::ApplyJobRequest { spec: Some((&spec).into()), if_version };
            let check_command = format!("mandoline job get {}", spec.name);
            let reply = ask.client()?.change(request, &check_command, AdminStub::apply_job).await?;
            let version = reply.version;
            let json = json!({ "name": spec.name.as_str(), "version": version });
            ask.output.print(&json, format!("job {} is at version {version}\n", spec.name));
        }
        JobCommand::Plan { file, ask } => {
            let (spec, _) = read_spec(&file)?;
            return show_plan(&spec.name, Change::Spec((&spec).into()), &ask).await;
        }
        JobCommand::Validate { file } => {
            let (spec, name) = read_spec(&file)?;
            print_text(&format!("{name}: the spec of job {} is valid\n", spec.name));
        }
        JobCommand::Schema => print_text(&format!("{:#}\n", job_file::schema())),
        JobCommand::Get { name, ask } => {
            let Some((_, job)) = ask.find_job(&name).await? else { return Ok(ExitCode::from(1)) };
            ask.output.print(&status_output::job_json(&job), status_output::job_page(&job));
        }
        JobCommand::List(ask) => {
            let jobs = ask.client()?.status().await?.jobs;
            let json = jobs.iter().map(status_output::job_json).collect();
            ask.output.print(&json, status_output::job_table(&jobs));
        }
        JobCommand::History { name, ask } => return history(&name, &ask).await,
        JobCommand::Rollback { name, to, ask } => return rollback(&name, to, &ask).await,
        JobCommand::RemoveLocalDisks { name, ask } => return remove_local_disks(&name, &ask).await,
        JobCommand::Delete { name, force, ask } => return delete(&name, force, &ask).await,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the spec in a file, and the file's name for messages.
fn read_spec(file: &Path) -> Result<(JobSpec, String), UserError> {
    let (text, name) = read(file)?;
    Ok((job_file::parse(&text, &name)?, name))
}

/// Lists the versions of a spec.
async fn history(name: &JobName, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let Some((client, _)) = ask.find_job(name).await? else { return Ok(ExitCode::from(1)) };
    let json = history_json(&client, name.as_str()).await?;
    let columns = [("VERSION", "/version"), ("AT", "/at"), ("BY", "/by"), ("CHANGE", "/changes")];
    ask.output.print(&json, TextTable::of(&json, &columns));
    Ok(ExitCode::SUCCESS)
}

/// Returns the stored versions of a job's spec as JSON, newest first.
pub(crate) async fn history_json(client: &AssignerClient, name: &str) -> Result<Value, UserError> {
    let versions = versions(client, name).await?;
    let entry = |(index, version): (usize, &pb::JobVersion)| {
        let before = index.checked_sub(1).and_then(|before| versions[before].spec.as_ref());
        let changes = match (before, &version.spec) {
            (Some(before), Some(after)) => job_text::changed_fields(before, after),
            _ => Vec::new(),
        };
        json!({
            "version": version.version,
            "at": time(version.at_ms),
            "by": (!version.by.is_empty()).then_some(&version.by),
            "changes": changes,
            "spec": job_text::json(version.spec.as_ref()),
        })
    };
    Ok(versions.iter().enumerate().rev().map(entry).collect())
}

/// Returns the stored versions of a job's spec, oldest first.
async fn versions(client: &AssignerClient, job: &str) -> Result<Vec<pb::JobVersion>, UserError> {
    let request = pb::GetJobHistoryRequest { job: job.to_owned() };
    Ok(client.ask(request, AdminStub::get_job_history).await?.versions)
}

/// Applies an earlier spec again. If another operator changes the job meanwhile, the assigner
/// refuses.
async fn rollback(name: &JobName, to: Option<u64>, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let Some((client, _)) = ask.find_job(name).await? else { return Ok(ExitCode::from(1)) };
    let versions = versions(&client, name.as_str()).await?;
    let check_command = format!("mandoline job history {name}");
    let newest = versions.last().map_or(0, |newest| newest.version);
    let target = match to {
        Some(to) => versions.iter().find(|version| version.version == to),
        None => versions.iter().rev().nth(1),
    };
    let Some(target) = target else {
        let what = to.map_or_else(
            || format!("job {name} has no earlier version"),
            |to| format!("the spec of job {name} at version {to} is not stored"),
        );
        return Err(
            UserError::new(what).try_this(format!("`{check_command}` lists the stored versions"))
        );
    };
    let request = pb::ApplyJobRequest { spec: target.spec.clone(), if_version: Some(newest) };
    let version = client.change(request, &check_command, AdminStub::apply_job).await?.version;
    let json = json!({ "name": name.as_str(), "version": version, "from": target.version });
    let text = if version == newest {
        format!("job {name} has that spec already, at version {version}\n")
    } else {
        format!(
            "job {name} has the spec of version {} again, and is at version {version}\n",
            target.version
        )
    };
    ask.output.print(&json, text);
    Ok(ExitCode::SUCCESS)
}

/// Applies the job's spec without `local_disks`. If another operator changes the job meanwhile, the
/// assigner refuses.
async fn remove_local_disks(name: &JobName, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let Some((client, job)) = ask.find_job(name).await? else { return Ok(ExitCode::from(1)) };
    let spec = job.spec.map(|spec| pb::JobSpec { local_disks: Some(0), ..spec });
    let request = pb::ApplyJobRequest { spec, if_version: Some(job.version) };
    let check_command = format!("mandoline job get {name}");
    let version = client.change(request, &check_command, AdminStub::apply_job).await?.version;
    let json = json!({ "name": name.as_str(), "version": version });
    ask.output
        .print(&json, format!("job {name} has no local_disks, and is at version {version}\n"));
    Ok(ExitCode::SUCCESS)
}

/// Deletes a job, and waits until it is gone.
async fn delete(name: &JobName, force: bool, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let Some((client, _)) = ask.find_job(name).await? else { return Ok(ExitCode::from(1)) };
    let request = pb::DeleteJobRequest { job: name.to_string(), force };
    let check_command = format!("mandoline job get {name}");
    if !client.change(request, &check_command, AdminStub::delete_job).await?.gone {
        eprintln!("waiting until the leases of its tasks are over");
        while client.job_status(name).await?.is_some_and(|status| status.deleting) {
            tokio::time::sleep(DELETION_POLL).await;
        }
    }
    ask.output.print(&json!({ "name": name.as_str() }), format!("job {name} is deleted\n"));
    Ok(ExitCode::SUCCESS)
}

/// How often to ask if a job is gone. A person at a terminal notices no shorter delay.
const DELETION_POLL: Duration = Duration::from_millis(200);
