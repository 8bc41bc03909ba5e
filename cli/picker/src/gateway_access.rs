//! Access to the picker's own port. A gateway has other credentials than the assigners: an
//! InferencePool has no place for a token, and its gateway expects TLS even if the assigners have
//! none.

use std::net::SocketAddr;
use std::path::PathBuf;

use mandoline_cli_support::access_args::with_certificate;
use mandoline_control_port::access_config::AccessConfig;
use mandoline_control_port::port::PortSecurity;
use mandoline_core::model::user_error::UserError;

/// Without these options, the port has the certificate and the callers of the cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct GatewayAccess {
    /// A separate certificate for the port that gateways call, as PEM. It may be self-signed
    /// [default: --tls-cert]
    ///
    /// The picker reloads it when its files change.
    #[arg(
        long,
        env = "MANDOLINE_GATEWAY_TLS_CERT",
        value_name = "FILE",
        requires = "gateway_tls_key"
    )]
    gateway_tls_cert: Option<PathBuf>,
    /// Private key of that certificate, PEM
    #[arg(
        long,
        env = "MANDOLINE_GATEWAY_TLS_KEY",
        value_name = "FILE",
        requires = "gateway_tls_cert"
    )]
    gateway_tls_key: Option<PathBuf>,
    /// Accept gateways without a token, on any address. Use a firewall or a network policy to keep
    /// other callers out
    #[arg(long, env = "MANDOLINE_ANY_GATEWAY")]
    any_gateway: bool,
}

impl GatewayAccess {
    /// Returns the security of the port at `listen`. `cluster` is the picker's access to the
    /// assigners.
    pub(crate) fn security(
        &self,
        cluster: &AccessConfig,
        listen: SocketAddr,
    ) -> Result<PortSecurity, UserError> {
        PortSecurity::new(&self.access(cluster, listen)?, &[]).map_err(|error| {
            let option =
                self.gateway_tls_cert.as_ref().map_or("--tls-cert", |_| "--gateway-tls-cert");
            UserError::new(format!("cannot serve gateways with {option}")).caused_by(&error)
        })
    }

    fn access(
        &self,
        cluster: &AccessConfig,
        listen: SocketAddr,
    ) -> Result<AccessConfig, UserError> {
        let mut port = cluster.clone();
        port.tls = match self.gateway_tls_cert.as_ref().zip(self.gateway_tls_key.as_ref()) {
            Some((certificate, key)) => {
                Some(with_certificate(port.tls.unwrap_or_default(), certificate, key)?)
            }
            // An authority alone is for the calls to assigners.
            None => port.tls.filter(|tls| tls.has_certificate()),
        };
        if self.any_gateway {
            port = AccessConfig { token: None, callers: None, insecure: true, ..port };
        }
        port.check(listen).map_err(|error| {
            UserError::new("the picker's address is open to strangers").because(error).try_this(
                "for the gateway of an InferencePool, give --any-gateway, --gateway-tls-cert and --gateway-tls-key",
            )
        })?;
        Ok(port)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mandoline_access::join_token::JoinToken;

    use super::*;

    #[test]
    fn the_port_may_have_tls_and_no_token_while_the_assigners_have_a_token_and_no_tls() {
        let file =
            |name| Some(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/tls").join(name));
        let token = Some(JoinToken::new(&"7".repeat(32)).unwrap());
        let cluster = AccessConfig { token, ..AccessConfig::default() };
        let security = |has_certificate: bool, any_gateway| {
            let gateway_tls_cert = file("node.pem").filter(|_| has_certificate);
            let access =
                GatewayAccess { gateway_tls_cert, gateway_tls_key: file("node.key"), any_gateway };
            let port = access.access(&cluster, "0.0.0.0:9002".parse().unwrap()).ok()?;
            Some((PortSecurity::new(&port, &[]).unwrap().tls.is_some(), !port.has_callers()))
        };
        assert_eq!(security(false, false), None);
        assert_eq!(security(true, false), Some((true, false)));
        assert_eq!(security(true, true), Some((true, true)));
        assert_eq!(security(false, true), Some((false, true)));
    }
}
