//! Reloads the configuration while the proxy runs: when the file or a document changes, on SIGHUP,
//! and on `/reload` at the admin address. If the new configuration is invalid, the old one stays in
//! force, and the log and a metric show this.

use std::sync::Arc;
use std::time::Duration;

use mandoline_config_values::yaml_file::log_warning;
use mandoline_core::model::user_error::UserError;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

use crate::active_config::ActiveConfig;
use crate::config_switch::{ReloadRequest, Reloader};
use crate::documents::in_force::{DocumentsInForce, NextConfig};
use crate::file::options::ProxyArgs;
use crate::file::settings::{ProxyFile, ProxySettings};
use crate::file::watched_files::WatchedFiles;
use crate::reload::needs_restart::check_reload;
use crate::services::ProxyServices;
use crate::upstreams::certificate_review::CertificateReview;

/// Time between two checks of the file. After saving it, an operator looks at the log within a
/// second or two.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a reload waits for texts that the configuration names by URL. It goes on without them,
/// and they come later.
const TEXTS_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for new clerks to get their assignments. After that, the old clerks stay.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// The sources of a proxy's configuration, and all that a new configuration changes.
pub(crate) struct ConfigReload {
    pub(crate) args: ProxyArgs,
    /// The settings at the start of the proxy.
    pub(crate) started: ProxySettings,
    /// The file in force. New documents do not wait until a mistake in a newer file is corrected.
    pub(crate) file: ProxyFile,
    /// A newer file that could not come into force. It may only lack a text that is being fetched.
    pub(crate) pending: Option<ProxyFile>,
    /// The stamps of the files from before the first reading, so no change is missed.
    pub(crate) watched: WatchedFiles,
    pub(crate) documents: DocumentsInForce,
    pub(crate) services: ProxyServices,
    pub(crate) reloader: Reloader,
    /// Requests for a reload from the admin address.
    pub(crate) requests: mpsc::Receiver<ReloadRequest>,
}

impl ConfigReload {
    /// Reloads the configuration when needed, until `stop` is cancelled. Then it returns the
    /// services.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> ProxyServices {
        let Ok(mut hangups) = signal(SignalKind::hangup()) else {
            error!("Cannot listen for SIGHUP, so the configuration cannot be reloaded");
            stop.cancelled().await;
            return self.services;
        };
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let mut request = None;
            let mut cause = ReloadCause::File;
            tokio::select! {
                () = stop.cancelled() => return self.services,
                _ = hangups.recv() => {}
                Some(received) = self.requests.recv() => request = Some(received),
                () = self.documents.changed() => cause = ReloadCause::Documents,
                () = self.file.remote.arrived() => cause = ReloadCause::Text,
                _ = ticks.tick() => {
                    if !self.watched.poll_changes() {
                        continue;
                    }
                }
            }
            // Log rotation needs this even if the new configuration is invalid.
            self.reloader.reopen_log();
            let result = self.reload(cause, &stop).await;
            match &result {
                Ok(()) => info!("Reloaded the configuration"),
                Err(failure) => {
                    self.reloader.count_refused();
                    error!(%failure, "Cannot reload the configuration; the old one stays in force");
                }
            }
            if let Some(request) = request {
                request.answer(result.map_err(|failure| failure.to_string()));
            }
        }
    }

    async fn reload(
        &mut self,
        cause: ReloadCause,
        stop: &CancellationToken,
    ) -> Result<(), UserError> {
        let file = match cause {
            ReloadCause::File => {
                self.pending = None;
                self.read_file()?
            }
            ReloadCause::Documents => self.file.clone(),
            ReloadCause::Text => self.pending.as_ref().unwrap_or(&self.file).clone(),
        };
        if cause != ReloadCause::Documents {
            self.pending = Some(file.clone());
        }
        let NextConfig { settings, built, documents } =
            self.documents.build(&file, TEXTS_TIMEOUT, &mut self.watched).await?;
        check_reload(&self.started, &self.reloader.in_force(), &settings, &built.config)?;
        settings.warnings().iter().for_each(log_warning);
        CertificateReview::of(&built.config).faults.iter().for_each(log_warning);
        let (started, services) = self.services.start(&built.plan)?;
        // Jobs with an assignment must not lose it through a reload.
        let ready = self.services.wait_for_replacements(&started, READY_TIMEOUT);
        tokio::select! {
            ready = ready => ready?,
            () = stop.cancelled() => return Err(UserError::new("the proxy is shutting down")),
        }
        let config = ActiveConfig { config: built.config, services };
        self.reloader.reload(config).await;
        self.services.adopt(started);
        if cause != ReloadCause::Documents {
            self.pending = None;
        }
        self.file = file;
        self.file.remote.adopt();
        self.documents.adopt(documents, &mut self.services).await;
        Ok(())
    }

    fn read_file(&mut self) -> Result<ProxyFile, UserError> {
        self.watched.mark_read();
        let mut file = ProxyFile::read(self.args.clone())?;
        file.remote = Arc::clone(&self.file.remote);
        Ok(file)
    }
}

/// The reason for a reload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReloadCause {
    /// The file has changed, or an operator has requested a reload.
    File,
    Documents,
    /// A text that was missing has arrived.
    Text,
}
