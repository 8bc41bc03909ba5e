//! TLS to a task that demands it (`core/src/model/request_tls.rs`), in a job without TLS
//! settings. The proxy then shows the certificate that it has for the assigners.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::name::JobName;
use mandoline_core::model::request_tls::{RequestTls, alpn_name};
use mandoline_core::model::task::TaskInfo;
use tokio::time::Instant;

use crate::tls::{UpstreamTls, UpstreamTlsFiles};

/// The proxy's own files, for the tasks of one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnCertificate {
    /// The CA, the certificate and its key.
    pub files: UpstreamTlsFiles,
    /// The job that a task has to confirm.
    pub job: JobName,
}

/// The TLS settings for one task.
///
/// A renewal of the certificate for the assigners causes no reload of the configuration, so this
/// reads the files again by itself.
#[derive(Debug)]
pub struct DemandedTls {
    own: OwnCertificate,
    /// The last valid settings, and the time of the last read.
    loaded: RefCell<Option<(Arc<UpstreamTls>, Instant)>>,
}

impl DemandedTls {
    /// Returns `None` unless the task demands TLS.
    pub fn new(own: &OwnCertificate, task: &TaskInfo) -> Option<Self> {
        let RequestTls::Mutual { name } = task.abilities.request_tls.as_ref()? else { return None };
        let mut own = own.clone();
        own.files.name.clone_from(name);
        Some(Self::of(own))
    }

    /// Makes the settings for tasks whose certificates have the name in `own`.
    pub fn of(own: OwnCertificate) -> Self {
        Self { own, loaded: RefCell::default() }
    }

    /// Returns the settings for a new connection.
    pub fn current(&self) -> Result<Arc<UpstreamTls>, String> {
        let mut loaded = self.loaded.borrow_mut();
        let tls = match loaded.take() {
            Some((tls, read_at)) if read_at.elapsed() < READ_EVERY => (tls, read_at),
            // A renewal writes one file after another, so they may not match for a moment.
            Some((old, _)) => (self.load().unwrap_or(old), Instant::now()),
            None => (self.load()?, Instant::now()),
        };
        Ok(Arc::clone(&loaded.insert(tls).0))
    }

    fn load(&self) -> Result<Arc<UpstreamTls>, String> {
        let tls = UpstreamTls::load(self.own.files.clone())?;
        Ok(Arc::new(tls.demanding(alpn_name(&self.own.job))))
    }
}

/// As often as a port looks at the files of its certificate.
const READ_EVERY: Duration = Duration::from_secs(10);
