//! What runs on a host: its users, units, ports and paths.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::{NonZeroU8, NonZeroU16};
use std::path::PathBuf;

use mandoline_agent::service::Service;
use mandoline_core::user_error::UserError;
use mandoline_distributor::node_address::{CLIENT_PORT, PEER_PORT};
use serde::{Deserialize, Serialize};

/// The hosts of a cluster, and what each of them runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// The hosts that have an assigner.
    pub(crate) assigners: Vec<IpAddr>,
    /// The hosts whose assigners have to leave the cluster.
    pub(crate) removed: Vec<IpAddr>,
    pub(crate) job: String,
    pub(crate) directory: PathBuf,
    pub(crate) servers: u8,
    pub(crate) port: u16,
}

impl Layout {
    /// Returns the layout of a service, without hosts.
    pub(crate) fn of(service: &Service) -> Result<Self, UserError> {
        let settings = service.each_host.clone().unwrap_or_default();
        let job = service.job.name.to_string();
        let layout = Self {
            assigners: Vec::new(),
            removed: Vec::new(),
            directory: service.directory(),
            servers: settings.servers.map_or(1, NonZeroU8::get),
            port: settings.port.map_or(80, NonZeroU16::get),
            job,
        };
        let Self { directory, port, .. } = &layout;
        let text = directory.to_string_lossy();
        // A unit's file has no way to write these.
        let is_plain = !text.contains(char::is_control) && !text.ends_with([' ', '\\']);
        if !directory.is_absolute() || !is_plain || text.split('/').any(|part| part == "..") {
            return Err(UserError::new(format!("each_host.directory is {directory:?}"))
                .try_this("give a plain absolute path, such as /opt/rooms"));
        }
        let is_fixed = [CLIENT_PORT, PEER_PORT, ADMIN_PORT, READY_PORT].contains(port);
        if is_fixed || layout.gates().any(|gate| gate.port == *port) {
            return Err(UserError::new(format!("each_host.port is {port}, which Mandoline needs"))
                .try_this("give another, such as 8080"));
        }
        Ok(layout)
    }

    pub(crate) fn gates(&self) -> impl Iterator<Item = GateUnit> {
        (1..=u16::from(self.servers)).map(|number| GateUnit {
            unit: format!("mandoline-gate@{}-{number}.service", self.job),
            options_file: format!("/etc/mandoline/gate-{}-{number}.env", self.job),
            port: GATE_PORT_BASE + number,
        })
    }

    /// Returns the ports of a host that other hosts have to reach.
    pub(crate) fn inner_ports(&self, host: IpAddr) -> impl Iterator<Item = u16> {
        let of_assigner = self.assigners.contains(&host).then_some([CLIENT_PORT, PEER_PORT]);
        of_assigner.into_iter().flatten().chain(self.gates().map(|gate| gate.port))
    }

    /// Returns the proxy's socket for requests.
    pub(crate) fn listen(&self, host: IpAddr) -> SocketAddr {
        match host {
            IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, self.port).into(),
            IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, self.port).into(),
        }
    }
}

/// One of the gates of a host.
pub(crate) struct GateUnit {
    pub(crate) unit: String,
    pub(crate) options_file: String,
    pub(crate) port: u16,
}

/// A kind of process, with a user, a certificate and rights of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    Assigner,
    Proxy,
    Gate,
    /// The commands of root.
    Operator,
}

impl Role {
    pub(crate) const ALL: [Self; 4] = [Self::Assigner, Self::Proxy, Self::Gate, Self::Operator];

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

/// Returns our drop-in of a unit. By its name, systemd reads it after the package's `common.conf`,
/// and before the operator's `override.conf`.
pub(crate) fn drop_in(unit: &str) -> String {
    format!("/etc/systemd/system/{unit}.d/install.conf")
}

pub(crate) const ASSIGNER_UNIT: &str = "mandoline-assigner.service";
pub(crate) const PROXY_UNIT: &str = "mandoline-proxy.service";
pub(crate) const PROXY_SOCKET: &str = "mandoline-proxy.socket";

pub(crate) const SERVICE_FILE: &str = "/etc/mandoline/service.yaml";
pub(crate) const JOB_FILE: &str = "/etc/mandoline/job.yaml";
/// The operator's variables for servers and gates.
pub(crate) const VARIABLES_FILE: &str = "/etc/mandoline/server.env";
/// The variable with the URL of the store. Only root may read it, and systemd passes it to gates.
pub(crate) const STORE_FILE: &str = "/etc/mandoline/credentials/store.env";
pub(crate) const PROXY_CACHE: &str = "/var/cache/mandoline";
/// It exists only while an assigner joins a running cluster.
pub(crate) const JOIN_FILE: &str = "/etc/mandoline/assigner-join.env";

pub(crate) const ADMIN_PORT: u16 = 7480;
pub(crate) const READY_PORT: u16 = 7481;
const GATE_PORT_BASE: u16 = 9000;
