//! `mandoline explain`: a key's task, its past moves, and whether the balancer will move it.

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use mandoline_cli_support::assigner_client::AdminStub;
use mandoline_cli_support::status_output::{generation, slice, units};
use mandoline_config_values::text::one_line;
use mandoline_config_values::units::{HumanDuration, age};
use mandoline_core::balance::hot_keys::shown_hash;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use serde_json::{Value, json};

use crate::admin_commands::{AdminArgs, time};
use crate::moves::{move_json, moves_table};

/// Shows which task owns a key, since when, why it moved there, and whether it will stay
///
/// The key's last move is always shown, however old it is. Earlier moves are listed if they are
/// among the job's newest 1,000 moves.
///
/// Examples:
///   mandoline explain kv user-17
///   mandoline explain kv --slice-key e6c632b61e964e1f --json | jq -r .balancer.text
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ExplainArgs {
    /// The job's name
    job: JobName,
    /// The key, as the application writes it, or `@` and its hash, as `hot` and alarms print it
    // clap lets a required argument be missing if one that excludes it is there.
    #[arg(required = true)]
    key: Option<String>,
    /// Explain the key with this hash, as other commands print it, in place of KEY
    #[arg(long, value_name = "HEX", conflicts_with = "key")]
    slice_key: Option<SliceKey>,
    #[command(flatten)]
    ask: AdminArgs,
}

/// Runs `explain`.
pub(crate) async fn run(args: ExplainArgs) -> Result<ExitCode, UserError> {
    let ExplainArgs { job, key, slice_key, ask } = args;
    let slice_key = slice_key.or_else(|| shown_hash(key.as_deref()?));
    let key = key.filter(|_| slice_key.is_none());
    let request = pb::ExplainKeyRequest {
        job: job.to_string(),
        key: key.clone().unwrap_or_default().into_bytes().into(),
        slice_key: slice_key.map(|key| key.0),
    };
    let reply = match ask.client()?.ask(request, AdminStub::explain_key).await {
        Ok(reply) => reply,
        Err(error) => {
            return match ask.find_job(&job).await? {
                Some(_) => Err(error),
                None => Ok(ExitCode::from(1)),
            };
        }
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    ask.output.print(&as_json(&job, key.as_deref(), &reply), as_text(key.as_deref(), &reply, now));
    Ok(ExitCode::SUCCESS)
}

fn as_json(job: &JobName, key: Option<&str>, reply: &pb::ExplainKeyReply) -> Value {
    let owner = |owner: &pb::KeyOwner| {
        json!({
            "task": owner.task,
            "address": owner.address,
            "session": owner.session,
            "since": generation(owner.since),
            "since_time": time(owner.since_ms),
        })
    };
    let outlook = |outlook: &pb::SliceOutlook| {
        let next = HumanDuration(Duration::from_millis(outlook.next_round_ms)).to_string();
        json!({ "verdict": outlook.name, "text": outlook.text, "next_round_in": next })
    };
    let transit = (!reply.next_task.is_empty())
        .then(|| json!({ "to": reply.next_task, "step": reply.hand_off }));
    json!({
        "job": job.as_str(),
        "key": key,
        "slice_key": SliceKey(reply.slice_key).to_string(),
        "slice": slice(reply.slice),
        "generation": generation(reply.generation),
        "load": units(reply.load),
        "share": share(reply),
        "metrics": reply.metrics.iter().map(|it| (&it.name, units(it.value))).collect::<Value>(),
        "owners": reply.owners.iter().map(owner).collect::<Vec<_>>(),
        "transit": transit,
        "waits_for": (!reply.waits_for.is_empty()).then_some(&reply.waits_for),
        "store": (!reply.store.is_empty()).then_some(&reply.store),
        "loss": (!reply.loss.is_empty()).then_some(&reply.loss),
        "last_move": reply.moves.first().map(move_json),
        "earlier_moves": reply.moves.iter().skip(1).map(move_json).collect::<Vec<_>>(),
        "balancer": reply.outlook.as_ref().map(outlook),
    })
}

fn share(reply: &pb::ExplainKeyReply) -> f64 {
    reply.load as f64 / reply.total.max(1) as f64
}

/// Formats the explanation of a key. Ages are relative to `now`.
fn as_text(key: Option<&str>, reply: &pb::ExplainKeyReply, now: Duration) -> String {
    let mut rows: Vec<(&str, String)> = Vec::new();
    rows.extend(key.map(|key| ("key", one_line(key))));
    rows.push(("hash", SliceKey(reply.slice_key).to_string()));
    rows.push(("slice", slice(reply.slice)));
    let percent = 100.0 * share(reply);
    rows.push(("load", format!("{:.1} ({percent:.1}% of the job)", units(reply.load))));
    rows.extend(reply.metrics.iter().map(|metric| (metric.name.as_str(), metric_line(metric))));
    for owner in &reply.owners {
        rows.push(("task", owner_line(owner, now)));
    }
    if reply.owners.is_empty() {
        rows.push(("task", "none: no task serves this slice".to_owned()));
    }
    if !reply.next_task.is_empty() {
        rows.push(("next task", format!("{} ({})", reply.next_task, reply.hand_off)));
    }
    let notes = [
        ("waits for", reply.waits_for.clone()),
        ("store", reply.store.clone()),
        ("loss", reply.loss.clone()),
    ];
    rows.extend(notes.into_iter().filter(|(_, note)| !note.is_empty()));
    let balancer = match &reply.outlook {
        None => "unknown: the cluster has no leader that answers".to_owned(),
        Some(outlook) => {
            let next = HumanDuration(Duration::from_secs(outlook.next_round_ms.div_ceil(1_000)));
            format!("{} (next round in {next})", outlook.text)
        }
    };
    rows.push(("balancer", balancer));
    let line = |(name, value): (&str, String)| format!("{name:<9} {value}\n");
    let mut text: String = rows.into_iter().map(line).collect();
    text.push_str(&match &reply.moves[..] {
        [] => "\nNo move of this slice is recorded.\n".to_owned(),
        moves => format!("\nIts moves, newest first:\n{}", moves_table(moves)),
    });
    text
}

fn metric_line(&pb::SliceMetric { value, total, .. }: &pb::SliceMetric) -> String {
    match total {
        0 => "unknown: no task reports it".to_owned(),
        _ => {
            format!("{:.1} ({:.1}% of the job)", units(value), 100.0 * value as f64 / total as f64)
        }
    }
}

fn owner_line(owner: &pb::KeyOwner, now: Duration) -> String {
    let since = match time(owner.since_ms) {
        Some(at) => {
            let ago = now.saturating_sub(Duration::from_millis(owner.since_ms));
            format!("{at} ({} ago)", age(ago))
        }
        None => format!("generation {}", generation(owner.since)),
    };
    format!("{} at {}, since {since}", owner.task, owner.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply() -> pb::ExplainKeyReply {
        let step = pb::MoveRecord {
            from_task: "kv-3".to_owned(),
            to: 2,
            to_task: "kv-2".to_owned(),
            reason: "lost".to_owned(),
            load: 5_000,
            at_ms: 1_798_000_000_000,
            ..pb::MoveRecord::default()
        };
        let owner = pb::KeyOwner {
            task: "kv-2".to_owned(),
            address: "h:2".to_owned(),
            session: 2,
            since: Some(pb::Generation { incarnation: 1, number: 7 }),
            since_ms: step.at_ms,
        };
        let outlook = pb::SliceOutlook {
            name: "within_band".to_owned(),
            text: "it stays: kv-2 has 1.01 times the mean load, and may have 1.02".to_owned(),
            next_round_ms: 3_400,
        };
        pb::ExplainKeyReply {
            slice_key: 7,
            slice: Some(pb::Slice { first: 0, last: 255 }),
            generation: Some(pb::Generation { incarnation: 1, number: 9 }),
            owners: vec![owner],
            load: 5_000,
            total: 50_000,
            moves: vec![step.clone(), step],
            outlook: Some(outlook),
            ..pb::ExplainKeyReply::default()
        }
    }

    #[test]
    fn a_key_is_explained_to_people() {
        let now = Duration::from_millis(1_798_000_000_000 + 3_600_000);
        let text = as_text(Some("user-17"), &reply(), now);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "key       user-17");
        assert_eq!(lines[3], "load      5.0 (10.0% of the job)");
        assert_eq!(lines[4], "task      kv-2 at h:2, since 2026-12-23T04:26:40.000Z (1h ago)");
        assert!(lines[5].ends_with("and may have 1.02 (next round in 4s)"), "{text}");
        assert!(lines[9].contains("  kv-3  kv-2  lost "), "{text}");
        let tricky = as_text(Some("a\nload 0.0"), &reply(), now);
        assert!(tricky.starts_with("key       a\\nload 0.0\nhash "), "{tricky}");
        let lonely = pb::ExplainKeyReply { slice_key: 7, ..pb::ExplainKeyReply::default() };
        let text = as_text(None, &lonely, now);
        for part in ["none: no task", "no leader", "No move of this slice is recorded"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn each_metric_has_a_line_even_if_no_task_reports_it() {
        let metric =
            |name: &str, value, total| pb::SliceMetric { name: name.to_owned(), value, total };
        let metrics = vec![metric("memory", 2_000, 8_000), metric("sockets", 0, 0)];
        let reply = pb::ExplainKeyReply { metrics, ..reply() };
        let text = as_text(None, &reply, Duration::ZERO);
        assert!(
            text.contains(
                "\nmemory    2.0 (25.0% of the job)\nsockets   unknown: no task reports it\n"
            ),
            "{text}"
        );
        assert_eq!(as_json(&"kv".parse().unwrap(), None, &reply)["metrics"]["memory"], 2.0);
    }

    #[test]
    fn a_key_is_explained_to_programs() {
        let json = as_json(&"kv".parse().unwrap(), Some("user-17"), &reply());
        assert_eq!(json["last_move"]["from"]["task"], "kv-3");
        assert_eq!(json["earlier_moves"].as_array().unwrap().len(), 1);
        assert_eq!((&json["share"], &json["transit"]), (&json!(0.1), &Value::Null));
        assert_eq!(json["balancer"]["verdict"], "within_band");
    }
}
