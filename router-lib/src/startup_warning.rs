//! Warnings that a program shows even without a log, such as that it waits for an assigner after
//! its start. Without them, a wrong address looks like a hang.

use std::fmt;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::subscriber::NoSubscriber;

/// The wait for the first assignment before a warning. Elections are over by then.
const WARN_AFTER: Duration = Duration::from_secs(2);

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

/// Logs a warning, or prints it to standard error if the program has no log.
pub(crate) fn warn_or_print(line: &dyn fmt::Display) {
    if tracing::dispatcher::get_default(|log| log.is::<NoSubscriber>()) {
        eprintln!("warning: {line}");
    } else {
        tracing::warn!("{line}");
    }
}
