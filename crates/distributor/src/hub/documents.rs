//! The documents of a hub, and the subscription of a watcher to them.
//!
//! Most watchers lack the same: everything, or the last changes. Those messages are encoded once
//! for all of them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use mandoline_core::model::generation::Generation;
use mandoline_core::proxies::documents::{DocumentChanges, DocumentRevisions, Documents};
use mandoline_plumbing::lock::lock;
use mandoline_proto::documents::change_messages;
use prost::Message;
use tokio::sync::watch;

use crate::hub::WatcherSlot;
use crate::hub::frame::Frame;

/// The newest documents, with the messages that lead to them.
#[derive(Debug)]
pub(super) struct PublishedDocuments {
    documents: Arc<Documents>,
    revisions: Arc<DocumentRevisions>,
    /// The oldest goes first.
    encoded: Mutex<VecDeque<EncodedChanges>>,
}

/// The messages for watchers with certain documents.
#[derive(Debug)]
struct EncodedChanges {
    from: Arc<DocumentRevisions>,
    frames: Arc<[Frame]>,
}

/// The most starting points whose messages are kept. Watchers that were away have one of the latest
/// versions, or nothing.
const ENCODED_MAX: usize = 8;

impl PublishedDocuments {
    /// Returns newer documents for publication. Returns `None` if they are not newer.
    pub(super) fn after(before: Option<&Self>, documents: Arc<Documents>) -> Option<Self> {
        if before.is_some_and(|before| before.documents.version >= documents.version) {
            return None;
        }
        let revisions = Arc::new(documents.revisions());
        Some(Self { documents, revisions, encoded: Mutex::default() })
    }

    pub(super) fn documents(&self) -> Arc<Documents> {
        Arc::clone(&self.documents)
    }

    /// Returns the messages for a watcher with the `known` documents.
    fn frames(&self, known: &Arc<DocumentRevisions>) -> Arc<[Frame]> {
        let mut encoded = lock(&self.encoded);
        let is_same = |one: &&EncodedChanges| Arc::ptr_eq(&one.from, known) || one.from == *known;
        if let Some(one) = encoded.iter().find(is_same) {
            return Arc::clone(&one.frames);
        }
        let frames = encode(&self.documents.changes_since(known));
        if encoded.len() == ENCODED_MAX {
            encoded.pop_front();
        }
        encoded.push_back(EncodedChanges { from: Arc::clone(known), frames: Arc::clone(&frames) });
        frames
    }
}

fn encode(changes: &DocumentChanges) -> Arc<[Frame]> {
    change_messages(changes).iter().map(|part| Frame::new(&part.encode_to_vec())).collect()
}

/// The subscription of one watcher to the documents. It first gets what it lacks, and then each
/// change. A slow watcher gets several changes in one.
#[derive(Debug)]
pub struct DocumentsSubscription {
    changed: watch::Receiver<Option<Arc<PublishedDocuments>>>,
    known: Arc<DocumentRevisions>,
    /// The version with which the watcher came.
    known_version: Generation,
    sent_version: Option<Generation>,
    /// The messages that are ready. They must be sent to their end.
    ready: VecDeque<Frame>,
    /// Holds the hub, and with it the sender.
    _slot: WatcherSlot,
}

impl DocumentsSubscription {
    pub(super) fn new(
        changed: watch::Receiver<Option<Arc<PublishedDocuments>>>,
        known: DocumentRevisions,
        known_version: Generation,
        slot: WatcherSlot,
    ) -> Self {
        let known = Arc::new(known);
        let ready = VecDeque::new();
        Self { changed, known, known_version, sent_version: None, ready, _slot: slot }
    }

    /// Returns the next message, as soon as there is one. Safe to cancel.
    pub async fn next(&mut self) -> Frame {
        loop {
            if let Some(frame) = self.ready.pop_front() {
                return frame;
            }
            let published = self.changed.borrow_and_update().clone();
            if let Some(published) = published
                && self.sent_version != Some(published.documents.version)
                && self.known_version <= published.documents.version
            {
                self.prepare(&published);
                continue;
            }
            if self.changed.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    fn prepare(&mut self, published: &PublishedDocuments) {
        let version = published.documents.version;
        if version.number == 0 {
            // A new cluster has no documents to replace earlier ones.
            let nothing = DocumentChanges { version, ..DocumentChanges::default() };
            self.ready.extend(encode(&nothing).iter().cloned());
        } else {
            self.ready.extend(published.frames(&self.known).iter().cloned());
            self.known = Arc::clone(&published.revisions);
        }
        self.sent_version = Some(version);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hub::Hub;
    use crate::tests::{documents, generation};
    use futures_util::FutureExt;
    use mandoline_proto::documents::DocumentAssembler;
    use mandoline_proto::pb;

    /// Applies all messages that are ready, and returns their number.
    fn follow(subscription: &mut DocumentsSubscription, known: &mut Documents) -> usize {
        let mut assembler = DocumentAssembler::default();
        let mut count = 0;
        while let Some(frame) = subscription.next().now_or_never() {
            count += 1;
            let part = pb::DocumentChanges::decode(frame.message()).unwrap();
            if let Some(changes) = assembler.take(part).unwrap() {
                *known = known.with_changes(changes);
            }
        }
        count
    }

    #[test]
    fn a_watcher_gets_what_it_lacks_and_then_each_change() {
        let hub = Hub::new();
        let mut early =
            hub.subscribe_documents(DocumentRevisions::new(), Generation::ZERO).unwrap();
        let mut known = Documents::default();
        assert_eq!(follow(&mut early, &mut known), 0);
        let versions = [
            documents(1, &[("a", 1)]),
            documents(2, &[("a", 1), ("b", 2)]),
            documents(3, &[("b", 2)]),
            documents(4, &[("b", 4)]),
        ];
        for newest in &versions {
            hub.publish_documents(Arc::clone(newest));
            assert_eq!((follow(&mut early, &mut known), &known), (1, &**newest));
        }
        hub.publish_documents(Arc::clone(&versions[1]));
        assert_eq!(follow(&mut early, &mut known), 0, "an older version changes nothing");
        for from in &versions {
            let mut late = hub.subscribe_documents(from.revisions(), from.version).unwrap();
            let mut known = Documents::clone(from);
            assert_eq!((follow(&mut late, &mut known), &known), (1, &*versions[3]));
        }
        assert_eq!(hub.documents().as_ref(), Some(&versions[3]));
    }

    #[test]
    fn a_hub_that_lags_says_nothing_until_it_has_caught_up() {
        let hub = Hub::new();
        hub.publish_documents(documents(3, &[("a", 1)]));
        let mut known = Documents::clone(&documents(5, &[("a", 1), ("b", 5)]));
        let mut ahead = hub.subscribe_documents(known.revisions(), generation(5)).unwrap();
        assert_eq!(follow(&mut ahead, &mut known), 0);
        let newest = documents(6, &[("a", 1)]);
        hub.publish_documents(Arc::clone(&newest));
        assert_eq!((follow(&mut ahead, &mut known), &known), (1, &*newest));
    }

    #[test]
    fn a_new_cluster_without_documents_takes_none_away() {
        let hub = Hub::new();
        let fresh = |number| Generation { incarnation: 2, number };
        hub.publish_documents(Arc::new(Documents { version: fresh(0), ..Documents::default() }));
        let old = documents(5, &[("a", 1)]);
        let mut watcher = hub.subscribe_documents(old.revisions(), old.version).unwrap();
        let mut known = Documents::clone(&old);
        assert_eq!(follow(&mut watcher, &mut known), 1);
        assert_eq!(known.by_name, old.by_name);
        let mut first = Documents::clone(&documents(1, &[("b", 1)]));
        first.version = fresh(1);
        hub.publish_documents(Arc::new(first.clone()));
        assert_eq!((follow(&mut watcher, &mut known), &known), (1, &first));
    }
}
