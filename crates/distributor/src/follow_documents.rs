//! Follows the documents. A source sends only those that changed.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::generation::Generation;
use mandoline_core::proxies::documents::Documents;
use mandoline_proto::documents::{DocumentAssembler, revision_messages};
use mandoline_proto::error::WireError;
use mandoline_proto::pb;
use mandoline_proto::pb::documents_watch_client::DocumentsWatchClient;
use tonic::{Status, Streaming};

use crate::connect::SourceChannel;
use crate::follow_subject::Subject;

/// The documents as a subject to follow.
#[derive(Debug)]
pub struct DocumentsSubject<T> {
    known: Arc<Documents>,
    parts: DocumentAssembler,
    on_update: T,
}

impl<T: FnMut(Arc<Documents>)> DocumentsSubject<T> {
    /// Continues from the `known` documents, and calls `on_update` for each newer version.
    pub fn new(known: Arc<Documents>, on_update: T) -> Self {
        Self { known, parts: DocumentAssembler::default(), on_update }
    }
}

impl<T: FnMut(Arc<Documents>) + Send> Subject for DocumentsSubject<T> {
    type Message = pb::DocumentChanges;
    /// A part has up to 320 KiB, so a line of 0.3 Mbit/s is fast enough.
    const LAG_TIMEOUT: Duration = Duration::from_secs(10);
    const IF_REFUSED: &str = "new documents and purges have no effect here";

    async fn watch(
        &mut self,
        source: SourceChannel,
        watcher: String,
    ) -> Result<Streaming<pb::DocumentChanges>, Status> {
        self.parts = DocumentAssembler::default();
        let request = pb::WatchDocumentsRequest {
            watcher,
            known: revision_messages(&self.known.revisions()),
            version: Some(self.known.version.into()),
        };
        let mut client = DocumentsWatchClient::new(source);
        Ok(client.watch(request).await?.into_inner())
    }

    fn take(&mut self, message: pb::DocumentChanges) -> Result<(), WireError> {
        let Some(changes) = self.parts.take(message)? else { return Ok(()) };
        if changes.version > self.known.version {
            self.known = Arc::new(self.known.with_changes(changes));
            (self.on_update)(Arc::clone(&self.known));
        }
        Ok(())
    }

    fn version(&self) -> Option<Generation> {
        Some(self.known.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::Connector;
    use crate::follow_subject::SubjectFollower;
    use crate::hub::Hub;
    use crate::tests::{TestNode, documents, generation, soon};
    use tokio::sync::watch;
    use tokio_util::sync::{CancellationToken, DropGuard};

    struct Following {
        documents: watch::Receiver<Arc<Documents>>,
        _stop: DropGuard,
    }

    fn follow(nodes: &[&TestNode], known: &Arc<Documents>, passed_on: &Hub) -> Following {
        let (newest, receiver) = watch::channel(Arc::clone(known));
        let hub = passed_on.clone();
        let on_update = move |documents: Arc<Documents>| {
            hub.publish_documents(Arc::clone(&documents));
            newest.send_replace(documents);
        };
        let follower = SubjectFollower {
            sources: nodes.iter().map(|node| node.address.clone()).collect(),
            connector: Connector::default(),
            watcher: "test".to_owned(),
            subject: DocumentsSubject::new(Arc::clone(known), on_update),
            newest: watch::channel(Generation::ZERO).1,
        };
        let stop = CancellationToken::new();
        tokio::spawn(follower.run(stop.clone()));
        Following { documents: receiver, _stop: stop.drop_guard() }
    }

    impl Following {
        async fn reaches(&mut self, wanted: &Arc<Documents>) {
            let found = self.documents.wait_for(|known| known.version >= wanted.version);
            assert_eq!(&*soon("newer documents", found).await.unwrap(), wanted);
        }
    }

    #[tokio::test]
    async fn documents_pass_through_a_tier_and_survive_a_source() {
        let hub = Hub::new();
        let between = Hub::new();
        let first = documents(1, &[("a", 1)]);
        hub.publish_documents(Arc::clone(&first));
        let node = TestNode::serve(&hub);
        let tier = TestNode::serve(&between);
        let none = Arc::new(Documents::default());
        let mut passing = follow(&[&node], &none, &between);
        let mut last = follow(&[&tier, &node], &none, &Hub::new());
        last.reaches(&first).await;
        let next = documents(2, &[("a", 1), ("b", 2)]);
        hub.publish_documents(Arc::clone(&next));
        last.reaches(&next).await;
        passing.reaches(&next).await;
        drop(tier);
        let last_version = documents(3, &[("b", 3)]);
        hub.publish_documents(Arc::clone(&last_version));
        last.reaches(&last_version).await;
    }

    #[tokio::test]
    async fn a_source_with_older_documents_is_left() {
        let ahead = Hub::new();
        let behind = Hub::new();
        let newest = documents(3, &[("a", 3)]);
        behind.publish_documents(documents(2, &[("a", 1), ("b", 2)]));
        ahead.publish_documents(Arc::clone(&newest));
        let nodes = [TestNode::serve(&behind), TestNode::serve(&ahead)];
        let mut following = follow(&[&nodes[0], &nodes[1]], &newest, &Hub::new());
        let later = documents(4, &[("a", 4)]);
        ahead.publish_documents(Arc::clone(&later));
        following.reaches(&later).await;
        assert_eq!(following.documents.borrow().version, generation(4));
    }
}
