//! Shutdown: the first Ctrl-C or SIGTERM starts an orderly shutdown, the second ends the process
//! immediately.

use mandoline_core::model::user_error::UserError;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Returns a token that Ctrl-C or SIGTERM cancels. The task behind it lives as long as the process.
pub fn on_signal() -> Result<CancellationToken, UserError> {
    let listen = |kind| {
        signal(kind).map_err(|error| UserError::new("cannot listen for signals").because(error))
    };
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let token = CancellationToken::new();
    let stop = token.clone();
    drop(tokio::spawn(async move {
        let mut next = async || {
            tokio::select! {
                _ = interrupt.recv() => "SIGINT",
                _ = terminate.recv() => "SIGTERM",
            }
        };
        let which = next().await;
        stop.cancel();
        tracing::info!(signal = which, "Shutting down; send the signal again to exit immediately");
        next().await;
        // The exit code that shells report after Ctrl-C.
        std::process::exit(130);
    }));
    Ok(token)
}
