//! `mandoline moves` lists the latest moves of a job, and `mandoline audit` the latest changes by
//! operators.

use std::process::ExitCode;

use clap::Args;
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::status_output::{generation, slice, units};
use mandoline_cli_support::text_table::TextTable;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use serde_json::{Value, json};

use crate::admin_commands::{AdminArgs, time};

/// Shows the latest moves of a job with their reasons, oldest first
///
/// A move appears in the list when its hand-off starts, and disappears if the hand-off is
/// cancelled.
///
/// Example: mandoline moves kv --newest 20
#[derive(Debug, Args)]
pub(crate) struct MovesArgs {
    /// The job's name
    job: JobName,
    /// How many of the newest moves to show
    #[arg(short, long, default_value_t = 50, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    newest: u32,
    #[command(flatten)]
    ask: AdminArgs,
}

/// Runs `moves`.
pub(crate) async fn moves(args: MovesArgs) -> Result<ExitCode, UserError> {
    let MovesArgs { job, newest, ask } = args;
    let Some((client, _)) = ask.find_job(&job).await? else { return Ok(ExitCode::from(1)) };
    let request = pb::ListMovesRequest { job: job.to_string(), newest };
    let moves = client.ask(request, AdminStub::list_moves).await?.moves;
    ask.output.print(&moves.iter().map(move_json).collect(), moves_table(&moves));
    Ok(ExitCode::SUCCESS)
}

/// Returns a move as JSON.
pub(crate) fn move_json(record: &pb::MoveRecord) -> Value {
    let end = |session: u64, task: &str| {
        let task = (!task.is_empty()).then_some(task);
        (session != 0 || task.is_some())
            .then(|| json!({ "session": (session != 0).then_some(session), "task": task }))
    };
    json!({
        "generation": generation(record.generation),
        "slice": slice(record.slice),
        "from": end(record.from, &record.from_task),
        "to": end(record.to, &record.to_task),
        "reason": record.reason,
        "load": units(record.load),
        "before": units(record.before),
        "after": units(record.after),
        "at": time(record.at_ms),
        "by": (!record.by.is_empty()).then_some(&record.by),
    })
}

/// Returns moves as a table.
pub(crate) fn moves_table(moves: &[pb::MoveRecord]) -> TextTable {
    let heading = ["GENERATION", "SLICE", "FROM", "TO", "REASON", "LOAD", "BEFORE", "AFTER", "AT"];
    let mut table = TextTable::new(&heading);
    let end = |session: u64, task: &str| match (session, task) {
        (0, "") => String::new(),
        (session, "") => format!("s{session}"),
        (_, task) => task.to_owned(),
    };
    for record in moves {
        table.row([
            generation(record.generation),
            slice(record.slice),
            end(record.from, &record.from_task),
            end(record.to, &record.to_task),
            record.reason.clone(),
            format!("{:.1}", units(record.load)),
            format!("{:.1}", units(record.before)),
            format!("{:.1}", units(record.after)),
            time(record.at_ms).unwrap_or_default(),
        ]);
    }
    table
}

/// Shows the latest changes by operators, oldest first: who changed what, and when
///
/// The assigners keep the newest 1,000 changes, and their log files have all of them. Each entry
/// shows the name that the caller claimed, such as ann@laptop, followed by the address that the
/// call came from.
///
/// If the cluster has an access file, the caller's authenticated name comes first, in brackets. A
/// caller cannot forge it, because a claimed name cannot contain brackets. A node that joins or
/// changes its address is listed by its id and address.
///
/// Trust only the last address in a line, because a caller can put other addresses into its name.
/// Without an access file or an operators' token, a caller can forge the last address too.
///
/// Example: mandoline audit --newest 20
#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// How many of the newest changes to show
    #[arg(short, long, default_value_t = 50, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    newest: u32,
    #[command(flatten)]
    ask: AdminArgs,
}

/// Runs `audit`.
pub(crate) async fn audit(args: AuditArgs) -> Result<ExitCode, UserError> {
    let AuditArgs { newest, ask } = args;
    let json = changes_json(&ask.client()?, newest).await?;
    let table = TextTable::of(&json, &[("AT", "/at"), ("CHANGE", "/what"), ("BY", "/by")]);
    ask.output.print(&json, table);
    Ok(ExitCode::SUCCESS)
}

/// Returns the newest changes as JSON, oldest first; zero means all that are stored.
pub(crate) async fn changes_json(client: &AssignerClient, newest: u32) -> Result<Value, UserError> {
    let reply = client.ask(pb::ListChangesRequest { newest }, AdminStub::list_changes).await?;
    let change = |change: &pb::OperatorChange| json!({ "at": time(change.at_ms), "by": change.by, "what": change.what });
    Ok(reply.changes.iter().map(change).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_are_shown_with_their_reasons() {
        let record = pb::MoveRecord {
            generation: Some(pb::Generation { incarnation: 1, number: 7 }),
            slice: Some(pb::Slice { first: 0, last: 255 }),
            from: 3,
            to: 2,
            to_task: "b".to_owned(),
            reason: "load".to_owned(),
            load: 500,
            before: 2_000,
            after: 1_500,
            at_ms: 1_798_000_000_123,
            ..pb::MoveRecord::default()
        };
        let json = move_json(&record);
        assert_eq!((&json["from"]["session"], &json["from"]["task"]), (&json!(3), &Value::Null));
        assert_eq!((&json["to"]["task"], &json["by"]), (&json!("b"), &Value::Null));
        let expected = "\
GENERATION  SLICE                               FROM  TO  REASON  LOAD  BEFORE  AFTER  AT
       1.7  0000000000000000..00000000000000ff  s3    b   load     0.5     2.0    1.5  2026-12-23T04:26:40.123Z
";
        assert_eq!(moves_table(std::slice::from_ref(&record)).to_string(), expected);
        let lost = pb::MoveRecord { from: 0, from_task: "a".to_owned(), at_ms: 0, ..record };
        assert_eq!(move_json(&lost)["from"], json!({ "session": null, "task": "a" }));
        let table = moves_table(&[lost]).to_string();
        let cells: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(cells[2..], ["a", "b", "load", "0.5", "2.0", "1.5", "-"]);
    }
}
