//! A task's report of its work. It travels with heartbeats and with the last message, where earlier
//! versions ignore it.

use bytes::Bytes;
use mandoline_core::key_hash::KeyText;
use mandoline_core::work_report::{
    CarryReport, HARMED_KEYS_MAX, Losses, MovedKeys, NAMED_KEYS_MAX, PendingWork, ServerFaults,
    StayReason, StayingKey, WorkReport,
};

use crate::error::WireError;
use crate::field::{Field, message, numbered, read, values};
use crate::pb;
use crate::pb::session_request::Request;

values! {
    KeyText as Bytes: it => Bytes::copy_from_slice(it.as_bytes()), it => Ok(Self::new(&it));
}
numbered!(StayReason = StayReason { Unstored, Busy, Answering });
message!(StayingKey = StayingKey { key, text, reason });
message!(PendingWork = PendingWork { answers, busy_keys, unstored_keys, unsent_slices, named });
message!(Losses = Losses { keys, slices, answers, harmed; age = age_ms });
message!(ServerFaults = ServerFaults { workers, is_exposed });
message!(MovedKeys = MovedKeys { with_state, empty });
message!(CarryReport = CarryReport { max_keys, moved; stop_time = stop_time_ms, grace = grace_ms });
message!(WorkReport = WorkReport { pending, loaded_keys, loaded_slices, losses, server, carry });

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
        report
    }))
}
