//! Machines on one switch, as network namespaces. Links between them can be cut. This takes `ip`,
//! and the permission.

use std::fs::File;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use mandoline_tests::command::text;

/// A hardware address that no host has. Packets for it vanish, without a reset.
const NOBODY: &str = "02:00:00:00:ff:ff";

/// Network namespaces, with names that no other test uses.
pub(crate) struct Hosts {
    prefix: String,
    count: usize,
}

impl Hosts {
    pub(crate) fn new(count: usize) -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let hosts = Self { prefix: format!("mandoline-{}-{number}", std::process::id()), count };
        let switch = hosts.name(count);
        ip(&format!("netns add {switch}"));
        ip(&format!("-n {switch} link add name switch up type bridge"));
        for host in 0..count {
            let name = hosts.name(host);
            let mac = mac(host);
            let address = ip_of(host);
            ip(&format!("netns add {name}"));
            ip(&format!("-n {name} link set lo up"));
            ip(&format!(
                "-n {name} link add cable address {mac} type veth peer name port{host} netns {switch}"
            ));
            ip(&format!("-n {name} address add {address}/24 dev cable"));
            ip(&format!("-n {name} link set cable up"));
            ip(&format!("-n {switch} link set port{host} master switch up"));
        }
        hosts
    }

    /// Runs a function on a host. The threads and processes that it starts stay there.
    pub(crate) fn within<T: Send>(&self, host: usize, what: impl FnOnce() -> T + Send) -> T {
        let space = File::open(format!("/var/run/netns/{}", self.name(host))).unwrap();
        // Uses a separate thread, since it cannot leave the namespace.
        let inside = || {
            enter(&space);
            what()
        };
        thread::scope(|scope| scope.spawn(inside).join().unwrap())
    }

    /// Makes the packets between two groups of hosts vanish.
    pub(crate) fn cut(&self, these: &[usize], those: &[usize]) {
        self.address_packets(these, those, |_| NOBODY.to_owned());
    }

    /// Mends the links between two groups of hosts.
    pub(crate) fn mend(&self, these: &[usize], those: &[usize]) {
        self.address_packets(these, those, mac);
    }

    fn address_packets(&self, these: &[usize], those: &[usize], mac_of: impl Fn(usize) -> String) {
        let pairs = these.iter().flat_map(|one| those.iter().map(move |other| (*one, *other)));
        for (from, to) in pairs.filter(|(a, b)| a != b).flat_map(|(a, b)| [(a, b), (b, a)]) {
            let name = self.name(from);
            let address = ip_of(to);
            let mac = mac_of(to);
            ip(&format!("-n {name} neighbour replace {address} lladdr {mac} dev cable"));
        }
    }

    /// The namespace after the last host is the switch.
    fn name(&self, host: usize) -> String {
        format!("{}-{host}", self.prefix)
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in 0..=self.count {
            // The namespace may not exist.
            Command::new("ip").args(["netns", "delete", &self.name(host)]).output().ok();
        }
    }
}

/// Returns a port of a host. The tests' certificate has the addresses of the first two.
pub(crate) fn port_of(host: usize, port: u16) -> SocketAddr {
    SocketAddr::new(ip_of(host).parse().unwrap(), port)
}

#[cfg(target_os = "linux")]
fn enter(space: &File) {
    use std::os::fd::AsFd as _;

    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

    move_into_link_name_space(space.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
}

#[cfg(not(target_os = "linux"))]
fn enter(_: &File) {
    panic!("network namespaces need Linux");
}

fn ip_of(host: usize) -> String {
    format!("10.213.77.{}", host + 1)
}

fn mac(host: usize) -> String {
    format!("02:00:00:00:00:{:02x}", host + 1)
}

fn ip(words: &str) {
    let output = Command::new("ip").args(words.split(' ')).output().expect("`ip` is installed");
    assert!(output.status.success(), "ip {words}: {}", text(&output.stderr));
}
