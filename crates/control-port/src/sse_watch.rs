//! A watch over plain HTTP, for languages without gRPC: server-sent events with JSON data. Assigner
//! nodes, distributors and proxies all serve it.
//!
//! `docs/internals/protocol.md` describes the client's side. The updates are those of the hub:
//! everything once, then deltas; a slow reader skips outdated ones. There is no queue. An event is
//! written as fast as the connection takes it, a large one in pieces. All watchers share the text
//! of an event.

mod events;

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use futures_util::future::BoxFuture;
use futures_util::{Stream, stream};
use mandoline_core::caller::watch::{PING_AFTER, PING_TIMEOUT};
use mandoline_core::model::generation::Generation;
use mandoline_distributor::hub::leader_contact::LEADERLESS;
use mandoline_distributor::hub::shared_text::SharedText;
use mandoline_distributor::hub::{Subscription, SubscriptionUpdate};
use serde_json::json;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::job_access::{JobAccess, JobRequestError};
use crate::sse_watch::events::{AssignmentPieces, delta_event};

/// The header with the silence, in milliseconds, after which a client should ask another source.
const SILENCE_TIMEOUT: &str = "mandoline-silence-timeout-ms";
/// The client's wait, in milliseconds, before it reconnects by itself.
const RETRY: &str = "retry: 1000\n\n";

/// Returns the route of the watch. It requires the cluster's token, like every call.
pub fn routes(jobs: JobAccess, stop: CancellationToken) -> Router {
    let source = SseWatchService { jobs, stop };
    Router::new().route("/api/v1/jobs/{job}/watch", get(watch)).with_state(source)
}

#[derive(Clone)]
struct SseWatchService {
    jobs: JobAccess,
    stop: CancellationToken,
}

async fn watch(
    State(source): State<SseWatchService>,
    request: Parts,
) -> Result<Response, JobRequestError> {
    let (caller, job) = source.jobs.admit(&request)?;
    let known = known(request.uri.query(), &request.headers).map_err(JobRequestError::invalid)?;
    let subscription = source.jobs.hub.subscribe(&job, known);
    let subscription = subscription.map_err(JobRequestError::unavailable)?;
    source.jobs.assignment(&job)?;
    debug!(%job, ?known, "Watch by HTTP began");
    let contact = source.jobs.hub.leader_contact();
    let feed = SseStream {
        leaderless: Box::pin(contact.clone().until_stream_ends(contact.is_lost())),
        subscription,
        rest: None,
        keep_alive_at: Instant::now() + PING_AFTER,
        has_ended: false,
        stop: source.stop,
    };
    let updates = stream::unfold(feed, SseStream::next);
    let events = futures_util::StreamExt::chain(
        stream::once(async { Bytes::from_static(RETRY.as_bytes()) }),
        updates,
    );
    let timeout = [(SILENCE_TIMEOUT, (PING_AFTER + PING_TIMEOUT).as_millis().to_string())];
    Ok((Extension(caller), timeout, event_stream(events)).into_response())
}

/// Answers with server-sent events.
pub fn event_stream(events: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    let headers = [
        (CONTENT_TYPE.as_str(), "text/event-stream"),
        (CACHE_CONTROL.as_str(), "no-store"),
        // Otherwise nginx buffers the stream.
        ("x-accel-buffering", "no"),
    ];
    let events = futures_util::StreamExt::map(events, Ok::<_, Infallible>);
    (headers, Body::from_stream(events)).into_response()
}

/// Returns the generation that the watcher has: from its last event if it reconnects by itself,
/// else from the query.
fn known(query: Option<&str>, headers: &HeaderMap) -> Result<Option<Generation>, String> {
    let mut from_query = None;
    for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let Some(value) = pair.strip_prefix("known=") else {
            let pair: String = pair.chars().take(100).collect();
            return Err(format!(
                "unknown parameter {pair:?}: the only one is known=INCARNATION.NUMBER"
            ));
        };
        if from_query.replace(generation("known", value)?).is_some() {
            return Err("known: is given twice".to_owned());
        }
    }
    let Some(last) = headers.get(LAST_EVENT_ID) else { return Ok(from_query) };
    let last = String::from_utf8_lossy(last.as_bytes());
    generation(LAST_EVENT_ID, &last).map(Some)
}

fn generation(field: &'static str, text: &str) -> Result<Generation, String> {
    let short = text.chars().take(100).collect::<String>();
    short.parse().map_err(|error| format!("{field}: {error}"))
}

const LAST_EVENT_ID: &str = "last-event-id";

/// The stream of one watcher.
struct SseStream {
    subscription: Subscription,
    /// The rest of an event in progress.
    rest: Option<AssignmentPieces>,
    keep_alive_at: Instant,
    /// Ready when the stream has to end, because the hub has no leader.
    leaderless: BoxFuture<'static, ()>,
    has_ended: bool,
    stop: CancellationToken,
}

impl SseStream {
    /// Returns the next bytes for the connection.
    async fn next(mut self) -> Option<(Bytes, Self)> {
        if self.has_ended {
            return None;
        }
        let text = match self.rest.as_mut().and_then(AssignmentPieces::next) {
            Some(piece) => piece,
            None => {
                self.rest = None;
                tokio::select! {
                    biased;
                    () = self.stop.cancelled() => return None,
                    (update, text) = self.subscription.tell() => self.event(update, text),
                    () = &mut self.leaderless => {
                        self.has_ended = true;
                        format!("event: leaderless\ndata: {}\n\n", json!({ "error": LEADERLESS })).into()
                    }
                    () = sleep_until(self.keep_alive_at) => Bytes::from_static(b":\n\n"),
                }
            }
        };
        self.keep_alive_at = Instant::now() + PING_AFTER;
        Some((text, self))
    }

    /// Returns an event, or its first piece.
    fn event(&mut self, update: SubscriptionUpdate, text: SharedText) -> Bytes {
        match update {
            SubscriptionUpdate::Full(assignment) => {
                let rest = self.rest.insert(AssignmentPieces { assignment, text, sent: 0 });
                rest.next().expect("an assignment has a head")
            }
            SubscriptionUpdate::Delta(frame) => text.piece(0, || delta_event(&frame)),
            SubscriptionUpdate::Unknown(job) => {
                self.has_ended = true;
                format!("event: gone\ndata: {}\n\n", json!({ "job": job.as_str() })).into()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use mandoline_core::model::assignment::{Assignment, Replica, SliceAssignment};
    use mandoline_core::model::delta::{Delta, TaskChange};
    use mandoline_core::model::name::JobName;
    use mandoline_core::model::slice::Slice;
    use mandoline_core::model::slice_map::SliceMap;
    use mandoline_core::model::task::{SessionId, Task, TaskInfo};
    use mandoline_distributor::hub::Hub;
    use serde_json::Value;

    use super::*;
    use crate::sse_watch::events::{ITEMS_PER_PIECE, slice_json};

    fn number(number: u64) -> Generation {
        Generation { incarnation: 1, number }
    }

    fn kv() -> JobName {
        "kv".parse().unwrap()
    }

    /// Returns an assignment with this number of tasks and slices, all served by the first task.
    fn assignment(tasks: u64, slices: u64) -> Arc<Assignment> {
        let mut assignment = Assignment::new(kv(), number(1));
        for id in 1..=tasks {
            let name = format!("t{id}");
            let address = format!("h:{id}");
            let info = TaskInfo::new(name.parse().unwrap(), id, address.parse().unwrap());
            assignment.tasks.insert(SessionId(id), Arc::new(Task::new(SessionId(id), info)));
        }
        let replica = (tasks > 0).then_some(Replica { session: SessionId(1), since: number(1) });
        let assigned = SliceAssignment {
            replicas: replica.into_iter().collect(),
            ..SliceAssignment::default()
        };
        assignment.slices = SliceMap::uniform(assigned);
        for nth in 1..slices {
            assignment.slices.split(mandoline_core::model::key_hash::SliceKey(nth << 40));
        }
        Arc::new(assignment)
    }

    fn feed(hub: &Hub) -> SseStream {
        SseStream {
            subscription: hub.subscribe(&kv(), None).unwrap(),
            rest: None,
            keep_alive_at: Instant::now() + PING_AFTER,
            leaderless: Box::pin(hub.leader_contact().clone().until_stream_ends(false)),
            has_ended: false,
            stop: CancellationToken::new(),
        }
    }

    /// Returns the data of the next event, and the size of its largest piece.
    fn event(feed: SseStream) -> (String, Value, usize, SseStream) {
        let mut text = String::new();
        let mut largest = 0;
        let mut feed = feed;
        while !text.ends_with("\n\n") {
            let (piece, rest) = feed.next().now_or_never().expect("there is more").unwrap();
            largest = largest.max(piece.len());
            text.push_str(std::str::from_utf8(&piece).unwrap());
            feed = rest;
        }
        let data: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("data: ")).collect();
        let data = serde_json::from_str(&data.join("\n")).unwrap();
        (text, data, largest, feed)
    }

    #[tokio::test]
    async fn everything_is_told_in_pieces_and_is_one_document() {
        let piece = ITEMS_PER_PIECE as u64;
        for (tasks, slices) in [(0, 1), (1, 1), (3, 5), (piece, piece), (piece + 1, 4 * piece + 1)]
        {
            let hub = Hub::new();
            hub.publish(assignment(tasks, slices), None);
            let (text, data, largest, _) = event(feed(&hub));
            assert!(text.starts_with("event: full\nid: 1.1\ndata: {\"job\":\"kv\""), "{text}");
            assert_eq!(data["tasks"].as_array().unwrap().len() as u64, tasks);
            assert_eq!(data["slices"].as_array().unwrap().len() as u64, slices);
            assert_eq!((&data["exclusive"], &data["spill"]), (&json!(false), &Value::Null));
            assert!(largest < 100_000, "{largest}");
        }
    }

    #[tokio::test]
    async fn a_step_says_what_changed_and_the_end_is_told() {
        let hub = Hub::new();
        let start = assignment(2, 2);
        hub.publish(Arc::clone(&start), None);
        let (_, _, _, mut feed) = event(feed(&hub));
        let replica = Replica { session: SessionId(2), since: number(2) };
        let assigned = SliceAssignment {
            replicas: [replica].into_iter().collect(),
            ..SliceAssignment::default()
        };
        let slice: Slice = "0000000000000000..000000ffffffffff".parse().unwrap();
        let delta = Delta {
            job: kv(),
            from: number(1),
            to: number(2),
            tasks: vec![TaskChange::Gone(SessionId(1))],
            slices: vec![(Slice::FULL, assigned.clone())],
            spill: None,
        };
        hub.publish(Arc::new(delta.apply_to(&start).unwrap()), Some(&delta));
        let (text, data, _, next) = event(feed);
        feed = next;
        assert!(text.starts_with("event: delta\nid: 1.2\ndata: {"), "{text}");
        assert_eq!((&data["from"], &data["generation"]), (&json!("1.1"), &json!("1.2")));
        assert_eq!((&data["gone"], &data["tasks"]), (&json!([1]), &json!([])));
        assert_eq!(data["slices"][0]["replicas"], json!([{ "session": 2, "since": "1.2" }]));
        assert_eq!(slice_json(slice, &assigned)["slice"], "0000000000000000..000000ffffffffff");
        hub.forget(&kv());
        let (text, data, _, feed) = event(feed);
        assert!(text.starts_with("event: gone\ndata: "), "{text}");
        assert_eq!(data, json!({ "job": "kv" }));
        assert!(feed.next().await.is_none());
    }

    #[tokio::test]
    async fn watchers_share_the_text_of_an_event() {
        let hub = Hub::new();
        hub.publish(assignment(1, 1), None);
        let mut feeds = [feed(&hub), feed(&hub)];
        // The head, the tasks, the slices and the end of the assignment, then a delta.
        for piece in 0..5 {
            if piece == 4 {
                let delta = Delta {
                    job: kv(),
                    from: number(1),
                    to: number(2),
                    tasks: Vec::new(),
                    slices: Vec::new(),
                    spill: None,
                };
                hub.publish(Arc::new(delta.apply_to(&assignment(1, 1)).unwrap()), Some(&delta));
            }
            let [(one, first), (other, second)] =
                feeds.map(|feed| feed.next().now_or_never().unwrap().unwrap());
            assert_eq!(one.as_ptr(), other.as_ptr(), "{one:?}");
            feeds = [first, second];
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_quiet_stream_says_that_it_lives() {
        let hub = Hub::new();
        hub.publish(assignment(1, 1), None);
        let (_, _, _, feed) = event(feed(&hub));
        let began = Instant::now();
        let (beat, feed) = feed.next().await.unwrap();
        assert_eq!((&beat[..], began.elapsed()), (&b":\n\n"[..], PING_AFTER));
        feed.stop.cancel();
        assert!(feed.next().await.is_none());
    }
}
