//! Hidden methods of a slicelet that only the agent's gate calls.

use mandoline_access::certificate::CertificateName;
use mandoline_core::work_report::ServerFaults;
use tonic::Status;

use crate::slicelet::Slicelet;
use crate::sync::lock;

#[doc(hidden)]
impl Slicelet {
    /// Reports the server's faults. Each fault raises an alarm.
    pub fn report_server(&self, faults: ServerFaults) {
        lock(&self.owned.ledger).server = Some(faults);
    }

    /// Checks that a verified certificate with these names may call the job. The status is
    /// `UNAVAILABLE` until the leader has named the job's callers.
    pub fn check_caller(&self, names: &[CertificateName]) -> Result<(), Status> {
        self.port_guard.admit_certificate(names, &self.owned.view().assignment().job)
    }
}
