//! `mandoline what-if`, and the plans of `mandoline job`: shows the moves that a change would
//! cause, and applies such a plan.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use mandoline_cli_support::assigner_client::AdminStub;
use mandoline_cli_support::job_text;
use mandoline_cli_support::status_output::{
    generation, has_too_few_requests, imbalance, millionths, units,
};
use mandoline_cli_support::text_table::TextTable;
use mandoline_config_values::units::age;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_proto::pb::plan_change_request::Change;
use serde_json::{Value, json};

use crate::admin_commands::{AdminArgs, no_such_job, time};
use crate::moves::move_json;

/// How many moves the text output shows. JSON has up to 1,000.
const MOVES_SHOWN: usize = 20;

/// Previews what would move if tasks left or joined, or slices had more replicas
///
/// The command changes nothing. It prints a plan with the moves that the balancer would make now,
/// and `mandoline job apply --plan ID` carries them out. A plan is valid for an hour, as long as
/// the spec and the tasks do not change. To preview a change of the spec, use `mandoline job plan`.
///
/// Examples:
///   mandoline what-if kv --drain zone=a
///   mandoline what-if kv --drain kv-3,kv-4
///   mandoline what-if kv --tasks +5
///   mandoline what-if kv --replicas 4
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct WhatIfArgs {
    /// The job's name
    job: JobName,
    #[command(flatten)]
    change: ChangeArgs,
    #[command(flatten)]
    ask: AdminArgs,
}

/// The change to try out: one of these.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ChangeArgs {
    /// Suppose that these tasks drain. Give their names, or labels such as zone=a
    #[arg(long, value_name = "TASK,..", value_delimiter = ',')]
    drain: Vec<String>,
    /// Suppose that this many tasks join, similar to the existing ones
    #[arg(long, value_name = "+COUNT", value_parser = parse_added_tasks, allow_hyphen_values = true)]
    tasks: Option<u32>,
    /// Suppose that this many tasks serve each slice
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
}

/// Reads `+5` or `5`.
fn parse_added_tasks(text: &str) -> Result<u32, String> {
    let count = text.strip_prefix('+').unwrap_or(text).parse().ok();
    count.filter(|count| (1..=1_000).contains(count)).ok_or_else(|| {
        if text.starts_with('-') {
            "to take tasks away, name them with --drain".to_owned()
        } else {
            format!("{text:?} is no number of tasks: give +1 to +1000")
        }
    })
}

/// Runs `what-if`.
pub(crate) async fn run(args: WhatIfArgs) -> Result<ExitCode, UserError> {
    let WhatIfArgs { job, change: ChangeArgs { drain, tasks, replicas }, ask } = args;
    let change = match (tasks, replicas) {
        (Some(count), _) => Change::MoreTasks(count),
        (None, Some(count)) => Change::Replicas(count),
        (None, None) => Change::Drain(pb::DrainTasks { tasks: drain }),
    };
    show_plan(&job, change, &ask).await
}

/// Asks for a plan, and prints it.
pub(crate) async fn show_plan(
    job: &JobName,
    change: Change,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let client = ask.client()?;
    let status = client.job_status(job).await?;
    let is_noisy =
        status.as_ref().is_some_and(|it| imbalance(it).is_some() && has_too_few_requests(it));
    let changes = match (status, &change) {
        (Some(status), Change::Spec(after)) => {
            job_text::changed_fields(&status.spec.unwrap_or_default(), after)
        }
        (None, Change::Spec(_)) | (Some(_), _) => Vec::new(),
        (None, _) => return Ok(no_such_job(&client, job).await),
    };
    let request = pb::PlanChangeRequest { job: job.to_string(), change: Some(change) };
    let mut plan = client.ask(request, AdminStub::plan_change).await?;
    if is_noisy {
        plan.notes.push("too few requests to judge: the loads may be chance".to_owned());
    }
    ask.output.print(&as_json(job, &plan, &changes), as_text(job, &plan, &changes));
    Ok(ExitCode::SUCCESS)
}

/// Carries out a plan.
pub(crate) async fn apply_plan(plan: String, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let client = ask.client()?;
    let request = pb::ApplyPlanRequest { plan };
    let reply = client.change(request, "mandoline audit", AdminStub::apply_plan).await?;
    let json = json!({
        "name": reply.job,
        "version": reply.version,
        "moves": reply.moves,
        "made_before": reply.made,
        "left_out": reply.left_out,
        "age_ms": reply.age_ms,
        "notes": reply.notes,
    });
    ask.output.print(&json, applied_text(&reply));
    Ok(ExitCode::SUCCESS)
}

fn applied_text(reply: &pb::ApplyPlanReply) -> String {
    let pb::ApplyPlanReply { job, version, moves, age_ms, made, notes, .. } = reply;
    let mut page = format!("job {job} is at version {version}; slices moved: {moves}\n");
    page.push_str(&format!("The plan was made {} ago.\n", age(Duration::from_millis(*age_ms))));
    if *made > 0 {
        page.push_str(&format!("note: the balancer has made {made} of its moves since\n"));
    }
    page.extend(notes.iter().map(|note| format!("note: {note}\n")));
    page
}

fn as_json(job: &JobName, plan: &pb::PlanChangeReply, changes: &[String]) -> Value {
    json!({
        "job": job.as_str(),
        "plan": (!plan.plan.is_empty()).then_some(&plan.plan),
        "generation": generation(plan.base),
        "version": plan.version,
        "at": time(plan.made_at_ms),
        "creates": plan.creates,
        "changes": changes,
        "moves": plan.moves.iter().map(move_json).collect::<Vec<_>>(),
        "moves_total": plan.moves_total,
        "moved_keys": millionths(plan.moved_keys),
        "moved_load": millionths(plan.moved_load),
        "imbalance_before": millionths(plan.imbalance_before.into()),
        "imbalance_after": millionths(plan.imbalance_after.into()),
        "tasks": plan.tasks.iter().map(task_json).collect::<Vec<_>>(),
        "notes": plan.notes,
    })
}

fn task_json(task: &pb::PlannedTask) -> Value {
    json!({
        "name": task.name,
        "before": units(task.before),
        "after": units(task.after),
        "slices_before": task.slices_before,
        "slices_after": task.slices_after,
    })
}

fn as_text(job: &JobName, plan: &pb::PlanChangeReply, changes: &[String]) -> String {
    let percent = |share: u64| format!("{:.1}%", 100.0 * millionths(share));
    let mut page = match plan.moves_total {
        _ if plan.creates => format!("Job {job} would be created.\n"),
        0 => "No slice would move.\n".to_owned(),
        moves => format!(
            "{moves} slices would move: {} of the keys and {} of the load.\n",
            percent(plan.moved_keys),
            percent(plan.moved_load),
        ),
    };
    if plan.tasks.iter().any(|task| task.before > 0) {
        page.push_str(&format!(
            "The busiest task has {:.2} times the mean load, and then {:.2} times.\n",
            millionths(plan.imbalance_before.into()),
            millionths(plan.imbalance_after.into()),
        ));
    }
    if !changes.is_empty() {
        page.push_str("The spec would change:\n");
        page.extend(changes.iter().map(|change| format!("  {change}\n")));
    }
    page.extend(plan.notes.iter().map(|note| format!("note: {note}\n")));
    if plan.moves_total > 0 {
        let tasks = plan.tasks.iter().map(task_json).collect();
        let moves = plan.moves.iter().take(MOVES_SHOWN).map(move_json).collect();
        let tasks = TextTable::of(&tasks, &TASK_COLUMNS);
        let moves = TextTable::of(&moves, &MOVE_COLUMNS);
        page.push_str(&format!("\n{tasks}\n{moves}"));
        let more = plan.moves_total.saturating_sub(MOVES_SHOWN as u64);
        if more > 0 {
            page.push_str(&format!("... and {more} more\n"));
        }
    }
    if !plan.plan.is_empty() {
        let at = time(plan.made_at_ms).map(|at| format!(" (made at {at})")).unwrap_or_default();
        page.push_str(&format!(
            "\nTo do this within an hour{at}: mandoline job apply --plan {}\n",
            plan.plan
        ));
    }
    page
}

const TASK_COLUMNS: [(&str, &str); 5] = [
    ("TASK", "/name"),
    ("LOAD", "/before"),
    ("THEN", "/after"),
    ("SLICES", "/slices_before"),
    ("THEN", "/slices_after"),
];
const MOVE_COLUMNS: [(&str, &str); 5] = [
    ("SLICE", "/slice"),
    ("FROM", "/from/task"),
    ("TO", "/to/task"),
    ("REASON", "/reason"),
    ("LOAD", "/load"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_of_new_tasks_may_have_a_plus() {
        assert_eq!((parse_added_tasks("+5"), parse_added_tasks("12")), (Ok(5), Ok(12)));
        assert!(parse_added_tasks("-2").unwrap_err().contains("--drain"));
        for bad in ["0", "", "+", "x", "1001"] {
            assert!(parse_added_tasks(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_plan_is_shown_with_its_command() {
        let step = pb::MoveRecord {
            slice: Some(pb::Slice { first: 0, last: 255 }),
            from_task: "a".to_owned(),
            to_task: "b".to_owned(),
            reason: "drain".to_owned(),
            load: 1_500,
            ..pb::MoveRecord::default()
        };
        let task = pb::PlannedTask {
            name: "a".to_owned(),
            before: 9_000,
            slices_before: 32,
            ..pb::PlannedTask::default()
        };
        let plan = pb::PlanChangeReply {
            plan: "5f3a9c01".to_owned(),
            moves: vec![step; 25],
            moves_total: 32,
            moved_keys: 500_000,
            tasks: vec![task],
            notes: vec!["beware".to_owned()],
            ..pb::PlanChangeReply::default()
        };
        let changes = ["band: 2% -> 3%".to_owned()];
        let text = as_text(&"kv".parse().unwrap(), &plan, &changes);
        for part in [
            "32 slices would move: 50.0% of the keys",
            "The spec would change:\n  band: 2% -> 3%\n",
            "note: beware",
            "a      9.0   0.0      32     0",
            "..00000000000000ff  a     b   drain    1.5",
            "... and 12 more",
            "mandoline job apply --plan 5f3a9c01",
        ] {
            assert!(text.contains(part), "{part}\n{text}");
        }
        let nothing = as_text(&"kv".parse().unwrap(), &pb::PlanChangeReply::default(), &[]);
        assert_eq!(nothing, "No slice would move.\n");
    }
}
