//! The gateways to other regions, and their health as this process knows it.
//!
//! `mandoline_core::model::region` decides. This adds the clock, a short lock, and a log line when
//! a gateway fails or recovers. Only requests to other regions take the lock.
//!
//! ```
//! use mandoline::gateways::Gateways;
//!
//! let gateways = ["us=gw1.us.example:8080".parse()?, "us=gw2.us.example:8080".parse()?];
//! // A tunnel joins the regions.
//! let gateways = Gateways::insecure("eu".parse()?, gateways)?;
//! # Ok::<_, Box<dyn std::error::Error>>(())
//! ```

use std::error::Error;
use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::{Address, SessionId, Task};
use mandoline_distributor::clock::TokioClock;
use mandoline_distributor::connect::is_loopback;
use mandoline_plumbing::lock::lock;
use tracing::{info, warn};

use mandoline_core::model::region::GatewayPicker;
pub use mandoline_core::model::region::{
    Gateway, GatewayError, Link, Region, RegionError, RegionRoute, Regions, RegionsError,
};

use crate::snapshot::{Snapshot, Target};

/// The gateways to other regions. Clones share their knowledge about failures.
#[derive(Clone)]
pub struct Gateways(Arc<GatewaysInner>);

struct GatewaysInner {
    regions: Regions,
    clock: TokioClock,
    links: Mutex<GatewayPicker>,
    lost: AtomicU64,
}

/// Statistics of requests to other regions, since the process began.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayStats {
    /// Requests that no gateway of their region accepted.
    pub lost: u64,
    /// Each gateway with its link, by region.
    pub gateways: Vec<(Gateway, Link)>,
}

impl Gateways {
    /// Takes this process's region and the gateways of other regions, in any order. Requests to a
    /// gateway have no TLS, so each gateway has to be on loopback, as a local TLS proxy is.
    pub fn new(
        home: Region,
        gateways: impl IntoIterator<Item = Gateway>,
    ) -> Result<Self, RegionsError> {
        let all = Self::insecure(home, gateways)?;
        let remote = all.0.regions.gateways().find(|gateway| !is_loopback(&gateway.address));
        remote.map_or(Ok(all), |gateway| Err(RegionsError::PlainText(gateway)))
    }

    /// Like [`Gateways::new`], but also takes gateways on other hosts. Use it only if a tunnel or a
    /// private network joins the regions.
    pub fn insecure(
        home: Region,
        gateways: impl IntoIterator<Item = Gateway>,
    ) -> Result<Self, RegionsError> {
        let regions = Regions::new(home, gateways)?;
        let links = Mutex::new(GatewayPicker::new(&regions));
        let lost = AtomicU64::new(0);
        Ok(Self(Arc::new(GatewaysInner { regions, clock: TokioClock::start(), links, lost })))
    }

    /// Returns true if both handles share their knowledge.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the region of this process.
    pub fn home(&self) -> &Region {
        self.0.regions.home()
    }

    /// Returns the route of a request: straight to a task, or through a gateway. The look-up found
    /// `task` among `replicas`; `failed` is a task that just did not answer.
    pub fn way<'a>(
        &'a self,
        task: &'a Arc<Task>,
        replicas: impl ExactSizeIterator<Item = &'a Arc<Task>> + Clone,
        failed: Option<SessionId>,
    ) -> RegionRoute<'a> {
        self.0.regions.way(task, replicas, failed)
    }

    /// Returns the route of a request for a looked-up `target`. If the clerk knows its region, a
    /// target far away is on purpose: the replicas at home are overloaded or failing. `failed` is a
    /// task that just did not answer.
    pub fn way_of<'a, H: Deref<Target = Snapshot>>(
        &'a self,
        target: &'a Target<H>,
        failed: Option<SessionId>,
    ) -> RegionRoute<'a> {
        if target.is_by_region() && failed != Some(target.session()) {
            return self.way(target.task(), std::iter::once(target.task()), failed);
        }
        self.way(target.task(), target.replicas(), failed)
    }

    /// Returns the next gateway of a region for a request, after those in `tried`. Returns `None`
    /// at once while no gateway of the region answers. Then call `answered`, `failed` or, after the
    /// last one, `lost`.
    pub fn next(&self, region: &Region, key: SliceKey, tried: &[Address]) -> Option<Gateway> {
        let GatewaysInner { regions, clock, links, .. } = &*self.0;
        lock(links).next(regions, region, key, tried, clock.now())
    }

    /// Records that a gateway accepted a request.
    pub fn answered(&self, gateway: &Gateway) {
        if lock(&self.0.links).answered(gateway) {
            info!(%gateway, "The gateway is back");
        }
    }

    /// Records that a gateway did not accept a connection.
    pub fn failed(&self, gateway: &Gateway, error: &(dyn Error + 'static)) {
        if lock(&self.0.links).failed(gateway, self.0.clock.now()) {
            warn!(%gateway, error, "The gateway does not answer; skipping it");
        }
    }

    /// Records that no gateway of the region accepted a request.
    pub fn lost(&self) {
        self.0.lost.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the statistics of requests to other regions.
    pub fn stats(&self) -> GatewayStats {
        let links = lock(&self.0.links);
        let gateways = links.iter().map(|(gateway, link)| (gateway.clone(), link)).collect();
        GatewayStats { lost: self.0.lost.load(Ordering::Relaxed), gateways }
    }
}

impl fmt::Debug for Gateways {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Gateways").field(&self.0.regions).finish()
    }
}
