//! Hidden methods of a slicelet that only the agent's gate calls.

use std::time::Duration;

use mandoline_access::certificate::CertificateName;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::work_report::{AlarmReport, ReloadStatus, ServerFaults};
use mandoline_core::owner::finishing::OwnerHealth;
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;
use tonic::Status;

use crate::port_guard::{CallerTrust, PortGuard};
use crate::slicelet::Slicelet;

#[doc(hidden)]
impl Slicelet {
    /// Reports the server's faults. Each fault raises an alarm.
    pub fn report_server(&self, faults: ServerFaults) {
        lock(&self.owned.ledger).server = Some(faults);
    }

    /// Reports the latest news of the gate's reload, which operators then see in the job's status.
    pub fn report_reload(&self, status: ReloadStatus) {
        lock(&self.owned.ledger).reload = Some((status, Instant::now()));
    }

    /// Reports the alarms of keys that are late.
    pub fn report_alarms(&self, report: AlarmReport) {
        lock(&self.owned.ledger).alarms = Some(report);
    }

    /// Keeps a key here until it is idle. Call this while you have a guard of the key. Returns
    /// false if the task has too many such keys.
    pub fn add_sticky_key(&self, key: SliceKey) -> bool {
        self.owned.work.as_ref().is_some_and(|work| work.finisher().sticky.add(work.now(), key))
    }

    /// Keeps a key here for this long, because its client has yet to return it. Call this while you
    /// have a guard of the key.
    pub fn add_new_sticky_key(&self, key: SliceKey, protection: Duration) {
        if let Some(work) = &self.owned.work {
            work.finisher().sticky.add_new(work.now(), key, protection);
        }
    }

    /// Records whether the server can still serve its sticky keys.
    pub fn set_sticky_health(&self, health: OwnerHealth) {
        if let Some(work) = &self.owned.work {
            work.finisher().sticky.set_health(work.now(), health);
        }
    }

    /// Lets the present drain or reload wait for sticky keys only this much longer.
    pub fn limit_sticky_wait(&self, within: Duration) {
        if let Some(work) = &self.owned.work {
            work.finisher().sticky.limit_leaving(work.now() + within);
        }
    }

    /// Forgets the sticky keys of slices that the task has lost, and returns the live ones.
    pub fn take_sticky_keys(&self, slices: &[Slice]) -> Vec<SliceKey> {
        self.owned.work.iter().flat_map(|work| work.finisher().sticky.take(slices)).collect()
    }

    /// Counts the sticky keys, live or new.
    pub fn sticky_keys(&self) -> usize {
        self.owned.work.as_ref().map_or(0, |work| work.finisher().sticky.count())
    }

    /// Returns the check of the job's callers. It follows the leader while the session lasts.
    pub fn caller_check(&self) -> CallerCheck {
        let job = self.owned.view().assignment().job.clone();
        CallerCheck { guard: self.port_guard.clone(), job }
    }
}

/// Decides who may call a job.
#[derive(Clone)]
pub struct CallerCheck {
    guard: PortGuard,
    job: JobName,
}

impl CallerCheck {
    /// Checks that a verified certificate with these names may call the job. The status is
    /// `UNAVAILABLE` until the leader has named the job's callers.
    pub fn admit(&self, names: &[CertificateName]) -> Result<CallerTrust, Status> {
        self.guard.admit_certificate(names, &self.job)
    }
}
