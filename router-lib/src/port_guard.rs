//! Admits callers at the port of a task for other processes.
//!
//! A task has no access file. The leader tells it the callers that may follow its job, and again
//! after each change. Until then, or without an access file at the assigners, only the task's own
//! token counts, and plain text needs none.

use std::future::pending;
use std::sync::Arc;

use arc_swap::ArcSwap;
use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderValue};
use mandoline_access::caller::{CallCounts, Caller};
use mandoline_access::caller_list::{CallerList, CallerProofError};
use mandoline_access::certificate::CertificateName;
use mandoline_access::proven_names::{ConstrainedRoots, proven_names};
use mandoline_access::rights::Need;
use mandoline_core::model::name::JobName;
use mandoline_distributor::connect::TokenVerifier;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};
use tonic::transport::{Certificate, CertificateDer};

/// Checks the certificate of a client, with its chain. The error says what is wrong with it.
pub(crate) type ClientCheck =
    Arc<dyn Fn(&[CertificateDer<'_>]) -> Result<(), &'static str> + Send + Sync>;

/// Admits callers at the port of a task. Clones share the list of callers.
#[derive(Clone)]
pub(crate) struct PortGuard {
    token: TokenVerifier,
    access: Arc<ArcSwap<JobAccess>>,
    counts: Arc<CallCounts>,
    stop: CancellationToken,
    /// `None`: the TLS handshake checks enough.
    check: Option<ClientCheck>,
    /// `None`: only the application's TLS settings know the CAs, so each may have constraints.
    constrained: Option<ConstrainedRoots>,
}

/// The leader's newest list of the job's callers.
struct JobAccess {
    /// `None`: the leader has sent no list yet, or the assigners have no access file.
    callers: Option<CallerList>,
    is_known: bool,
    /// Cancelled when the leader sends a different list.
    replaced: CancellationToken,
}

/// Whether a caller may send what only a proxy or a task may, such as the name of a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerTrust {
    /// It has the permission `proxy`, or serves the job.
    Trusted,
    /// It may only call the job.
    Untrusted,
    /// The assigners have no access file, or the port asks for no certificate.
    Unknown,
}

/// An admitted caller.
pub(crate) struct Admitted {
    /// `None`: it has shown the task's own token, or nothing is required.
    pub(crate) caller: Option<Caller>,
    /// Cancelled when it has to prove itself again.
    pub(crate) until: CancellationToken,
}

impl PortGuard {
    /// Admits callers with this task's token until `stop`.
    pub(crate) fn new(token: TokenVerifier, stop: CancellationToken) -> Self {
        let access = JobAccess { callers: None, is_known: false, replaced: stop.child_token() };
        let access = Arc::new(ArcSwap::from_pointee(access));
        let counts = Arc::default();
        Self { token, access, counts, stop, check: None, constrained: None }
    }

    /// Also checks the certificates of clients by `check`.
    pub(crate) fn with_check(self, check: Option<ClientCheck>) -> Self {
        Self { check, ..self }
    }

    /// Notes the CAs by which the TLS handshake verifies clients.
    pub(crate) fn with_authority(self, authority: Option<&Certificate>) -> Self {
        Self { constrained: authority.map(|pem| ConstrainedRoots::in_pem(pem.as_ref())), ..self }
    }

    /// Returns the check for the task's own token.
    pub(crate) const fn token(&self) -> &TokenVerifier {
        &self.token
    }

    /// Installs the leader's list. If it has changed, open watches end, and their callers
    /// reconnect.
    pub(crate) fn set_callers(&self, callers: Option<CallerList>) {
        let before = self.access.load();
        let has_changed = before.callers != callers;
        let replaced = if has_changed { self.stop.child_token() } else { before.replaced.clone() };
        self.access.store(Arc::new(JobAccess { callers, is_known: true, replaced }));
        if has_changed {
            before.replaced.cancel();
        }
    }

    /// Admits or rejects a caller of `job` by the names in its verified certificate. If the
    /// assigners have no access file, all names may call.
    pub(crate) fn admit_certificate(
        &self,
        names: &[CertificateName],
        job: &JobName,
    ) -> Result<CallerTrust, Status> {
        let access = self.access.load();
        if !access.is_known {
            return Err(Status::unavailable("no leader has named the callers yet"));
        }
        let Some(callers) = &access.callers else { return Ok(CallerTrust::Unknown) };
        match callers.with_certificate(names) {
            Some(caller) if caller.allows(Need::Serve(job.as_str())) => Ok(CallerTrust::Trusted),
            Some(caller) if caller.allows(Need::Call(job.as_str())) => Ok(CallerTrust::Untrusted),
            _ => Err(Status::permission_denied(format!(
                "the certificate names no caller with the permission `call {job}`: add it to the access file of the assigners"
            ))),
        }
    }

    /// Waits until the leader's list refuses a caller with these names, or trusts it less than when
    /// it was admitted.
    pub(crate) async fn until_demoted(
        &self,
        names: &[CertificateName],
        job: &JobName,
        admitted_as: CallerTrust,
    ) {
        loop {
            let replaced = self.access.load().replaced.clone();
            let Ok(trust) = self.admit_certificate(names, job) else { return };
            if trust == CallerTrust::Untrusted && admitted_as != trust {
                return;
            }
            if self.stop.is_cancelled() {
                return pending().await; // no further list comes
            }
            replaced.cancelled().await;
        }
    }

    /// Returns true if callers can prove their names by certificates.
    pub(crate) fn knows_certificates(&self) -> bool {
        let access = self.access.load();
        let mut callers = access.callers.iter().flat_map(CallerList::all);
        callers.any(|caller| !caller.certificates.is_empty())
    }

    /// Admits or rejects a request to watch.
    pub(crate) fn admit(
        &self,
        headers: &HeaderMap,
        extensions: &Extensions,
        is_tls: bool,
    ) -> Result<Admitted, Status> {
        let access = self.access.load();
        let authorization = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
        let caller = match &access.callers {
            None if !is_tls => None,
            None => {
                self.token.check(authorization)?;
                None
            }
            Some(callers) => {
                let names = self.client_names(extensions);
                let names = names.as_ref().map(|names| names.as_deref().map_err(|why| *why));
                match callers.identify(authorization, names) {
                    Err(ended @ CallerProofError::TokenEnded(..)) => {
                        return Err(self.refuse(ended.to_string()));
                    }
                    _ if self.token.is_shown(authorization) => None,
                    Ok(Some(caller)) => Some(Caller::named(caller, Arc::clone(&self.counts))),
                    Ok(None) => return Err(self.refuse(UNKNOWN_CALLER.to_owned())),
                    Err(why) => return Err(self.refuse(why.to_string())),
                }
            }
        };
        Ok(Admitted { caller, until: access.replaced.clone() })
    }

    /// Returns the names in the certificate of a client. The TLS handshake has verified its
    /// authority.
    fn client_names(
        &self,
        extensions: &Extensions,
    ) -> Option<Result<Vec<CertificateName>, &'static str>> {
        let chain = extensions.get::<TlsConnectInfo<TcpConnectInfo>>()?.peer_certs()?;
        if let Some(Err(why)) = self.check.as_ref().map(|check| check(&chain)) {
            return Some(Err(why));
        }
        let (own, intermediates) = chain.split_first()?;
        Some(match &self.constrained {
            Some(roots) => roots.proven_names(own, intermediates),
            None => proven_names(own),
        })
    }

    fn refuse(&self, why: String) -> Status {
        self.counts.refuse("", &why);
        Status::unauthenticated(why)
    }
}

const UNKNOWN_CALLER: &str = "only callers with the permission to call this job may watch it here: show a token or certificate that the cluster's access file has, by --token-file or --tls-cert";
