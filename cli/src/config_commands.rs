//! The commands `config set|get|list|history|rollback|delete`. They change documents, which all
//! proxies get through the assigners.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use mandoline::documents::DocumentName;
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::output::print_text;
use mandoline_cli_support::text_table::TextTable;
use mandoline_config_values::text::ChangeReason;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_proxy::file::sections::documents::check_document;
use serde_json::{Value, json};

use crate::admin_commands::{self, AdminArgs, time};

/// Manages versioned documents for all proxies, such as routes, scripts and key files
///
/// The assigners store the documents. A proxy that has `documents` in its configuration file
/// applies a change within a second. It keeps its documents while the assigners are down, and
/// across a restart.
#[derive(Debug, Subcommand)]
#[command(verbatim_doc_comment)]
pub(crate) enum ConfigCommand {
    /// Creates or replaces a document
    ///
    /// The command warns if a configuration (.yaml) or a script (.lua) has a mistake. Proxies may
    /// then keep using the previous version.
    ///
    /// Examples:
    ///   mandoline config set routes/carts.yaml carts.yaml --why 'carts has a new path'
    ///   mandoline config get routes/carts.yaml | sed s/30s/10s/ | mandoline config set routes/carts.yaml -
    #[command(verbatim_doc_comment)]
    Set {
        /// The document's name, such as routes/carts.yaml
        name: DocumentName,
        /// The file with its new text; `-` reads standard input
        file: PathBuf,
        /// Reject a document that has a mistake. Only documents whose names end with .yaml, .yml or
        /// .lua are checked
        #[arg(long)]
        strict: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Prints a document
    Get {
        /// The document's name
        name: DocumentName,
        /// Print this version [default: the newest]
        #[arg(long, value_name = "VERSION")]
        at: Option<u64>,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Lists the documents
    List(AdminArgs),
    /// Lists the versions of a document, newest first
    History {
        /// The document's name
        name: DocumentName,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Restores an earlier version of a document, even of a deleted one
    ///
    /// Example: mandoline config rollback routes/carts.yaml --to 3
    Rollback {
        /// The document's name
        name: DocumentName,
        /// The version to restore [default: the one before the newest]
        #[arg(long, value_name = "VERSION")]
        to: Option<u64>,
        /// The reason for the change, which `config history` shows [default: the restored version]
        #[arg(long, value_name = "TEXT")]
        why: Option<ChangeReason>,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Deletes a document; `config rollback` brings it back
    Delete {
        /// The document's name
        name: DocumentName,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// The conditions and the reason of a change.
#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Change the document only if it is at this version (0: only if it does not exist)
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    /// The reason for the change, which `config history` shows
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    why: ChangeReason,
    #[command(flatten)]
    ask: AdminArgs,
}

/// Runs `config`.
pub(crate) async fn run(command: ConfigCommand) -> Result<ExitCode, UserError> {
    match command {
        ConfigCommand::Set { name, file, strict, change } => {
            let (text, _) = admin_commands::read(&file)?;
            match check_document(&name, &text) {
                Err(mistake) if strict => return Err(mistake),
                Err(mistake) => {
                    eprintln!("warning: this document has a mistake: {}", mistake.line());
                }
                Ok(()) => {}
            }
            set(&name, Some(text), change).await?;
        }
        ConfigCommand::Delete { name, change } => set(&name, None, change).await?,
        ConfigCommand::Get { name, at, ask } => {
            let reply = get(&ask.client()?, &name, at.unwrap_or_default()).await?;
            let pb::GetDocumentReply { version, text, .. } = reply;
            let json = json!({ "name": name.as_str(), "version": version, "text": text });
            if ask.output.is_json() {
                ask.output.print(&json, "");
            } else {
                // The text goes into files, so it stays as it is.
                print_text(&text);
            }
        }
        ConfigCommand::List(ask) => {
            let entries = list(&ask.client()?, "").await?;
            ask.output.print(&entries.iter().map(entry_json).collect(), table(&entries));
        }
        ConfigCommand::History { name, ask } => {
            let entries = list(&ask.client()?, name.as_str()).await?;
            ask.output.print(&entries.iter().map(entry_json).collect(), table(&entries));
        }
        ConfigCommand::Rollback { name, to, why, ask } => rollback(&name, to, why, ask).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the names and versions of all documents as JSON, without their text.
pub(crate) async fn documents_json(client: &AssignerClient) -> Result<Value, UserError> {
    Ok(list(client, "").await?.iter().map(entry_json).collect())
}

async fn set(
    name: &DocumentName,
    text: Option<String>,
    change: ChangeArgs,
) -> Result<(), UserError> {
    let ChangeArgs { if_version, why, ask } = change;
    let verb = if text.is_some() { "set" } else { "deleted" };
    let request = pb::SetDocumentRequest { name: name.to_string(), text, if_version, why: why.0 };
    let check_command = format!("mandoline config history {name}");
    let client = ask.client()?;
    let version = client.change(request, &check_command, AdminStub::set_document).await?.version;
    let json = json!({ "name": name.as_str(), "version": version });
    ask.output.print(&json, format!("{name} was {verb}, and is at version {version}\n"));
    Ok(())
}

async fn rollback(
    name: &DocumentName,
    to: Option<u64>,
    why: Option<ChangeReason>,
    ask: AdminArgs,
) -> Result<(), UserError> {
    let client = ask.client()?;
    let versions = list(&client, name.as_str()).await?;
    let newest = versions.first().map_or(0, |newest| newest.version);
    let to = match to {
        Some(to) => to,
        None => versions.get(1).map(|earlier| earlier.version).ok_or_else(|| {
            UserError::new(format!("{name} has no earlier version"))
                .try_this(format!("`mandoline config history {name}` lists its versions"))
        })?,
    };
    let text = get(&client, name, to).await?.text;
    // If another operator changes the document meanwhile, this change is refused.
    let is_deleted = versions.first().is_none_or(|newest| newest.bytes.is_none());
    let change = ChangeArgs {
        if_version: Some(if is_deleted { 0 } else { newest }),
        why: why.unwrap_or_else(|| ChangeReason(format!("back to version {to}"))),
        ask,
    };
    set(name, Some(text), change).await
}

async fn get(
    client: &AssignerClient,
    name: &DocumentName,
    version: u64,
) -> Result<pb::GetDocumentReply, UserError> {
    let request = pb::GetDocumentRequest { name: name.to_string(), version };
    client.ask(request, AdminStub::get_document).await
}

async fn list(client: &AssignerClient, name: &str) -> Result<Vec<pb::DocumentSummary>, UserError> {
    let request = pb::ListDocumentsRequest { name: name.to_owned() };
    Ok(client.ask(request, AdminStub::list_documents).await?.documents)
}

fn entry_json(entry: &pb::DocumentSummary) -> Value {
    json!({
        "name": entry.name,
        "version": entry.version,
        "set_at": time(entry.set_at_ms),
        "why": entry.why,
        "bytes": entry.bytes,
    })
}

fn table(entries: &[pb::DocumentSummary]) -> TextTable {
    let mut table = TextTable::new(&["DOCUMENT", "VERSION", "BYTES", "SET AT", "WHY"]);
    for entry in entries {
        let bytes = entry.bytes.map_or_else(|| "deleted".to_owned(), |bytes| bytes.to_string());
        let version = entry.version.to_string();
        let set_at = time(entry.set_at_ms);
        let set_at = set_at.unwrap_or_default();
        table.row([entry.name.clone(), version, bytes, set_at, entry.why.clone()]);
    }
    table
}
