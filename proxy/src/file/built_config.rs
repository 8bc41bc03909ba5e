//! Builds the configuration of a proxy from its settings. This starts nothing.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use mandoline::gateways::{Gateway, Gateways, Region, RegionsError};
use mandoline::http::key::KeyFrom;
use mandoline_config_values::text::{Text, unwrap_texts};
use mandoline_config_values::units::{ByteSize, HumanDuration};
use mandoline_config_values::yaml_file::deserializer::Spanned;
use mandoline_core::model::closest::closest;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::demanded_tls::OwnCertificate;
use mandoline_upstream::tls::UpstreamTlsFiles;
use mandoline_upstream::transport::UpstreamTransport;

use crate::active_config::ActiveConfig;
use crate::config::error::ProxyConfigError;
use crate::config::route::{RouteConfig, RouteDestination};
use crate::config::route_table::Match;
use crate::config::script::ScriptConfig;
use crate::config::script::ScriptStage;
use crate::config::{CheckedConfig, ProxyConfig};
use crate::file::named_texts::document_name;
use crate::file::sections::auth::accepted_auth;
use crate::file::sections::names::{AuthName, LookupName, suggest};
use crate::file::sections::observe::{AccessLogSection, TracesSection};
use crate::file::sections::route::{RouteSection, ambiguity_error};
use crate::file::settings::{ProxySettings, local};
use crate::services::assigners::ClerkConfig;
use crate::services::limit_exchange::LimitSharing;
use crate::services::plan::{self, ServicePlan};
use crate::services::server_pools::PoolConfig;

/// A valid configuration, and the plan of its services.
pub struct BuiltConfig {
    /// The configuration.
    pub config: CheckedConfig,
    pub(crate) plan: ServicePlan,
}

impl BuiltConfig {
    /// Returns a configuration for inspection, whose services make no calls.
    pub fn idle(self) -> Result<ActiveConfig, UserError> {
        Ok(ActiveConfig { services: self.plan.idle()?, config: self.config })
    }
}

impl ProxySettings {
    /// Builds and checks the configuration.
    pub fn build(&self) -> Result<BuiltConfig, UserError> {
        let args = &self.args;
        let sections = &self.args.sections;
        let base_dir = &self.texts.folder;
        let plan = self.service_plan()?;
        let routes = self.routes(&plan)?;
        let mut jobs: BTreeMap<JobName, UpstreamTransport> =
            plan.clerks.keys().map(|job| (job.clone(), UpstreamTransport::default())).collect();
        for (Text(job), own) in &sections.jobs {
            let transport = own.value.transport.load(base_dir)?;
            jobs.entry(job.clone()).and_modify(|known| *known = transport);
        }
        for (job, transport) in jobs.iter_mut().filter(|(_, it)| it.tls.is_none()) {
            transport.own_certificate = self.own_certificate(job);
        }
        jobs.extend(plan.pools.iter().map(|(name, pool)| (name.clone(), pool.transport.clone())));
        let mut config = ProxyConfig::with(self.listen(), jobs, routes);
        config.listeners = self.listeners();
        if let Some(headers) = &sections.verified_headers {
            config.verified = headers.build(|headers| headers.headers(base_dir))?.into();
        }
        if let Some(shield) = &sections.shield {
            config.shield = Some(Arc::new(shield.shield(&self.texts)?));
        }
        config.admin = Some(local(args.admin, 7480));
        config.admin_hosts = args.access.known_host.clone().unwrap_or_default();
        config.is_admin_open = args.access.insecure == Some(true);
        config.llm_alone = args.llm_alone;
        config.max_staleness = args.max_staleness.map(|HumanDuration(max_age)| max_age);
        config.workers = args.workers.unwrap_or(config.workers);
        config.id = self.id();
        self.apply_limits(&mut config)?;
        config.access_log =
            sections.access_log.as_ref().map(AccessLogSection::access_log).transpose()?;
        config.debug = sections.debug.clone();
        let documents = self.texts.documents.iter().flat_map(|documents| &documents.by_name);
        config.documents =
            documents.map(|(name, document)| (name.as_str().into(), document.version)).collect();
        config.forwarded = sections.forwarded.clone();
        let config = config.check().map_err(|error| self.explain(&error))?;
        Ok(BuiltConfig { config, plan })
    }

    /// Returns the certificate that the proxy has for the assigners, if it has one.
    fn own_certificate(&self, job: &JobName) -> Option<OwnCertificate> {
        let access = &self.args.access;
        let identity = Some(access.tls_cert.clone().zip(access.tls_key.clone())?);
        let files = UpstreamTlsFiles { authorities: access.tls_ca.clone()?, identity, name: None };
        Some(OwnCertificate { files, job: job.clone() })
    }

    /// Returns the plan of the services that the proxy needs.
    fn service_plan(&self) -> Result<ServicePlan, UserError> {
        let sections = &self.args.sections;
        let lookups = sections.lookups.iter().map(|(LookupName(name), lookup)| {
            Ok(((&**name).into(), lookup.build(|lookup| lookup.plan(&self.texts.folder))?))
        });
        let auth = sections.auth.iter().map(|(AuthName(name), method)| {
            Ok((name.clone(), method.build(|method| method.method(&self.texts))?))
        });
        let clerks = self.job_names().into_iter();
        let clerks = clerks.map(|job| (job.clone(), self.clerk_config(job))).collect();
        let cache = self.needs_cache().then(|| sections.response_cache.limits());
        Ok(ServicePlan {
            gateways: self.gateways()?,
            lookups: lookups.collect::<Result<_, UserError>>()?,
            auth: auth.collect::<Result<_, UserError>>()?,
            pools: self.pools(&clerks)?,
            clerks,
            flags: self.flags_config(),
            log: sections.access_log.as_ref().map(|log| log.to.clone()),
            traces: sections.traces.as_ref().map(TracesSection::plan).transpose()?,
            cache: cache.transpose()?,
            sharing: sections.shield.as_ref().map(|shield| LimitSharing {
                host: shield.advertise.clone(),
                region: self.region(),
                assigners: self.assigners(),
            }),
        })
    }

    fn clerk_config(&self, job: JobName) -> ClerkConfig {
        let args = &self.args;
        let sections = &self.args.sections;
        let cache = match &sections.routes {
            None => args.cache.clone(),
            Some(_) => {
                let own = sections.jobs.get(&Text(job.clone()));
                own.and_then(|own| own.value.cache.clone())
            }
        };
        let in_folder = args.cache_dir.as_ref().map(|it| it.join(format!("{job}.assignment")));
        ClerkConfig {
            job,
            assigners: self.assigners(),
            peers: args.watch_peers.clone().map_or_else(Vec::new, unwrap_texts),
            zone: args.zone.clone(),
            region: self.region(),
            cache: cache.or(in_folder),
            listen: self.listen(),
        }
    }

    fn pools(
        &self,
        jobs: &BTreeMap<JobName, ClerkConfig>,
    ) -> Result<BTreeMap<JobName, PoolConfig>, UserError> {
        let pools = self.args.sections.pools.iter().map(|(Text(name), pool)| {
            if jobs.contains_key(name) {
                let failure = format!("a job and a pool have the same name {name}");
                return Err(UserError::new(failure)
                    .at(pool.position())
                    .try_this("rename the pool"));
            }
            Ok((name.clone(), pool.build(|pool| pool.config(name, &self.texts.folder))?))
        });
        pools.collect()
    }

    /// Returns the proxy's region, and the gateways of others.
    fn gateways(&self) -> Result<Option<(Region, Vec<Gateway>)>, UserError> {
        let gateways = unwrap_texts(self.args.gateways.clone().unwrap_or_default());
        match (self.region(), gateways.first()) {
            (Some(region), _) => {
                let known = (region, gateways);
                plan::gateways(&known)?;
                let is_insecure = self.args.access.insecure == Some(true);
                match Gateways::new(known.0.clone(), known.1.clone()) {
                    Err(RegionsError::PlainText(gateway)) if !is_insecure => Err(UserError::new(format!(
                        "requests to the gateway {gateway} would cross the network in plain text"
                    ))
                    .try_this("give --insecure if a tunnel or a private network joins the regions. Otherwise name a TLS proxy on loopback, or leave the gateway out, so that requests go straight to the tasks")),
                    _ => Ok(Some(known)),
                }
            }
            (None, None) => Ok(None),
            (None, Some(gateway)) => Err(UserError::new(format!(
                "gateway {gateway} needs the region that this proxy is in: give it with --region"
            ))),
        }
    }

    /// Returns the routes. They may only name pools, lookups and auth methods of the plan.
    fn routes(&self, plan: &ServicePlan) -> Result<Vec<RouteConfig>, UserError> {
        let Some(routes) = &self.args.sections.routes else {
            let job = self.job();
            let key = self.args.key.clone().map_or_else(|| KeyFrom::path(1), |Text(key)| key);
            let name = job.as_str().into();
            let to = RouteDestination::Job { job, key };
            let mut route = RouteConfig { name, ..RouteConfig::new(Match::default(), to) };
            route.options.new_key = self.args.new_key.unwrap_or_default();
            route.options.idempotent_methods =
                self.args.idempotent_methods.clone().unwrap_or_default();
            route.options.idempotency_keys = self.args.idempotency_keys.unwrap_or_default();
            return Ok(vec![route]);
        };
        let mut configs: Vec<RouteConfig> = Vec::with_capacity(routes.len());
        let mut names = HashMap::new();
        for route in routes {
            let config = self.route_config(route, plan)?;
            let earlier = *names.entry(config.name.clone()).or_insert(configs.len());
            // Routes for the same requests are duplicates, and their error is not about the names.
            if configs.get(earlier).is_some_and(|earlier| earlier.matches != config.matches) {
                let position = routes[earlier].position();
                return Err(UserError::new(format!("two routes are called {:?}", config.name))
                    .because(format!("the other is at {position}"))
                    .at(route.position()));
            }
            configs.push(config);
        }
        Ok(configs)
    }

    /// Builds one route, and resolves the pool, lookup, script and auth methods that it names.
    fn route_config(
        &self,
        route: &Spanned<RouteSection>,
        plan: &ServicePlan,
    ) -> Result<RouteConfig, UserError> {
        let section = &route.value;
        let mut config = route.build(RouteSection::route)?;
        if let RouteDestination::Pool(pool) = &config.to
            && !plan.pools.contains_key(pool)
        {
            let failure = UserError::new(format!("there is no pool {pool}")).at(route.position());
            let known = plan.pools.keys().map(JobName::as_str);
            let hint = "add it with its servers under pools";
            return Err(suggest(failure, pool.as_str(), known, Some(hint)));
        }
        config.document = document_name(route.file()).map(Into::into);
        let lookup = section.lookup.as_ref();
        config.lookup = lookup.map(|name| known_lookup(name, plan)).transpose()?;
        if let Some(script) = &section.script {
            let text = script.build(|script| self.texts.read(script))?.into();
            let name = script.value.display().to_string().into();
            config.script = Some(ScriptConfig { name, text });
        }
        let auth = section.auth.as_ref();
        config.auth = auth.map(|names| accepted_auth(names, &plan.auth)).transpose()?;
        Ok(config)
    }

    /// Sets timeouts and limits. Those for held requests are flags, too, and override the sections.
    fn apply_limits(&self, config: &mut ProxyConfig) -> Result<(), UserError> {
        let args = &self.args;
        let sections = &self.args.sections;
        config.timeouts = sections.timeouts;
        config.limits = sections.limits.unwrap_or_default();
        sections.pauses.apply(config, &self.texts.folder)?;
        let ProxyConfig { timeouts, limits, .. } = config;
        timeouts.hold = args.hold_wait.map_or(timeouts.hold, |HumanDuration(wait)| wait);
        limits.held_requests = args.hold_requests.unwrap_or(limits.held_requests);
        if let Some(ByteSize(bytes)) = args.hold_bytes {
            limits.held_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
        Ok(())
    }

    /// Turns an error of the configuration into a message with positions in the file.
    fn explain(&self, error: &ProxyConfigError) -> UserError {
        let failure = UserError::new("the configuration is invalid").because(error);
        match (error, &self.args.sections.routes) {
            (ProxyConfigError::Ambiguous(error), Some(routes)) => ambiguity_error(error, routes),
            (ProxyConfigError::Route(position, _), Some(routes)) => {
                failure.at(routes[*position].position())
            }
            _ => failure,
        }
    }
}

/// Returns the name of the lookup that translates the keys of a route.
fn known_lookup(name: &Spanned<String>, plan: &ServicePlan) -> Result<Box<str>, UserError> {
    let known: Vec<&str> = plan.lookups.keys().map(|name| &**name).collect();
    if known.contains(&name.value.as_str()) {
        return Ok(name.value.as_str().into());
    }
    let why = if known.is_empty() {
        "the file has no lookups".to_owned()
    } else {
        format!("the lookups are {}", known.join(", "))
    };
    let failure = UserError::new(format!("there is no lookup {:?}", name.value)).because(why);
    Err(suggest(failure, &name.value, known, None).at(name.position()))
}

/// Finds functions of scripts that are most likely meant for a stage, such as `repsond`. The proxy
/// never calls them. A function may have such a name on purpose, so this is no error.
pub fn misspelt_stages(config: &CheckedConfig) -> Vec<UserError> {
    let mut scripts: Vec<_> =
        config.routes.iter().filter_map(|route| route.script.as_ref()).collect();
    scripts.sort_by_key(|script| &script.name);
    scripts.dedup();
    let misspelt = scripts.into_iter().flat_map(|script| {
        let names = script.function_names();
        let stages = ScriptStage::ALL.map(ScriptStage::as_str);
        let open: Vec<&str> =
            stages.into_iter().filter(|stage| !names.iter().any(|name| name == stage)).collect();
        let others = names.into_iter().filter(move |name| !stages.contains(&name.as_str()));
        others.filter_map(move |name| {
            let meant = closest(&name, &open)?;
            let note = UserError::new(format!("{}: the proxy never calls {name}", script.name));
            Some(note.try_this(format!("did you mean {meant:?}?")))
        })
    });
    misspelt.collect()
}
