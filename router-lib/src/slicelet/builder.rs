//! The options of a task.

mod start;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::abilities::{Abilities, Stickiness, TaskState};
use mandoline_core::model::report::Size;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::PullKey;
use mandoline_core::model::work_report::StayingKey;
use mandoline_core::owner::finishing::{EvictionOutcome, StickyLimits};
use mandoline_distributor::connect::Connector;
use mandoline_proto::task_secret::TaskSecret;
use tokio::runtime::Handle;
use tonic::service::Routes;
use tonic::transport::{Certificate, CertificateDer, ServerTlsConfig};

use crate::boot_clock::LeaseClock;
use crate::owned_slices::{SliceMeter, SlicesCallback};
use crate::port_guard::ClientCheck;
use crate::session::hand_off_steps::HandOffCallbacks;
use crate::slicelet::request_tls::{ForwardingTls, PortOpener};
use crate::slicelet::task_port::TlsSource;
use crate::transfer::State as Movable;

/// The default time to finish work, as for a gate.
const DEFAULT_FINISH_WITHIN: Duration = Duration::from_secs(300);
/// The longest time to finish work. Longer ones would overflow clocks.
const FINISH_WITHIN_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The configuration of a task.
///
/// # Callbacks
///
/// Callbacks tell the application when to load, store and free the data of slices. In a move they
/// come in this order:
///
/// | callback | task | if it is slow | if it fails or panics |
/// |---|---|---|---|
/// | [`on_prepare`](Self::on_prepare) | new | the move waits for `prepare_within` | it goes on |
/// | [`on_finish`](Self::on_finish) | old | requests for its keys wait | the keys stay |
/// | [`on_release`](Self::on_release) | old | the slice moves after one lease | the slice moves |
/// | [`on_added`](Self::on_added) | new | new slices are not served yet | they are served |
/// | [`on_removed`](Self::on_removed) | old | new slices are not served yet | the slice is gone |
///
/// The last two may overlap, because they run on different tasks. All of these callbacks run
/// outside your runtime, so they may block. Only `on_finish` can stop a move, so store data there.
///
/// ```no_run
/// # use mandoline::{Slice, Slicelet};
/// # fn load(_: &[Slice]) {}
/// # fn save(_: &[Slice]) -> std::io::Result<()> { Ok(()) }
/// # fn evict(_: &[Slice]) {}
/// let slicelet = Slicelet::builder("carts", "carts-0", "127.0.0.1:9000")
///     .assigners(["127.0.0.1:7400"])
///     .on_added(load)
///     .on_finish(|ranges| {
///         save(ranges)?;
///         Ok(Vec::new()) // no key has to stay
///     })
///     .on_removed(evict)
///     .start()?;
/// # Ok::<(), mandoline::slicelet::StartError>(())
/// ```
#[derive(Default)]
#[must_use = "nothing happens before `start`"]
pub struct Builder {
    pub(crate) job: String,
    pub(crate) task: String,
    pub(crate) address: String,
    pub(crate) assigners: Vec<String>,
    labels: BTreeMap<String, String>,
    pub(crate) abilities: Abilities,
    capacity: Option<f64>,
    revision: String,
    pub(crate) watch_address: Option<String>,
    watch_host: Option<String>,
    pub(crate) peer_tls: Option<TlsSource>,
    client_authority: Option<Certificate>,
    client_check: Option<ClientCheck>,
    peer_plain: bool,
    peer_routes: Routes,
    pub(crate) request_port: Option<PortOpener>,
    pub(crate) forwarding_tls: Option<ForwardingTls>,
    added: Option<SlicesCallback>,
    removed: Option<SlicesCallback>,
    meter: Option<SliceMeter>,
    probe: Option<Handle>,
    grace: Option<Duration>,
    pub(crate) finish_within: Option<Duration>,
    clock: LeaseClock,
    pub(crate) connector: Connector,
    /// Replaces that connector for fetching state from other tasks.
    pub(crate) peer_connector: Option<Connector>,
    calls: HandOffCallbacks,
    pub(crate) movable: Option<Arc<dyn Movable>>,
    /// The key of a gate that carries state itself.
    carry_key: Option<PullKey>,
    secret: Option<TaskSecret>,
    cache: Option<PathBuf>,
    keeps_memory: bool,
    sticky: StickyLimits,
}

impl Builder {
    pub(super) fn new(job: &str, task: &str, address: &str) -> Self {
        let [job, task, address] = [job, task, address].map(str::to_owned);
        Self { job, task, address, ..Self::default() }
    }

    /// Adds assigners to ask, in order. Any one of the cluster knows the leader.
    pub fn assigners(mut self, addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.assigners.extend(addresses.into_iter().map(|address| address.as_ref().to_owned()));
        self
    }

    /// Adds a label for the placement of slices, such as `zone`. Each task has room for 20 labels,
    /// and [`Builder::start`] fails if it has too many.
    pub fn label(mut self, key: &str, value: &str) -> Self {
        self.labels.insert(key.to_owned(), value.to_owned());
        self
    }

    /// Sets the abilities of an agent's task. Call it before the settings that add to them.
    #[doc(hidden)]
    pub fn abilities(mut self, abilities: Abilities) -> Self {
        self.abilities = abilities;
        self
    }

    /// Sets the capacity of the task, as a multiple of an ordinary one.
    pub fn capacity(mut self, times: f64) -> Self {
        self.capacity = Some(times);
        self
    }

    /// Sets the version of the program.
    pub fn revision(mut self, revision: &str) -> Self {
        revision.clone_into(&mut self.revision);
        self
    }

    /// Opens a port for other tasks and callers. They watch assignments there, so they can start
    /// without an assigner. Other tasks fetch the state of moving slices there
    /// ([`Builder::state`]). Port 0 selects a free one.
    pub fn watch_address(mut self, address: &str) -> Self {
        self.watch_address = Some(address.to_owned());
        self
    }

    /// Advertises this host instead of the one in [`Builder::watch_address`]. Needed if that is
    /// `0.0.0.0`, to which nobody can connect.
    pub fn watch_host(mut self, host: &str) -> Self {
        self.watch_host = Some(host.to_owned());
        self
    }

    /// Uses TLS on the port of [`Builder::watch_address`], with a certificate for the advertised
    /// host. Calls over TLS need the token of [`Builder::connector`], if it has one. On loopback,
    /// plain connections are accepted too.
    pub fn peer_tls(self, tls: ServerTlsConfig) -> Self {
        let tls = Arc::new(tls);
        self.peer_tls_from(Arc::new(move || Arc::clone(&tls)))
    }

    /// Does the same as [`Builder::peer_tls`], for a certificate that may be renewed.
    pub(crate) fn peer_tls_from(mut self, source: TlsSource) -> Self {
        self.peer_tls = Some(source);
        self
    }

    /// Lets callers prove by a certificate of this authority that they may watch, besides by a
    /// token. The assigners' access file has the names in their certificates. Over TLS only: see
    /// [`Builder::peer_tls`].
    pub fn client_authority(mut self, authority: Certificate) -> Self {
        self.client_authority = Some(authority);
        self
    }

    /// Also checks the certificates of callers by `check`, such as against a revocation list. Its
    /// error tells a refused caller what is wrong.
    pub fn client_check(
        mut self,
        check: impl Fn(&[CertificateDer<'_>]) -> Result<(), &'static str> + Send + Sync + 'static,
    ) -> Self {
        self.client_check = Some(Arc::new(check));
        self
    }

    /// Accepts plain connections beside TLS on any address. For private networks only. Off
    /// loopback, a task that transfers state needs this or [`Builder::peer_tls`].
    pub fn peer_plain(mut self) -> Self {
        self.peer_plain = true;
        self
    }

    /// Calls this with the ranges of new slices, sorted, before the task accepts their requests:
    /// load the data they need. The session continues meanwhile; other changes wait.
    pub fn on_added(mut self, call: impl Fn(&[Slice]) + Send + Sync + 'static) -> Self {
        self.added = Some(Box::new(call));
        self
    }

    /// Calls this with an incoming slice while another task still serves it: fetch the data it
    /// needs. Callers keep using the other task until this returns, or for the job's
    /// `prepare_within`.
    pub fn on_prepare(mut self, call: impl Fn(Slice) + Send + Sync + 'static) -> Self {
        self.calls.prepare = Some(Arc::new(call));
        self
    }

    /// Moves the application's state together with its slices: see [`crate::transfer`]. Other tasks
    /// pull it from this task's port, so a task that is not on loopback needs a
    /// [`Builder::watch_address`].
    ///
    /// This turns on [`Builder::keep_memory`], and [`Builder::finish_within`] with five minutes by
    /// default. Otherwise a failed transfer, a slow request or an outage of the assigners would
    /// lose state in an exclusive job. For the same reason, the leader of such a job waits 30 s for
    /// this task if it falls silent, unless the job's spec has `resume_within`.
    pub fn state(mut self, state: impl Movable) -> Self {
        self.abilities.state = TaskState::Transferred;
        self.cached_state(state)
    }

    /// Like [`Builder::state`], for state that is a cache or is also saved elsewhere. The leader
    /// does not wait for this task if it falls silent, so its keys are served sooner after a crash.
    /// The task itself protects the state in the same way.
    pub fn cached_state(mut self, state: impl Movable) -> Self {
        self.movable = Some(Arc::new(state));
        self.finish_within.get_or_insert(DEFAULT_FINISH_WITHIN);
        self.keep_memory()
    }

    /// Keeps the last assignment in this file, for affinity jobs. A task may restart while no
    /// assigner answers. With the same name and address it then serves its former slices, because
    /// callers still send it their requests. A task of an exclusive job serves nothing without a
    /// lease. Use one file for each task.
    pub fn cache(mut self, path: impl Into<PathBuf>) -> Self {
        self.cache = Some(path.into());
        self
    }

    /// Retains the application's slices after the end of the lease, for example during a long
    /// outage of the assigners. For exclusive jobs.
    ///
    /// Without this, [`Builder::on_removed`] is called as soon as the lease ends. With it, the call
    /// comes only when another task may own a slice.
    ///
    /// If no other task has owned a slice, it comes back: [`Builder::on_added`] is called again,
    /// without a removal before, so that storage learns the new fencing token. Keep the slice's
    /// data then. In between, [`Slicelet::acquire`] refuses its keys. Work without a guard must
    /// stop by itself.
    ///
    /// [`Slicelet::acquire`]: crate::slicelet::Slicelet::acquire
    pub fn keep_memory(mut self) -> Self {
        self.keeps_memory = true;
        self
    }

    /// Lets the task finish its work before its keys move, for up to `limit`. For exclusive jobs.
    ///
    /// Without this, a move closes a whole slice, and its guards have one lease. With it, the lease
    /// is renewed meanwhile. Keys without a guard move at once, and a key with a guard is served
    /// until it has none. At the limit, a move for balance is called off, and a drain ends the wait
    /// ([`Guard::overdue`](crate::slicelet::Guard::overdue)).
    ///
    /// The key's next task needs this too, and all assigners must know it. With [`Builder::state`],
    /// a slice is served until none of its keys has a guard, and then moves whole. If its bulk pass
    /// fails, the move is cancelled.
    pub fn finish_within(mut self, limit: Duration) -> Self {
        self.finish_within = Some(limit.min(FINISH_WITHIN_MAX));
        self
    }

    /// Calls this with ranges of keys that are about to move, once they have no guard: write their
    /// data to storage. It turns [`Builder::finish_within`] on, with five minutes by default.
    ///
    /// Several calls may run at once. Meanwhile their keys are refused as in transit, and callers
    /// retry. [`Slicelet::acquire_when_open`] waits instead.
    ///
    /// Return the keys that have to stay, or an error if all have to. They are served again, and
    /// the call is repeated later. Keys may also stay after a call has succeeded.
    ///
    /// A move to a task without `finish_within` has no such call, so store in
    /// [`Builder::on_release`] whatever is left.
    ///
    /// [`Slicelet::acquire_when_open`]: crate::slicelet::Slicelet::acquire_when_open
    pub fn on_finish(
        mut self,
        call: impl Fn(&[Slice]) -> io::Result<Vec<StayingKey>> + Send + Sync + 'static,
    ) -> Self {
        self.calls.finish = Some(Arc::new(move |ranges| {
            let staying = call(ranges).inspect_err(
                |error| tracing::warn!(%error, "The callback on_finish failed; its keys stay"),
            )?;
            Ok(EvictionOutcome { staying, rest: None })
        }));
        self.finish_within.get_or_insert(DEFAULT_FINISH_WITHIN);
        self
    }

    /// Replaces [`Builder::on_finish`] for a gate that carries state to the next owner in this
    /// call. `key` signs the gate's own pulls.
    #[doc(hidden)]
    pub fn on_carry(
        mut self,
        key: PullKey,
        call: impl Fn(&[Slice]) -> io::Result<EvictionOutcome> + Send + Sync + 'static,
    ) -> Self {
        self.calls.finish = Some(Arc::new(call));
        self.carry_key = Some(key);
        self
    }

    /// Lets a gate keep keys while they are in use. It needs [`Builder::finish_within`].
    #[doc(hidden)]
    pub fn sticky_keys(mut self, limits: StickyLimits) -> Self {
        self.sticky = limits;
        let stickiness =
            if limits.delays_leaving { Stickiness::Sessions } else { Stickiness::UntilDrain };
        self.abilities.state = TaskState::Sticky(stickiness);
        self
    }

    /// Serves these gRPC services too, at the port of [`Builder::watch_address`].
    #[cfg(feature = "keyed-without-drivers")]
    pub(crate) fn peer_routes(mut self, routes: Routes) -> Self {
        self.peer_routes = routes;
        self
    }

    /// Sets the secret of a gate. All its sessions show the same, so they can share its name.
    #[doc(hidden)]
    pub fn secret(mut self, secret: TaskSecret) -> Self {
        self.secret = Some(secret);
        self
    }

    /// Calls this with an outgoing slice of an exclusive job, once no request is using it: write
    /// its data to storage. No task serves the slice meanwhile. If the hand-off is aborted,
    /// requests come again at once, even before this has returned.
    pub fn on_release(mut self, call: impl Fn(Slice) + Send + Sync + 'static) -> Self {
        self.calls.release = Some(Arc::new(call));
        self
    }

    /// Calls this with a slice that stays, because its hand-off was aborted during the release. It
    /// comes after [`Builder::on_release`] has returned. If guards were still held, it comes
    /// without that call.
    pub fn on_resume(mut self, call: impl Fn(Slice) + Send + Sync + 'static) -> Self {
        self.calls.resume = Some(Arc::new(call));
        self
    }

    /// Calls this with the ranges of lost slices, sorted, once the task refuses their requests:
    /// release their data.
    pub fn on_removed(mut self, call: impl Fn(&[Slice]) + Send + Sync + 'static) -> Self {
        self.removed = Some(Box::new(call));
        self
    }

    /// Asks this for the sizes of the task's slices, for each report. A size has the load by the
    /// metrics of the job's spec, and the cost of moving the slice. The call runs on the session's
    /// thread and delays heartbeats, so return known figures within milliseconds. Slices without a
    /// size are planned by their requests.
    pub fn meter(mut self, call: impl Fn(&[Slice]) -> Vec<Size> + Send + Sync + 'static) -> Self {
        self.meter = Some(Box::new(call));
        self
    }

    /// Watches the application's runtime. While it hangs, the session sends no heartbeats, so that
    /// the leader does not take the task for alive.
    pub fn probe(mut self, runtime: Handle) -> Self {
        self.probe = Some(runtime);
        self
    }

    /// Sets how long [`Slicelet::shutdown`] waits for slices to move away. The default is 25 s.
    ///
    /// [`Slicelet::shutdown`]: crate::slicelet::Slicelet::shutdown
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = Some(grace);
        self
    }

    /// Sets how to connect to assigners, such as with TLS and a token.
    pub fn connector(mut self, connector: Connector) -> Self {
        // Its thread must not work for clerks.
        self.connector = connector.unshared();
        self.peer_connector = None;
        self
    }

    /// Returns the connector for fetching state from other tasks.
    pub(crate) fn peer_connector(&self) -> Connector {
        self.peer_connector.as_ref().unwrap_or(&self.connector).clone()
    }
}
