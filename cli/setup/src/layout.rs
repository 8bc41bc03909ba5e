//! What runs on a host: its users, units, ports and paths.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use mandoline_agent::service::PublicCertificate;
use mandoline_distributor::node_address::{CLIENT_PORT, PEER_PORT};
use serde::{Deserialize, Serialize};

use crate::files::digest;
use crate::service_layout::{ServiceLayout, TaskUnit};

/// The hosts of a cluster, and what each of them runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// The hosts that have an assigner.
    pub(crate) assigners: Vec<IpAddr>,
    /// The hosts whose assigners have to leave the cluster.
    pub(crate) removed: Vec<IpAddr>,
    /// The proxy's port for requests.
    pub(crate) port: u16,
    /// With certificates, the proxy serves HTTPS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) certificates: Vec<PublicCertificate>,
    /// Stored records have the fields of this service beside those above.
    #[serde(flatten)]
    pub(crate) oldest_service: ServiceLayout,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) later_services: Vec<ServiceLayout>,
}

impl Layout {
    pub(crate) fn services(&self) -> impl Iterator<Item = &ServiceLayout> {
        [&self.oldest_service].into_iter().chain(&self.later_services)
    }

    pub(crate) fn tasks(&self) -> impl Iterator<Item = TaskUnit> {
        self.services().flat_map(ServiceLayout::tasks)
    }

    /// Returns the ports of a host that other hosts have to reach.
    pub(crate) fn inner_ports(&self, host: IpAddr) -> impl Iterator<Item = u16> {
        let of_assigner = self.assigners.contains(&host).then_some([CLIENT_PORT, PEER_PORT]);
        of_assigner.into_iter().flatten().chain(self.tasks().flat_map(|task| task.ports()))
    }

    /// Returns the proxy's socket for requests.
    pub(crate) fn listen(&self, host: IpAddr) -> SocketAddr {
        match host {
            IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, self.port).into(),
            IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, self.port).into(),
        }
    }

    pub(crate) const fn has_https(&self) -> bool {
        !self.certificates.is_empty()
    }
}

/// A kind of process, with a user, a certificate and rights of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    Assigner,
    Proxy,
    /// The tasks of the cluster's first service. [`ServiceLayout`] has the names of all services.
    Gate,
    /// The commands of root.
    Operator,
}

impl Role {
    /// The roles of Mandoline's own processes, which all services share.
    pub(crate) const SHARED: [Self; 3] = [Self::Assigner, Self::Proxy, Self::Operator];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Assigner => "assigner",
            Self::Proxy => "proxy",
            Self::Gate => "gate",
            Self::Operator => "operator",
        }
    }

    /// Returns the name of its user and group, unless that is root.
    pub(crate) fn user(self) -> Option<String> {
        (self != Self::Operator).then(|| format!("mandoline-{}", self.name()))
    }

    /// Returns the name that its certificates prove.
    pub(crate) fn uri(self) -> String {
        format!("spiffe://mandoline/{}", self.name())
    }

    /// Returns the file with its certificate and key. One file can be renewed in one step.
    pub(crate) fn credentials_file(self) -> String {
        format!("/etc/mandoline/credentials/{}.pem", self.name())
    }
}

/// Returns the proxy's copy of a public certificate with its key. Only root can read the original.
pub(crate) fn certificate_copy(PublicCertificate { chain, key }: &PublicCertificate) -> String {
    let name = digest(format!("{}\n{}", chain.display(), key.display()));
    format!("{CERTIFICATE_COPIES}/{}.pem", &name[..16])
}

/// Returns our drop-in of a unit. By its name, systemd reads it after the package's `common.conf`,
/// and before the operator's `override.conf`.
pub(crate) fn drop_in(unit: &str) -> String {
    format!("/etc/systemd/system/{unit}.d/install.conf")
}

pub(crate) const ASSIGNER_UNIT: &str = "mandoline-assigner.service";
pub(crate) const PROXY_UNIT: &str = "mandoline-proxy.service";
pub(crate) const PROXY_SOCKET: &str = "mandoline-proxy.socket";
pub(crate) const CERTIFICATE_TIMER: &str = "mandoline-certificates.timer";

pub(crate) const CA_FILE: &str = "/etc/mandoline/ca.pem";
pub(crate) const REVOKED_FILE: &str = "/etc/mandoline/revoked.pem";
pub(crate) const CERTIFICATE_COPIES: &str = "/etc/mandoline/credentials/https";
pub(crate) const PROXY_CACHE: &str = "/var/cache/mandoline";
/// It exists only while an assigner joins a running cluster.
pub(crate) const JOIN_FILE: &str = "/etc/mandoline/assigner-join.env";

pub(crate) const ADMIN_PORT: u16 = 7480;
pub(crate) const READY_PORT: u16 = 7481;
