//! Distributed tracing: the trace context of a request (W3C Trace Context), and the proxy's own
//! spans for an exporter.
//!
//! The caller's `traceparent` decides whether a request is recorded. Requests without one are
//! sampled. A request that is not recorded only costs a check of that header. Others collect a few
//! spans and queue them for the exporter at their end. If the queue is full, the spans are dropped
//! and counted, so no request waits.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use http::header::HeaderMap;
use mandoline_core::model::spec::Ratio;
use mandoline_proto::external::otlp_traces::any_value::Value;
use mandoline_upstream::trace_context::{SAMPLED, TRACESTATE, TraceContext};
use mandoline_upstream::waits::Wait;
use rand::{Rng, RngExt};
use rand_xoshiro::SplitMix64;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use crate::output_counts::{OutputCounts, OutputStats};

/// The most requests whose spans may wait for the exporter: a few seconds' worth of a busy proxy
/// that samples one per cent.
const QUEUE_CAPACITY: usize = 4096;

/// The tracing settings: the sampled share, and the queue to the exporter.
#[derive(Clone)]
pub struct TraceConfig {
    /// The share of requests without a `traceparent` that is recorded. The others carry the
    /// decision themselves.
    pub share: Ratio,
    /// The queue to the exporter.
    pub sink: SpanQueue,
}

/// A span: an operation with a duration.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceSpan {
    /// The context of the span.
    pub context: TraceContext,
    /// The ID of the parent span, if there is one.
    pub parent: Option<u64>,
    /// The name, one of a few kinds.
    pub name: String,
    /// The role of the proxy in the operation.
    pub kind: SpanKind,
    /// The start time.
    pub began: SystemTime,
    /// The duration.
    pub lasted: Duration,
    /// The attributes.
    pub attributes: Vec<(&'static str, Value)>,
    /// True if the operation failed.
    pub failed: bool,
}

/// The role of the proxy in a span, with its number in OpenTelemetry's protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    /// Work inside the proxy.
    Internal = 1,
    /// A request from a client.
    Server = 2,
    /// A request to a task.
    Client = 3,
}

/// The queue of finished spans to the exporter. All clones share it.
#[derive(Clone)]
pub struct SpanQueue {
    queue: mpsc::Sender<ExportMessage>,
    /// The exporter counts here, too.
    pub(crate) counts: Arc<OutputCounts>,
}

/// A message to the exporter.
#[derive(Debug)]
pub enum ExportMessage {
    /// The spans of a request.
    Spans(Vec<TraceSpan>),
    /// A sender to drop once all earlier spans are exported.
    Flush(oneshot::Sender<()>),
}

impl SpanQueue {
    /// Creates the queue, and its receiver for the exporter.
    pub fn new() -> (Self, mpsc::Receiver<ExportMessage>) {
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        (Self { queue, counts: Arc::default() }, receiver)
    }

    fn enqueue(&self, spans: Vec<TraceSpan>) {
        let count = spans.len() as u64;
        if self.queue.try_send(ExportMessage::Spans(spans)).is_err() {
            self.counts.dropped.fetch_add(count, Relaxed);
        }
    }

    /// Returns the number of spans exported and lost so far.
    pub fn stats(&self) -> OutputStats {
        self.counts.stats()
    }

    /// Waits until all queued spans are exported, for at most `max_wait`.
    pub async fn flush(&self, max_wait: Duration) {
        let (done, done_receiver) = oneshot::channel();
        let flushed = async {
            // The exporter may have ended.
            drop(self.queue.send(ExportMessage::Flush(done)).await);
            drop(done_receiver.await);
        };
        // After a timeout there is nothing more to do.
        let _: Result<(), _> = timeout(max_wait, flushed).await;
    }
}

/// The spans of one recorded request.
pub(crate) struct RequestTrace {
    sink: SpanQueue,
    /// The span of the whole request.
    pub(crate) request: TraceContext,
    parent: Option<u64>,
    // The start time on both clocks.
    began: Instant,
    began_wall: SystemTime,
    // The span ID and start time of the current attempt.
    attempt: Option<(u64, Instant)>,
    spans: Vec<TraceSpan>,
}

impl TraceConfig {
    /// Begins to record a request. A request without a valid context gets a new one. Returns `None`
    /// if this one is not recorded: then its context is forwarded unchanged.
    pub(crate) fn begin(
        &self,
        headers: &mut HeaderMap,
        now: Instant,
        prng: &mut SplitMix64,
    ) -> Option<Box<RequestTrace>> {
        let parent_context = TraceContext::of(headers);
        let is_recorded = match parent_context {
            Some(parent_context) => parent_context.is_sampled(),
            None => prng.random_range(0..1_000_000_u32) < self.share.millionths(),
        };
        let request = match parent_context {
            Some(parent_context) => TraceContext { span: random_id(prng), ..parent_context },
            None => {
                let trace = (u128::from(random_id(prng)) << 64) | u128::from(random_id(prng));
                TraceContext {
                    trace,
                    span: random_id(prng),
                    flags: if is_recorded { SAMPLED } else { 0 },
                }
            }
        };
        if parent_context.is_none() {
            // `tracestate` has no meaning without a valid `traceparent`.
            headers.remove(&TRACESTATE);
            request.put(headers);
        }
        if !is_recorded {
            return None;
        }
        Some(Box::new(RequestTrace {
            sink: self.sink.clone(),
            request,
            parent: parent_context.map(|parent_context| parent_context.span),
            began: now,
            began_wall: SystemTime::now(),
            attempt: None,
            spans: Vec::new(),
        }))
    }
}

/// Draws a random ID, which is never zero.
fn random_id(prng: &mut SplitMix64) -> u64 {
    let drawn = prng.next_u64();
    if drawn == 0 { 1 } else { drawn }
}

impl RequestTrace {
    /// Adds a span for a hold that has just ended.
    pub(crate) fn add_hold(&mut self, lasted: Duration, prng: &mut SplitMix64) {
        let began = self.wall(Instant::now()).checked_sub(lasted).unwrap_or(self.began_wall);
        self.add_span(random_id(prng), "hold", SpanKind::Internal, (began, lasted), Vec::new());
    }

    /// Begins the span of an attempt.
    pub(crate) fn begin_attempt(&mut self, prng: &mut SplitMix64) {
        self.attempt = Some((random_id(prng), Instant::now()));
    }

    /// Returns the context of the current attempt.
    pub(crate) fn attempt_context(&self) -> TraceContext {
        let span = self.attempt.map_or(self.request.span, |(span, _)| span);
        TraceContext { span, ..self.request }
    }

    /// Adds a span below the current attempt for each wait that its gate reports.
    pub(crate) fn add_waits(&mut self, waits: impl Iterator<Item = Wait>, prng: &mut SplitMix64) {
        let Some((attempt, began)) = self.attempt else { return };
        // Any server can send the header, so only what fits into the attempt counts.
        for wait in waits.filter(|wait| wait.after + wait.lasted <= began.elapsed()) {
            let times = (self.wall(began) + wait.after, wait.lasted);
            let name = wait.cause.as_str();
            self.add_span(random_id(prng), name, SpanKind::Internal, times, Vec::new());
            self.spans.last_mut().expect("it was just added").parent = Some(attempt);
        }
    }

    /// Ends the span of the current attempt.
    pub(crate) fn end_attempt(&mut self, attributes: Vec<(&'static str, Value)>) {
        let Some((span, began)) = self.attempt.take() else { return };
        let times = (self.wall(began), began.elapsed());
        self.add_span(span, "try", SpanKind::Client, times, attributes);
    }

    fn add_span(
        &mut self,
        span: u64,
        name: &str,
        kind: SpanKind,
        (began, lasted): (SystemTime, Duration),
        attributes: Vec<(&'static str, Value)>,
    ) {
        self.spans.push(TraceSpan {
            context: TraceContext { span, ..self.request },
            parent: Some(self.request.span),
            name: name.to_owned(),
            kind,
            began,
            lasted,
            attributes,
            failed: false,
        });
    }

    fn wall(&self, moment: Instant) -> SystemTime {
        self.began_wall + moment.saturating_duration_since(self.began)
    }

    /// Ends the span of the request, and queues all its spans for the exporter.
    pub(crate) fn finish(
        mut self,
        name: String,
        lasted: Duration,
        failed: bool,
        attributes: Vec<(&'static str, Value)>,
    ) {
        self.spans.push(TraceSpan {
            context: self.request,
            parent: self.parent,
            name,
            kind: SpanKind::Server,
            began: self.began_wall,
            lasted,
            attributes,
            failed,
        });
        self.sink.enqueue(self.spans);
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use mandoline_upstream::trace_context::TRACEPARENT;
    use rand::SeedableRng;

    use super::*;

    const GOOD: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    fn traces(share: u32) -> (TraceConfig, mpsc::Receiver<ExportMessage>) {
        let (sink, receiver) = SpanQueue::new();
        (TraceConfig { share: Ratio::percent(share), sink }, receiver)
    }

    fn headers(lines: &[&str]) -> HeaderMap {
        let line = |line: &&str| (TRACEPARENT, HeaderValue::from_str(line).unwrap());
        let mut headers = HeaderMap::new();
        headers.extend(lines.iter().map(line));
        headers.insert(TRACESTATE, HeaderValue::from_static("a=b"));
        headers
    }

    #[test]
    fn a_parent_decides_and_else_the_share() {
        let unsampled = GOOD.replace("-01", "-00");
        for (share, lines, recorded) in [
            (0, &[GOOD][..], true),
            (100, &[&*unsampled], false),
            (100, &[], true),
            (0, &[], false),
            (100, &["bad"], true),
            (100, &[GOOD, GOOD], true),
        ] {
            let (traces, _handed) = traces(share);
            let mut given = headers(lines);
            let traced =
                traces.begin(&mut given, Instant::now(), &mut SplitMix64::seed_from_u64(7));
            assert_eq!(traced.is_some(), recorded, "{share} {lines:?}");
            let now = TraceContext::of(&given).unwrap();
            assert_eq!(now.is_sampled(), recorded, "{share} {lines:?}");
            match lines {
                [line] if *line != "bad" => assert_eq!(now.to_string(), *line),
                // The request gets a new trace, without any part of the old context.
                _ => assert!(!given.contains_key(TRACESTATE), "{share} {lines:?}"),
            }
        }
    }

    #[test]
    fn spans_that_nobody_takes_are_dropped_and_counted() {
        let (traces, mut receiver) = traces(100);
        for _ in 0..QUEUE_CAPACITY + 3 {
            let mut headers = HeaderMap::new();
            let traced =
                traces.begin(&mut headers, Instant::now(), &mut SplitMix64::seed_from_u64(7));
            let trail = traced.expect("all are recorded");
            trail.finish("GET".to_owned(), Duration::ZERO, false, Vec::new());
        }
        assert_eq!(traces.sink.stats().dropped, 3);
        assert!(matches!(receiver.try_recv(), Ok(ExportMessage::Spans(spans)) if spans.len() == 1));
    }
}
