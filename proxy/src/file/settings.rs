//! The settings of a proxy, from flags, environment variables, its file and the included documents.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mandoline::documents::{DocumentCache, Documents};
use mandoline::gateways::Region;
use mandoline_cli_support::server_defaults::{default_assigners, default_job};
use mandoline_config_values::overlay;
use mandoline_config_values::text::{Text, unwrap_texts};
use mandoline_config_values::yaml_file;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use crate::config::id::ProxyId;
use crate::config::listener::{ListenAddress, ListenerConfig};
use crate::file::document_folder;
use crate::file::named_texts::NamedTexts;
use crate::file::options::ProxyArgs;
use crate::file::remote_texts::{RemoteText, RemoteTexts, TextStorage};
use crate::file::sections::FileSections;
use crate::file::sections::names::suggest;
use crate::file::sections::shield::ShieldSection;
use crate::file::transport::TaskTlsSection;
use crate::services::assigners::FlagsConfig;

/// The time for a command to fetch the texts that a configuration names by URL.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The options of a proxy, before any document is included.
#[derive(Clone)]
pub struct ProxyFile {
    pub(crate) args: ProxyArgs,
    /// The folder of the file. Relative paths start there.
    folder: PathBuf,
    /// The texts that the configuration names by URL.
    pub(crate) remote: Arc<RemoteTexts>,
}

/// The merged settings from flags, environment variables, file and documents.
pub struct ProxySettings {
    pub(crate) args: ProxyArgs,
    /// The files and documents that the file names.
    pub(crate) texts: NamedTexts,
    /// The fields without a value in the documents. A stored document has to open, so they are no
    /// errors as in the file.
    document_warnings: Vec<UserError>,
}

impl ProxyFile {
    /// Reads the file, if there is one. Flags and environment variables override it.
    pub fn read(mut args: ProxyArgs) -> Result<Self, UserError> {
        let name = args.config.clone();
        if let Some(path) = &name {
            let from_file = read_options(path)?;
            overlay!(
                args, from_file;
                listen, admin, job, key, new_key, assigners, watch_peers, watch_listen, region, gateways, cache, workers,
                hold_wait, hold_requests, hold_bytes, zone, max_staleness, llm_alone, id, handover, cache_dir,
                ready_listen, idempotent_methods, idempotency_keys,
            );
            args.access.overlay(from_file.access);
            args.sections = from_file.sections;
        }
        args.id.get_or_insert_with(|| Text(ProxyId::random()));
        let folder = name.as_deref().and_then(Path::parent).unwrap_or_else(|| Path::new(""));
        let documents = args.sections.documents.as_ref();
        let remote = RemoteTexts::new(documents.map_or(TextStorage::Disabled, |documents| {
            TextStorage::Folder(folder.join(&documents.cache).with_added_extension("texts"))
        }));
        Ok(Self { args, folder: folder.to_owned(), remote })
    }
}

impl ProxySettings {
    /// Adds the included documents to the options of a file.
    pub fn new(file: &ProxyFile, documents: &Arc<Documents>) -> Result<Self, UserError> {
        let ProxyFile { mut args, folder, remote } = file.clone();
        let section = args.sections.documents.clone();
        let document_warnings = match &section {
            Some(section) => section.add_to(&mut args.sections, documents)?,
            None => Vec::new(),
        };
        check_conflicts(&args)?;
        let documents = section.map(|_| Arc::clone(documents));
        let texts = NamedTexts { folder, documents, remote };
        Ok(Self { args, texts, document_warnings })
    }

    /// Reads a file for inspection. Its documents are the files in a folder. Call this within a
    /// Tokio runtime.
    pub fn of_file(file: PathBuf, documents: Option<&Path>) -> Result<Self, UserError> {
        let mut file = ProxyFile::read(ProxyArgs { config: Some(file), ..ProxyArgs::default() })?;
        // This command may lack the permission to write to the proxy's cache.
        file.remote = RemoteTexts::new(TextStorage::Memory);
        let documents = documents.map(document_folder::read).transpose()?.unwrap_or_default();
        let settings = Self::new(&file, &Arc::new(documents))?;
        let remote = settings.named_texts().filter_map(|named| RemoteText::parse(named.to_str()?));
        let remote: Vec<RemoteText> = remote.collect();
        if !remote.is_empty() {
            // This begins all fetches at once.
            for text in &remote {
                drop(file.remote.read(text));
            }
            let fetched = file.remote.wait(FETCH_TIMEOUT);
            block_in_place(|| Handle::current().block_on(fetched));
        }
        Ok(settings)
    }

    /// Returns the likely mistakes in the documents and the paths, and the jobs without a route.
    /// Such a job is no error, because its route may come with a document, and the chart adds each
    /// gate's job.
    pub fn warnings(&self) -> Vec<UserError> {
        let mut warnings = self.document_warnings.clone();
        let FileSections { jobs, routes, .. } = &self.args.sections;
        let known = self.job_names();
        for (Text(job), own) in jobs.iter().filter(|(Text(job), _)| !known.contains(job)) {
            let failure = UserError::new(format!("jobs: no route leads to a job {job}"))
                .because("so its settings have no effect")
                .at(own.position());
            let hint = "remove it, or add a route to it";
            let known = known.iter().map(JobName::as_str);
            warnings.push(suggest(failure, job.as_str(), known, Some(hint)));
        }
        for route in routes.iter().flatten() {
            warnings.extend(route.value.warning().map(|failure| failure.at(route.position())));
        }
        warnings
    }

    /// Returns the first address with a port. It names the proxy in other processes.
    pub(crate) fn listen(&self) -> SocketAddr {
        let tcp_address =
            self.listeners().into_iter().find_map(|listener| match listener.address {
                ListenAddress::Tcp(address) => Some(address),
                ListenAddress::Unix { .. } => None,
            });
        tcp_address.unwrap_or_else(|| local(None, 8080))
    }

    /// Returns all listeners for requests.
    pub(crate) fn listeners(&self) -> Vec<ListenerConfig> {
        match &self.args.sections.listeners {
            Some(listeners) => {
                listeners.iter().map(|one| one.value.listener(&self.texts.folder)).collect()
            }
            None => vec![local(self.args.listen, 8080).into()],
        }
    }

    pub(crate) fn id(&self) -> ProxyId {
        let Text(id) = self.args.id.as_ref().expect("ProxyFile::read sets an id");
        id.clone()
    }

    /// Returns the names of the jobs and pools, for messages.
    pub(crate) fn jobs(&self) -> String {
        let jobs = self.job_names().into_iter().map(|job| format!("job {job}"));
        let pools = self.args.sections.pools.keys().map(|pool| format!("pool {pool}"));
        jobs.chain(pools).collect::<Vec<String>>().join(", ")
    }

    pub(crate) fn job_names(&self) -> BTreeSet<JobName> {
        let FileSections { routes: Some(routes), jobs, .. } = &self.args.sections else {
            return [self.job()].into();
        };
        let route_jobs = routes.iter().filter_map(|route| route.value.job.as_ref());
        let mut names: BTreeSet<JobName> = route_jobs.map(|Text(job)| job.clone()).collect();
        // A script may choose any job that the file names.
        let has_script = routes.iter().any(|route| route.value.script.is_some());
        if has_script {
            names.extend(jobs.keys().map(|Text(job)| job.clone()));
        }
        names
    }

    /// Returns the job of a proxy without routes.
    pub(crate) fn job(&self) -> JobName {
        self.args.job.clone().map_or_else(default_job, |Text(job)| job)
    }

    pub(crate) fn region(&self) -> Option<Region> {
        self.args.region.clone().map(|Text(region)| region)
    }

    pub(crate) fn assigners(&self) -> Vec<Address> {
        self.args.assigners.clone().map_or_else(default_assigners, unwrap_texts)
    }

    /// Returns true if a route uses the cache of responses.
    pub(crate) fn needs_cache(&self) -> bool {
        self.args.sections.routes.iter().flatten().any(|route| route.value.needs_cache())
    }

    pub(crate) fn flags_config(&self) -> FlagsConfig {
        let sections = &self.args.sections;
        // By default, next to the cached assignment of the job.
        let beside = self.args.cache.as_ref().map(|path| path.with_added_extension("flags"));
        let in_folder = self.args.cache_dir.as_ref().map(|folder| folder.join("flags"));
        FlagsConfig {
            assigners: self.assigners(),
            cache: sections.pauses.cache.clone().or(beside).or(in_folder),
            // Purges of the cache are a document, too.
            follows_documents: sections.documents.is_some() || self.needs_cache(),
            name: format!("proxy {}", self.listen()),
        }
    }

    /// Returns the cache of the documents, if the proxy uses documents.
    pub fn document_cache(&self) -> Option<DocumentCache> {
        let section = self.args.sections.documents.as_ref()?;
        Some(DocumentCache::new(self.texts.folder.join(&section.cache)))
    }

    /// Returns the files that the configuration names and that may change: scripts, keys and
    /// certificates.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let named = self.named_texts().filter_map(|named| self.texts.path(named));
        let headers = self.args.sections.verified_headers.iter();
        let signing_keys = headers.filter_map(|headers| headers.value.signing_key.as_ref());
        let others = signing_keys.chain(self.upstream_tls().flat_map(TaskTlsSection::files));
        named.chain(others.map(|file| self.texts.folder.join(file))).collect()
    }

    /// Returns the settings for TLS to tasks, servers and services. Listeners follow their files
    /// themselves.
    fn upstream_tls(&self) -> impl Iterator<Item = &TaskTlsSection> {
        let FileSections { jobs, pools, lookups, auth, .. } = &self.args.sections;
        let jobs = jobs.values().flat_map(|job| &job.value.transport.tls);
        let pools = pools.values().flat_map(|pool| &pool.value.transport.tls);
        let lookups = lookups.values().flat_map(|lookup| lookup.value.tls());
        jobs.chain(pools).chain(lookups).chain(auth.values().flat_map(|method| method.value.tls()))
    }

    /// Returns the names of scripts, keys and lists of networks.
    fn named_texts(&self) -> impl Iterator<Item = &Path> {
        let FileSections { routes, auth, shield, .. } = &self.args.sections;
        let scripts = routes.iter().flatten().filter_map(|route| route.value.script.as_ref());
        let auth = auth.values().flat_map(|method| method.value.texts());
        let shield = shield.iter().flat_map(ShieldSection::texts);
        scripts.map(|script| script.value.as_path()).chain(auth).chain(shield)
    }
}

/// Reads the options in a file. Likely mistakes are errors.
fn read_options(path: &Path) -> Result<ProxyArgs, UserError> {
    let text = yaml_file::read_text(path)?;
    let parsed = yaml_file::parse_with_warnings::<ProxyArgs>(&text, &path.display().to_string())?;
    if parsed.is_empty {
        return Err(UserError::new("the file is empty")
            .because("it may have been emptied by accident")
            .try_this("add routes to it, or start the proxy without --config")
            .at(path.display()));
    }
    parsed.deny_warnings()
}

/// Refuses settings that contradict each other about the listeners or the routes.
fn check_conflicts(args: &ProxyArgs) -> Result<(), UserError> {
    let ProxyArgs { job, key, new_key, idempotent_methods, cache, listen, sections, .. } = args;
    if listen.is_some() && sections.listeners.is_some() {
        return Err(UserError::new("both listen and listeners are given")
            .try_this("move the address to listeners"));
    }
    if *new_key == Some(true) && sections.routes.is_some() {
        return Err(UserError::new("both routes and new_key are given")
            .try_this("set `new_key: true` in the route for the requests that create something"));
    }
    if idempotent_methods.is_some() && sections.routes.is_some() {
        return Err(UserError::new("both routes and idempotent_methods are given")
            .try_this("set `idempotent_methods` in the routes whose requests may run twice"));
    }
    if args.idempotency_keys == Some(true) && sections.routes.is_some() {
        return Err(UserError::new("both routes and idempotency_keys are given")
            .try_this("set `idempotency_keys: true` in the routes whose servers remember ids"));
    }
    let single = [("job", job.is_some()), ("key", key.is_some()), ("cache", cache.is_some())];
    match (&sections.routes, single.iter().find(|(_, given)| *given)) {
        (Some(_), Some((what, _))) => {
            Err(UserError::new(format!("both routes and {what} are given"))
                .try_this("set job and key in each route, and cache under jobs; or remove routes"))
        }
        (Some(routes), None) if routes.is_empty() && sections.documents.is_none() => {
            Err(UserError::new("routes is empty")
                .try_this("add a route, or remove routes to serve one job"))
        }
        _ => Ok(()),
    }
}

/// Returns the given address, or else this port on the local machine.
pub(crate) fn local(given: Option<SocketAddr>, port: u16) -> SocketAddr {
    given.unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], port)))
}
