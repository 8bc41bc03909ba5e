//! Follows the flags. They are always sent whole, so a gap, a reconnect or a repeated message does
//! no harm.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::proxies::pause_flags::Flags;
use mandoline_proto::error::WireError;
use mandoline_proto::pb;
use mandoline_proto::pb::flags_watch_client::FlagsWatchClient;
use tonic::{Status, Streaming};

use crate::connect::SourceChannel;
use crate::follow_subject::Subject;

/// The flags as a subject to follow.
#[derive(Debug)]
pub struct FlagsSubject<T> {
    /// The version that was known before.
    pub known: Option<Generation>,
    /// Is called for each newer version.
    pub tell: T,
}

impl<T: FnMut(Arc<Flags>) + Send> Subject for FlagsSubject<T> {
    type Message = pb::Flags;
    const LAG_TIMEOUT: Duration = Duration::from_secs(2);
    const IF_REFUSED: &str = "pauses have no effect here";

    async fn watch(
        &mut self,
        source: SourceChannel,
        watcher: String,
    ) -> Result<Streaming<pb::Flags>, Status> {
        let request = pb::WatchFlagsRequest { watcher };
        Ok(FlagsWatchClient::new(source).watch(request).await?.into_inner())
    }

    fn take(&mut self, message: pb::Flags) -> Result<(), WireError> {
        let flags = Flags::try_from(message)?;
        if self.known.is_none_or(|known| known < flags.version) {
            self.known = Some(flags.version);
            (self.tell)(Arc::new(flags));
        }
        Ok(())
    }

    fn version(&self) -> Option<Generation> {
        self.known
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::Connector;
    use crate::follow_subject::SubjectFollower;
    use crate::hub::Hub;
    use crate::tests::{TestNode, generation, soon};
    use mandoline_core::proxies::pause_flags::{
        AtEnd, Pause, PauseId, PauseOrder, PausePhase, PauseScope,
    };
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    /// Flags of this version, with pauses of these ids.
    fn flags(number: u64, ids: &[u64]) -> Arc<Flags> {
        let order = PauseOrder {
            scope: PauseScope { path: Some("/".into()), ..PauseScope::default() },
            why: "".into(),
            lasts: Duration::from_secs(30),
            at_end: AtEnd::GoOn,
            release_over: Duration::ZERO,
        };
        let pause = |id: &u64| {
            let id = PauseId(*id);
            let order = order.clone();
            (id, Pause { id, order, phase: PausePhase::Holding })
        };
        let pauses = ids.iter().map(pause).collect();
        Arc::new(Flags { version: generation(number), pauses })
    }

    struct Following {
        hub: Hub,
        flags: watch::Receiver<Option<Arc<Flags>>>,
        leader: watch::Sender<Generation>,
        update_count: watch::Receiver<u64>,
        _stop: tokio_util::sync::DropGuard,
    }

    impl Following {
        fn start(nodes: &[&TestNode], known: Option<Arc<Flags>>) -> Self {
            let (leader, newest) = watch::channel(Generation::ZERO);
            let (newer, flags) = watch::channel(known.clone());
            let (count, update_count) = watch::channel(0);
            let hub = Hub::new();
            let publish = hub.clone();
            let tell = move |flags: Arc<Flags>| {
                publish.publish_flags(Arc::clone(&flags));
                newer.send_replace(Some(flags));
                count.send_modify(|count| *count += 1);
            };
            let follower = SubjectFollower {
                sources: nodes.iter().map(|node| node.address.clone()).collect(),
                connector: Connector::default(),
                watcher: "test".to_owned(),
                subject: FlagsSubject { known: known.map(|flags| flags.version), tell },
                newest,
            };
            let stop = CancellationToken::new();
            tokio::spawn(follower.run(stop.clone()));
            Self { hub, flags, leader, update_count, _stop: stop.drop_guard() }
        }

        async fn reaches(&mut self, wanted: &Arc<Flags>) {
            let version = wanted.version;
            let there = |known: &Option<Arc<Flags>>| {
                known.as_ref().is_some_and(|known| known.version >= version)
            };
            let what = format!("flags {version}");
            let found = soon(&what, self.flags.wait_for(there)).await.unwrap().clone();
            assert_eq!(found.as_ref(), Some(wanted));
        }
    }

    #[tokio::test]
    async fn who_comes_late_gets_all_flags_and_then_what_changes() {
        let hub = Hub::new();
        let node = TestNode::serve(&hub);
        let mut early = Following::start(&[&node], None);
        hub.publish_flags(flags(1, &[7]));
        early.reaches(&flags(1, &[7])).await;
        let mut late = Following::start(&[&node], None);
        late.reaches(&flags(1, &[7])).await;
        hub.publish_flags(flags(2, &[7, 8]));
        hub.publish_flags(flags(1, &[7]));
        assert_eq!(hub.flags(), Some(flags(2, &[7, 8])), "an older one is none");
        for following in [&mut early, &mut late] {
            following.reaches(&flags(2, &[7, 8])).await;
        }
        assert_eq!(hub.watchers(), 2);
    }

    #[tokio::test]
    async fn a_follower_passes_them_on() {
        let hub = Hub::new();
        hub.publish_flags(flags(1, &[7]));
        let node = TestNode::serve(&hub);
        let tier = Following::start(&[&node], None);
        let between = TestNode::serve(&tier.hub);
        let mut last = Following::start(&[&between], None);
        last.reaches(&flags(1, &[7])).await;
        hub.publish_flags(flags(2, &[]));
        last.reaches(&flags(2, &[])).await;
    }

    #[tokio::test]
    async fn a_source_that_dies_or_is_behind_brings_no_ended_pause_back() {
        let ahead = Hub::new();
        let behind = Hub::new();
        ahead.publish_flags(flags(2, &[]));
        behind.publish_flags(flags(1, &[7]));
        let first = TestNode::serve(&ahead);
        let second = TestNode::serve(&behind);
        // The version never goes back, whichever source comes first.
        let mut following = Following::start(&[&first], Some(flags(1, &[7])));
        following.reaches(&flags(2, &[])).await;
        let known = following.flags.borrow().clone();
        let mut lagging = Following::start(&[&second], known);
        behind.publish_flags(flags(3, &[9]));
        lagging.reaches(&flags(3, &[9])).await;
        assert_eq!(*lagging.update_count.borrow_and_update(), 1, "the older ones were not told");
    }

    #[tokio::test]
    async fn a_source_that_lags_behind_the_leader_is_left() {
        let lagging = Hub::new();
        let current = Hub::new();
        lagging.publish_flags(flags(1, &[]));
        let first = TestNode::serve(&lagging);
        let mut following = Following::start(&[&first], None);
        following.reaches(&flags(1, &[])).await;
        // The same source is asked again, and has newer flags.
        following.leader.send_replace(generation(2));
        soon("the lagging source to be left", async {
            while lagging.watchers() > 0 {
                tokio::task::yield_now().await;
            }
        })
        .await;
        current.publish_flags(flags(2, &[7]));
        lagging.publish_flags(flags(2, &[7]));
        following.reaches(&flags(2, &[7])).await;
    }
}
