//! Tells the leader how a reload goes, so that operators who did not start it see it too.

use std::time::Duration;

use mandoline_core::model::user_error::UserError;
use mandoline_core::model::work_report::{ReloadStage, ReloadStatus};

use crate::started_servers::StartedServers;

/// Announces progress, or a good end.
pub(super) fn announce(servers: &StartedServers, stage: ReloadStage, what: String) {
    send(servers, &ReloadStatus { stage, what, advice: None, age: Duration::ZERO });
}

/// Announces a failure, and what has become of the servers since.
pub(super) fn announce_failure(
    servers: &StartedServers,
    stage: ReloadStage,
    failure: &UserError,
    outcome: Option<&str>,
) {
    // The outcome comes first, because the leader cuts a long text.
    let outcome = outcome.map(|outcome| format!("{outcome}; ")).unwrap_or_default();
    let what = outcome + &failure.problem();
    let advice = failure.advice().map(str::to_owned);
    send(servers, &ReloadStatus { stage, what, advice, age: Duration::ZERO });
}

/// Each server has a session of its own, and any of them may be the one that stays.
fn send(servers: &StartedServers, status: &ReloadStatus) {
    servers.all().iter().for_each(|server| server.gate().report_reload(status));
}
