//! A round on standard output: a few lines for people, or a JSON object with every task and move.

use std::fmt::Write as _;

use mandoline_config_values::text::printable;
use mandoline_sim::rebalancing::{Balance, Event, MoveGroup, RoundRecord};
use serde_json::{Value, json};

use crate::sim::rounds::words::{self, KeyNames, task_name};

pub(super) const INTRODUCTION: &str = "\
In each round, the planner moves slices (ranges of keys) by the load that it has seen so far.
Then the next requests arrive. A task's load is given over the mean, so 1.00 is perfectly even.
";

pub(super) fn text(round: &RoundRecord, names: &KeyNames) -> String {
    let mut text = format!("Round {}: ", round.number + 1);
    let _ = match round.mandoline.busiest.zip(round.ring.busiest) {
        Some((ours, ring)) => {
            writeln!(text, "the busiest task has {ours:.2}, and on the ring {ring:.2}")
        }
        None => writeln!(text, "no requests"),
    };

    for event in round.events.iter().take(LINES_MAX) {
        write_line(&mut text, "event", &words::event(event, names));
    }
    if let Some(others) = round.events.get(LINES_MAX..).filter(|others| !others.is_empty()) {
        write_line(&mut text, "event", &format!("and {} more", others.len()));
    }

    for group in round.moves.iter().take(LINES_MAX) {
        let route = words::route(group);
        let moved = words::moved(group, names);
        write_line(
            &mut text,
            "move",
            &format!("{route}: {moved}, because {}", words::reason(group)),
        );
    }
    if let Some(others) = round.moves.get(LINES_MAX..).filter(|others| !others.is_empty()) {
        let slices: usize = others.iter().map(|group| group.slices).sum();
        write_line(&mut text, "move", &format!("and {slices} more slices; --json lists all"));
    }

    if round.mandoline.busiest.is_some() {
        for line in load_lines(round) {
            write_line(&mut text, "load", &line);
        }
    }
    text + "\n"
}

/// Writes one line, even if a key from a log has a line feed or a terminal's control characters.
fn write_line(text: &mut String, kind: &str, line: &str) {
    let _ = writeln!(text, "  {kind:<5}  {}", printable(line).replace('\n', "\\n"));
}

/// Lists the load of each task, or of the busiest and the idlest ones if there are many.
fn load_lines(round: &RoundRecord) -> Vec<String> {
    let mut tasks: Vec<(&u32, &f64)> = round.tasks.iter().zip(&round.mandoline.loads).collect();
    let line = |tasks: &[(&u32, &f64)]| {
        let cells = tasks.iter().map(|(id, load)| format!("{} {load:.2}", task_name(**id)));
        cells.collect::<Vec<_>>().join("   ")
    };
    if tasks.len() <= LOAD_LINES_MAX * TASKS_PER_LINE {
        return tasks.chunks(TASKS_PER_LINE).map(line).collect();
    }

    tasks.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    vec![
        line(&tasks[..TASKS_PER_LINE]),
        format!("then {} more tasks, and the idlest:", tasks.len() - 2 * TASKS_PER_LINE),
        line(&tasks[tasks.len() - TASKS_PER_LINE..]),
    ]
}

pub(super) fn json(round: &RoundRecord, names: &KeyNames) -> Value {
    json!({
        "round": round.number + 1,
        "tasks": task_names(&round.tasks),
        "events": round.events.iter().map(|event| event_json(event, names)).collect::<Value>(),
        "moves": round.moves.iter().map(|group| move_json(group, names)).collect::<Value>(),
        "mandoline": balance_json(&round.mandoline),
        "ring": balance_json(&round.ring),
    })
}

fn event_json(event: &Event, names: &KeyNames) -> Value {
    match event {
        Event::Stopped(ids) => json!({ "kind": "stopped", "tasks": task_names(ids) }),
        Event::Joined(ids) => json!({ "kind": "joined", "tasks": task_names(ids) }),
        Event::ReportsMissing(ids) => {
            json!({ "kind": "reports_missing", "tasks": task_names(ids) })
        }
        Event::KeyBecameHot { key, share } => {
            json!({ "kind": "hot_key", "key": names.of(*key), "share": share })
        }
    }
}

fn move_json(group: &MoveGroup, names: &KeyNames) -> Value {
    json!({
        "from": group.from.map(task_name),
        "to": group.to.map(task_name),
        "reason": group.reason.to_string(),
        "slices": group.slices,
        "share": group.share,
        "keys": group.keys.iter().map(|key| names.of(*key)).collect::<Value>(),
    })
}

fn balance_json(balance: &Balance) -> Value {
    json!({ "loads": balance.loads, "imbalance": balance.busiest, "load_churn": balance.moved })
}

fn task_names(ids: &[u32]) -> Value {
    ids.iter().map(|id| task_name(*id)).collect()
}

/// The most events, and the most moves, that a round lists. So a round fits on one screen.
const LINES_MAX: usize = 8;
const LOAD_LINES_MAX: usize = 4;
/// So many fit into 100 columns.
const TASKS_PER_LINE: usize = 5;
