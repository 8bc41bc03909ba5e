//! The plan of the services that a configuration needs. A plan starts nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use mandoline::Hub;
use mandoline::clerk::{Clerk, StartError};
use mandoline::gateways::{Gateway, Gateways, Region};
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::user_error::UserError;
use mandoline_identity::api_keys::ApiKeys;
use mandoline_identity::token::TokenRules;
use mandoline_upstream::http_client::ServiceUrl;
use mandoline_upstream::tls::UpstreamTls;

use crate::access_log::writer::LogOutput;
use crate::active_config::RunningServices;
use crate::config::auth::CredentialSource;
use crate::identity::auth_method::{AuthMethod, AuthService, FETCH_INTERVAL_MIN, Proof, TokenKeys};
use crate::lookup::{Lookup, LookupLimits};
use crate::response_cache::{CacheLimits, ResponseCache};
use crate::services::assigners::{ClerkConfig, FlagsConfig};
use crate::services::auth_client::AuthServiceConfig;
use crate::services::limit_exchange::LimitSharing;
use crate::services::server_pools::{PoolConfig, ServerPool};
use crate::services::trace_export::CollectorUrl;
use crate::tables::LookupTable;

/// The settings of all services of a proxy.
#[derive(Clone, Debug)]
pub struct ServicePlan {
    /// The clerks of the jobs.
    pub clerks: BTreeMap<JobName, ClerkConfig>,
    /// The fixed pools.
    pub pools: BTreeMap<JobName, PoolConfig>,
    /// The proxy's own region, and the gateways of others.
    pub gateways: Option<(Region, Vec<Gateway>)>,
    /// The source of flags and documents.
    pub flags: FlagsConfig,
    /// The output of the access log.
    pub log: Option<LogOutput>,
    /// The collector of traces, and the share of requests that it gets.
    pub traces: Option<(CollectorUrl, Ratio)>,
    /// The lookups.
    pub lookups: BTreeMap<Box<str>, (LookupTable, LookupLimits)>,
    /// The ways for callers to prove who they are.
    pub auth: BTreeMap<Arc<str>, AuthPlan>,
    /// The cache of responses.
    pub cache: Option<CacheLimits>,
    /// How limits hold over all proxies.
    pub sharing: Option<LimitSharing>,
}

/// A way for callers to prove who they are.
#[derive(Clone, Debug)]
pub struct AuthPlan {
    /// The location of the proof in a request.
    pub from: CredentialSource,
    /// The proof.
    pub proof: ProofPlan,
}

/// A proof of identity.
#[derive(Clone, Debug)]
pub enum ProofPlan {
    /// A JSON web token, signed with one of these keys.
    Token(TokenRules, TokenKeys),
    /// A JSON web token, signed with a key that its issuer publishes.
    TokenOf(TokenRules, KeysAddress),
    /// An API key.
    ApiKey(Arc<ApiKeys>),
    /// Any request that this service accepts.
    Service(AuthServiceConfig),
}

/// The address at which an issuer publishes its keys, and TLS to it.
pub type KeysAddress = (ServiceUrl, Option<Arc<UpstreamTls>>);

impl ServicePlan {
    /// Returns services that make no calls, to inspect a configuration.
    pub fn idle(&self) -> Result<RunningServices, UserError> {
        let idle = |job: &JobName| Clerk::follow_hub(&Hub::new(), job.clone());
        let clerks = self.clerks.keys().map(idle).collect::<Result<Vec<_>, StartError>>();
        let clerks =
            clerks.map_err(|error| UserError::new("the clerk did not start").caused_by(&error))?;
        let mut services = RunningServices::new(clerks);
        for (name, config) in &self.pools {
            let pool = ServerPool::start(name, &PoolConfig { health: None, ..config.clone() })?;
            pool.add_to(name, &mut services);
        }
        let lookups = self.lookups.iter();
        services.lookups = lookups
            .map(|(name, (_, limits))| (name.clone(), Lookup::idle(name, *limits)))
            .collect();
        let keys = |_: &KeysAddress| TokenKeys::fetched(FETCH_INTERVAL_MIN).0;
        let service = |AuthServiceConfig { url, subject, within, .. }: &AuthServiceConfig| {
            AuthService::with_queue(url.to_string(), subject.clone(), *within).0
        };
        let auth = self.auth.iter();
        services.auth =
            auth.map(|(name, plan)| (name.clone(), plan.method(name, keys, service))).collect();
        services.gateways = self.gateways.as_ref().map(gateways).transpose()?;
        services.cache = self.cache.map(ResponseCache::new);
        Ok(services)
    }
}

impl AuthPlan {
    /// Returns the method, with the keys or the service that it needs.
    pub(super) fn method(
        &self,
        name: &Arc<str>,
        keys: impl FnOnce(&KeysAddress) -> TokenKeys,
        service: impl FnOnce(&AuthServiceConfig) -> AuthService,
    ) -> Arc<AuthMethod> {
        let proof = match &self.proof {
            ProofPlan::Token(rules, keys) => Proof::Token(rules.clone(), keys.clone()),
            ProofPlan::TokenOf(rules, from) => Proof::Token(rules.clone(), keys(from)),
            ProofPlan::ApiKey(keys) => Proof::ApiKey(Arc::clone(keys)),
            ProofPlan::Service(config) => Proof::Service(service(config)),
        };
        Arc::new(AuthMethod { name: Arc::clone(name), from: self.from.clone(), proof })
    }
}

/// Builds the gateways from the proxy's own region to others. The proxy's settings have
/// allowed those on other hosts.
pub fn gateways((home, others): &(Region, Vec<Gateway>)) -> Result<Gateways, UserError> {
    Gateways::insecure(home.clone(), others.clone())
        .map_err(|error| UserError::new("these gateways cannot be used").because(error))
}
