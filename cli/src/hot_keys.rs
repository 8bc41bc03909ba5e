//! `mandoline hot`: the keys with the most load, and their tasks.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use mandoline_cli_support::assigner_client::AdminStub;
use mandoline_cli_support::status_output::{has_too_few_requests, units};
use mandoline_cli_support::text_table::TextTable;
use mandoline_config_values::text::one_line;
use mandoline_core::model::key_hash::TEXT_MAX;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use serde_json::{Value, json};

use crate::admin_commands::AdminArgs;

/// Shows the hot keys of a job, hottest first, with their tasks
///
/// The load comes from the tasks' latest reports, in units per second. A request counts as one
/// unit, unless the application sets another cost. If no task or proxy has reported a key's text,
/// the table shows `@` and the key's hash. A hot group of keys is shown as its range, with the load
/// of those members that have no row of their own. If no key stands out, the table shows the
/// busiest slices.
///
/// A proxy or a gate reports the text of a key only if the key is the host or a segment of the
/// path, because other keys are often secrets. If the cluster has an access file, you need the
/// permission `operate` to see these texts.
///
/// In a job with a store, --by ranks the keys by what they cost the store. Each task reports ten
/// keys for that.
///
/// Examples:
///   mandoline hot kv
///   mandoline hot kv --by size
///   mandoline hot kv --most 100 --json | jq -r '.hot[].key'
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct HotArgs {
    /// The job's name
    job: JobName,
    /// The largest number of keys to show
    #[arg(short = 'n', long, default_value_t = 20, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    most: u32,
    /// What to rank the keys by
    #[arg(long, value_enum, default_value_t = Order::Load)]
    by: Order,
    #[command(flatten)]
    ask: AdminArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Order {
    /// Their load
    Load,
    /// The size of their state, for the keys in memory
    Size,
    /// The longest time for which a response has waited for a save, in the last minute
    HeldTime,
}

/// Runs `hot`.
pub(crate) async fn run(args: HotArgs) -> Result<ExitCode, UserError> {
    let HotArgs { job, most, by, ask } = args;
    let Some((client, status)) = ask.find_job(&job).await? else { return Ok(ExitCode::from(1)) };
    let order = match by {
        Order::Load => pb::HotOrder::Load,
        Order::Size => pb::HotOrder::Size,
        Order::HeldTime => pb::HotOrder::HeldTime,
    };
    let request = pb::ListHotRequest { job: job.to_string(), most, order: order.into() };
    let reply = client.ask(request, AdminStub::list_hot).await?;
    if reply.order() != order {
        return Err(UserError::new("the assigners rank keys only by their load")
            .try_this("update the assigners, or leave --by out"));
    }
    if by != Order::Load {
        let (json, text) = describe_costs(&job, by, &reply.hot);
        ask.output.print(&json, text);
        return Ok(ExitCode::SUCCESS);
    }

    let mut text = as_text(&job, &reply);
    if !reply.hot.is_empty() && has_too_few_requests(&status) {
        text += "The job has had too few requests to judge: this order may be chance.\n";
    }
    ask.output.print(&as_json(&job, &reply), text);
    Ok(ExitCode::SUCCESS)
}

/// Describes keys by their size or their held time.
fn describe_costs(job: &JobName, by: Order, keys: &[pb::Hot]) -> (Value, String) {
    let (field, heading) =
        if by == Order::Size { ("bytes", "SIZE") } else { ("held_seconds", "HELD") };
    let mut table = TextTable::new(&["KEY", heading, "TASKS"]);
    let mut rows = Vec::new();
    for hot in keys {
        let number = hot.figure as f64;
        let (figure, shown) = match by == Order::Size {
            true => (json!(hot.figure), format!("{:.1} KiB", number / 1_024.0)),
            false => (json!(number / 1e6), format!("{:.1}ms", number / 1e3)),
        };
        table.row([name(hot), shown, hot.tasks.join(",")]);
        rows.push(json!({
            "key": (!hot.text.is_empty()).then(|| String::from_utf8_lossy(&hot.text)),
            "slice_key": slice(hot).first().to_string(),
            field: figure,
            "tasks": hot.tasks,
        }));
    }
    let text = match keys {
        [] => format!(
            "job {job} has no such keys: only tasks with a store report them, while their keys are in use\n"
        ),
        _ => table.to_string(),
    };
    (json!({ "job": job.as_str(), "hot": rows }), text)
}

fn share(load: u64, reply: &pb::ListHotReply) -> f64 {
    load as f64 / reply.total.max(1) as f64
}

fn slice(hot: &pb::Hot) -> Slice {
    hot.slice.and_then(|slice| slice.try_into().ok()).unwrap_or(Slice::FULL)
}

fn is_group(slice: Slice) -> bool {
    slice == Slice::group_around(slice.first())
}

fn as_json(job: &JobName, reply: &pb::ListHotReply) -> Value {
    let hot = |hot: &pb::Hot| {
        let slice = slice(hot);
        json!({
            "key": (!hot.text.is_empty()).then(|| String::from_utf8_lossy(&hot.text)),
            "slice_key": (slice.width() == 1).then(|| slice.first().to_string()),
            "slice": slice.to_string(),
            "share": share(hot.load, reply),
            "load": units(hot.load),
            "tasks": hot.tasks,
        })
    };
    json!({
        "job": job.as_str(),
        "load": units(reply.total),
        "hot": reply.hot.iter().map(hot).collect::<Vec<_>>(),
    })
}

fn as_text(job: &JobName, reply: &pb::ListHotReply) -> String {
    if reply.hot.is_empty() {
        return format!(
            "job {job} has no load yet: tasks report their load every few seconds, and `mandoline status` shows whether they are connected\n"
        );
    }
    let are_keys = reply.hot.iter().all(|hot| slice(hot).width() == 1 || is_group(slice(hot)));
    let first = if are_keys { "KEY" } else { "SLICE" };
    let mut table = TextTable::new(&[first, "SHARE", "LOAD", "TASKS"]);
    for hot in &reply.hot {
        table.row([
            name(hot),
            format!("{:.1}%", 100.0 * share(hot.load, reply)),
            format!("{:.1}", units(hot.load)),
            hot.tasks.join(","),
        ]);
    }
    let note = if are_keys { "" } else { "\nNo key stands out: these are the busiest slices.\n" };
    format!("{table}{note}")
}

/// Returns the name of a key or slice on one line. It escapes characters that would move the
/// cursor.
fn name(hot: &pb::Hot) -> String {
    let slice = slice(hot);
    match &hot.text[..] {
        [] if slice.width() == 1 => format!("@{}", slice.first()),
        [] if is_group(slice) => format!("group {slice}"),
        [] => slice.to_string(),
        text => {
            let is_cut = text.len() >= TEXT_MAX;
            let shown = one_line(&String::from_utf8_lossy(text));
            if is_cut { shown + "..." } else { shown }
        }
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::key_hash::SliceKey;

    use super::*;

    fn hot(first: u64, last: u64, text: &[u8], load: u64) -> pb::Hot {
        let slice = Slice::new(SliceKey(first), SliceKey(last)).unwrap();
        let tasks = vec!["kv-1".to_owned(), "kv-2".to_owned()];
        pb::Hot { slice: Some(slice.into()), text: text.to_vec().into(), load, tasks, figure: 0 }
    }

    fn reply(hot: Vec<pb::Hot>) -> pb::ListHotReply {
        pb::ListHotReply { hot, total: 200_000, ..Default::default() }
    }

    fn kv() -> JobName {
        "kv".parse().unwrap()
    }

    #[test]
    fn keys_are_shown_by_their_text_or_place() {
        let long = [b'x'; TEXT_MAX];
        let found = reply(vec![
            hot(7, 7, "it's\u{202e}\n".as_bytes(), 50_000),
            hot(8, 8, &long, 20_000),
            hot(9, 9, b"", 100),
            hot(0, 0xffff_ffff, b"", 100),
        ]);
        let text = as_text(&kv(), &found);
        let lines: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        let long = "x".repeat(TEXT_MAX) + "...";
        assert_eq!(lines[0], ["KEY", "SHARE", "LOAD", "TASKS"]);
        assert_eq!(lines[1], ["it's\\u{202e}\\n", "25.0%", "50.0", "kv-1,kv-2"]);
        assert_eq!(lines[2], [long.as_str(), "10.0%", "20.0", "kv-1,kv-2"]);
        assert_eq!(lines[3], ["@0000000000000009", "0.1%", "0.1", "kv-1,kv-2"]);
        assert_eq!(lines[4][..2], ["group", "0000000000000000..00000000ffffffff"]);
        let json = as_json(&kv(), &found);
        assert_eq!(json["hot"][2]["key"], Value::Null);
        assert_eq!(json["hot"][2]["slice_key"], "0000000000000009");
        assert_eq!((&json["load"], &json["hot"][0]["share"]), (&json!(200.0), &json!(0.25)));
    }

    #[test]
    fn where_no_key_stands_out_slices_are_shown() {
        let text = as_text(&kv(), &reply(vec![hot(0, 1 << 60, b"", 10_000)]));
        assert!(text.starts_with("SLICE ") && text.contains("No key stands out"), "{text}");
        assert!(as_text(&kv(), &reply(vec![])).starts_with("job kv has no load yet"));
    }
}
