//! TCP connections to tasks, with keep-alive. A machine that has vanished sends nothing, so the
//! kernel has to probe it.
//!
//! HTTP/2 pings would do that too. But gRPC servers treat more than two pings on a silent stream as
//! an attack, and close the connection with `too_many_pings`. A stream may be silent for any time.

use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;

/// The idle time before the first keep-alive probe, the interval of the probes, and the number of
/// unanswered ones that end the connection.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 3;
/// The longest time without an acknowledgement for sent data: as long as all keep-alive probes
/// take.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(25);

/// Makes a connector for tasks, with a timeout for each connection.
pub(super) fn connector(timeout: Duration) -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(timeout));
    connector.set_keepalive(Some(KEEPALIVE_IDLE));
    connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    connector.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
    connector
}

/// Makes a connector for HTTP/2. Its servers read at all times, so one that acknowledges nothing
/// for this long is gone. An HTTP/1.1 server may let a body wait.
pub(super) fn connector_http2(timeout: Duration) -> HttpConnector {
    // Other systems have only the keep-alive probes.
    #[cfg_attr(not(target_os = "linux"), expect(unused_mut))]
    let mut connector = connector(timeout);
    #[cfg(target_os = "linux")]
    connector.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
    connector
}
