//! The sections of a proxy's configuration file that have no flags, such as routes, jobs, timeouts
//! and limits.
//!
//! Missing fields have their defaults. For an unknown field, the error names its line and a likely
//! correction.

pub(crate) mod names;
pub(crate) mod limits;
pub(crate) mod listener;
pub(crate) mod observe;
pub(crate) mod lookup;
pub(crate) mod auth;
pub(crate) mod challenge;
pub(crate) mod route;
pub(crate) mod pool;
pub mod shield;
pub mod documents;

use std::collections::BTreeMap;

use mandoline_config_values::text::Text;
use mandoline_config_values::yaml_file::deserializer::Spanned;
use mandoline_core::model::name::JobName;
use serde::Deserialize;

use crate::config::DebugHeader;
use crate::config::limits::ProxyLimits;
use crate::config::timeouts::Timeouts;
use crate::config::trusted_proxies::TrustedProxies;
use crate::file::sections::auth::{AuthSection, VerifiedHeadersSection};
use crate::file::sections::documents::DocumentsSection;
use crate::file::sections::limits::{CacheMemorySection, PausesSection};
use crate::file::sections::listener::ListenerSection;
use crate::file::sections::lookup::LookupSection;
use crate::file::sections::names::{AuthName, LookupName};
use crate::file::sections::observe::{AccessLogSection, TracesSection};
use crate::file::sections::pool::{JobSection, PoolSection};
use crate::file::sections::route::RouteSection;
use crate::file::sections::shield::ShieldSection;

/// All sections that have no flags.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
pub struct FileSections {
    /// Several addresses for requests, each with its own protocols, in place of `listen`.
    #[cfg_attr(test, schemars(length(min = 1)))]
    pub(crate) listeners: Option<Vec<Spanned<ListenerSection>>>,
    /// The routes. The most specific one takes a request.
    #[cfg_attr(test, schemars(length(min = 1)))]
    pub(crate) routes: Option<Vec<Spanned<RouteSection>>>,
    /// Settings for single jobs, by name.
    pub(crate) jobs: BTreeMap<Text<JobName>, Spanned<JobSection>>,
    /// Servers that are not sharded, by a name that no job has.
    pub(crate) pools: BTreeMap<Text<JobName>, Spanned<PoolSection>>,
    /// Tables that translate keys, by name.
    pub(crate) lookups: BTreeMap<LookupName, Spanned<LookupSection>>,
    /// The methods by which callers prove who they are, by name.
    #[cfg_attr(test, schemars(extend("propertyNames" = { "not": { "const": names::ANONYMOUS } })))]
    pub(crate) auth: BTreeMap<AuthName, Spanned<AuthSection>>,
    /// Further headers that tell tasks who sends a request.
    pub(crate) verified_headers: Option<Spanned<VerifiedHeadersSection>>,
    /// The timeouts. All but `grace` must be above 0s and at most 24h.
    pub(crate) timeouts: Timeouts,
    /// The limits on connections, messages and memory.
    pub(crate) limits: Option<ProxyLimits>,
    /// The limits and exemptions of pauses. Beyond a limit, a request gets a 503.
    pub(crate) pauses: PausesSection,
    /// Turns on the access log.
    pub(crate) access_log: Option<AccessLogSection>,
    /// Lets clients ask for an explanation in the response.
    pub(crate) debug: Option<DebugHeader>,
    /// Turns on tracing.
    pub(crate) traces: Option<TracesSection>,
    /// Which proxies in front may name the client, and how tasks learn it.
    pub(crate) forwarded: TrustedProxies,
    /// Lets the proxy use the documents of `mandoline config set`.
    pub(crate) documents: Option<DocumentsSection>,
    /// The memory for routes with `cache`.
    pub(crate) response_cache: CacheMemorySection,
    /// Rules and limits that keep unwanted requests from tasks.
    pub(crate) shield: Option<ShieldSection>,
}
