//! The proxy of a `dev` cluster, with everything that it follows.

use std::net::SocketAddr;
use std::sync::Arc;

use mandoline::clerk::Clerk;
use mandoline::flags::Follower;
use mandoline::http::key::KeyFrom;
use mandoline_cli_support::ports;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::user_error::UserError;
use mandoline_proxy::active_config::RunningServices;
use mandoline_proxy::config::ProxyConfig;
use mandoline_proxy::listeners::sockets::SocketsError;
use mandoline_proxy::proxy::{Proxy, ProxyStartError};
use mandoline_upstream::session_cookie::SessionCookie;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::dev::control_plane::{ControlPlane, START_WITHIN};
use crate::dev::first_attempts::FirstAttemptCounter;

/// How the proxy finds the key of a request, or makes one.
#[derive(Clone)]
pub(crate) struct DevRoute {
    pub(crate) key: KeyFrom,
    pub(crate) new_key: bool,
    pub(crate) idempotency_keys: bool,
    pub(crate) session_cookie: Option<SessionCookie>,
}

/// A proxy for one job.
pub(crate) struct DevProxy {
    proxy: Proxy,
    clerk: Clerk,
    flags: Follower,
    /// Reports the progress of pauses.
    reporting: JoinHandle<()>,
    first_attempts: Arc<FirstAttemptCounter>,
}

impl DevProxy {
    /// Starts the proxy once its clerk has the newest assignment.
    pub(crate) async fn start(plane: &ControlPlane, route: DevRoute) -> Result<Self, UserError> {
        let ControlPlane { job, client, newest, listen, .. } = plane;
        let assigners = client.addresses.as_slice();
        let clerk = Clerk::builder(job.clone())
            .sources(assigners)
            .named("dev")
            .report_offered(true)
            .start()
            .map_err(|error| UserError::new("the clerk did not start").caused_by(&error))?;
        // The clerk's node may lag behind the node with the newest assignment.
        let generation = newest.get().map_or(Generation::ZERO, |newest| newest.generation);
        clerk.wait_for(generation, START_WITHIN).await.map_err(|error| {
            UserError::new("the proxy received no assignment of the job").caused_by(&error)
        })?;
        let first_attempts = Arc::new(FirstAttemptCounter::default());
        let flags =
            Follower::builder().sources(assigners).named("dev").start().map_err(|error| {
                UserError::new("the proxy cannot follow pauses").caused_by(&error)
            })?;
        let services = RunningServices {
            observer: Some(first_attempts.observer(newest)),
            flags: flags.flags(),
            ..RunningServices::new([clerk.clone()])
        };
        let mut config = ProxyConfig::new(*listen, route.key, job.clone());
        config.routes[0].options.new_key = route.new_key;
        config.routes[0].options.idempotency_keys = route.idempotency_keys;
        config.routes[0].options.session_cookie = route.session_cookie;
        let proxy = Proxy::start(config, services, &CancellationToken::new());
        let proxy = proxy.map_err(not_started)?;
        let reporting = tokio::spawn(proxy.pauses().report_to(flags.standing()));
        Ok(Self { proxy, clerk, flags, reporting, first_attempts })
    }

    /// Returns the address for requests.
    pub(crate) fn address(&self) -> SocketAddr {
        self.proxy.local_addr()
    }

    /// Returns the number of requests, and how many of them succeeded at the first attempt.
    pub(crate) fn first_attempts(&self) -> (u64, u64) {
        self.first_attempts.sums()
    }

    /// Stops the proxy, and then everything that it follows.
    pub(crate) async fn stop(self) {
        self.proxy.stop().await;
        self.reporting.abort();
        drop(self.flags);
        drop(self.clerk);
    }
}

fn not_started(error: ProxyStartError) -> UserError {
    match error {
        ProxyStartError::Sockets(SocketsError::Bind(address, source)) => {
            ports::explain_taken(address, "the proxy", "--listen", &source)
        }
        error => UserError::new("the proxy did not start").caused_by(&error),
    }
}
