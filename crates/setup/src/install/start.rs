//! Starts the units of a host, or restarts those whose files have changed, and waits for each.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use mandoline_cli_support::output::print_text;
use mandoline_config_values::text::printable;
use mandoline_core::spec::JobSpec;
use mandoline_core::user_error::UserError;
use mandoline_distributor::node_address::{CLIENT_PORT, PEER_PORT};
use mandoline_store::Database;
use tokio::time::{Instant, sleep};

use crate::files::{self, Readers};
use crate::install::checks::{closed_ports, demand_open};
use crate::install::cluster::{Cluster, ClusterView};
use crate::install::installation::Installation;
use crate::install::system::{is_active, last_lines, restarts, systemctl};
use crate::layout::{
    ASSIGNER_UNIT, GateUnit, JOB_FILE, JOIN_FILE, Layout, PROXY_CACHE, PROXY_SOCKET, PROXY_UNIT,
    READY_PORT, SERVICE_FILE, STORE_FILE, drop_in,
};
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
    Serving,
    /// Its units run, but the assigners of these hosts do not.
    WaitingFor(Vec<String>),
}

impl<'a> Starter<'a> {
    pub(super) fn new(installation: &'a Installation) -> Result<Self, UserError> {
        let manifest = &installation.manifest;
        let cluster = Cluster::new()?;
        Ok(Self { installation, host: manifest.host, layout: &manifest.layout, cluster })
    }

    pub(super) async fn run(&self, job: &JobSpec) -> Result<HostState, UserError> {
        systemctl(&["daemon-reload"])?;
        let store_url = self.store_url()?;
        if let Some(url) = &store_url {
            // A gate cannot start without the tables, and a wrong URL must not stop one that runs.
            let failure = |error| UserError::new("the gates cannot use their store").because(error);
            Database::create(url).await.map_err(failure)?;
        }
        let before = self.find_cluster().await?;
        if self.has_assigner() {
            self.start_assigner(before.as_ref())?;
        }
        self.start_proxy()?;
        if before.is_none() {
            // They wait for the cluster by themselves.
            self.layout.gates().try_for_each(|gate| self.start_gate(&gate))?;
            let missing = self.missing_assigners().await?;
            if !missing.is_empty() {
                return Ok(HostState::WaitingFor(missing));
            }
        }

        let view = self.wait_for_cluster().await?;
        self.cluster.remove_assigners(&view, &self.layout.removed).await?;
        self.cluster.apply_job(job, self.installation.has_replaced(JOB_FILE)).await?;
        if let Some(url) = &store_url {
            self.cluster.bind_store(job, url).await?;
        }
        for gate in self.layout.gates() {
            if before.is_some() {
                self.start_gate(&gate)?;
            }
            self.wait_for_gate(&gate).await?;
        }
        let ready_port = SocketAddr::new(self.host, READY_PORT);
        wait_for(PROXY_UNIT, async || closed_ports([ready_port]).await.is_empty().then_some(()))
            .await?;

        let view = self.cluster.view().await.unwrap_or(view);
        demand_open(&closed_ports(view.assigners().chain(view.gates(&self.layout.job))).await)?;
        Ok(HostState::Serving)
    }

    /// Returns the running cluster, if there is one. A host that serves already waits for a leader,
    /// because a restart without one would lose work.
    async fn find_cluster(&self) -> Result<Option<ClusterView>, UserError> {
        let assignment = Path::new(PROXY_CACHE).join(format!("{}.assignment", self.layout.job));
        if !assignment.exists() || !is_active(PROXY_UNIT) {
            return Ok(self.cluster.view().await);
        }
        let view = wait_for(PROXY_UNIT, async || self.cluster.view().await).await;
        view.map(Some).map_err(|_| {
            UserError::new("the cluster has no leader, so nothing was restarted")
                .try_this("find the cause by `mandoline check`, and run this again")
        })
    }

    fn store_url(&self) -> Result<Option<String>, UserError> {
        if !self.installation.manifest.digests.contains_key(STORE_FILE) {
            return Ok(None);
        }
        let text = files::read(Path::new(STORE_FILE))?.unwrap_or_default();
        Ok(store_url::in_file_text(&String::from_utf8_lossy(&text)))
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
        systemctl(&["enable", "--now", PROXY_SOCKET])?;
        self.start(PROXY_UNIT, false)
    }

    fn start_gate(&self, gate: &GateUnit) -> Result<(), UserError> {
        let files = [SERVICE_FILE, STORE_FILE, &gate.options_file];
        self.start(&gate.unit, files.iter().any(|file| self.installation.has_replaced(file)))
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

    async fn wait_for_gate(&self, gate: &GateUnit) -> Result<(), UserError> {
        let address = SocketAddr::new(self.host, gate.port);
        let is_registered = |view: &ClusterView| view.gates(&self.layout.job).contains(&address);
        wait_for(&gate.unit, async || self.cluster.view().await.filter(is_registered).map(drop))
            .await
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
    Err(UserError::new(format!("{unit} {what}"))
        .try_this("mend the cause in its log above, and run this again. systemd keeps trying"))
}

/// As long as a reload gives a new server.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// One end may be of a process from before the install.
const RESTARTS_MAX: u32 = 3;
const REMIND_EVERY: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_millis(250);
