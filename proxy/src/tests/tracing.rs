//! Tracing: the trace context is continued and forwarded, and the spans are exported.

use std::time::Duration;

use mandoline_core::model::spec::Ratio;
use mandoline_proto::external::otlp_traces::any_value::Value;
use tokio::sync::mpsc;

use super::harness::{Backend, Fixture, Owners, text, within};
use crate::trace::{ExportMessage, SpanKind, SpanQueue, TraceConfig, TraceSpan};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00f067aa0ba902b7";

async fn traced(share: u32) -> (Fixture, Backend, mpsc::Receiver<ExportMessage>) {
    let task = Backend::echo("a").await;
    let (fixture, handed) = trace_to(&task, share).await;
    (fixture, task, handed)
}

async fn trace_to(task: &Backend, share: u32) -> (Fixture, mpsc::Receiver<ExportMessage>) {
    let (sink, handed) = SpanQueue::new();
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        config.services.traces = Some(TraceConfig { share: Ratio::percent(share), sink });
    });
    (fixture, handed)
}

fn get(more: &str) -> String {
    format!("GET /kv/a HTTP/1.1\r\nhost: a\r\n{more}connection: close\r\n\r\n")
}

/// Returns the value of a header that the task received.
fn seen<'a>(response: &'a str, field: &str) -> Option<&'a str> {
    response.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(": "))
}

async fn spans(handed: &mut mpsc::Receiver<ExportMessage>) -> Vec<TraceSpan> {
    let Some(ExportMessage::Spans(spans)) = within("spans", handed.recv()).await else {
        panic!("the proxy runs")
    };
    spans
}

#[tokio::test]
async fn a_callers_trace_goes_on_at_the_task_with_a_span_of_ours_between() {
    let (fixture, _task, mut handed) = traced(0).await;
    let header = format!("traceparent: 00-{TRACE}-{PARENT}-01\r\ntracestate: x=y\r\n");
    let response = fixture.talk(&get(&header)).await;
    let spans = spans(&mut handed).await;
    let [tried, request] = &spans[..] else { panic!("{spans:?}") };
    assert_eq!(format!("{:032x}", request.context.trace), TRACE);
    assert_eq!(request.parent.map(|parent| format!("{parent:016x}")).as_deref(), Some(PARENT));
    assert_eq!((&*request.name, request.kind, request.failed), ("GET kv", SpanKind::Server, false));
    assert_eq!((&*tried.name, tried.kind), ("try", SpanKind::Client));
    assert_eq!(tried.parent, Some(request.context.span));
    assert!(tried.began >= request.began && tried.lasted <= request.lasted);
    let attribute =
        |name| request.attributes.iter().find(|(known, _)| *known == name).unwrap().1.clone();
    assert_eq!(attribute("http.response.status_code"), Value::IntValue(200));
    assert_eq!(attribute("url.path"), Value::StringValue("/kv/a".to_owned()));
    // The span of the attempt is the parent of the task's span.
    assert_eq!(seen(&response, "traceparent"), Some(&*tried.context.to_string()));
    assert_eq!(seen(&response, "tracestate"), Some("x=y"));
}

#[tokio::test]
async fn the_waits_that_a_gate_reports_become_spans_and_reach_no_client() {
    let task = Backend::serve(|_| async {
        // The last wait cannot be true.
        let waits = "move=0+2, save=3+4, load=5+99000000000";
        let mut response = text("");
        response.headers_mut().insert("mandoline-waits", waits.parse().unwrap());
        response
    })
    .await;
    let (fixture, mut handed) = trace_to(&task, 100).await;
    let response = fixture.talk(&get("")).await;
    assert!(response.starts_with("HTTP/1.1 200") && !response.contains("waits"), "{response}");

    let spans = spans(&mut handed).await;
    let [moved, saved, tried, _] = &spans[..] else { panic!("{spans:?}") };
    for (span, name, after, lasted) in [(moved, "move", 0, 2), (saved, "save", 3, 4)] {
        let [after, lasted] = [after, lasted].map(Duration::from_micros);
        assert_eq!((&*span.name, span.began, span.lasted), (name, tried.began + after, lasted));
        assert_eq!(span.parent, Some(tried.context.span));
    }
}

#[tokio::test]
async fn a_request_that_is_not_recorded_keeps_its_context_and_one_without_gets_one() {
    let (fixture, _task, mut handed) = traced(0).await;
    let header = format!("traceparent: 00-{TRACE}-{PARENT}-00\r\n");
    let response = fixture.talk(&get(&header)).await;
    assert_eq!(seen(&response, "traceparent"), Some(&*format!("00-{TRACE}-{PARENT}-00")));
    let response = fixture.talk(&get("")).await;
    assert!(seen(&response, "traceparent").unwrap().ends_with("-00"), "{response}");
    // Neither request is recorded.
    assert!(handed.try_recv().is_err());
    let (fixture, _task, mut handed) = traced(100).await;
    let response = fixture.talk(&get("traceparent: 00-nonsense\r\ntracestate: x=y\r\n")).await;
    let spans = spans(&mut handed).await;
    assert_eq!(seen(&response, "traceparent"), Some(&*spans[0].context.to_string()));
    assert_eq!(seen(&response, "tracestate"), None);
    assert_eq!(spans[1].parent, None);
}

#[tokio::test]
async fn each_try_is_a_span_and_a_refusal_ends_the_trace() {
    let unused_address = Backend::unused_address().await;
    let (sink, mut handed) = SpanQueue::new();
    let fixture = Fixture::with(Owners::all(unused_address).await, |config| {
        config.services.traces = Some(TraceConfig { share: Ratio::percent(100), sink });
        config.timeouts.hold = Duration::from_millis(20);
    });
    let response = fixture.talk(&get("")).await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    let spans = spans(&mut handed).await;
    let request = spans.last().unwrap();
    assert!(request.failed, "{spans:?}");
    let attempts = spans.iter().filter(|span| span.kind == SpanKind::Client).count();
    // The request was held between its only attempt and the end.
    assert_eq!((attempts, spans.len()), (1, 3));
    // Nobody handles the flush, but the proxy stops anyway.
    drop(handed);
    tokio::time::timeout(Duration::from_secs(10), fixture.proxy.stop()).await.unwrap();
}
