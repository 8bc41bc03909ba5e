//! The checks of a host before anything changes there, and of the ports of other hosts.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use mandoline_cli_support::ports;
use mandoline_core::model::user_error::UserError;
use rustix::process::geteuid;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::bundle::{Bundle, Manifest};
use crate::files;
use crate::install::certificates::{check as check_certificate, has_copy};
use crate::install::cluster::{Cluster, ClusterView};
use crate::install::system::{is_active, systemctl};
use crate::layout::{ADMIN_PORT, ASSIGNER_UNIT, Layout, PROXY_SOCKET, PROXY_UNIT, READY_PORT};
use crate::service_files::TLS_SCHEME;
use crate::service_layout::TaskUnit;

/// Checks that this is the bundle's host, and that it has all that the units need.
pub(super) fn check_host(Manifest { host, layout, .. }: &Manifest) -> Result<(), UserError> {
    if UdpSocket::bind((*host, 0)).is_err() {
        return Err(UserError::new(format!("the bundle is for {host}, which is not this host"))
            .try_this("take the bundle that is named after an address of `ip address`"));
    }
    if !geteuid().is_root() {
        return Err(UserError::new("only root can install a bundle").try_this("run it with sudo"));
    }
    if !Path::new("/run/systemd/system").exists() || systemctl(&["cat", PROXY_SOCKET]).is_err() {
        return Err(UserError::new("this host has no running systemd with Mandoline's units")
            .try_this("install the .deb or the .rpm first"));
    }
    if let Some(service) = layout.services().find(|service| !service.directory.is_dir()) {
        return Err(UserError::new(format!("there is no folder {}", service.directory.display()))
            .try_this("put your server's code there, or set each_host.directory"));
    }
    // A certificate that is in use already must not block other changes when it expires.
    layout.certificates.iter().filter(|it| !has_copy(it)).try_for_each(check_certificate)
}

/// Checks the linked services whose ports this bundle closes, before any file changes.
pub(super) async fn check_linked_services(bundle: &Bundle) -> Result<(), UserError> {
    for service in bundle.manifest.layout.services() {
        for task in service.tasks() {
            let is_wanted =
                bundle.texts.get(&task.options_file).is_some_and(|it| it.contains(TLS_SCHEME));
            if !is_wanted || has_tls(&task)? {
                continue;
            }
            // Its program moves to this port.
            check_is_free((Ipv4Addr::LOCALHOST, task.port).into())?;
            // A new host cannot ask yet, and a cluster without a leader may need this very bundle.
            // The start checks again in both cases.
            if Path::new(&task.options_file).exists()
                && let Some(view) = Cluster::new()?.view().await
            {
                check_programs(&view, &service.job)?;
            }
        }
    }
    Ok(())
}

/// Returns true for a linked task whose installed file lets it take requests by TLS.
pub(super) fn has_tls(task: &TaskUnit) -> Result<bool, UserError> {
    let options = files::read_text(Path::new(&task.options_file))?.unwrap_or_default();
    Ok(options.contains(TLS_SCHEME))
}

/// Checks that a linked service runs no program of 0.1.1. Such a program would not start with TLS,
/// and could not forward to a task that has it.
pub(super) fn check_programs(view: &ClusterView, job: &str) -> Result<(), UserError> {
    let old = view.tasks_without_tls_support(job);
    if old.is_empty() {
        return Ok(());
    }
    Err(UserError::new(format!("this bundle turns TLS on for {job}, but its program cannot speak it yet, so nothing was restarted"))
        .because(format!("it has the library 0.1.1 in {}", old.join(", ")))
        .try_this("update and restart Mandoline on all hosts, and deploy a build with the library 0.2.0 that starts by Keyed::from_env or Environment. Then run this again"))
}

/// Checks that no other program has the ports that a host's new tasks need.
pub(super) fn check_new_ports(host: IpAddr, old: &Layout, new: &Layout) -> Result<(), UserError> {
    let in_use: BTreeSet<u16> = old.tasks().flat_map(|task| task.ports()).collect();
    let new_ports = new.tasks().flat_map(|task| task.ports()).filter(|port| !in_use.contains(port));
    new_ports.map(|port| (host, port).into()).try_for_each(check_is_free)
}

fn check_is_free(address: SocketAddr) -> Result<(), UserError> {
    let bound = ports::bind(address, "Mandoline", "");
    bound.map(drop).map_err(|error| error.try_this("give that program another port"))
}

/// Checks that a first install would take nothing from other programs, or from an earlier cluster.
pub(super) fn check_unused(Manifest { host, layout, .. }: &Manifest) -> Result<(), UserError> {
    let units = [ASSIGNER_UNIT, PROXY_UNIT].into_iter().filter(|unit| is_active(unit));
    let files = CLUSTER_FILES.into_iter().filter(|file| Path::new(file).exists());
    if let Some(found) = files.chain(units).next() {
        return Err(UserError::new(
            "this host already has a Mandoline that was not installed from a bundle",
        )
        .because(format!("there is {found}"))
        .try_this("take another host, or stop that Mandoline and move its files away"));
    }
    let inner = layout.inner_ports(*host).chain([READY_PORT]).map(|port| (*host, port).into());
    inner.chain([([127, 0, 0, 1], ADMIN_PORT).into()]).try_for_each(check_is_free)
}

/// Returns the addresses that take no connection from this host, each with the reason.
pub(super) async fn closed_ports(
    addresses: impl IntoIterator<Item = SocketAddr>,
) -> Vec<(SocketAddr, io::ErrorKind)> {
    let probe = async |address| match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(connected) => connected.err().map(|error| (address, error.kind())),
        Err(_) => Some((address, io::ErrorKind::TimedOut)),
    };
    join_all(addresses.into_iter().map(probe)).await.into_iter().flatten().collect()
}

/// Fails if there are closed ports.
pub(super) fn demand_open(closed: &[(SocketAddr, io::ErrorKind)]) -> Result<(), UserError> {
    if closed.is_empty() {
        return Ok(());
    }
    let list: Vec<String> = closed.iter().map(|(port, why)| format!("{port} ({why})")).collect();
    Err(UserError::new(format!("this host cannot reach {}", list.join(", ")))
        .try_this("start that host, or open the port in its firewall; then run this again"))
}

const CLUSTER_FILES: [&str; 3] = [
    "/etc/mandoline/ca.pem",
    "/var/lib/mandoline/raft.redb",
    "/var/lib/mandoline-assigner/raft.redb",
];
/// Long enough for a lost packet to be sent again.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
