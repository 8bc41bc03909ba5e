//! The start of a task: checks its options, opens its port, and makes its session.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::task::{Address, Capacity, TaskInfo};
use mandoline_core::owner::finishing::{StatePath, StickyKeys};
use mandoline_core::session::AfterSession;
use mandoline_distributor::dial::random_seed;
use mandoline_distributor::hub::Hub;
use mandoline_proto::task_labels::set_user_labels;
use mandoline_proto::task_secret::TaskSecret;
use tokio::sync::watch;

#[cfg(feature = "testing")]
use crate::boot_clock::LeaseClock;
use crate::counters::ServedTotals;
use crate::disk_cache::{load_assignment, load_at_start};
use crate::owned_slices::OwnedSlices;
use crate::owned_slices::key_work::KeyWork;
use crate::port_guard::PortGuard;
use crate::session::leader_link::LeaderTransport;
use crate::session::transfer_driver::{SWITCH_TIMEOUT, TransferDriver};
use crate::session::{SessionConfig, State, TaskControl};
use crate::slicelet::Slicelet;
use crate::slicelet::background::BackgroundWork;
use crate::slicelet::builder::Builder;
use crate::slicelet::error::StartError;
use crate::slicelet::task_port::{self, TaskPort};
use crate::startup_warning::warn_if_started_by_agent;

/// The default wait for slices to move away at a shutdown. Kubernetes kills a process after 30 s.
const DEFAULT_GRACE: Duration = Duration::from_secs(25);

impl Builder {
    /// Starts the session on a thread of its own. Returns at once: see [`Slicelet::ready`].
    ///
    /// # Errors
    ///
    /// Fails if a name, an address, a label or the capacity is invalid, if no assigner is named, or
    /// if the port or a thread cannot be opened. An unreachable assigner is no error, because the
    /// session retries.
    pub fn start(mut self) -> Result<Slicelet, StartError> {
        warn_if_started_by_agent();
        if self.movable.is_some() && !self.ensure_peer_port() {
            return Err(StartError::NoPeerPort);
        }
        let (slicelet, work) = self.prepare()?;
        work.spawn().map_err(StartError::Thread)?;
        Ok(slicelet)
    }

    /// Gives a task on loopback a port for other tasks. Returns false if the task has none, because
    /// a default on any other address would send state over the network without TLS.
    pub(crate) fn ensure_peer_port(&mut self) -> bool {
        if let Some(ip) = self.loopback_ip() {
            self.watch_address.get_or_insert_with(|| SocketAddr::new(ip, 0).to_string());
        }
        self.watch_address.is_some()
    }

    /// Returns the task's address, if that is on loopback.
    pub(crate) fn loopback_ip(&self) -> Option<IpAddr> {
        Some(self.address.parse::<SocketAddr>().ok()?.ip()).filter(IpAddr::is_loopback)
    }

    /// Makes a slicelet and its session, with another transport and lease clock. The caller runs
    /// the session.
    #[cfg(feature = "testing")]
    pub(crate) fn start_by(
        self,
        transport: LeaderTransport,
        clock: LeaseClock,
    ) -> Result<(Slicelet, impl Future<Output = ()> + Send), StartError> {
        let (slicelet, mut work) = Self { clock, ..self }.prepare()?;
        work.session.transport = transport;
        Ok((slicelet, work.run()))
    }

    fn prepare(mut self) -> Result<(Slicelet, BackgroundWork), StartError> {
        let (job, assigners) = self.job_and_assigners()?;
        let task = TaskName::new(&self.task);
        let task = task.map_err(|error| StartError::Task(self.task.clone(), error))?;

        let secret = self.secret.take().unwrap_or_else(TaskSecret::random);
        let mut info = self.task_info(task, &secret)?;
        let listener = self.listen()?;
        let is_open = listener.as_ref().is_some_and(|(_, listener)| !is_on_loopback(listener));
        if is_open && info.pull_key.is_some() && self.peer_tls.is_none() && !self.peer_plain {
            return Err(StartError::NoPeerTls);
        }
        info.watch = listener.as_ref().map(|(address, _)| address.clone());

        let cached = load_at_start(&mut self.cache, |path| load_assignment(path, &job));
        let hub = Hub::new();
        let transfers = self.movable.as_ref().map(|state| {
            let connector = self.peer_connector();
            let key = secret.pull_key_pair();
            TransferDriver::new(&job, info.incarnation, state, connector, key, SWITCH_TIMEOUT)
        });
        let control = Arc::<TaskControl>::default();
        let port_guard = PortGuard::new(self.connector.admit(), control.stop.clone())
            .with_authority(self.client_authority.as_ref())
            .with_check(self.client_check);
        let port = listener.map(|(_, listener)| TaskPort {
            tls: self.peer_tls,
            client_authority: self.client_authority,
            accepts_plain: self.peer_plain || is_on_loopback(&listener),
            guard: port_guard.clone(),
            listener,
            hub: hub.clone(),
            routes: self.peer_routes,
            exports: transfers.as_ref().map(|transfers| transfers.exports().clone()),
        });

        let start = Assignment::new(job.clone(), Generation::ZERO);
        let calls = [self.added, self.removed];
        let [added, removed] = calls.map(|call| call.unwrap_or_else(|| Box::new(|_| ())));
        let mut owned = OwnedSlices::new(start, added, removed);
        owned.meter = self.meter;
        owned.transfers_state = self.movable.is_some();
        let state_path = match (&self.movable, self.carry_key) {
            (Some(_), _) => StatePath::Transfer,
            (None, Some(_)) => StatePath::Carry,
            (None, None) => StatePath::Eviction,
        };
        owned.work =
            self.finish_within.map(|within| KeyWork::new(within, state_path, self.clock.clone()));
        if let Some(work) = &owned.work {
            work.finisher().sticky = StickyKeys::new(self.sticky);
        }

        let owned = Arc::new(owned);
        let request_port =
            self.request_port.map(|open| open(port_guard.clone(), Arc::clone(&owned)));
        let request_port = request_port.transpose()?;

        let session = SessionConfig {
            job,
            info,
            secret,
            assigners,
            transport: LeaderTransport::Network(self.connector),
            clock: self.clock,
            owned,
            probe: self.probe,
            started: control.stop.child_token(),
            control,
            state: watch::Sender::new(State::starting()),
            hub,
            port_guard: port_guard.clone(),
            calls: self.calls,
            transfers,
            cached,
            after_lapse: if self.keeps_memory {
                AfterSession::Retain
            } else {
                AfterSession::Release
            },
        };
        let slicelet = Slicelet {
            owned: Arc::clone(&session.owned),
            totals: ServedTotals::new(),
            port_guard,
            state: session.state.subscribe(),
            control: Arc::clone(&session.control),
            grace: self.grace.unwrap_or(DEFAULT_GRACE),
            watch_address: session.info.watch.clone(),
            request_port,
            forwarding_tls: self.forwarding_tls,
        };
        Ok((slicelet, BackgroundWork { session, port, cache: self.cache }))
    }

    /// Returns the job's name and the assigners' addresses, of which there is one at least.
    pub(crate) fn job_and_assigners(&self) -> Result<(JobName, Vec<Address>), StartError> {
        let job = JobName::new(&self.job);
        let job = job.map_err(|error| StartError::Job(self.job.clone(), error))?;
        let assigners = self.assigners.iter().map(|text| address(text, "an assigner's address"));
        let assigners: Vec<Address> = assigners.collect::<Result<_, _>>()?;
        if assigners.is_empty() {
            return Err(StartError::NoAssigners);
        }
        Ok((job, assigners))
    }

    /// Describes the task for the leader.
    fn task_info(&mut self, name: TaskName, secret: &TaskSecret) -> Result<TaskInfo, StartError> {
        let address = address(&self.address, "the task's address")?;
        let mut info = TaskInfo::new(name, random_seed(), address);
        info.capacity = self.capacity.map_or(Ok(Capacity::ONE), Capacity::new)?;
        info.revision = std::mem::take(&mut self.revision);
        info.prepares = self.calls.prepare.is_some() || self.movable.is_some();
        info.secret_digest = Some(secret.digest());
        let own_key = || self.movable.is_some().then(|| secret.pull_key_pair().public());
        info.pull_key = self.carry_key.or_else(own_key);

        let whole_seconds =
            |limit: Duration| Duration::from_secs(limit.as_secs_f64().ceil() as u64);
        info.abilities = std::mem::take(&mut self.abilities);
        info.abilities.finish_within = self.finish_within.map(whole_seconds);
        set_user_labels(&mut info, std::mem::take(&mut self.labels))?;
        Ok(info)
    }

    /// Opens the port for other processes, if one is wanted. Returns its advertised address.
    fn listen(&self) -> Result<Option<(Address, TcpListener)>, StartError> {
        let Some(text) = &self.watch_address else { return Ok(None) };
        let listening = task_port::listen(text, self.watch_host.as_deref());
        let (advertised, listener) =
            listening.map_err(|error| StartError::Watch(text.clone(), error))?;
        Ok(Some((address(&advertised, "the watch address")?, listener)))
    }
}

fn is_on_loopback(listener: &TcpListener) -> bool {
    listener.local_addr().is_ok_and(|address| address.ip().is_loopback())
}

fn address(text: &str, what: &'static str) -> Result<Address, StartError> {
    text.parse().map_err(|error| StartError::Address { what, error })
}
