//! The JSON for the web page of one job: its tasks, hot keys, rounds and moves.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mandoline_core::balance::hot_keys::HotRange;
use mandoline_core::balance::plan::{Move, Reason};
use mandoline_core::balance::planner::{RoundPreview, preview};
use mandoline_core::leader::machine::NextRound;
use mandoline_core::log::state::{Job, PastMove};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::load::Load;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::Ratio;
use mandoline_proto::pb;
use serde_json::{Value, json};

use crate::api::admin::job_history::move_record;
use crate::api::admin::task_rows::{TaskRow, round};

/// The rows of the tables of tasks, rounds and moves.
const TASKS_SHOWN: usize = 50;
const ROUNDS_SHOWN: usize = 20;
const MOVES_SHOWN: usize = 50;
/// The rows of tasks that fail, drain or reload, and of moves in progress.
pub(super) const CHANGES_SHOWN: usize = 10;
/// The points of the curve with the load of all tasks.
const CURVE_POINTS: usize = 200;

/// Describes a job: its tasks against the band, and its moves.
pub(super) fn describe(job: &Job, next: Option<&NextRound>, tasks: &[TaskRow<'_>]) -> Value {
    let round_ahead = next.and_then(|next| next.round.as_ref());
    let next_preview = round_ahead.map(preview);
    // The loads before the round are the reason for its moves. Without moves, they stay as they
    // are.
    let moves = next_preview.as_ref().map_or(0, |next_preview| next_preview.plan.moves().count());
    let before = if moves > 0 {
        round_ahead.map(|it| preview(&it.clone().emergencies_only()))
    } else {
        None
    };
    let before = before.as_ref().or(next_preview.as_ref());

    let ratios: Vec<f64> = tasks.iter().filter_map(|task| task.of_mean).collect();
    let points = ratios.len().min(CURVE_POINTS);
    // The first and the last task are always among the points.
    let point = |index: usize| round(ratios[index * (ratios.len() - 1) / (points - 1).max(1)]);

    // Such tasks may have little load, so in a large job they are not among the busiest.
    let faulty = tasks.iter().filter(|it| it.is_faulty());
    let changing =
        tasks.iter().filter(|it| (it.is_draining() || it.is_reloading()) && !it.is_faulty());
    let task = |task: &TaskRow<'_>| task.json(job);
    let (moving, slices_moving) = moves_in_progress(job);

    json!({
        "name": job.spec.name.as_str(),
        "version": job.version,
        "generation": job.assignment.generation.to_string(),
        "tasks": tasks.len(),
        "slices": job.assignment.slices.count(),
        "hold": next.and_then(|next| next.hold).map(|hold| hold.to_string()),
        "next_moves": next_preview.as_ref().map(|_| moves),
        "next_reasons": next_preview.as_ref().zip(before).map(|(next_preview, before)| next_reasons(job, next_preview, before)),
        "ceiling": next_preview.as_ref().map(|next_preview| ratio_as_f64(next_preview.ceiling)),
        "curve": (0..points).map(point).collect::<Value>(),
        "busiest": tasks.iter().take(TASKS_SHOWN).map(task).collect::<Value>(),
        "notable": faulty.chain(changing).take(CHANGES_SHOWN).map(task).collect::<Value>(),
        "moving": moving,
        "slices_moving": slices_moving,
        "idlest": tasks.iter().rfind(|it| !it.is_draining()).map(task),
        "moves": job.history.iter().rev().take(MOVES_SHOWN).map(|it| past_move(job, it)).collect::<Value>(),
        "rounds": past_rounds(job),
        "move_marks": move_marks(job),
    })
}

/// Groups the hand-offs by their tasks and phase. Returns the largest groups, and the number of
/// slices in all of them.
fn moves_in_progress(job: &Job) -> (Value, usize) {
    let mut groups = BTreeMap::new();
    for transit in job.assignment.slices.iter().filter_map(|(_, it)| it.transit.as_deref()) {
        *groups.entry((transit.from, transit.to, transit.step)).or_insert(0) += 1;
    }
    let total = groups.values().sum();
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, slices)| Reverse(*slices));

    let name = |session| Some(job.assignment.tasks.get(&session)?.info.name.as_str());
    let rows = groups.into_iter().take(CHANGES_SHOWN).map(|((from, to, phase), slices)| {
        json!({ "from": from.and_then(name), "to": name(to), "phase": phase.to_string(), "slices": slices })
    });
    (rows.collect(), total)
}

/// Describes the hottest keys and groups. Without any, the leader lists slices, which are left out.
pub(super) fn hot_keys(job: &Job, (hottest, total): &(Vec<HotRange>, Load)) -> Value {
    let row = |hot: &HotRange| {
        let hash = || format!("@{}", hot.slice.first());
        let key = match &hot.text {
            Some(text) => String::from_utf8_lossy(text.as_bytes()).into_owned(),
            None if hot.slice.width() == 1 => hash(),
            None if hot.slice == Slice::group_around(hot.slice.first()) => {
                format!("group {}", hot.slice)
            }
            None => return None,
        };
        let tasks = hot.tasks.iter().filter_map(|session| job.assignment.tasks.get(session));
        Some(json!({
            "key": key,
            "redacted": hot.text.as_ref().filter(|text| text.is_private()).map(|_| hash()),
            "load": round(hot.load.units()),
            "share": round(hot.load.milli() as f64 / total.milli().max(1) as f64),
            "tasks": tasks.map(|task| task.info.name.as_str()).collect::<Value>(),
        }))
    };
    hottest.iter().filter_map(row).collect()
}

pub(super) fn unserved(job: &Job) -> usize {
    let slices = job.assignment.slices.iter();
    slices.filter(|(_, assigned)| assigned.replicas.as_slice().is_empty()).count()
}

/// Counts the moves of the next round by reason.
fn next_reasons(job: &Job, next_preview: &RoundPreview, before: &RoundPreview) -> Value {
    let reason = |step: &Move| {
        let from = step.from.and_then(|from| before.task(from));
        // A task within the limit gives slices away for another metric, such as memory.
        let is_within = from.is_some_and(|from| from.of_mean <= next_preview.ceiling);
        match step.reason {
            Reason::Load if is_within && !job.spec.metrics.is_empty() => "metric".to_owned(),
            _ => reason_name(step),
        }
    };
    counts(next_preview.plan.moves().map(reason))
}

/// Returns the newest rounds that moved slices. Each made one generation.
fn past_rounds(job: &Job) -> Value {
    let history: Vec<&PastMove> = job.history.iter().collect();
    let rounds = history.chunk_by(|a, b| a.generation == b.generation).rev().take(ROUNDS_SHOWN);
    let summary = |moves: &[&PastMove]| {
        let first = move_record(job, moves[0]);
        let load: Load = moves.iter().map(|past| past.step.load).sum();
        json!({
            "generation": moves[0].generation.to_string(),
            "at": first.at_ms,
            "by": first.by,
            "moves": moves.len(),
            "reasons": counts(moves.iter().map(|past| reason_name(&past.step))),
            "load": round(load.units()),
        })
    };
    rounds.map(summary).collect()
}

/// Returns the name of a move's reason. Slices without load move to even out the number of keys.
fn reason_name(step: &Move) -> String {
    match step.reason {
        Reason::Load | Reason::Fill if step.load == Load::ZERO => "spread".to_owned(),
        reason => reason.to_string(),
    }
}

/// Returns each reason with its number.
fn counts(reasons: impl Iterator<Item = String>) -> Value {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for reason in reasons {
        *counts.entry(reason).or_default() += 1;
    }
    counts.into_iter().map(|(reason, count)| json!([reason, count])).collect()
}

fn past_move(job: &Job, past: &PastMove) -> Value {
    move_json(&move_record(job, past))
}

/// Returns a move for the page.
pub(super) fn move_json(step: &pb::MoveRecord) -> Value {
    let slice = step.slice.and_then(|slice| Slice::try_from(slice).ok());
    json!({
        "at": step.at_ms,
        "by": step.by,
        "generation": step.generation.map(|it| Generation::from(it).to_string()),
        "slice": slice.map_or_else(String::new, |slice| slice.to_string()),
        "from": step.from_task,
        "to": step.to_task,
        "reason": step.reason,
        "load": round(Load::from_milli(step.load).units()),
    })
}

/// Returns the number of recent moves for each minute and reason.
fn move_marks(job: &Job) -> Value {
    let mut marks: BTreeMap<(u64, String), usize> = BTreeMap::new();
    for past in job.history.iter() {
        if let Some(origin) = &past.origin {
            *marks.entry((origin.at.as_millis() / 60_000, reason_name(&past.step))).or_default() +=
                1;
        }
    }
    marks.into_iter().map(|((minute, reason), count)| json!([minute, reason, count])).collect()
}

pub(super) fn ratio_as_f64(ratio: Ratio) -> f64 {
    f64::from(ratio.millionths()) / 1e6
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use mandoline_core::balance::planner::{self, BalancePolicy, Round};
    use mandoline_core::log::command::Command;
    use mandoline_core::log::state::ClusterState;
    use mandoline_core::model::name::JobName;
    use mandoline_core::model::spec::JobSpec;
    use mandoline_core::model::task::TaskInfo;

    use super::*;

    #[test]
    fn a_round_is_explained_by_the_loads_before_it() {
        let kv: JobName = "kv".parse().unwrap();
        let spec = JobSpec::new(kv.clone());
        let policy = || BalancePolicy::from(&spec);
        let mut state = ClusterState::default();
        state.apply(Command::ApplyJob { spec: spec.clone(), if_version: None }).unwrap();
        for id in 1..=3 {
            let name = format!("kv-{id}").parse().unwrap();
            let info = TaskInfo::new(name, id, format!("h:{id}").parse().unwrap());
            state.apply(Command::Register { job: kv.clone(), info, stopped: None }).unwrap();
        }
        let assignment = Arc::clone(&state.jobs[&kv].assignment);
        let loads = vec![Load::ZERO; assignment.slices.count()];
        let first = Round { fresh: true, ..Round::new(assignment, loads, policy()) };
        let plan = planner::plan(&first);
        let placed = plan.moves().count();
        state.apply(Command::ApplyPlan { job: kv.clone(), plan }).unwrap();

        let job = &state.jobs[&kv];
        let hot = *job.assignment.tasks.keys().next().unwrap();
        let load = |(_, assigned): (_, &mandoline_core::model::assignment::SliceAssignment)| {
            Load::from_milli(if assigned.replicas.of(hot).is_some() { 3_000 } else { 1_000 })
        };
        let loads = job.assignment.slices.iter().map(load).collect();
        let round = Round::new(Arc::clone(&job.assignment), loads, policy());
        let next = NextRound {
            round: Some(round),
            hold: None,
            due: Duration::ZERO,
            limits: vec![],
            surge: None,
        };
        let page = describe(job, Some(&next), &[]);

        assert!(page["next_moves"].as_u64() > Some(0));
        assert_eq!(page["next_reasons"], json!([["load", page["next_moves"]]]));
        // The first plan is one round, however many slices it placed.
        let rounds = page["rounds"].as_array().unwrap();
        assert_eq!(rounds.len(), 1, "{rounds:?}");
        assert_eq!(rounds[0]["reasons"], json!([["first", placed]]));
        assert_eq!(page["moves"][0]["generation"], rounds[0]["generation"]);
    }
}
