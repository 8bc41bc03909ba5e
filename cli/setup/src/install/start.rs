//! Starts the units of a host, or restarts those whose files have changed, and waits for each.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use mandoline_cli_support::job_file;
use mandoline_cli_support::output::print_text;
use mandoline_config_values::text::printable;
use mandoline_config_values::yaml_file;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::node_address::{CLIENT_PORT, PEER_PORT};
use mandoline_store::Database;
use tokio::time::{Instant, sleep};

use crate::files::{self, Readers};
use crate::install::checks::{check_programs, closed_ports, demand_open, has_tls};
use crate::install::cluster::{Cluster, ClusterView, is_refused_at};
use crate::install::installation::Installation;
use crate::install::system::{is_active, last_lines, restarts, systemctl};
use crate::layout::{
    ASSIGNER_UNIT, CERTIFICATE_TIMER, JOIN_FILE, Layout, PROXY_CACHE, PROXY_SOCKET, PROXY_UNIT,
    READY_PORT, drop_in,
};
use crate::service_layout::{ServiceLayout, TaskUnit};
use crate::store_url;

/// A host whose files are in place.
pub(super) struct Starter<'a> {
    installation: &'a Installation,
    host: IpAddr,
    layout: &'a Layout,
    cluster: Cluster,
}

/// How far a host has come.
pub(super) enum HostState {
    /// Its cluster runs. For each service, these hosts' assigners do not admit its tasks yet.
    Running(Vec<Vec<String>>),
    /// Its units run, but the assigners of these hosts do not.
    WaitingFor(Vec<String>),
}

/// A service with what its files on the host say.
struct InstalledService<'a> {
    layout: &'a ServiceLayout,
    job: JobSpec,
    store_url: Option<String>,
}

impl<'a> Starter<'a> {
    pub(super) fn new(installation: &'a Installation) -> Result<Self, UserError> {
        let manifest = &installation.manifest;
        let cluster = Cluster::new()?;
        Ok(Self { installation, host: manifest.host, layout: &manifest.layout, cluster })
    }

    pub(super) async fn run(&self) -> Result<HostState, UserError> {
        systemctl(&["daemon-reload"])?;
        let services = self.layout.services().map(|service| self.read_service(service));
        let services: Vec<InstalledService<'_>> = services.collect::<Result<_, _>>()?;
        let before = self.find_cluster().await?;
        for service in &services {
            match before {
                // The proxy is not ready while it lacks a job, so this comes before all that may
                // fail.
                Some(_) => self.cluster.apply_job(&service.job, false).await?,
                None => service.check_store().await?,
            }
        }

        if let Some(view) = &before {
            for service in self.layout.services() {
                if service.tasks().next().as_ref().map_or(Ok(false), has_tls)? {
                    check_programs(view, &service.job)?;
                }
            }
        }

        if self.has_assigner() {
            self.start_assigner(before.as_ref())?;
        }
        self.start_proxy()?;
        if before.is_none() {
            // They wait for the cluster by themselves.
            for service in self.layout.services() {
                service.tasks().try_for_each(|task| self.start_task(service, &task))?;
            }
            let missing = self.missing_assigners().await?;
            if !missing.is_empty() {
                return Ok(HostState::WaitingFor(missing));
            }
        }

        let view = self.wait_for_cluster().await?;
        self.cluster.remove_assigners(&view, &self.layout.removed).await?;
        // The trouble of one service, such as a database that is down, must not stop the others.
        let mut results = Vec::new();
        for service in &services {
            results.push(self.start_service(service, before.is_none()).await);
        }
        let missing_hosts = results.into_iter().collect::<Result<_, _>>()?;
        let ready_port = SocketAddr::new(self.host, READY_PORT);
        wait_for(PROXY_UNIT, async || closed_ports([ready_port]).await.is_empty().then_some(()))
            .await?;

        let view = self.cluster.view().await.unwrap_or(view);
        let tasks = self.layout.services().flat_map(|service| view.tasks(&service.job));
        demand_open(&closed_ports(view.assigners().chain(tasks)).await)?;
        Ok(HostState::Running(missing_hosts))
    }

    /// Applies a service's job, and restarts its outdated tasks one after another. Returns the
    /// hosts that need its bundle before those tasks can register.
    async fn start_service(
        &self,
        service: &InstalledService<'_>,
        are_tasks_started: bool,
    ) -> Result<Vec<String>, UserError> {
        let InstalledService { layout, job, store_url } = service;
        service.check_store().await?;
        self.cluster.apply_job(job, self.installation.has_replaced(&layout.job_file())).await?;
        if let Some(url) = store_url {
            self.cluster.bind_store(job, url).await?;
        }
        let missing_hosts = self.hosts_that_refuse(layout).await?;
        for task in layout.tasks() {
            if !are_tasks_started {
                self.start_task(layout, &task)?;
            }
            if missing_hosts.is_empty() {
                self.wait_for_task(layout, &task).await?;
            }
        }
        Ok(missing_hosts)
    }

    /// Returns the other hosts whose assigners do not know a service. One that has just got its
    /// bundle takes some seconds to read the access file again.
    async fn hosts_that_refuse(&self, service: &ServiceLayout) -> Result<Vec<String>, UserError> {
        let deadline = Instant::now() + ACCESS_RELOAD_TIMEOUT;
        let mut refusing = Vec::new();
        for &host in
            self.layout.assigners.iter().filter(|it| **it != self.host && !service.is_first())
        {
            while is_refused_at(host, service).await? {
                if deadline <= Instant::now() {
                    refusing.push(host.to_string());
                    break;
                }
                sleep(REFUSAL_PAUSE).await;
            }
        }
        Ok(refusing)
    }

    /// Returns the running cluster, if there is one. A host that serves already waits for a leader,
    /// because a restart without one would lose work.
    async fn find_cluster(&self) -> Result<Option<ClusterView>, UserError> {
        let assignment = |service: &ServiceLayout| {
            Path::new(PROXY_CACHE).join(format!("{}.assignment", service.job))
        };
        if !self.layout.services().any(|service| assignment(service).exists())
            || !is_active(PROXY_UNIT)
        {
            return Ok(self.cluster.view().await);
        }
        let view = wait_for(PROXY_UNIT, async || self.cluster.view().await).await;
        view.map(Some).map_err(|_| {
            UserError::new("the cluster has no leader, so nothing was restarted")
                .try_this("find the cause by `mandoline check`, and run this again")
        })
    }

    fn read_service(&self, layout: &'a ServiceLayout) -> Result<InstalledService<'a>, UserError> {
        let file = layout.job_file();
        let job = job_file::parse(&yaml_file::read_text(Path::new(&file))?, &file)?;
        let file = layout.store_file();
        let has_store = self.installation.manifest.digests.contains_key(&file);
        let text = if has_store { files::read_text(Path::new(&file))? } else { None };
        let store_url = text.and_then(|text| store_url::in_file_text(&text));
        Ok(InstalledService { layout, job, store_url })
    }

    fn has_assigner(&self) -> bool {
        self.layout.assigners.contains(&self.host)
    }

    /// A node that a running cluster lacks has to join it: the host is new, or has lost its disk.
    /// A member needs no restart for new peers, because its log has them.
    fn start_assigner(&self, view: Option<&ClusterView>) -> Result<(), UserError> {
        let is_member = view.is_some_and(|it| it.has_voter(self.host)) && is_active(ASSIGNER_UNIT);
        match view.and_then(ClusterView::leader).filter(|_| !is_member) {
            Some(leader) => {
                let text = format!("MANDOLINE_JOIN={leader}\n");
                files::write(Path::new(JOIN_FILE), &text, Readers::Everybody)?;
            }
            None => files::remove(Path::new(JOIN_FILE))?,
        }
        self.start(ASSIGNER_UNIT, !is_member)
    }

    /// The proxy reads its other files again by itself.
    fn start_proxy(&self) -> Result<(), UserError> {
        if self.installation.has_replaced(&drop_in(PROXY_SOCKET)) {
            print_text("stopping the proxy, because its port has changed\n");
            systemctl(&["stop", PROXY_UNIT, PROXY_SOCKET])?;
        }
        if self.layout.has_https() {
            systemctl(&["enable", "--now", CERTIFICATE_TIMER])?;
        }
        systemctl(&["enable", "--now", PROXY_SOCKET])?;
        self.start(PROXY_UNIT, false)
    }

    fn start_task(&self, service: &ServiceLayout, task: &TaskUnit) -> Result<(), UserError> {
        let files = [&service.service_file(), &service.store_file(), &task.options_file];
        self.start(&task.unit, files.iter().any(|file| self.installation.has_replaced(file)))
    }

    fn start(&self, unit: &str, is_outdated: bool) -> Result<(), UserError> {
        systemctl(&["enable", unit])?;
        let verb = if !is_active(unit) {
            "start"
        } else if is_outdated || self.installation.has_replaced(&drop_in(unit)) {
            "restart"
        } else {
            return Ok(());
        };
        print_text(&format!("{verb}ing {unit}\n"));
        systemctl(&[verb, unit]).map(drop)
    }

    /// Returns the other hosts whose assigners have yet to start. Such a host refuses both ports.
    async fn missing_assigners(&self) -> Result<Vec<String>, UserError> {
        let mut missing = Vec::new();
        let mut blocked = Vec::new();
        for &host in self.layout.assigners.iter().filter(|host| **host != self.host) {
            let closed = closed_ports([CLIENT_PORT, PEER_PORT].map(|it| (host, it).into())).await;
            match closed[..] {
                [(_, ErrorKind::ConnectionRefused), (_, ErrorKind::ConnectionRefused)] => {
                    missing.push(host.to_string());
                }
                _ => blocked.extend(closed),
            }
        }
        demand_open(&blocked).map(|()| missing)
    }

    async fn wait_for_cluster(&self) -> Result<ClusterView, UserError> {
        let is_joined = |view: &ClusterView| !self.has_assigner() || view.has_voter(self.host);
        let unit = if self.has_assigner() { ASSIGNER_UNIT } else { PROXY_UNIT };
        let view = wait_for(unit, async || self.cluster.view().await.filter(is_joined)).await;
        let view = view.map_err(|error| {
            error.try_this(format!(
                "read its log above, and check that the hosts reach each other's ports {CLIENT_PORT} and {PEER_PORT}"
            ))
        })?;
        files::remove(Path::new(JOIN_FILE))?;
        Ok(view)
    }

    async fn wait_for_task(
        &self,
        service: &ServiceLayout,
        task: &TaskUnit,
    ) -> Result<(), UserError> {
        let address = SocketAddr::new(self.host, task.port);
        let is_registered = |view: &ClusterView| view.tasks(&service.job).contains(&address);
        wait_for(&task.unit, async || self.cluster.view().await.filter(is_registered).map(drop))
            .await
    }
}

impl InstalledService<'_> {
    /// Creates the store's tables. A task cannot start without them, and a wrong URL must not stop
    /// one that runs.
    async fn check_store(&self) -> Result<(), UserError> {
        let Some(url) = &self.store_url else { return Ok(()) };
        let failure = UserError::new(format!("{} cannot use its store", self.layout.job));
        Database::create(url).await.map(drop).map_err(|error| failure.because(error))
    }
}

/// Waits until a unit has reached a state. Otherwise prints the end of its log.
async fn wait_for<T>(unit: &str, poll: impl AsyncFn() -> Option<T>) -> Result<T, UserError> {
    let began = Instant::now();
    let restarts_before = restarts(unit);
    let mut next_line = REMIND_EVERY;
    let what = loop {
        if let Some(found) = poll().await {
            return Ok(found);
        } else if restarts(unit) >= restarts_before + RESTARTS_MAX {
            break "keeps ending".to_owned();
        } else if began.elapsed() >= START_TIMEOUT {
            break format!("is not ready after {START_TIMEOUT:?}");
        } else if began.elapsed() >= next_line {
            next_line += REMIND_EVERY;
            print_text(&format!("waiting for {unit}\n"));
        }
        sleep(POLL_EVERY).await;
    };
    eprint!("{}", printable(&last_lines(unit)));
    Err(UserError::new(format!("{unit} {what}")).try_this(
        "fix the cause that its log above shows, and run this again. systemd keeps trying",
    ))
}

/// As long as a reload gives a new server.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// One end may be of a process from before the install.
const RESTARTS_MAX: u32 = 3;
const REMIND_EVERY: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_millis(250);
/// An assigner reads its access file every ten seconds.
const ACCESS_RELOAD_TIMEOUT: Duration = Duration::from_secs(12);
/// Each refusal is a line in the assigner's log.
const REFUSAL_PAUSE: Duration = Duration::from_secs(2);
