//! The settings that apply to each server's task, and the limits of its health checks.

use std::time::Duration;

use clap::ValueEnum;
use mandoline_cli_support::server_defaults::Label;

/// The shortest time between two checks or reads. It prevents a flood of them after a typo in an
/// option.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// The kernel accepts a connection at once, however busy the server is.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A short timeout would take the keys from the busiest server, although it is alive. SGLang's
/// check always takes over a second, and vLLM's takes several under load.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What assigners learn of the tasks, and how long each may take to leave.
#[derive(Clone, Debug)]
pub(crate) struct TaskConfig {
    /// The default for a server whose entry names none.
    pub(crate) capacity: f64,
    pub(crate) label: Vec<Label>,
    pub(crate) revision: String,
    pub(crate) grace: Duration,
    pub(crate) on_move: SocketsOnMove,
}

/// What the tasks ask of proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SocketsOnMove {
    /// Close them, so clients reconnect to the new owner
    Close,
    /// Close them, and also end server-sent event streams that respond to a GET
    CloseAll,
    /// Leave them open, although the clients of one room may then be on two servers
    Keep,
}
