//! TLS at the gate's port, and what a caller has to prove there.
//!
//! A caller proves its name by a certificate. A token would need the header `Authorization`, which
//! belongs to the server.

use std::sync::Arc;

use clap::ValueEnum;
use mandoline_access::certificate::CertificateName;
use mandoline_control_port::access_config::{AccessConfig, client_tls};
use mandoline_control_port::certificate_check::fault_of_host;
use mandoline_core::model::name::JobName;
use mandoline_core::model::request_tls::alpn_name;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::certificates::ServerTls;
use mandoline_distributor::client_certificate::ClientNames;
use mandoline_distributor::connect::Connector;

/// What the gate demands of its callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TlsMode {
    /// Accept callers with and without TLS, for the time in which you roll TLS out
    Optional,
    /// Accept only callers that use TLS
    Required,
    /// Also require a client certificate signed by --tls-ca. If the assigners have an access file,
    /// the certificate has to name a caller with permission to call the job
    Mutual,
}

/// The TLS of a gate.
pub(super) struct GateTls {
    pub(super) mode: TlsMode,
    pub(super) server: Arc<ServerTls>,
}

impl GateTls {
    pub(super) fn new(
        mode: TlsMode,
        job: &JobName,
        name: Option<&str>,
        access: &AccessConfig,
    ) -> Result<Self, UserError> {
        let files = access.tls.as_ref().filter(|tls| tls.has_certificate()).ok_or_else(|| {
            UserError::new("--gate-tls needs a certificate")
                .try_this("give --tls-cert, --tls-key and --tls-ca")
        })?;
        let protocols = vec![alpn_name(job), b"h2".to_vec(), b"http/1.1".to_vec()];
        let server = ServerTls::with_protocols(files, mode == TlsMode::Mutual, protocols)
            .map_err(|error| UserError::new("the gate cannot speak TLS").caused_by(&error))?;
        if let Some(fault) = name.and_then(|name| fault_of_host(files, name)) {
            return Err(UserError::new("the gate cannot use --gate-tls-name").because(fault));
        }
        Ok(Self { mode, server })
    }
}

impl TlsMode {
    /// Checks a connection. Returns the names that still need a right to the job, or the reason for
    /// a refusal.
    pub(super) fn check(
        self,
        is_tls: bool,
        names: Option<&ClientNames>,
    ) -> Result<Option<&[CertificateName]>, &'static str> {
        match self {
            Self::Required | Self::Mutual if !is_tls => {
                Err("this gate needs TLS: in a proxy's file, add `tls` to the job")
            }
            Self::Optional | Self::Required => Ok(None),
            Self::Mutual => names.ok_or(NO_CERTIFICATE)?.as_deref().map(Some).map_err(|why| *why),
        }
    }
}

/// Returns the connector for other gates. It has no token, because that is for the assigners, and a
/// gate's port may have no TLS.
pub(super) fn peer_connector(access: &AccessConfig, name: Option<String>) -> Connector {
    let Some(tls) = access.tls.clone() else { return Connector::default() };
    Connector::default().with_tls_from(move || match &name {
        Some(name) => client_tls(&tls).domain_name(name),
        None => client_tls(&tls),
    })
}

const NO_CERTIFICATE: &str = "this gate needs a client certificate: in a proxy's file, add `cert` and `key` to the job's `tls`";
