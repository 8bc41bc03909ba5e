//! The text of each file that a host gets, except for those of a single service.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::iter::once;
use std::net::{IpAddr, SocketAddr};

use mandoline_cli_support::assigner_client::HOST_CLIENT_FILE;
use mandoline_distributor::node_address::{CLIENT_PORT, PEER_PORT};
use serde_json::json;

use crate::entrance::{Entrance, RouteMatch, routes};
use crate::files::digest;
use crate::layout::{
    ASSIGNER_UNIT, CA_FILE, CERTIFICATE_TIMER, JOIN_FILE, Layout, PROXY_CACHE, PROXY_SOCKET,
    PROXY_UNIT, READY_PORT, REVOKED_FILE, Role, certificate_copy, drop_in,
};
use crate::roster::{Host, Roster};
use crate::service_files::{run_as, service_files};
use crate::services::HostedService;

/// All that the files of a host follow from.
pub(crate) struct HostFiles<'a> {
    pub(crate) roster: &'a Roster,
    pub(crate) layout: &'a Layout,
    pub(crate) entrance: &'a Entrance,
    pub(crate) services: &'a [HostedService],
}

impl HostFiles<'_> {
    /// Returns the texts by their paths.
    pub(crate) fn of(&self, host: &Host) -> BTreeMap<String, String> {
        let address = host.address;
        let of_services = self.services.iter().flat_map(|it| service_files(self.roster, host, it));
        let mut texts: BTreeMap<String, String> = of_services.collect();
        let mut add = |path: &str, text: String| texts.insert(path.to_owned(), text);
        add(CA_FILE, self.roster.ca_certificate.clone());
        add(REVOKED_FILE, self.roster.revocation_list.clone());
        for (role, pem) in host.credentials.iter().filter(|(role, _)| Role::SHARED.contains(role)) {
            add(&role.credentials_file(), pem.clone());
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
        // A proxy cannot begin or end TLS in a reload, and a change of this file restarts it.
        let tls = if self.layout.has_https() { "# The proxy speaks TLS here.\n" } else { "" };
        let socket = format!("[Socket]\nListenStream=\n{tls}ListenStream={listen}\n");
        add(&drop_in(PROXY_SOCKET), socket);
        if self.layout.has_https() {
            add("/etc/systemd/system/mandoline-certificates.service", COPY_CERTIFICATES.to_owned());
            add(&format!("/etc/systemd/system/{CERTIFICATE_TIMER}"), EACH_MINUTE.to_owned());
        }
        texts
    }

    fn rights(&self) -> String {
        let [assigner, proxy, operator] = Role::SHARED.map(Role::uri);
        let token = digest(&self.roster.operator_token);
        let tasks = self.services.iter().fold(String::new(), |mut text, service| {
            let job = service.job();
            let caller =
                if service.layout.is_first() { "gates".to_owned() } else { format!("job-{job}") };
            let uri = service.layout.uri();
            let calls = service.service.calls.iter().map(|called| format!("call {called}"));
            let may = once(format!("serve {job}")).chain(calls).collect::<Vec<_>>().join(", ");
            writeln!(text, "  {caller}: {{certificates: ['{uri}'], may: [{may}]}}").ok();
            text
        });
        format!(
            "\
callers:
  nodes: {{certificates: ['{assigner}'], may: [peer]}}
  proxies: {{certificates: ['{proxy}'], may: [proxy]}}
{tasks}  operators:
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
        let listener = self.listener(listen);
        let client = self.client(Role::Proxy);
        let trusted: Vec<String> = self.entrance.trusted.iter().map(ToString::to_string).collect();
        let forwarded = match trusted[..] {
            [] => String::new(),
            _ => format!("forwarded: {{trusted: {}}}\n", json!(trusted)),
        };
        let jobs: String = self.services.iter().map(|service| self.proxy_job(service)).collect();
        let routes: String = self.services.iter().flat_map(proxy_routes).collect();
        format!(
            "\
{listener}ready_listen: '{ready_listen}'
{client}cache_dir: {PROXY_CACHE}
{forwarded}jobs:
{jobs}routes:
{routes}"
        )
    }

    fn listener(&self, listen: SocketAddr) -> String {
        if !self.layout.has_https() {
            return format!("listen: '{listen}'\n");
        }
        let head = format!("listeners:\n  - address: '{listen}'\n    tls:\n      certificates:\n");
        self.layout.certificates.iter().map(certificate_copy).fold(head, |mut text, copy| {
            writeln!(text, "        - {{chain: {copy}, key: {copy}}}").ok();
            text
        })
    }

    /// Returns how the proxy connects to a service's tasks. A linked task demands TLS by its
    /// label, so the proxy also reaches one whose host still has a bundle of 0.1.1.
    fn proxy_job(&self, HostedService { layout, .. }: &HostedService) -> String {
        let job = json!(layout.job);
        if layout.is_linked {
            return format!("  {job}: {{}}\n");
        }
        let credentials = Role::Proxy.credentials_file();
        let name = self.roster.host_name_of(layout).map(|name| format!("      name: {name}\n"));
        let name = name.unwrap_or_default();
        format!(
            "  {job}:
    tls:
      ca: {CA_FILE}
      cert: {credentials}
      key: {credentials}
{name}"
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

/// Returns a line for each route of a service.
fn proxy_routes(hosted: &HostedService) -> impl Iterator<Item = String> {
    let service = &hosted.service;
    let job = json!(hosted.job());
    let key = match &service.session_cookie {
        Some(cookie) => format!("session_cookie: {}", json!(cookie.to_string())),
        None => format!("key: {}, new_key: {}", json!(service.key().to_string()), service.new_key),
    };
    // Proxies of 0.1.1 refuse this field, so only a service that asks for it has it.
    let ids = if service.idempotency_keys { ", idempotency_keys: true" } else { "" };
    let routes = routes(hosted).expect("the entrance has checked them");
    routes.into_iter().map(move |RouteMatch { host, path }| {
        let host = host.map(|it| format!("host: {}, ", json!(it.to_string()))).unwrap_or_default();
        let path = path.map(|it| format!("path: {}, ", json!(it.to_string()))).unwrap_or_default();
        format!("  - {{{host}{path}job: {job}, {key}{ids}}}\n")
    })
}

fn own_user(role: Role) -> String {
    run_as(&role.user().expect("only commands run as root"))
}

const NO_CAPABILITIES: &str = "\
# The socket unit opens the port.
CapabilityBoundingSet=
AmbientCapabilities=

[Unit]
Requires=mandoline-proxy.socket
";
const COPY_CERTIFICATES: &str = "\
# Only root can read the key of a public certificate, so the proxy has a copy.
[Unit]
Description=Copy renewed certificates for the Mandoline proxy

[Service]
Type=oneshot
User=root
ExecStart=mandoline install --certificates
# The journal gets what the command prints, but not each start.
SyslogLevel=notice
LogLevelMax=notice
NoNewPrivileges=yes
ProtectSystem=strict
ReadWritePaths=/etc/mandoline/credentials
";
/// A path unit can miss a renewal, because certbot replaces links.
const EACH_MINUTE: &str = "\
[Unit]
Description=Look for renewed certificates for the Mandoline proxy

[Timer]
OnCalendar=minutely
AccuracySec=1s

[Install]
WantedBy=timers.target
";
const ACCESS_FILE: &str = "/etc/mandoline/access.yaml";
