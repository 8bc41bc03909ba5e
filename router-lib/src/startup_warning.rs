//! Warnings that a program shows even without a log, such as that it waits for an assigner after
//! its start. Without them, a wrong address looks like a hang.

use std::fmt;
use std::sync::Once;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::subscriber::NoSubscriber;

/// The wait for the first assignment before a warning. Elections are over by then.
const WARN_AFTER: Duration = Duration::from_secs(2);
/// The variable that an agent sets for the server that it starts.
pub const STARTED_BY_AGENT: &str = "MANDOLINE_STARTED_BY_AGENT";
pub(crate) const AGENT_ADVICE: &str = "this program registers itself as a task, but it runs behind a gate or an agent that registers it too, so requests would reach the wrong owner: start it with `mandoline dev --linked -- COMMAND`, or without `mandoline agent`";

/// Warns while a program waits for its first assignment, once for each kind of problem. `problem`
/// returns the kind and the warning. Ends when there is no problem, or when `started` is cancelled.
pub(crate) async fn warn_while_starting<K: PartialEq>(
    started: CancellationToken,
    problem: impl Fn() -> Option<(K, String)>,
) {
    let mut reported = None;
    while started.run_until_cancelled(sleep(WARN_AFTER)).await.is_some() {
        let Some((kind, warning)) = problem() else { return };
        if reported.as_ref() != Some(&kind) {
            warn_or_print(&warning);
            reported = Some(kind);
        }
    }
}

/// Warns once if a program that an agent registers also registers itself. That is no error, because
/// the program may serve a second job at another port.
pub(crate) fn warn_if_started_by_agent() {
    static WARNED: Once = Once::new();
    if std::env::var_os(STARTED_BY_AGENT).is_some_and(|value| !value.is_empty()) {
        WARNED.call_once(|| warn_or_print(&AGENT_ADVICE));
    }
}

/// Logs a warning, or prints it to standard error if the program has no log.
pub(crate) fn warn_or_print(line: &dyn fmt::Display) {
    if tracing::dispatcher::get_default(|log| log.is::<NoSubscriber>()) {
        eprintln!("warning: {line}");
    } else {
        tracing::warn!("{line}");
    }
}
