//! The text of each file that a host gets.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use mandoline_agent::service::Service;
use mandoline_cli_support::assigner_client::HOST_CLIENT_FILE;
use mandoline_cli_support::job_text;
use mandoline_distributor::node_address::{CLIENT_PORT, PEER_PORT};
use serde_json::json;

use crate::authority::{GATE_NAME, GateProof};
use crate::files::digest;
use crate::layout::{
    ASSIGNER_UNIT, JOB_FILE, JOIN_FILE, Layout, PROXY_CACHE, PROXY_SOCKET, PROXY_UNIT, READY_PORT,
    Role, SERVICE_FILE, STORE_FILE, VARIABLES_FILE, drop_in,
};
use crate::roster::{Host, Roster};
use crate::store_url;

/// All that the files of a host follow from.
pub(crate) struct HostFiles<'a> {
    pub(crate) roster: &'a Roster,
    pub(crate) layout: &'a Layout,
    pub(crate) service: &'a Service,
    pub(crate) service_text: &'a str,
    pub(crate) store_url: Option<&'a str>,
}

impl HostFiles<'_> {
    /// Returns the texts by their paths.
    pub(crate) fn of(&self, host: &Host) -> BTreeMap<String, String> {
        let address = host.address;
        let mut texts = BTreeMap::new();
        let mut add = |path: &str, text: String| texts.insert(path.to_owned(), text);
        add(CA_FILE, self.roster.ca_certificate.clone());
        add(REVOKED_FILE, self.roster.revocation_list.clone());
        for (role, pem) in &host.credentials {
            add(&role.credentials_file(), pem.clone());
        }
        add(SERVICE_FILE, self.service_text.to_owned());
        add(JOB_FILE, self.job());
        if let Some(url) = self.store_url {
            add(STORE_FILE, store_url::file_text(url));
        }
        add(HOST_CLIENT_FILE, self.client(Role::Operator));

        if self.layout.assigners.contains(&address) {
            add(ACCESS_FILE, self.rights());
            add("/etc/mandoline/assigner.yaml", self.assigner(address));
            let unit = own_user(Role::Assigner);
            add(&drop_in(ASSIGNER_UNIT), format!("{unit}EnvironmentFile=-{JOIN_FILE}\n"));
        }

        add("/etc/mandoline/proxy.yaml", self.proxy(address));
        add(&drop_in(PROXY_UNIT), own_user(Role::Proxy) + NO_CAPABILITIES);
        let listen = self.layout.listen(address);
        add(&drop_in(PROXY_SOCKET), format!("[Socket]\nListenStream=\nListenStream={listen}\n"));

        for gate in self.layout.gates() {
            add(&gate.options_file, self.gate(SocketAddr::new(address, gate.port)));
            add(&drop_in(&gate.unit), self.gate_unit());
        }
        texts
    }

    fn job(&self) -> String {
        let mut spec = self.service.job.clone();
        // With a store, the keys of a silent task lose nothing by moving on at once.
        if self.service.carry && !self.service.store && self.roster.protects_state {
            spec.protect_state();
        }
        job_text::yaml(Some(&(&spec).into()))
    }

    fn rights(&self) -> String {
        let [assigner, proxy, gate, operator] = Role::ALL.map(Role::uri);
        let job = &self.layout.job;
        let token = digest(&self.roster.operator_token);
        format!(
            "\
callers:
  nodes: {{certificates: ['{assigner}'], may: [peer]}}
  proxies: {{certificates: ['{proxy}'], may: [proxy]}}
  gates: {{certificates: ['{gate}'], may: [serve {job}]}}
  operators:
    certificates: ['{operator}']
    tokens: ['{token}']
    may: [admin]
"
        )
    }

    fn assigner(&self, host: IpAddr) -> String {
        let listen = SocketAddr::new(host, CLIENT_PORT);
        let peer_listen = SocketAddr::new(host, PEER_PORT);
        let way_in = self.way_in(host);
        let access = access(Role::Assigner);
        format!(
            "\
listen: '{listen}'
peer_listen: '{peer_listen}'
data_dir: /var/lib/mandoline-assigner
{way_in}
{access}  tls_crl: {REVOKED_FILE}
  access_file: {ACCESS_FILE}
"
        )
    }

    /// Returns what an assigner without data does. It must not found a second cluster.
    fn way_in(&self, host: IpAddr) -> String {
        let assigners = &self.layout.assigners;
        let has_founder = assigners.iter().any(|it| self.roster.founders.contains(it));
        match assigners.iter().find(|other| **other != host) {
            // Such a node exits if the leader of a grown cluster calls it.
            None => "init: true".to_owned(),
            // Peers found a cluster only if all of them answer, and none has data.
            Some(_) if has_founder => format!("peers: {}", json!(self.assigners(PEER_PORT))),
            Some(other) => format!("join: '{}'", SocketAddr::new(*other, PEER_PORT)),
        }
    }

    fn proxy(&self, host: IpAddr) -> String {
        let listen = self.layout.listen(host);
        let ready_listen = SocketAddr::new(listen.ip(), READY_PORT);
        let client = self.client(Role::Proxy);
        let credentials = Role::Proxy.credentials_file();
        let job = json!(self.layout.job);
        let key = json!(self.service.key.to_string());
        let new_key = self.service.new_key;
        let name = self.gate_name_line("      name: ");
        format!(
            "\
listen: '{listen}'
ready_listen: '{ready_listen}'
{client}cache_dir: {PROXY_CACHE}
jobs:
  {job}:
    tls:
      ca: {CA_FILE}
      cert: {credentials}
      key: {credentials}
{name}routes:
  - {{job: {job}, key: {key}, new_key: {new_key}}}
"
        )
    }

    /// The command stays in the service file, so systemd expands nothing in it.
    fn gate(&self, address: SocketAddr) -> String {
        let assigners = self.assigners(CLIENT_PORT).join(",");
        let credentials = Role::Gate.credentials_file();
        let name = self.gate_name_line("MANDOLINE_GATE_TLS_NAME=");
        format!(
            "\
MANDOLINE_SERVICE_FILE={SERVICE_FILE}
MANDOLINE_GATE={address}
MANDOLINE_GATE_TLS=mutual
{name}MANDOLINE_ASSIGNERS={assigners}
MANDOLINE_TLS_CA={CA_FILE}
MANDOLINE_TLS_CERT={credentials}
MANDOLINE_TLS_KEY={credentials}
MANDOLINE_TLS_CRL={REVOKED_FILE}
"
        )
    }

    fn gate_name_line(&self, setting: &str) -> String {
        match self.roster.gate_proof {
            GateProof::Name => format!("{setting}{GATE_NAME}\n"),
            GateProof::Address => String::new(),
        }
    }

    fn gate_unit(&self) -> String {
        let user = own_user(Role::Gate);
        let directory = self.layout.directory.to_string_lossy().replace('%', "%%");
        let store = self.store_url.map(|_| format!("EnvironmentFile={STORE_FILE}\n"));
        let store = store.unwrap_or_default();
        format!(
            "\
{user}WorkingDirectory={directory}
{store}# Your own variables, for the server and its gate.
EnvironmentFile=-{VARIABLES_FILE}
"
        )
    }

    /// Returns the fields by which a process reaches the assigners.
    fn client(&self, role: Role) -> String {
        format!("assigners: {}\n{}", json!(self.assigners(CLIENT_PORT)), access(role))
    }

    fn assigners(&self, port: u16) -> Vec<String> {
        self.layout.assigners.iter().map(|host| SocketAddr::new(*host, port).to_string()).collect()
    }
}

fn access(role: Role) -> String {
    let credentials = role.credentials_file();
    format!("access:\n  tls_ca: {CA_FILE}\n  tls_cert: {credentials}\n  tls_key: {credentials}\n")
}

fn own_user(role: Role) -> String {
    let user = role.user().expect("only commands run as root");
    // The empty value drops the package's folder, and its mode too.
    let folder = format!("StateDirectory=\nStateDirectory={user}\nStateDirectoryMode=0700");
    format!("[Service]\nUser={user}\n{folder}\n")
}

const NO_CAPABILITIES: &str = "\
# The socket unit opens the port.
CapabilityBoundingSet=
AmbientCapabilities=

[Unit]
Requires=mandoline-proxy.socket
";
const CA_FILE: &str = "/etc/mandoline/ca.pem";
const REVOKED_FILE: &str = "/etc/mandoline/revoked.pem";
const ACCESS_FILE: &str = "/etc/mandoline/access.yaml";
