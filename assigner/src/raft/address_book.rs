//! The address of each peer, from the log or from the node's own list of peers.
//!
//! The address in the log comes first, because it is the newest that the cluster agreed on. But all
//! nodes may have moved while they were down. Then no node could reach a quorum to put the new
//! addresses into the log, and the list from the start options helps. A wrong address does no harm:
//! each call names the node that it is for.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use mandoline_plumbing::lock::lock;

use crate::raft::config::Bootstrap;

/// The address of each peer.
#[derive(Debug, Default)]
pub(crate) struct AddressBook(Mutex<BTreeMap<u64, PeerAddresses>>);

#[derive(Debug, Default)]
struct PeerAddresses {
    logged: Option<String>,
    listed: Option<String>,
    /// Whether the logged address has failed more recently.
    prefers_listed: bool,
}

impl AddressBook {
    /// Starts with the node's own list of peers, if there is one. A node's id is its position in
    /// the list, counted from one.
    pub(crate) fn new(bootstrap: &Bootstrap) -> Self {
        let Bootstrap::Together(list) = bootstrap else {
            return Self::default();
        };
        let entry = |peer: &String| PeerAddresses {
            listed: Some(peer.clone()),
            ..PeerAddresses::default()
        };
        Self(Mutex::new((1..).zip(list.iter().map(|member| entry(&member.peer))).collect()))
    }

    /// Stores the members' addresses from the log.
    pub(crate) fn learn<'a>(&self, members: impl Iterator<Item = (u64, &'a str)>) {
        let mut entries = self.entries();
        for (id, peer) in members {
            let entry = entries.entry(id).or_default();
            if entry.logged.as_deref() != Some(peer) {
                entry.logged = Some(peer.to_owned());
                entry.prefers_listed = false;
            }
        }
    }

    /// Returns the address to try first, or `fallback` if the book has none.
    pub(crate) fn address(&self, id: u64, fallback: &str) -> String {
        self.entries().get(&id).and_then(PeerAddresses::current).unwrap_or(fallback).to_owned()
    }

    /// Notes that an address has failed. The next attempt uses the other address, if there is one.
    pub(crate) fn failed(&self, id: u64, address: &str) {
        if let Some(entry) = self.entries().get_mut(&id)
            && entry.current() == Some(address)
        {
            entry.prefers_listed = !entry.prefers_listed;
        }
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<u64, PeerAddresses>> {
        lock(&self.0)
    }
}

impl PeerAddresses {
    fn current(&self) -> Option<&str> {
        let (first, second) = if self.prefers_listed {
            (&self.listed, &self.logged)
        } else {
            (&self.logged, &self.listed)
        };
        first.as_deref().or(second.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::ClusterMember;

    #[test]
    fn the_list_is_tried_where_the_log_fails_and_the_other_way_round() {
        let member = |peer: &str| ClusterMember { client: String::new(), peer: peer.to_owned() };
        let book = AddressBook::new(&Bootstrap::Together(vec![member("new-1"), member("new-2")]));
        assert_eq!(book.address(2, "given"), "new-2");
        assert_eq!(book.address(3, "given"), "given");
        book.learn([(2, "old-2"), (3, "old-3")].into_iter());
        assert_eq!(book.address(2, "given"), "old-2");
        book.failed(2, "old-2");
        // Several calls that fail at once count once.
        book.failed(2, "old-2");
        assert_eq!(book.address(2, "given"), "new-2");
        book.failed(2, "new-2");
        assert_eq!(book.address(2, "given"), "old-2");
        book.failed(3, "old-3");
        assert_eq!(book.address(3, "given"), "old-3");
    }
}
