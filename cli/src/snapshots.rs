//! `mandoline snapshot`: saves the whole cluster to a file, checks such a file, and restores it.

use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;
use mandoline_assigner::raft::backup::{self, Backup, BackupError};
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::output::OutputArgs;
use mandoline_cli_support::text_table::TextTable;
use mandoline_core::model::abilities::TaskState;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use serde_json::json;

use crate::admin_commands::{AdminArgs, time};

/// Backs up and restores the whole cluster
///
/// A snapshot contains all jobs with their history, all documents and the active pauses. It
/// contains no certificates and no tokens.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Saves a snapshot of the cluster to a file
    ///
    /// Any node can provide the snapshot, even if the others are lost. An existing file is replaced
    /// only once the new one is complete, and only your user can read the file. If the existing
    /// file holds a snapshot of another cluster, it is kept as FILE.previous.
    ///
    /// Example: mandoline snapshot save "backup-$(date +%F).snapshot"
    Save {
        /// The file, or `-` for standard output
        file: PathBuf,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Checks a snapshot, and shows what it contains
    Verify {
        /// The file
        file: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Restores a snapshot into an empty data directory, from which a node starts a new cluster
    ///
    /// Use this if a majority of the nodes have lost their disks. First stop all nodes, and empty
    /// their data directories. Then restore on one node, and start that node with --init. Or
    /// restore on the first node of the --peers list, and start all nodes.
    ///
    /// Tasks and callers reconnect by themselves. The keys of exclusive jobs have no owner for the
    /// first minute, because the old owners may still be serving them.
    ///
    /// Example: mandoline snapshot restore backup.snapshot --data-dir /var/lib/mandoline
    Restore {
        /// The file
        file: PathBuf,
        /// The data directory of the node
        #[arg(
            long,
            env = "MANDOLINE_DATA_DIR",
            value_name = "DIR",
            default_value = "mandoline-data"
        )]
        data_dir: PathBuf,
        /// Restore although the tasks of a job without a store then discard their state
        #[arg(long)]
        force: bool,
    },
}

/// Runs a command.
pub(crate) async fn run(command: SnapshotCommand) -> Result<ExitCode, UserError> {
    match command {
        SnapshotCommand::Save { file, ask } => save(&file, &ask).await?,
        SnapshotCommand::Verify { file, output } => {
            let (content, backup) = read(&file)?;
            print_summary(output, &backup, content.len());
        }
        SnapshotCommand::Restore { file, data_dir, force } => restore(&file, &data_dir, force)?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn save(file: &Path, ask: &AdminArgs) -> Result<(), UserError> {
    let is_stdout = file == Path::new("-");
    if is_stdout && std::io::stdout().is_terminal() {
        return Err(UserError::new(
            "a snapshot is binary data, so it is not printed to a terminal",
        )
        .try_this("mandoline snapshot save backup.snapshot"));
    }
    let content = fetch(&ask.client()?).await?;
    let backup = decode(&content)
        .map_err(|error| UserError::new("the assigner sent no valid snapshot").because(error))?;
    if !backup.is_latest {
        eprintln!(
            "warning: the cluster has no leader. The snapshot has what this node knows, and the newest changes may be \
             missing"
        );
    }
    if is_stdout {
        let mut out = std::io::stdout().lock();
        return out.write_all(&content).and_then(|()| out.flush()).map_err(|error| {
            UserError::new("cannot write the snapshot to standard output").because(error)
        });
    }
    keep_other_cluster(file, &backup)?;
    write(file, &content)?;
    print_summary(ask.output, &backup, content.len());
    Ok(())
}

/// Copies a snapshot of another cluster to `FILE.previous`. It may be the last one of a cluster
/// that was lost.
fn keep_other_cluster(file: &Path, new: &Backup) -> Result<(), UserError> {
    // A pipe or a device would make the read wait.
    if !file.is_file() {
        return Ok(());
    }
    let Ok((content, old)) = read(file) else { return Ok(()) };
    let Some(cluster) = old.state.cluster.filter(|old| Some(*old) != new.state.cluster) else {
        return Ok(());
    };
    let previous = file.with_added_extension("previous");
    write(&previous, &content)?;
    eprintln!(
        "warning: {} had a snapshot of another cluster, {cluster}. It is kept as {}",
        file.display(),
        previous.display()
    );
    Ok(())
}

fn write(file: &Path, content: &[u8]) -> Result<(), UserError> {
    backup::write(file, content).map_err(|error| {
        UserError::new("cannot write the snapshot").because(error).at(file.display())
    })
}

fn decode(content: &[u8]) -> Result<Backup, BackupError> {
    let backup = Backup::decode(content)?;
    let is_empty = backup.state.cluster.is_none() && backup.state.jobs.is_empty();
    if is_empty { Err(BackupError::NoCluster) } else { Ok(backup) }
}

async fn fetch(client: &AssignerClient) -> Result<Vec<u8>, UserError> {
    // The closure reads all parts. If the node dies between two of them, the client asks the next
    // node.
    let call = async |admin: &mut AdminStub, request| {
        let mut parts = admin.save_snapshot(request).await?.into_inner();
        let mut content = Vec::new();
        while let Some(part) = parts.message().await? {
            content.extend_from_slice(&part.data);
        }
        Ok(tonic::Response::new(content))
    };
    client.ask(pb::SaveSnapshotRequest {}, call).await
}

fn restore(file: &Path, data_dir: &Path, is_forced: bool) -> Result<(), UserError> {
    let (content, backup) = read(file)?;
    let jobs_with = |has: fn(&TaskState) -> bool| {
        // The tasks of an affinity job keep their keys in a restore, and have no store.
        let jobs = backup.state.jobs.iter().filter(move |(_, job)| {
            job.assignment.is_exclusive()
                && job.assignment.tasks.values().any(|task| has(&task.info.abilities.state))
        });
        jobs.map(|(name, _)| name.as_str()).collect::<Vec<_>>()
    };
    let in_memory = jobs_with(TaskState::is_only_copy);
    if !in_memory.is_empty() && !is_forced {
        let jobs = in_memory.join(" and job ");
        return Err(UserError::new("the snapshot was not restored")
            .because(format!(
                "the tasks of job {jobs} would discard the state in their memory, because their keys get new owners"
            ))
            .try_this("to keep that state, bring a majority of the old nodes back instead. If you cannot, add --force"));
    }

    backup::place(data_dir, &content).map_err(|error| {
        let failed = UserError::new("the snapshot was not restored").because(&error);
        match error {
            BackupError::InUse(_) => failed,
            _ => failed.at(data_dir.display()),
        }
    })?;
    let dir = data_dir.display();
    let saved_at = time(backup.saved_at.as_millis());
    println!(
        "{dir} is ready: its node founds a cluster with {} as of {}\nnext: mandoline assigner --init --data-dir {dir}",
        count(backup.state.jobs.len(), "job"),
        saved_at.unwrap_or_default()
    );
    for name in jobs_with(|state| state.store().is_some()) {
        eprintln!(
            "warning: the store of job {name} refuses the restored cluster, so run \
             `mandoline store bind {name} --take-over` once the node has started"
        );
    }
    Ok(())
}

fn read(file: &Path) -> Result<(Vec<u8>, Backup), UserError> {
    let read = backup::read(file).and_then(|content| Ok((decode(&content)?, content)));
    let (backup, content) = read.map_err(|error| {
        UserError::new("cannot read the snapshot").because(error).at(file.display())
    })?;
    Ok((content, backup))
}

/// Formats a count with its noun: `1 job`, `2 jobs`.
fn count(number: usize, thing: &str) -> String {
    if number == 1 { format!("1 {thing}") } else { format!("{number} {thing}s") }
}

/// Prints what a snapshot has.
fn print_summary(output: OutputArgs, backup: &Backup, bytes: usize) {
    let Backup { saved_at, version, is_latest, state } = backup;
    let jobs = state.jobs.iter().map(|(name, job)| {
        json!({
            "name": name.to_string(),
            "version": job.version,
            "tasks": job.assignment.tasks.len(),
            "slices": job.assignment.slices.iter().count(),
        })
    });
    let jobs = jobs.collect();
    let columns =
        [("JOB", "/name"), ("VERSION", "/version"), ("TASKS", "/tasks"), ("SLICES", "/slices")];
    let table = TextTable::of(&jobs, &columns);
    let cluster = state.cluster.map(|id| id.to_string());
    let saved_at = time(saved_at.as_millis());
    let documents = state.documents.documents().by_name.len();
    let pauses = state.flags.pauses.len();
    let text = format!(
        "cluster {}, saved {} by mandoline {version}{}: {bytes} bytes\n{}, {}, {}\n{table}",
        cluster.as_deref().unwrap_or_default(),
        saved_at.as_deref().unwrap_or_default(),
        if *is_latest { "" } else { ", without a leader" },
        count(state.jobs.len(), "job"),
        count(documents, "document"),
        count(pauses, "pause"),
    );
    let json = json!({
        "cluster": cluster,
        "saved_at": saved_at,
        "saved_by": version,
        "latest": is_latest,
        "bytes": bytes,
        "jobs": jobs,
        "documents": documents,
        "pauses": pauses,
    });
    output.print(&json, text);
}
