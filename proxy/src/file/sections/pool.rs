//! The sections `jobs` and `pools` of a proxy's configuration file. A pool has servers without
//! sharding.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mandoline_config_values::text::{Text, from_text, unwrap_texts};
use mandoline_config_values::units::AsDuration;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::health_check::HealthCheckSchedule;
use mandoline_upstream::health_check::{HealthCheck, HealthThresholds};
use mandoline_upstream::transport::UpstreamTransport;
use serde::Deserialize;

use crate::file::transport::TransportSection;
use crate::services::server_pools::PoolConfig;

/// The settings of one job.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "job_settings"))]
pub(crate) struct JobSection {
    /// A file that keeps the job's assignment, for a start without assigners.
    pub(crate) cache: Option<PathBuf>,
    #[serde(rename = "..")]
    pub(crate) transport: TransportSection,
}

/// A pool of servers.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "pool"))]
pub(crate) struct PoolSection {
    /// The addresses of the servers, each once.
    #[cfg_attr(test, schemars(length(min = 1), extend("uniqueItems" = true)))]
    servers: Vec<Text<Address>>,
    /// Turns on health checks. Servers count as healthy until they fail these.
    health: Option<HealthSection>,
    #[serde(rename = "..")]
    pub(crate) transport: TransportSection,
}

/// The health checks of a pool.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "health"))]
struct HealthSection {
    /// `tcp`, `grpc`, `grpc:SERVICE`, or a `/PATH` that answers GET with 2xx.
    /// `http://HOST:PORT/PATH` asks another address, without TLS.
    #[serde(deserialize_with = "from_text")]
    #[cfg_attr(test, schemars(with = "Text<HealthCheck>"))]
    check: HealthCheck,
    /// The header `Host` of a check with a path. The default is the server's address.
    host: Option<String>,
    /// The time between two checks.
    #[serde(default = "default_interval", with = "AsDuration")]
    every: Duration,
    /// The timeout of a check.
    #[serde(default = "default_timeout", with = "AsDuration")]
    within: Duration,
    /// How many successes in a row make a server healthy.
    #[cfg_attr(test, schemars(range(min = 1), extend("default" = 1)))]
    good: Option<u32>,
    /// How many failures in a row make a server unhealthy.
    #[cfg_attr(test, schemars(range(min = 1), extend("default" = 3)))]
    bad: Option<u32>,
}

/// Default time between two health checks: within a factor of two of HAProxy and of Envoy's
/// examples.
const fn default_interval() -> Duration {
    Duration::from_secs(5)
}

/// Default timeout of a health check.
const fn default_timeout() -> Duration {
    Duration::from_secs(2)
}

/// Default numbers of successful checks in a row for a healthy server, and of failed ones for an
/// unhealthy server.
const HEALTHY_AFTER: u32 = 1;
const UNHEALTHY_AFTER: u32 = 3;

impl PoolSection {
    /// Returns the servers and their health checks. Relative paths start at the folder `base_dir`.
    pub(crate) fn config(&self, pool: &JobName, base_dir: &Path) -> Result<PoolConfig, UserError> {
        self.with_transport(pool, self.transport.load(base_dir)?)
    }

    /// Checks all but the files, which lie on the machines of proxies.
    pub(crate) fn check(&self, pool: &JobName) -> Result<(), UserError> {
        self.with_transport(pool, UpstreamTransport::default()).map(drop)
    }

    fn with_transport(
        &self,
        pool: &JobName,
        transport: UpstreamTransport,
    ) -> Result<PoolConfig, UserError> {
        let health = self.health.as_ref().map(|health| health.schedule(pool)).transpose()?;
        let config = PoolConfig { servers: unwrap_texts(self.servers.clone()), transport, health };
        config.check(pool).map(|()| config)
    }
}

impl HealthSection {
    fn schedule(&self, pool: &JobName) -> Result<HealthCheckSchedule, UserError> {
        let Self { every, within, .. } = *self;
        let thresholds = HealthThresholds {
            healthy_after: self.good.unwrap_or(HEALTHY_AFTER),
            unhealthy_after: self.bad.unwrap_or(UNHEALTHY_AFTER),
        };
        let refuse = |why| Err(UserError::new(format!("the health checks of pool {pool}: {why}")));
        if every.is_zero() || within.is_zero() {
            return refuse("every and within must be longer than 0s");
        }
        if thresholds.healthy_after == 0 || thresholds.unhealthy_after == 0 {
            return refuse("good and bad must be at least 1");
        }
        let Ok(host) = self.host.as_deref().map(str::parse).transpose() else {
            return refuse("host must be a name such as shop.example.com");
        };
        let check = self.check.clone().with_host(host);
        Ok(HealthCheckSchedule { check, every, timeout: within, thresholds })
    }
}
