//! Gets the proxy's listening sockets: from the service manager, from the running proxy, or by
//! binding new ones.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mandoline_cli_support::ports;
use mandoline_core::model::user_error::UserError;
use tokio_util::sync::CancellationToken;

use crate::config::CheckedConfig;
use crate::file::settings::ProxySettings;
use crate::listeners::handover::{self, HandoverOffer, ReceivedSockets};
use crate::listeners::sockets::{Sockets, SocketsError};
use crate::services::ProxyServices;

/// Timeout for a new process to get its assignments. The old process waits 30 s for it, so this is
/// shorter.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for the assignments if the service manager has the sockets. New clients wait in their
/// queues until then, so a job without an assignment must not delay the requests of all others for
/// long.
const INHERITED_READY_TIMEOUT: Duration = Duration::from_secs(2);

/// The source of a proxy's sockets during its start.
pub(crate) struct SocketSource {
    handover: Option<PathBuf>,
    from_service_manager: Option<Vec<TcpListener>>,
    from_process: Option<ReceivedSockets>,
}

impl SocketSource {
    /// Looks for sockets that already listen: those `inherited` from the service manager, or those
    /// of a running proxy. In the second case it waits until this process has its assignments. If
    /// that fails, the running proxy continues.
    pub(crate) async fn new(
        inherited: Option<Vec<TcpListener>>,
        settings: &ProxySettings,
        proxy_services: &ProxyServices,
    ) -> Result<Self, UserError> {
        let handover_path = settings.args.handover.clone();
        let received = match (&inherited, &handover_path) {
            (None, Some(path)) => handover::request_sockets(path).map_err(|error| {
                UserError::new(format!(
                    "the running proxy did not hand over its sockets at {}",
                    path.display()
                ))
                .because(error)
                .try_this("check the log of the running proxy, which continues to serve, or stop it first")
            })?,
            _ => None,
        };
        if received.is_some() {
            proxy_services.wait_until_ready(READY_TIMEOUT).await?;
        } else if inherited.is_some() {
            proxy_services.wait_until_ready(INHERITED_READY_TIMEOUT).await.ok();
        }
        Ok(Self {
            handover: handover_path,
            from_service_manager: inherited,
            from_process: received,
        })
    }

    /// Returns the sockets.
    pub(crate) fn sockets(&mut self, config: &CheckedConfig) -> Result<Sockets, UserError> {
        let sockets = match (&mut self.from_process, self.from_service_manager.take()) {
            (Some(received), _) => {
                Sockets::take_over(config, std::mem::take(&mut received.sockets))
            }
            (None, Some(inherited)) => Sockets::adopt(config, inherited),
            (None, None) => Sockets::bind(config),
        };
        sockets.map_err(no_sockets)
    }

    /// Tells the old process to end, and offers the sockets to a later process. When that one takes
    /// over, `handed_over` and `stop` are cancelled.
    pub(crate) fn finish_takeover(
        self,
        sockets: Sockets,
        handed_over: CancellationToken,
        stop: &CancellationToken,
    ) -> Result<Option<HandoverOffer>, UserError> {
        let path = self.handover.as_deref();
        let handover_error = |error| {
            let path = path.unwrap_or_else(|| Path::new("")).display();
            UserError::new(format!("no later process could take over at {path}"))
                .because(error)
                .try_this(
                    "set --handover to a file in an existing folder that this user can write to",
                )
        };
        let prepared = path.map(handover::prepare).transpose().map_err(handover_error)?;
        if let Some(received) = self.from_process {
            received.confirm_serving().map_err(|error| {
                UserError::new("the old process did not wait for this one").because(error)
            })?;
        }
        let Some(prepared) = prepared else { return Ok(None) };
        prepared.offer(sockets, handed_over, stop.clone()).map(Some).map_err(handover_error)
    }
}

/// Explains why the proxy has no sockets.
pub(super) fn no_sockets(error: SocketsError) -> UserError {
    match error {
        SocketsError::Bind(address, source) => {
            ports::explain_taken(address, "the proxy", "--listen", &source)
        }
        SocketsError::BindAdmin(address, source) => {
            ports::explain_taken(address, "the proxy's operators", "--admin", &source)
        }
        error => UserError::new("the proxy has no sockets to listen on").caused_by(&error),
    }
}
