//! Tracks whether a hub is in contact with a leader. Without one its data may be outdated, so the
//! hub sends its watchers elsewhere.
//!
//! A *feed* is a source of the hub's data. A hub has one feed in an assigner node, and one for each
//! job in a distributor or proxy. It is without a leader while all its feeds are.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::caller::watch::{LEADERLESS_AFTER, LEADERLESS_STAY};
use mandoline_plumbing::lock::lock;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// The status message with which a hub without a leader ends its watchers' streams.
pub const LEADERLESS: &str = "this node hears no leader, so its data may be old: ask another node";

/// A hub's contact with a leader. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct LeaderContact(Arc<ContactState>);

#[derive(Debug, Default)]
struct ContactState {
    /// Since when each feed is without a leader, by its number.
    feeds: Mutex<BTreeMap<u64, Option<Instant>>>,
    /// Since when all feeds are without a leader.
    lost_at: watch::Sender<Option<Instant>>,
}

/// A source of a hub's data. It counts until it is dropped.
#[derive(Debug)]
pub struct HubFeed {
    contact: LeaderContact,
    number: u64,
}

impl LeaderContact {
    /// Adds a feed, which has yet to find a leader.
    pub fn feed(&self) -> HubFeed {
        let mut number = 0;
        self.change(|feeds| {
            number = feeds.last_key_value().map_or(0, |(last, _)| last + 1);
            feeds.insert(number, Some(Instant::now()));
        });
        HubFeed { contact: self.clone(), number }
    }

    /// Returns how long the hub has been without a leader. Zero if it has one.
    pub fn lost_for(&self) -> Duration {
        self.0.lost_at.borrow().map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Returns true if the hub has been without a leader for longer than an election takes.
    pub fn is_lost(&self) -> bool {
        self.lost_for() >= LEADERLESS_AFTER
    }

    /// Waits until a stream has to end. `was_lost` is true if the stream began without a leader.
    /// Such a stream ends even if a leader is back, so that the next one tells the watcher.
    pub async fn until_stream_ends(self, was_lost: bool) {
        if was_lost {
            return sleep(LEADERLESS_STAY).await;
        }
        let mut lost_at = self.0.lost_at.subscribe();
        loop {
            let due = lost_at.borrow_and_update().map(|at| at + LEADERLESS_AFTER);
            tokio::select! {
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => return,
                _ = lost_at.changed() => {}
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<u64, Option<Instant>>)) {
        let mut feeds = lock(&self.0.feeds);
        change(&mut feeds);
        let are_all_lost = feeds.values().all(Option::is_some);
        let lost_at = if are_all_lost { feeds.values().flatten().max().copied() } else { None };
        // Each change wakes all streams.
        self.0.lost_at.send_if_modified(|known| std::mem::replace(known, lost_at) != lost_at);
    }
}

impl HubFeed {
    /// Records since when this feed is without a leader, or that it has one.
    pub fn set_leaderless(&self, since: Option<Instant>) {
        self.contact.change(|feeds| {
            feeds.insert(self.number, since);
        });
    }
}

impl Drop for HubFeed {
    fn drop(&mut self) {
        self.contact.change(|feeds| {
            feeds.remove(&self.number);
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    /// Returns how long a stream lasts that begins now, up to a minute.
    async fn stream_lasts(contact: &LeaderContact) -> Option<Duration> {
        let began = Instant::now();
        let ends = contact.clone().until_stream_ends(contact.is_lost());
        timeout(Duration::from_secs(60), ends).await.ok().map(|()| began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn streams_end_while_no_feed_has_a_leader() {
        let contact = LeaderContact::default();
        assert_eq!(stream_lasts(&contact).await, None, "a hub without feeds");
        let first = contact.feed();
        let second = contact.feed();
        second.set_leaderless(None);
        assert_eq!(stream_lasts(&contact).await, None);
        second.set_leaderless(Some(Instant::now()));
        assert_eq!(stream_lasts(&contact).await, Some(LEADERLESS_AFTER));
        assert_eq!(stream_lasts(&contact).await, Some(LEADERLESS_STAY));
        drop((first, second));
        assert!(!contact.is_lost());
    }

    #[tokio::test(start_paused = true)]
    async fn an_election_ends_no_stream() {
        let contact = LeaderContact::default();
        let feed = contact.feed();
        let election = async {
            sleep(LEADERLESS_AFTER - Duration::from_millis(100)).await;
            feed.set_leaderless(None);
        };
        assert_eq!(tokio::join!(stream_lasts(&contact), election).0, None);
    }
}
