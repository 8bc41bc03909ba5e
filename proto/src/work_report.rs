//! A task's report of its work. It travels with heartbeats and with the last message, where earlier
//! versions ignore it.

use std::collections::BTreeMap;

use mandoline_core::model::store_report::{HeavyKeys, LISTED_KEYS_MAX};
use mandoline_core::model::work_report::{
    AlarmReport, CarryReport, HARMED_KEYS_MAX, LastReport, LossCause, Losses, MovedKeys,
    NAMED_KEYS_MAX, PROBLEM_MAX_CHARS, PendingWork, ReloadStage, ReloadStatus, ServerFaults,
    StateAtRisk, StayReason, StayingKey, WorkReport,
};

use crate::error::WireError;
use crate::field::{Field, message, numbered, read, values};
use crate::pb;
use crate::pb::session_request::Request;

values! {
    BTreeMap<LossCause, u64> as BTreeMap<String, u64>:
        it => it.iter().map(|(cause, keys)| (cause.to_string(), *keys)).collect(),
        it => Ok(known_causes(&it));
}
numbered!(StayReason = StayReason { Unstored, Busy, Answering });
message!(StayingKey = StayingKey { key, text, reason });
message!(
    PendingWork = PendingWork {
        answers,
        busy_keys,
        unstored_keys,
        unsent_slices,
        sticky_keys,
        named,
        problem
    }
);
message!(Losses = Losses { keys, slices, answers, harmed, causes, problem; age = age_ms });
message!(StateAtRisk = StateAtRisk { keys, slices });
message!(LastReport = LastReport { task, session, process, is_gate, losses, at_risk });
message!(ServerFaults = ServerFaults { workers, is_exposed });
message!(AlarmReport = AlarmReport { failing, overdue, failing_keys });
numbered!(ReloadStage = ReloadStage { Starting, Canary, Passing, Done, Failed, Stuck });
message!(ReloadStatus = ReloadStatus { stage, what, advice; age = age_ms });
message!(MovedKeys = MovedKeys { with_state, empty });
message!(CarryReport = CarryReport { max_keys, moved; stop_time = stop_time_ms, grace = grace_ms });
message!(
    WorkReport = WorkReport {
        pending,
        loaded_keys,
        loaded_slices,
        losses,
        server,
        carry,
        store,
        store_status,
        heavy_keys,
        alarms,
        reload
    }
);

/// Returns the field for the report in a request, if it has one.
pub const fn report_place(request: &mut pb::SessionRequest) -> Option<&mut Option<pb::WorkReport>> {
    match &mut request.request {
        Some(
            Request::Heartbeat(pb::Heartbeat { work, .. }) | Request::Leave(pb::Leave { work, .. }),
        ) => Some(work),
        _ => None,
    }
}

/// Takes the report out of a request.
pub fn take_work_report(request: &mut pb::SessionRequest) -> Option<Result<WorkReport, WireError>> {
    let report = read(report_place(request)?.take()?, "work");
    Some(report.map(|mut report: WorkReport| {
        report.pending.named.truncate(NAMED_KEYS_MAX);
        report.losses.harmed.truncate(HARMED_KEYS_MAX);
        if let Some(status) = &mut report.store_status {
            status.unanswered_loads.truncate(LISTED_KEYS_MAX);
        }
        if let Some(HeavyKeys { largest, longest_held }) = &mut report.heavy_keys {
            largest.truncate(LISTED_KEYS_MAX);
            longest_held.truncate(LISTED_KEYS_MAX);
        }
        if let Some(alarms) = &mut report.alarms {
            alarms.failing_keys.truncate(LISTED_KEYS_MAX);
        }
        if let Some(reload) = &mut report.reload {
            reload.what = one_short_line(&reload.what);
            reload.advice = reload.advice.as_deref().map(one_short_line);
        }
        let problems = [&mut report.pending.problem, &mut report.losses.problem];
        for problem in problems.into_iter().chain(report.store.as_mut().map(|it| &mut it.problem)) {
            *problem = problem.as_deref().map(one_short_line);
        }
        report
    }))
}

fn known_causes(all: &BTreeMap<String, u64>) -> BTreeMap<LossCause, u64> {
    let count = |cause: LossCause| Some((cause, *all.get(cause.as_str())?));
    LossCause::ALL.into_iter().filter_map(count).collect()
}

/// A task's text is shown in alarms, so it must not move the cursor of a terminal.
fn one_short_line(text: &str) -> String {
    text.chars().take(PROBLEM_MAX_CHARS).map(|it| if it.is_control() { ' ' } else { it }).collect()
}
