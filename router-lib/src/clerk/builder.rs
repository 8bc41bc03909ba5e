//! The configuration of a clerk, and its start.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use mandoline_core::caller::replica_choice::Locality;
use mandoline_core::caller::watch::{WatchProblem, WatchState};
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{Address, AddressError};
use mandoline_distributor::connect::Connector;
use mandoline_distributor::dial::random_seed;
use mandoline_distributor::follow::{AssignmentFollower, FollowerEvent, WatchUpstreams};
use mandoline_distributor::hub::Hub;
use tokio::sync::watch;

use crate::clerk::error::StartError;
use crate::clerk::offer_report::{OfferCounters, OfferReporter};
use crate::clerk::state::initial_state;
use crate::clerk::{Clerk, ClerkInner};
use crate::disk_cache::{SAVE_EVERY, load_assignment, load_at_start, save_newest};
use crate::runtime_thread::spawn_shared;
use crate::startup_warning::warn_while_starting;

/// The configuration of a clerk.
#[derive(Debug, Default)]
#[must_use = "nothing happens before `start`"]
pub struct Builder {
    job: String,
    sources: Vec<String>,
    peers: Vec<String>,
    connector: Connector,
    name: String,
    cache: Option<PathBuf>,
    hub: Option<Hub>,
    report_offered: bool,
    locality: Locality,
}

impl Builder {
    pub(super) fn new(job: String) -> Self {
        Self { job, ..Self::default() }
    }

    /// Adds sources: assigner nodes or distributors. All are equally good.
    pub fn sources(mut self, sources: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.sources.extend(sources.into_iter().map(|source| source.as_ref().to_owned()));
        self
    }

    /// Adds fallbacks for when no source answers: slicelets or proxies.
    pub fn peers(mut self, peers: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.peers.extend(peers.into_iter().map(|peer| peer.as_ref().to_owned()));
        self
    }

    /// Sets the zone of the clerk, as in the tasks' label `zone`. Replicas in this zone come first,
    /// unless they are overloaded.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.locality.zone = Some(zone.into());
        self
    }

    /// Sets the region of the clerk, as in the tasks' label `region`. Replicas in this region come
    /// after those in the clerk's zone, and before all others.
    pub fn region(mut self, region: impl Into<String>) -> Self {
        self.locality.region = Some(region.into());
        self
    }

    /// Sets how to connect, such as with TLS and a token. Clerks with clones of one connector share
    /// its connections.
    pub fn connector(mut self, connector: Connector) -> Self {
        self.connector = connector;
        self
    }

    /// Sets the name of this caller in the logs of its sources.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Keeps the last assignment in this file and starts from it. Use one file for each job and
    /// process.
    pub fn cache(mut self, path: impl Into<PathBuf>) -> Self {
        self.cache = Some(path.into());
        self
    }

    /// Publishes each assignment to a hub, so that others can watch it there.
    pub fn publish_to(mut self, hub: Hub) -> Self {
        self.hub = Some(hub);
        self
    }

    /// Reports the load counted by [`Clerk::offer`] to the leader, so that it learns of requests
    /// that tasks refuse or never see. Off by default. The reports go to those `sources` that are
    /// assigners.
    pub const fn report_offered(mut self, report: bool) -> Self {
        self.report_offered = report;
        self
    }

    /// Starts the clerk. At first it knows only the cached assignment, if any: see
    /// [`Clerk::ready`].
    pub fn start(mut self) -> Result<Clerk, StartError> {
        let job = JobName::new(&self.job).map_err(|error| StartError::Job(self.job, error))?;
        let parse_all = |given: &[String]| given.iter().map(|text| text.parse()).collect();
        let sources: Result<Vec<Address>, AddressError> = parse_all(&self.sources);
        let peers: Result<Vec<Address>, AddressError> = parse_all(&self.peers);
        let connector = self.connector;
        let watcher = self.name;
        let upstream = WatchUpstreams { sources: sources?, peers: peers?, connector, watcher };

        let known = load_at_start(&mut self.cache, |path| load_assignment(path, &job));
        if let (Some(hub), Some(known)) = (&self.hub, &known) {
            hub.publish(Arc::clone(known), None);
        }
        let saved = known.clone();
        let state = initial_state(known.is_some());
        let (mut inner, mut publisher, seen) =
            ClerkInner::new(job.clone(), known.clone(), state, self.locality);

        let report = self.report_offered.then(|| {
            let snapshot = Arc::clone(&inner.snapshot.load());
            let offered = Arc::new(OfferCounters::new(snapshot, inner.sockets.clone()));
            publisher.offered = Some(Arc::clone(&offered));
            inner.offered = Some(Arc::clone(&offered));
            let sources = upstream.sources.clone();
            let connector = upstream.connector.clone();
            let reporter = OfferReporter::new(job.clone(), random_seed(), sources, connector);
            reporter.run(offered, Arc::clone(&publisher.task_health), inner.stop.clone())
        });

        let first_source = upstream.sources.iter().chain(&upstream.peers).next().cloned();
        let problem = startup_problem(job.clone(), first_source, inner.state.clone());
        let follower = AssignmentFollower::new(job, upstream, known, seen, inner.clock)?;
        let on_event = {
            let hub = self.hub.map(|hub| (hub.leader_contact().feed(), hub));
            move |event: FollowerEvent<'_>| {
                publisher.publish(event);
                match (event, &hub) {
                    (FollowerEvent::Installed { assignment, delta }, Some((_, hub))) => {
                        hub.publish(Arc::clone(assignment), delta);
                    }
                    (FollowerEvent::Leaderless(since), Some((feed, _))) => {
                        feed.set_leaderless(since);
                    }
                    (FollowerEvent::StateChanged(_), _) | (_, None) => {}
                }
            }
        };

        let follow = follower.run(on_event, inner.stop.clone());
        let save =
            save_newest(self.cache, saved, inner.current.clone(), SAVE_EVERY, inner.stop.clone());
        let warn = warn_while_starting(inner.stop.clone(), problem);
        inner.updates = Some(spawn_shared(async move {
            tokio::join!(follow, save, OptionFuture::from(report), warn);
        })?);
        Ok(Clerk { inner: Arc::new(inner) })
    }
}

/// Returns the warning while no assignment is known, and true if only the job is missing. `source`
/// is the first one.
fn startup_problem(
    job: JobName,
    source: Option<Address>,
    state: watch::Receiver<WatchState>,
) -> impl Fn() -> Option<(bool, String)> {
    move || {
        let WatchState::Empty { why, .. } = state.borrow().clone() else { return None };
        let mut warning = format!("requests of job {job} find no task yet: {why}");
        // The message about an unknown job names the command that creates it.
        let is_job_unknown = matches!(why, WatchProblem::UnknownJob(_));
        if let Some(source) = &source
            && !is_job_unknown
        {
            warning += &format!("; run `mandoline status --assigners {source}` to see the cluster");
        }
        Some((is_job_unknown, warning))
    }
}
