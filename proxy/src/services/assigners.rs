//! The proxy's clients of the assigners. They follow the assignments of its jobs, the flags and the
//! documents. They also report the proxy's pauses.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline::Hub;
use mandoline::clerk::Clerk;
use mandoline::documents::Documents;
use mandoline::flags::Follower;
use mandoline::gateways::Region;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::connect::Connector;
use mandoline_plumbing::lock::lock;
use tokio::task::JoinSet;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use crate::pause_reporter::PauseReporter;

/// The settings of a clerk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClerkConfig {
    /// The job whose keys it looks up.
    pub job: JobName,
    /// The assigner nodes to ask.
    pub assigners: Vec<Address>,
    /// Tasks and proxies to ask when no assigner answers.
    pub peers: Vec<Address>,
    /// The zone whose replicas are preferred.
    pub zone: Option<String>,
    /// The region whose replicas are preferred after those of the zone.
    pub region: Option<Region>,
    /// The file that keeps the assignment over a restart.
    pub cache: Option<PathBuf>,
    /// The address that requests come to, by which the assigner names the proxy.
    pub listen: SocketAddr,
}

impl ClerkConfig {
    /// Starts the clerk.
    pub fn start(&self, connector: &Connector, hub: Option<&Hub>) -> Result<Clerk, UserError> {
        let mut builder = Clerk::builder(self.job.clone())
            .sources(self.assigners.clone())
            .peers(self.peers.clone())
            .connector(connector.clone())
            .named(format!("proxy {}", self.listen))
            .report_offered(true);
        if let Some(zone) = &self.zone {
            builder = builder.zone(zone.clone());
        }
        if let Some(region) = &self.region {
            builder = builder.region(region.to_string());
        }
        if let Some(path) = &self.cache {
            builder = builder.cache(path);
        }
        if let Some(hub) = hub {
            builder = builder.publish_to(hub.clone());
        }
        let started = builder.start();
        started.map_err(|error| UserError::new("the clerk did not start").caused_by(&error))
    }
}

/// The settings of a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlagsConfig {
    /// The assigner nodes to ask.
    pub assigners: Vec<Address>,
    /// The file that keeps the flags over a restart.
    pub cache: Option<PathBuf>,
    /// Whether the proxy uses documents.
    pub follows_documents: bool,
    /// The proxy's name in the logs of its sources.
    pub name: String,
}

/// A follower of the flags, and the task that feeds it with pause reports.
pub struct FlagsClient {
    pub(super) follower: Follower,
    // Dropping the set aborts the reporting task.
    reports: Mutex<JoinSet<()>>,
}

impl FlagsClient {
    /// Begins to follow. The assigners send the changes since the `known` documents.
    pub fn start(
        config: &FlagsConfig,
        known: Arc<Documents>,
        connector: &Connector,
        hub: Option<&Hub>,
    ) -> Result<Self, UserError> {
        let mut builder = Follower::builder()
            .sources(&config.assigners)
            .connector(connector.clone())
            .named(config.name.as_str());
        if let Some(path) = &config.cache {
            builder = builder.cache(path);
        }
        if config.follows_documents {
            builder = builder.documents(known);
        }
        if let Some(hub) = hub {
            builder = builder.publish_to(hub.clone());
        }
        let follower = builder
            .start()
            .map_err(|error| UserError::new("the flags cannot be followed").caused_by(&error))?;
        Ok(Self { follower, reports: Mutex::default() })
    }

    /// Waits until the flags are known, or until a timeout. Without the flags, this proxy would
    /// forward requests that other proxies hold.
    pub async fn wait_until_known(&self) {
        let mut flags = self.follower.flags();
        if flags.borrow().version == Generation::ZERO {
            // If no source responds, the proxy starts without flags. A running proxy also keeps
            // serving without a source.
            let _: Result<_, Elapsed> = timeout(FIRST_FLAGS_TIMEOUT, flags.changed()).await;
        }
    }

    /// Starts to report the proxy's pauses to the assigners.
    pub fn report_pauses(&self, pauses: PauseReporter) {
        lock(&self.reports).spawn(pauses.report_to(self.follower.standing()));
    }

    /// Tells the leader that the proxy has stopped, so that nobody waits for it.
    pub async fn stop(self) {
        let Self { follower, reports } = self;
        drop(reports);
        // `leave` blocks for half a second at most. If the message is lost, the leader notices the
        // missing reports.
        drop(tokio::task::spawn_blocking(|| follower.leave()).await);
    }
}

/// How long a starting proxy waits for the flags. They come with a source's first response, within
/// milliseconds.
const FIRST_FLAGS_TIMEOUT: Duration = Duration::from_secs(1);
