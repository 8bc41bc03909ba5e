//! The checks of a host before anything changes there, and of the ports of other hosts.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use mandoline_cli_support::ports;
use mandoline_core::user_error::UserError;
use rustix::process::geteuid;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::bundle::Manifest;
use crate::install::certificates::{check as check_certificate, has_copy};
use crate::install::system::{is_active, systemctl};
use crate::layout::{ADMIN_PORT, ASSIGNER_UNIT, Layout, PROXY_SOCKET, PROXY_UNIT, READY_PORT};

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
