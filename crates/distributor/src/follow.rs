//! Follows the assignment of a job: drives a `Watcher` over real connections, and reports each
//! assignment that it installs.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use mandoline_access::tls_advice::describe;
use mandoline_core::caller::watch::{StreamId, WatchAction, WatchEvent, WatchState, Watcher};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::delta::Delta;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_proto::metadata::LEADERLESS;
use mandoline_proto::pb;
use mandoline_proto::pb::assignments_client::AssignmentsClient;
use mandoline_proto::update::{Assembler, Update};
use rand::SeedableRng;
use rand_xoshiro::SplitMix64;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::metadata::MetadataMap;
use tracing::{debug, info};

use crate::clock::TokioClock;
use crate::connect::{Connector, SharedConnection};

/// The servers to follow.
#[derive(Clone, Debug, Default)]
pub struct WatchUpstreams {
    /// Assigner nodes or distributors, all equally good.
    pub sources: Vec<Address>,
    /// Slicelets or proxies, asked if no source answers.
    pub peers: Vec<Address>,
    /// The TLS and the token for the connections.
    pub connector: Connector,
    /// The name of this watcher, for the logs of the servers.
    pub watcher: String,
}

/// There was neither a source nor a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no sources to follow: give the address of at least one source or peer")]
pub struct NobodyToAsk;

/// An event of a follower.
#[derive(Clone, Copy, Debug)]
pub enum FollowerEvent<'a> {
    /// There is a newer assignment.
    Installed {
        /// The assignment.
        assignment: &'a Arc<Assignment>,
        /// The delta from the previous assignment, if there was one.
        delta: Option<&'a Delta>,
    },
    /// The state of the watch has changed. Its times are those of the follower's clock.
    StateChanged(&'a WatchState),
    /// No source with a leader is connected since this moment, or one is again.
    Leaderless(Option<Instant>),
}

/// Follows one job.
#[derive(Debug)]
pub struct AssignmentFollower {
    watcher: Watcher,
    job: JobName,
    upstream: WatchUpstreams,
    clock: TokioClock,
    seen: watch::Receiver<Option<Generation>>,
}

impl AssignmentFollower {
    /// Creates a follower for a job. `known` is the assignment from before, if there is one. `seen`
    /// receives generations from elsewhere, such as from a request that a task rejected. With them,
    /// the follower leaves a source that lags.
    pub fn new(
        job: JobName,
        upstream: WatchUpstreams,
        known: Option<Arc<Assignment>>,
        seen: watch::Receiver<Option<Generation>>,
        clock: TokioClock,
    ) -> Result<Self, NobodyToAsk> {
        let sources = upstream.sources.len();
        let peers = upstream.peers.len();
        if sources + peers == 0 {
            return Err(NobodyToAsk);
        }
        let prng = SplitMix64::seed_from_u64(RandomState::new().hash_one(&job));
        let watcher = Watcher::new(job.clone(), sources, peers, known, clock.now(), prng);
        Ok(Self { watcher, job, upstream, clock, seen })
    }

    /// Follows until `stop`, and calls `on_event` for each event.
    pub async fn run(
        mut self,
        mut on_event: impl FnMut(FollowerEvent<'_>),
        stop: CancellationToken,
    ) {
        let mut out = Vec::new();
        let mut events: WatchEventStream = Box::pin(stream::empty());
        let mut state = self.watcher.state().clone();
        let mut is_leaderless = true;
        on_event(FollowerEvent::Leaderless(Some(Instant::now())));

        // Each turn gives the watcher one input, carries out its actions, and reports its new
        // state. All decisions are the watcher's.
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.clock.sleep_until(self.watcher.deadline()) => {
                    self.watcher.tick(self.clock.now(), &mut out);
                }
                Some(event) = events.next() => {
                    self.watcher.handle(self.clock.now(), event, &mut out);
                }
                Ok(()) = self.seen.changed() => {
                    if let Some(generation) = *self.seen.borrow_and_update() {
                        let event = WatchEvent::Seen(generation);
                        self.watcher.handle(self.clock.now(), event, &mut out);
                    }
                }
            }

            // Replacing `events` drops the previous stream, which closes it.
            for action in out.drain(..) {
                match action {
                    WatchAction::Ask { stream, source, known } => {
                        events = open(stream, &self.upstream, source, &self.job, known);
                    }
                    WatchAction::Close => events = Box::pin(stream::empty()),
                    WatchAction::Install { assignment, delta } => {
                        on_event(FollowerEvent::Installed {
                            assignment: &assignment,
                            delta: delta.as_ref(),
                        });
                    }
                }
            }

            if *self.watcher.state() != state {
                let previous = std::mem::replace(&mut state, self.watcher.state().clone());
                self.log(&previous, &state);
                on_event(FollowerEvent::StateChanged(&state));
            }
            if self.watcher.leaderless_since().is_some() != is_leaderless {
                is_leaderless = !is_leaderless;
                if is_leaderless && matches!(state, WatchState::Live { .. }) {
                    info!(job = %self.job, "The source hears no leader; asking others");
                }
                on_event(FollowerEvent::Leaderless(is_leaderless.then(Instant::now)));
            }
        }
    }

    /// Logs when the watch is lost or found. Failed attempts in between are only logged at debug
    /// level.
    fn log(&self, previous: &WatchState, current: &WatchState) {
        let job = &self.job;
        match (previous, current) {
            // The sources take turns until one hears a leader.
            (WatchState::Live { .. }, WatchState::Live { .. })
                if self.watcher.leaderless_since().is_some() => {}
            (_, WatchState::Live { source, .. }) => {
                let source = source_address(&self.upstream, *source);
                info!(%job, %source, "Watch is live");
            }
            (WatchState::Live { .. }, WatchState::Stale { why, .. }) => {
                info!(%job, error = why.to_string(), "Watch is stale");
            }
            (_, WatchState::Stale { why, .. }) => {
                debug!(%job, error = why.to_string(), "Watch is still stale");
            }
            // Without a first assignment nothing works, so a wrong address must show in the log.
            (_, WatchState::Empty { why, .. }) => {
                info!(%job, error = why.to_string(), "Watch has no assignment yet");
            }
        }
    }
}

/// Returns the address of a source by its position: sources first, then peers.
fn source_address(upstream: &WatchUpstreams, source: usize) -> &Address {
    let peers = source.saturating_sub(upstream.sources.len());
    upstream.sources.get(source).unwrap_or_else(|| &upstream.peers[peers])
}

type WatchEventStream = Pin<Box<dyn Stream<Item = WatchEvent> + Send>>;

/// Returns the events of a stream, from the connection on. It ends after a failure.
fn open(
    id: StreamId,
    upstream: &WatchUpstreams,
    source: usize,
    job: &JobName,
    known: Option<Generation>,
) -> WatchEventStream {
    let address = source_address(upstream, source).clone();
    let connector = upstream.connector.clone();
    let request = pb::WatchRequest {
        job: job.to_string(),
        known: known.map(Into::into),
        watcher: upstream.watcher.clone(),
    };

    let opening = async move {
        let source = connector
            .share(&address)
            .await
            .map_err(|error| format!("{address} cannot be reached: {}", describe(&error)))?;
        match AssignmentsClient::new(source.channel.clone()).watch(request).await {
            Ok(response) => Ok((response, source)),
            Err(status) => {
                source.note_failure(&status);
                Err(format!("{address} refused: {}", status.message()))
            }
        }
    };

    let events = stream::once(opening).flat_map(move |opened| match opened {
        Ok((response, source)) => {
            let leaderless = leaderless(id, response.metadata());
            let start = stream::iter(leaderless.into_iter().chain([WatchEvent::Opened(id)]));
            start.chain(listen(id, response.into_inner(), source)).boxed()
        }
        Err(why) => stream::once(async move { WatchEvent::Failed(id, why) }).boxed(),
    });
    Box::pin(events)
}

/// Returns the event for the headers or trailers of a source that hears no leader.
fn leaderless(id: StreamId, metadata: &MetadataMap) -> Option<WatchEvent> {
    metadata.contains_key(LEADERLESS).then_some(WatchEvent::Leaderless(id))
}

/// Turns the messages of an open stream into events. However the stream ends, the last event is
/// `Failed`, so that the watcher moves on to another source.
fn listen(
    id: StreamId,
    messages: Streaming<pb::Update>,
    source: SharedConnection,
) -> impl Stream<Item = WatchEvent> + Send {
    let start = Some((messages, Assembler::default(), source));
    let events = stream::unfold(start, move |state| async move {
        let (mut messages, mut assembler, source) = state?;
        let address = &source.address;
        let mut leaderless_event = None;
        let why = loop {
            let update = match messages.message().await {
                Ok(Some(update)) => assembler.take(update),
                Ok(None) => {
                    source.retire();
                    break format!("{address} ended the stream");
                }
                Err(status) => {
                    source.note_failure(&status);
                    leaderless_event = leaderless(id, status.metadata());
                    break format!("{address} broke the stream: {}", status.message());
                }
            };

            let event = match update {
                // A large assignment comes in several parts, and this was not the last one.
                Ok(None) => continue,
                Ok(Some(Update::Full(full))) => WatchEvent::Full(id, Arc::new(full)),
                Ok(Some(Update::Delta(delta))) => WatchEvent::Delta(id, delta),
                Ok(Some(Update::Unknown(_))) => WatchEvent::Unknown(id),
                Err(error) => break format!("{address} sent an invalid update: {error}"),
            };
            return Some(([Some(event), None], Some((messages, assembler, source))));
        };

        // A source may give its lack of a leader as the reason for ending the stream. That event
        // must come first, because the watcher ignores a stream once it has failed.
        Some(([leaderless_event, Some(WatchEvent::Failed(id, why))], None))
    });
    events.flat_map(|events| stream::iter(events.into_iter().flatten()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use mandoline_proto::update::{encode_delta, encode_full};
    use rand::RngExt;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::hub::Hub;
    use crate::tests::{SilencingRelay, TestNode, advance, empty, generation, large, soon};

    /// A follower that publishes to a hub, and the state of its watch.
    struct Following {
        hub: Hub,
        states: watch::Receiver<WatchState>,
        seen: watch::Sender<Option<Generation>>,
        stop: CancellationToken,
        task: JoinHandle<()>,
    }

    impl Following {
        fn start(
            sources: &[&TestNode],
            peers: &[&TestNode],
            known: Option<Arc<Assignment>>,
        ) -> Self {
            let addresses = |nodes: &[&TestNode]| nodes.iter().map(|n| n.address.clone()).collect();
            let sources = addresses(sources);
            let peers = addresses(peers);
            Self::follow(WatchUpstreams { sources, peers, ..WatchUpstreams::default() }, known)
        }

        fn start_with(connector: Connector, sources: &[&TestNode]) -> Self {
            let sources = sources.iter().map(|node| node.address.clone()).collect();
            let upstream = WatchUpstreams { sources, connector, ..WatchUpstreams::default() };
            Self::follow(upstream, None)
        }

        fn follow(upstream: WatchUpstreams, known: Option<Arc<Assignment>>) -> Self {
            let (seen, sightings) = watch::channel(None);
            let clock = TokioClock::start();
            let job = "kv".parse().unwrap();
            let follower =
                AssignmentFollower::new(job, upstream, known.clone(), sightings, clock).unwrap();
            let hub = Hub::new();
            if let Some(known) = known {
                hub.publish(known, None);
            }
            let (state, states) = watch::channel(follower.watcher.state().clone());
            let published = hub.clone();
            let on_event = move |event: FollowerEvent<'_>| match event {
                FollowerEvent::Installed { assignment, delta } => {
                    published.publish(Arc::clone(assignment), delta);
                }
                FollowerEvent::StateChanged(now) => drop(state.send_replace(now.clone())),
                FollowerEvent::Leaderless(_) => {}
            };
            let stop = CancellationToken::new();
            let task = tokio::spawn(follower.run(on_event, stop.clone()));
            Self { hub, states, seen, stop, task }
        }

        async fn reaches(&self, wanted: Generation) -> Arc<Assignment> {
            let mut changes = self.hub.watch_changes(&"kv".parse().unwrap());
            let reached = |known: &Option<Arc<Assignment>>| {
                known.as_ref().is_some_and(|known| known.generation >= wanted)
            };
            let what = format!("generation {wanted}");
            let known = soon(&what, changes.wait_for(reached)).await.unwrap().clone();
            known.unwrap()
        }

        async fn becomes(&mut self, what: &str, is: impl FnMut(&WatchState) -> bool) -> WatchState {
            soon(what, self.states.wait_for(is)).await.unwrap().clone()
        }

        async fn end(self) {
            self.stop.cancel();
            soon("the follower's end", self.task).await.unwrap();
        }
    }

    fn hub_at(number: u64) -> Hub {
        let hub = Hub::new();
        hub.publish(empty("kv", number), None);
        hub
    }

    fn is_live(state: &WatchState) -> bool {
        matches!(state, WatchState::Live { .. })
    }

    #[tokio::test]
    async fn a_follower_has_what_its_source_has() {
        let upstream = Hub::new();
        let node = TestNode::serve(&upstream);
        let following = Following::start(&[&node], &[], None);
        upstream.publish(large("kv", 1), None);
        for _ in 0..5 {
            advance(&upstream, "kv");
        }
        let newest = upstream.get(&"kv".parse().unwrap()).unwrap();
        assert_eq!(following.reaches(newest.generation).await, newest);
        following.end().await;
    }

    #[tokio::test]
    async fn a_follower_of_a_follower_has_it_too() {
        let upstream = hub_at(1);
        let node = TestNode::serve(&upstream);
        let first = Following::start(&[&node], &[], None);
        let tier = TestNode::serve(&first.hub);
        let second = Following::start(&[&tier], &[], None);
        second.reaches(generation(1)).await;
        let newest = advance(&upstream, "kv");
        assert_eq!(second.reaches(newest.generation).await, newest);
        first.end().await;
        second.end().await;
    }

    #[tokio::test]
    async fn when_a_source_dies_the_next_one_is_asked_from_where_it_stood() {
        let upstream = hub_at(1);
        let mut nodes = vec![TestNode::serve(&upstream), TestNode::serve(&upstream)];
        let mut following = Following::start(&[&nodes[0], &nodes[1]], &[], None);
        following.reaches(generation(1)).await;
        let WatchState::Live { source, .. } = following.becomes("a live state", is_live).await
        else {
            panic!("it is live");
        };
        drop(nodes.remove(source));
        advance(&upstream, "kv");
        following.reaches(generation(2)).await;
        following
            .becomes(
                "the other source",
                |state| matches!(state, WatchState::Live { source: now, .. } if *now != source),
            )
            .await;
        following.end().await;
    }

    #[tokio::test]
    async fn a_source_that_stops_politely_is_left_at_once() {
        let upstream = hub_at(1);
        let nodes = [TestNode::serve(&upstream), TestNode::serve(&upstream)];
        let mut following = Following::start(&[&nodes[0], &nodes[1]], &[], None);
        let WatchState::Live { source, .. } = following.becomes("a live state", is_live).await
        else {
            panic!("it is live");
        };
        nodes[source].stop();
        advance(&upstream, "kv");
        following.reaches(generation(2)).await;
        following.end().await;
    }

    #[tokio::test]
    async fn with_every_source_gone_a_peer_tells_and_without_peers_what_is_known_stays() {
        let upstream = hub_at(1);
        let source = TestNode::serve(&upstream);
        let peer = TestNode::serve(&upstream);
        let mut following = Following::start(&[&source], &[&peer], None);
        following.reaches(generation(1)).await;
        drop(source);
        following
            .becomes("the peer", |state| matches!(state, WatchState::Live { source: 1, .. }))
            .await;
        advance(&upstream, "kv");
        following.reaches(generation(2)).await;
        drop(peer);
        let stale = following
            .becomes("a stale state", |state| matches!(state, WatchState::Stale { .. }))
            .await;
        let WatchState::Stale { why, .. } = stale else { panic!("it is stale") };
        assert!(!why.to_string().is_empty());
        assert_eq!(following.reaches(generation(2)).await.generation, generation(2));
        following.end().await;
    }

    #[tokio::test]
    async fn a_source_that_is_behind_is_not_followed_back() {
        let old = hub_at(1);
        let new = hub_at(9);
        let behind = TestNode::scripted(
            encode_full(&old.get(&"kv".parse().unwrap()).unwrap())
                .iter()
                .map(|m| grpc(m))
                .collect(),
        );
        let ahead = TestNode::serve(&new);
        let following = Following::start(&[&behind, &ahead], &[], Some(empty("kv", 5)));
        following.reaches(generation(9)).await;
        let known = following.hub.get(&"kv".parse().unwrap()).unwrap();
        assert_eq!(known.generation, generation(9));
        following.end().await;
    }

    #[tokio::test]
    async fn a_source_that_lags_behind_what_was_seen_is_left_for_another() {
        let lagging = hub_at(5);
        let ahead = hub_at(7);
        let nodes = [TestNode::serve(&lagging), TestNode::serve(&ahead)];
        let mut following = Following::start(&[&nodes[0]], &[&nodes[1]], None);
        following.becomes("a live state", is_live).await;
        following.seen.send_replace(Some(generation(7)));
        following.reaches(generation(7)).await;
        following.end().await;
    }

    /// Three nodes, each at its own generation. In each round one dies or returns, and at least one
    /// has the newest assignment.
    #[tokio::test]
    async fn through_deaths_and_lags_it_reaches_the_newest_and_never_goes_back() {
        let mut prng = SplitMix64::seed_from_u64(1);
        let hubs = [hub_at(1), hub_at(1), hub_at(1)];
        let mut nodes: Vec<Option<TestNode>> =
            hubs.iter().map(|hub| Some(TestNode::serve(hub))).collect();
        let addresses: Vec<Address> =
            nodes.iter().flatten().map(|node| node.address.clone()).collect();
        let upstream = WatchUpstreams { sources: addresses.clone(), ..WatchUpstreams::default() };
        let following = Following::follow(upstream, None);
        let mut changes = following.hub.watch_changes(&"kv".parse().unwrap());
        let mut newest = empty("kv", 1);
        let mut steps = Vec::new();
        for _ in 0..4 {
            let (next, delta) = crate::tests::step(&newest);
            steps.push((Arc::clone(&next), delta));
            newest = next;
            let ahead = prng.random_range(0..3_u64) as usize;
            let victim = prng.random_range(0..3_u64) as usize;
            nodes[victim] = match nodes[victim].take() {
                Some(_dies) if victim != ahead => None,
                Some(lives) => Some(lives),
                None => Some(TestNode::serve_at(&addresses[victim], &hubs[victim]).await),
            };
            if nodes[ahead].is_none() {
                nodes[ahead] = Some(TestNode::serve_at(&addresses[ahead], &hubs[ahead]).await);
            }
            for (step, delta) in &steps {
                hubs[ahead].publish(Arc::clone(step), Some(delta));
            }
            following.seen.send_replace(Some(newest.generation));
            assert_eq!(following.reaches(newest.generation).await, newest);
            let known = changes.borrow_and_update().clone().unwrap();
            assert_eq!(known, newest);
        }
        following.end().await;
    }

    fn grpc(message: &[u8]) -> Bytes {
        let mut frame = vec![0];
        frame.extend((message.len() as u32).to_be_bytes());
        frame.extend(message);
        frame.into()
    }

    #[tokio::test]
    async fn what_makes_no_sense_is_left_for_a_source_that_does() {
        let good = hub_at(9);
        let full = grpc(&encode_full(&empty("kv", 8))[0]);
        let (_, gap) = crate::tests::step(&empty("kv", 3));
        let (_, next) = crate::tests::step(&empty("kv", 8));
        let mut torn = encode_full(&large("kv", 8));
        torn.truncate(1);
        let cases: [(&str, Vec<Bytes>); 7] = [
            ("bytes that are no message", vec![grpc(&[0xFF; 20])]),
            ("an empty update", vec![grpc(&[])]),
            ("a frame that claims 4 GiB", vec![Bytes::from_static(b"\0\xFF\xFF\xFF\xFFabc")]),
            ("another job", vec![grpc(&encode_full(&empty("other", 99))[0])]),
            ("a delta first", vec![grpc(&encode_delta(&next))]),
            (
                "a step that does not fit, twice",
                vec![
                    full,
                    grpc(&encode_delta(&gap)),
                    grpc(&encode_delta(&crate::tests::step(&empty("kv", 30)).1)),
                ],
            ),
            ("a delta between parts", vec![grpc(&torn[0]), grpc(&encode_delta(&next))]),
        ];
        for (what, frames) in cases {
            let liar = TestNode::scripted(frames);
            let honest = TestNode::serve(&good);
            // The liar is asked first, because the other one is a peer.
            let following = Following::start(&[&liar], &[&honest], None);
            let known = soon(what, following.reaches(generation(9))).await;
            assert_eq!(known.job.as_str(), "kv", "{what}");
            following.end().await;
        }
    }

    #[tokio::test]
    async fn a_source_that_falls_silent_is_noticed() {
        let upstream = hub_at(1);
        let node = TestNode::serve(&upstream);
        let relay = SilencingRelay::to(&node).await;
        let upstream = WatchUpstreams {
            sources: vec![relay.address.clone()],
            connector: Connector::default().with_keepalive(Duration::from_millis(100)),
            ..WatchUpstreams::default()
        };
        let mut following = Following::follow(upstream, None);
        following.reaches(generation(1)).await;
        following.becomes("a live state", is_live).await;
        relay.go_silent();
        let stale = |state: &WatchState| matches!(state, WatchState::Stale { .. });
        following.becomes("a stale state", stale).await;
        following.end().await;
    }

    #[tokio::test]
    async fn the_token_is_shown_with_each_watch() {
        let hub = hub_at(1);
        let node = TestNode::guarded(&hub, "sesame");
        let connector = Connector::default().with_token("sesame").unwrap();
        assert!(!format!("{connector:?}").contains("sesame"));
        let welcome = Following::start_with(connector, &[&node]);
        welcome.reaches(generation(1)).await;
        welcome.end().await;
        let wrong = Connector::default().with_token("barley").unwrap();
        for connector in [wrong, Connector::default()] {
            let mut stranger = Following::start_with(connector, &[&node]);
            let message = "refused: the token is not this cluster's";
            let refused = |state: &WatchState| matches!(state, WatchState::Empty { why, .. } if why.to_string().contains(message));
            stranger.becomes("a refusal", refused).await;
            stranger.end().await;
        }
        assert!(Connector::default().with_token("new\nline").is_err());
    }

    #[tokio::test]
    async fn with_nobody_to_ask_it_says_so() {
        let (_, seen) = watch::channel(None);
        let upstream = WatchUpstreams::default();
        let refused = AssignmentFollower::new(
            "kv".parse().unwrap(),
            upstream,
            None,
            seen,
            TokioClock::start(),
        );
        assert_eq!(refused.unwrap_err(), NobodyToAsk);
    }
}
