//! Runs a benchmark until its end or a signal.

use mandoline_cli_support::shutdown_signal;
use mandoline_core::model::user_error::UserError;

/// Exit code after a signal.
pub(crate) const STOPPED: u8 = 130;

/// Measures, and returns `None` after a signal. In both cases, `measure` drops its handles, and
/// that kills its processes.
pub(crate) async fn until_stopped<T>(
    measure: impl Future<Output = anyhow::Result<T>>,
) -> Result<Option<T>, UserError> {
    let stop = shutdown_signal::on_signal()?;
    tokio::select! {
        found = measure => found.map(Some).map_err(failed),
        () = stop.cancelled() => Ok(None),
    }
}

/// Explains why a benchmark has no results.
pub(crate) fn failed(error: anyhow::Error) -> UserError {
    UserError::new("the benchmark failed").because(format!("{error:#}"))
}
