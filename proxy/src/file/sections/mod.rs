//! The sections of a proxy's configuration file that have no flags, such as routes, jobs, timeouts and limits.
//!
//! Missing fields have their defaults. For an unknown field, the error names its line and a likely correction.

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

use mandoline_core::name::JobName;
use mandoline_input::text::Text;
use mandoline_input::yaml_file::deserializer::Spanned;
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
pub struct FileSections {
    pub(crate) listeners: Option<Vec<Spanned<ListenerSection>>>,
    pub(crate) routes: Option<Vec<Spanned<RouteSection>>>,
    pub(crate) jobs: BTreeMap<Text<JobName>, Spanned<JobSection>>,
    pub(crate) pools: BTreeMap<Text<JobName>, Spanned<PoolSection>>,
    pub(crate) lookups: BTreeMap<LookupName, Spanned<LookupSection>>,
    pub(crate) auth: BTreeMap<AuthName, Spanned<AuthSection>>,
    pub(crate) verified_headers: Option<Spanned<VerifiedHeadersSection>>,
    pub(crate) timeouts: Timeouts,
    /// The defaults depend on the process's limit of open files, which rises at the start. So they are not set here.
    pub(crate) limits: Option<ProxyLimits>,
    pub(crate) pauses: PausesSection,
    pub(crate) access_log: Option<AccessLogSection>,
    pub(crate) debug: Option<DebugHeader>,
    pub(crate) traces: Option<TracesSection>,
    pub(crate) forwarded: TrustedProxies,
    pub(crate) documents: Option<DocumentsSection>,
    pub(crate) response_cache: CacheMemorySection,
    pub(crate) shield: Option<ShieldSection>,
}
