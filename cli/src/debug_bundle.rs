//! `mandoline debug bundle`: everything that a bug report needs, in one file.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use flate2::Compression;
use flate2::write::GzEncoder;
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient, ClientArgs};
use mandoline_cli_support::status_output;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use serde_json::Value;

use crate::check::ClusterCheck;
use crate::config_commands::documents_json;
use crate::jobs::history_json;
use crate::moves::{changes_json, move_json};
use crate::pause::pauses_json;

/// Collects information for bug reports
#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Collects what a bug report needs in one file, without secrets
    ///
    /// The file contains the status, alarms and metrics of all nodes, and the specs, moves and
    /// changes of all jobs. So it reveals the names and addresses of tasks and operators, and the
    /// paths of pauses. It contains no tokens, and not the text of any document.
    ///
    /// Example: mandoline debug bundle mandoline-debug.tar.gz
    Bundle {
        /// The file to write
        #[arg(default_value = "mandoline-debug.tar.gz")]
        file: PathBuf,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// The files of a bundle.
#[derive(Default)]
struct Bundle {
    files: Vec<(String, String)>,
    /// The files that could not be collected, each with its error.
    missing: Vec<String>,
}

impl Bundle {
    fn add(&mut self, name: &str, text: Result<String, UserError>) {
        match text {
            Ok(text) => self.files.push((name.to_owned(), text)),
            Err(error) => self.missing.push(format!("{name}: {}", error.line())),
        }
    }

    fn add_json(&mut self, name: &str, json: Result<Value, UserError>) {
        self.add(name, json.map(|json| format!("{json:#}\n")));
    }

    /// Returns the archive.
    fn pack(self) -> std::io::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (name, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o644);
            archive.append_data(&mut header, format!("mandoline-debug/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()
    }
}

/// Runs a command.
pub(crate) async fn run(command: DebugCommand) -> Result<ExitCode, UserError> {
    let DebugCommand::Bundle { file, client } = command;
    let client = AssignerClient::new(&client)?;
    let mut bundle = collect(&client).await?;
    let missing = std::mem::take(&mut bundle.missing);
    if !missing.is_empty() {
        bundle.files.push(("missing.txt".to_owned(), missing.join("\n") + "\n"));
    }
    let count = bundle.files.len();
    let failed =
        |error| UserError::new("cannot write the bundle").because(error).at(file.display());
    let archive = bundle.pack().map_err(failed)?;
    let new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&file);
    new.and_then(|mut new| new.write_all(&archive)).map_err(failed)?;
    let file = file.display();
    let size = archive.len() >> 10;
    println!("{file}: {count} files, {size} KiB. Read them before you send them");
    for missing in missing {
        eprintln!("missing: {missing}");
    }
    Ok(ExitCode::SUCCESS)
}

async fn collect(client: &AssignerClient) -> Result<Bundle, UserError> {
    let mut bundle = Bundle::default();
    let status = client.status().await?;
    bundle.add_json("status.json", Ok(status_output::status_json(&status)));
    bundle.add_json("check.json", ClusterCheck::ask(client).await.map(|check| check.json()));
    bundle.add_json("audit.json", changes_json(client, 0).await);
    bundle.add_json("pauses.json", pauses_json(client).await);
    bundle.add_json("documents.json", documents_json(client).await);
    for job in status.jobs.iter().filter_map(|job| job.spec.as_ref()) {
        let name = &job.name;
        let request = pb::ListMovesRequest { job: name.clone(), newest: 0 };
        let moves = client.ask(request, AdminStub::list_moves).await;
        let moves = moves.map(|reply| reply.moves.iter().map(move_json).collect());
        bundle.add_json(&format!("jobs/{name}/moves.json"), moves);
        bundle.add_json(&format!("jobs/{name}/history.json"), history_json(client, name).await);
    }
    for node in &status.nodes {
        for (file, path) in [("metrics.txt", "/metrics"), ("readyz.txt", "/readyz?verbose")] {
            let page = client.page(&node.client_address, path).await;
            bundle.add(&format!("nodes/n{}/{file}", node.node), page);
        }
    }
    let version = format!("mandoline {} collected this\n", env!("CARGO_PKG_VERSION"));
    bundle.add("version.txt", Ok(version));
    Ok(bundle)
}
