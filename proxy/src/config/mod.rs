//! The configuration of a proxy, for its start and for reloads. The caller reads it from flags, the
//! environment or a file.

pub mod id;
pub mod headers;
pub mod network;
pub mod trusted_proxies;
pub mod pattern;
pub mod route_table;
pub mod error;
pub mod limits;
pub mod timeouts;
pub mod listener;
pub mod upgrade;
pub mod compression;
pub mod script;
pub mod path_rewrite;
pub mod error_texts;
pub mod cors;
pub mod auth;
pub mod conditions;
pub(crate) mod condition_index;
pub mod shield;
pub mod route;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderName, HeaderValue};
use mandoline::http::key::KeyFrom;
use mandoline_config_values::text::from_text;
use mandoline_core::model::name::JobName;
use mandoline_upstream::session_cookie::SessionCookie;
use mandoline_upstream::transport::UpstreamTransport;
use serde::Deserialize;

use crate::access_log::AccessLog;
use crate::config::error::{ProxyConfigError, reject};
use crate::config::id::ProxyId;
use crate::config::limits::{ProxyLimits, check_range};
use crate::config::listener::{ListenAddress, ListenerConfig};
use crate::config::network::IpNetwork;
use crate::config::route::{RouteConfig, RouteDestination};
use crate::config::route_table::{Match, RouteTable};
use crate::config::shield::ShieldConfig;
use crate::config::timeouts::Timeouts;
use crate::config::trusted_proxies::{TrustedProxies, X_FORWARDED_FOR};
use crate::messages::verified_headers::VerifiedHeaders;

/// The configuration of a proxy. It starts nothing, and only names the services that it needs.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// The addresses to listen on; at least one.
    pub listeners: Vec<ListenerConfig>,
    /// The admin address for `/metrics`, `/livez` and `/readyz`, if there is one.
    pub admin: Option<SocketAddr>,
    /// Further host names for the admin address. The machine's own name and names of private
    /// networks are always allowed.
    pub admin_hosts: Vec<String>,
    /// Whether other machines get all pages of the admin address, and not only probes and metrics.
    pub is_admin_open: bool,
    /// The jobs and pools of the routes, with the transport to their tasks and servers.
    pub jobs: BTreeMap<JobName, UpstreamTransport>,
    /// The routes. The most specific match wins, regardless of the order here.
    pub routes: Vec<RouteConfig>,
    /// The number of workers. Each has its own thread, runtime, listening socket and connection
    /// pool.
    pub workers: NonZeroUsize,
    /// The proxy's name in `Via`. Two proxies in a row need different names.
    pub id: ProxyId,
    /// The timeouts.
    pub timeouts: Timeouts,
    /// The limits.
    pub limits: ProxyLimits,
    /// The oldest assignment that may still route requests; any age by default. See
    /// [`mandoline::Clerk::check_age`].
    pub max_staleness: Option<Duration>,
    /// Whether this proxy gets all turns of its LLM sessions. By default it guesses, by the reports
    /// of the servers.
    pub llm_alone: Option<bool>,
    /// The requests that no pause holds.
    pub exempt: PauseExemptions,
    /// The access log, if there is one.
    pub access_log: Option<AccessLog>,
    /// The trusted proxies in front of this one.
    pub forwarded: TrustedProxies,
    /// The rules and limits for requests, if there are any.
    pub shield: Option<Arc<ShieldConfig>>,
    /// The headers that tell tasks who sends a request.
    pub verified: Arc<VerifiedHeaders>,
    /// The header that returns debug information to trusted clients.
    pub debug: Option<DebugHeader>,
    /// The version of each document in force.
    pub documents: BTreeMap<Box<str>, u64>,
    /// The number of documents whose newest version was rejected.
    pub rejected_documents: usize,
}

impl ProxyConfig {
    /// Creates a configuration with defaults and a single route, which sends everything to one job.
    pub fn new(listen: SocketAddr, key: KeyFrom, job: JobName) -> Self {
        let route = RouteConfig {
            name: job.as_str().into(),
            ..RouteConfig::new(Match::default(), RouteDestination::Job { job: job.clone(), key })
        };
        Self::with(listen, [(job, UpstreamTransport::default())].into(), vec![route])
    }

    /// Creates a configuration with defaults and these jobs and routes.
    pub fn with(
        listen: SocketAddr,
        jobs: BTreeMap<JobName, UpstreamTransport>,
        routes: Vec<RouteConfig>,
    ) -> Self {
        Self {
            listeners: vec![listen.into()],
            admin: None,
            admin_hosts: Vec::new(),
            is_admin_open: false,
            jobs,
            routes,
            workers: std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN),
            id: ProxyId::random(),
            timeouts: Timeouts::default(),
            limits: ProxyLimits::default(),
            max_staleness: None,
            llm_alone: None,
            exempt: PauseExemptions::default(),
            access_log: None,
            forwarded: TrustedProxies::default(),
            shield: None,
            verified: Arc::default(),
            debug: None,
            documents: BTreeMap::new(),
            rejected_documents: 0,
        }
    }

    /// Rejects values that cannot work, and sorts the routes.
    pub fn check(self) -> Result<CheckedConfig, ProxyConfigError> {
        self.timeouts.check()?;
        self.limits.check()?;
        check_range("workers", self.workers.get(), 1, WORKERS_MAX)?;
        if [X_FORWARDED_FOR, header::FORWARDED]
            .iter()
            .all(|name| self.forwarded.trusts_header(name))
        {
            return reject(TWO_CHAINS);
        }
        if self.listeners.is_empty() {
            return reject("no listener is configured: add the address to listen on");
        }
        self.listeners.iter().try_for_each(ListenerConfig::check)?;
        for (index, route) in self.routes.iter().enumerate() {
            let checked = route.check(&self.limits);
            checked.map_err(|error| ProxyConfigError::Route(index, error.to_string()))?;
            let cookie = route.options.session_cookie.as_ref();
            if cookie.is_some_and(SessionCookie::needs_https) && !self.may_have_https() {
                return Err(ProxyConfigError::Route(index, COOKIE_NEEDS_HTTPS.to_owned()));
            }
            let job = route.to.job();
            if !self.jobs.contains_key(job) {
                let route = &route.name;
                return reject(format!(
                    "route {route} leads to job {job}, which is not defined: add the job, or correct the route"
                ));
            }
        }
        let table = RouteTable::new(self.routes.iter().map(|route| &route.matches))?;
        Ok(CheckedConfig { config: self, table })
    }

    /// Returns true if something in front of the proxy may end TLS, or if the proxy does so itself.
    fn may_have_https(&self) -> bool {
        let is_public = |listener: &ListenerConfig| match listener.address {
            ListenAddress::Tcp(address) => !address.ip().is_loopback(),
            ListenAddress::Unix { .. } => false,
        };
        let is_plain = |it: &ListenerConfig| it.tls.is_none() && it.proxy_protocol.is_empty();
        !self.forwarded.trusted.is_empty()
            || !self.listeners.iter().all(|it| is_public(it) && is_plain(it))
    }
}

const COOKIE_NEEDS_HTTPS: &str = "browsers accept this session_cookie only over HTTPS, so no session would last: add `tls` to a listener, or name the load balancer that ends TLS in `forwarded.trusted`";
const TWO_CHAINS: &str = "both x-forwarded-for and forwarded are trusted: keep only the one that the proxies in front set themselves";

/// A valid configuration.
#[derive(Clone, Debug)]
pub struct CheckedConfig {
    config: ProxyConfig,
    table: RouteTable,
}

impl CheckedConfig {
    /// Returns the table of routes, sorted by specificity.
    pub const fn table(&self) -> &RouteTable {
        &self.table
    }

    /// Notes how many documents have a newer version that cannot be used.
    pub const fn set_rejected_documents(&mut self, count: usize) {
        self.config.rejected_documents = count;
    }
}

impl Deref for CheckedConfig {
    type Target = ProxyConfig;

    fn deref(&self) -> &ProxyConfig {
        &self.config
    }
}

/// A request header that asks for debug information. Clients in the trusted networks get it in the
/// response.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "debug"))]
pub struct DebugHeader {
    /// The networks of the clients that may ask.
    pub networks: Vec<IpNetwork>,
    /// The header that asks, with any value, and carries the explanation. Tasks never see it.
    #[serde(default = "default_debug_header", deserialize_with = "from_text")]
    #[cfg_attr(test, schemars(with = "crate::config::headers::FieldName", extend("default" = "mandoline-explain")))]
    pub header: HeaderName,
}

const fn default_debug_header() -> HeaderName {
    HeaderName::from_static("mandoline-explain")
}

impl DebugHeader {
    /// Returns true if the client is in a trusted network.
    pub fn trusts(&self, client: IpAddr) -> bool {
        self.networks.iter().any(|network| network.contains(client))
    }
}

/// Requests that no pause holds, such as health checks and those of operators during maintenance.
/// Empty by default.
#[derive(Clone, Debug, Default)]
pub struct PauseExemptions {
    /// Exact paths, such as `/healthz`.
    pub paths: Vec<Box<str>>,
    /// A header with a secret value. The proxy removes it before it forwards the request.
    pub header: Option<(HeaderName, HeaderValue)>,
}

/// The most workers: twice the threads of the largest common machines.
pub const WORKERS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_cannot_work_are_refused_by_name() {
        let job: JobName = "kv".parse().unwrap();
        let listen = "127.0.0.1:0".parse().unwrap();
        let good = ProxyConfig::new(listen, "host".parse().unwrap(), job);
        assert!(good.clone().check().is_ok());
        let refused = |change: fn(&mut ProxyConfig)| {
            let mut bad = good.clone();
            change(&mut bad);
            bad.check().unwrap_err().to_string()
        };
        assert_eq!(
            refused(|bad| bad.timeouts.connect = Duration::ZERO),
            "the connect timeout is 0ns: use more than 0s and at most 24h"
        );
        assert_eq!(
            refused(|bad| bad.limits.header_bytes = 100),
            "the limit header_bytes is 100: use 8192 to 1048576"
        );
        assert!(refused(|bad| bad.workers = NonZeroUsize::MAX).starts_with("the limit workers"));
        assert_eq!(
            refused(|bad| bad.routes.push(bad.routes[0].clone())),
            "routes 1 and 2 both match /*, and neither is more specific: make them differ in host, path, method or headers"
        );
        assert_eq!(
            refused(|bad| bad.jobs.clear()),
            "route kv leads to job kv, which is not defined: add the job, or correct the route"
        );
        let grouped = |bad: &mut ProxyConfig| {
            let RouteDestination::Job { key, .. } = &mut bad.routes[0].to else { unreachable!() };
            *key = "host/path:1".parse().unwrap();
            bad.routes[0].lookup = Some("shops".into());
        };
        assert_eq!(
            refused(grouped),
            "route kv has a lookup and a grouped key, but a lookup translates a single key: remove one of them"
        );
    }
}
