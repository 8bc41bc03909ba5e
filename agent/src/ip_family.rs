//! Chooses between the IPv4 and the IPv6 addresses of a DNS name.
//!
//! A server may have an address of each family, but it is only one task. DNS does not tell how the
//! addresses pair up. So the agent uses only one family: IPv4 if a server answers there at the
//! start, otherwise IPv6. It switches when none of the family's servers answers.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::select_ok;
use mandoline_core::model::task::Address;
use mandoline_upstream::health_check::HealthCheck;

/// The choice between the address families of a DNS name.
#[derive(Debug)]
pub(crate) struct FamilyChooser {
    check: HealthCheck,
    timeout: Duration,
    /// Whether the family in use is IPv6.
    is_v6: bool,
    /// The latest addresses of that family. Empty until the family is chosen.
    last: Vec<SocketAddr>,
    /// The number of checks in a row that only servers of the other family answered.
    other_family_streak: u32,
}

impl FamilyChooser {
    /// Creates a chooser. It probes servers with `check`, and each has `timeout` to answer.
    pub(crate) const fn new(check: HealthCheck, timeout: Duration) -> Self {
        Self { check, timeout, is_v6: false, last: Vec::new(), other_family_streak: 0 }
    }

    /// Returns the addresses to use. It probes servers only if the name has addresses of both
    /// families.
    pub(crate) async fn choose(&mut self, known: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let is_chosen = !self.last.is_empty();
        let (mut current, others): (Vec<_>, Vec<_>) =
            known.into_iter().partition(|address| address.is_ipv6() == self.is_v6);
        if current.is_empty() {
            // A DNS answer may lack a whole family for a moment.
            current.clone_from(&self.last);
        }
        if others.is_empty() || self.any_passes_check(&current).await {
            self.other_family_streak = 0;
        } else if current.is_empty() || self.any_passes_check(&others).await {
            self.other_family_streak += 1;
            // One bad check must not move every task to another address.
            if !is_chosen || self.other_family_streak >= SWITCH_AFTER {
                self.is_v6 = !self.is_v6;
                self.other_family_streak = 0;
                current = others;
            }
        } else if !is_chosen {
            return current;
        }
        self.last.clone_from(&current);
        current
    }

    async fn any_passes_check(&self, servers: &[SocketAddr]) -> bool {
        let addresses = servers.iter().filter_map(|server| server.to_string().parse().ok());
        let probe = |address: Address| {
            Box::pin(async move { self.check.probe(&address.into(), self.timeout).await })
        };
        let probes: Vec<_> = addresses.map(probe).collect();
        !probes.is_empty() && select_ok(probes).await.is_ok()
    }
}

/// The number of checks in a row that only the other family has to answer before the agent switches
/// to it.
const SWITCH_AFTER: u32 = 3;

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    async fn listen(address: &str) -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    /// Returns an address that refuses connections. While the socket lives, no other test gets its
    /// port.
    fn refuse(address: &str) -> (TcpSocket, SocketAddr) {
        let address: SocketAddr = address.parse().unwrap();
        let socket = if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() };
        let socket = socket.unwrap();
        socket.bind(address).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    fn choice() -> FamilyChooser {
        FamilyChooser::new(HealthCheck::Connect, Duration::from_secs(120))
    }

    #[tokio::test]
    async fn a_server_with_an_address_of_each_family_is_one_task() {
        let (_v4, a) = listen("127.0.0.1:0").await;
        let (v6, b) = listen("[::1]:0").await;
        let mut choice = choice();
        assert_eq!(choice.choose(vec![a, b]).await, [a]);
        assert_eq!(choice.choose(vec![b]).await, [a], "it answers, whatever DNS leaves out");
        drop(v6);
        assert_eq!(choice.choose(vec![a, b]).await, [a]);
    }

    #[tokio::test]
    async fn the_family_counts_by_which_servers_answer() {
        let (_v4, a) = listen("127.0.0.1:0").await;
        let (_v6, b) = listen("[::1]:0").await;
        let mut first = choice();
        assert_eq!(first.choose(vec![a, b]).await, [a]);
        let (_dead, a) = refuse("127.0.0.1:0");
        for counts in [a, a, b, b] {
            assert_eq!(first.choose(vec![a, b]).await, [counts]);
        }
        assert_eq!(choice().choose(vec![a, b]).await, [b], "at once where nothing was chosen");
    }

    #[tokio::test]
    async fn a_name_of_one_family_has_its_servers_listed_before_they_answer() {
        let (_v4, a) = refuse("127.0.0.1:0");
        let (_v6, b) = refuse("[::1]:0");
        for known in [vec![a], vec![b]] {
            assert_eq!(choice().choose(known.clone()).await, known);
        }
        let mut choice = choice();
        for _ in 0..=SWITCH_AFTER {
            assert_eq!(choice.choose(vec![a, b]).await, [a], "nobody answers");
        }
        assert!(choice.last.is_empty());
    }
}
