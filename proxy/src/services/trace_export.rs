//! Exports a proxy's spans by OTLP over gRPC, in batches, to a collector.
//!
//! If the collector is unavailable, spans are dropped and counted. No request waits, and nothing is
//! sent twice.

use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::text_form::TextForm;
use mandoline_core::model::user_error::chain;
use mandoline_plumbing::problem_log::ProblemLog;
use mandoline_proto::external::otlp_traces::any_value::Value;
use mandoline_proto::external::otlp_traces::trace_service_client::TraceServiceClient;
use mandoline_proto::external::otlp_traces::{
    self as pb, AnyValue, ExportTraceServiceRequest, InstrumentationScope, KeyValue, Resource,
    ResourceSpans, ScopeSpans, Span,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tracing::warn;

use crate::output_counts::OutputCounts;
use crate::trace::{ExportMessage, SpanQueue, TraceSpan};

/// Spans in one message: far below the 4 MiB that collectors take.
const BATCH_MAX: usize = 512;
/// How long spans wait for a batch to fill.
const BATCH_WAIT: Duration = Duration::from_secs(1);
/// The timeout of an export.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The address of a collector, which takes OTLP over gRPC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectorUrl(String);

impl TextForm for CollectorUrl {
    const PATTERN: Option<&str> = Some(r"^http://.+");
}

impl FromStr for CollectorUrl {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        if text.starts_with("http://") && Endpoint::from_shared(text.to_owned()).is_ok() {
            return Ok(Self(text.to_owned()));
        }
        Err(InvalidText::new(text, NO_COLLECTOR))
    }
}

const NO_COLLECTOR: &str = "is no collector of traces: give http://HOST:PORT, where it takes OTLP over gRPC, such as http://127.0.0.1:4317";

/// Starts to export to a collector, and returns the queue of its spans. Ends when the last
/// `SpanQueue` is dropped.
pub(super) fn start(CollectorUrl(url): &CollectorUrl, instance: String) -> SpanQueue {
    let endpoint = Endpoint::from_shared(url.clone()).expect("it was checked");
    let channel = endpoint.connect_timeout(EXPORT_TIMEOUT).timeout(EXPORT_TIMEOUT).connect_lazy();
    let (sink, messages) = SpanQueue::new();
    // The exporter gets only the counters, because a clone of `sink` would keep the queue open.
    let counts = Arc::clone(&sink.counts);
    tokio::spawn(run(channel, messages, counts, instance));
    sink
}

async fn run(
    channel: Channel,
    mut messages: mpsc::Receiver<ExportMessage>,
    counts: Arc<OutputCounts>,
    instance: String,
) {
    let mut collector = TraceServiceClient::new(channel);
    let problems = ProblemLog::default();
    while let Some(first) = messages.recv().await {
        let (batch, flush) = gather(first, &mut messages).await;
        let count = batch.len() as u64;
        if count > 0 {
            match export(&mut collector, batch, &instance).await {
                Ok(()) => {
                    counts.written.fetch_add(count, Relaxed);
                    problems.clear();
                }
                Err(status) => {
                    counts.failed.fetch_add(count, Relaxed);
                    let error = chain(&status);
                    if problems.is_new(&error) {
                        warn!(error, "Spans could not be exported");
                    }
                }
            }
        }
        drop(flush);
    }
}

/// Collects spans until the batch is full, `BATCH_WAIT` has passed or a flush is requested.
async fn gather(
    first: ExportMessage,
    messages: &mut mpsc::Receiver<ExportMessage>,
) -> (Vec<TraceSpan>, Option<oneshot::Sender<()>>) {
    let deadline = Instant::now() + BATCH_WAIT;
    let mut batch = Vec::new();
    let mut next = Some(first);
    while let Some(one) = next {
        match one {
            ExportMessage::Spans(spans) => batch.extend(spans),
            ExportMessage::Flush(done) => return (batch, Some(done)),
        }
        if batch.len() >= BATCH_MAX {
            break;
        }
        next = timeout_at(deadline, messages.recv()).await.ok().flatten();
    }
    (batch, None)
}

async fn export(
    collector: &mut TraceServiceClient<Channel>,
    batch: Vec<TraceSpan>,
    instance: &str,
) -> Result<(), Status> {
    let spans = batch.into_iter().map(pb_span).collect();
    let version = env!("CARGO_PKG_VERSION").to_owned();
    let scope = InstrumentationScope { name: "mandoline-proxy".to_owned(), version };
    let attributes = vec![
        pb_attribute("service.name", Value::StringValue("mandoline-proxy".to_owned())),
        pb_attribute("service.instance.id", Value::StringValue(instance.to_owned())),
    ];
    let scope_spans = vec![ScopeSpans { scope: Some(scope), spans }];
    let resource = Some(Resource { attributes });
    let resource_spans = vec![ResourceSpans { resource, scope_spans }];
    collector.export(ExportTraceServiceRequest { resource_spans }).await.map(drop)
}

fn pb_span(span: TraceSpan) -> Span {
    let TraceSpan { context, parent, name, kind, began, lasted, attributes, failed } = span;
    let nanos = |time: SystemTime| {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
    };
    Span {
        trace_id: Bytes::copy_from_slice(&context.trace.to_be_bytes()),
        span_id: Bytes::copy_from_slice(&context.span.to_be_bytes()),
        parent_span_id: parent.map(|id| id.to_be_bytes().to_vec().into()).unwrap_or_default(),
        name,
        kind: kind as i32,
        start_time_unix_nano: nanos(began),
        end_time_unix_nano: nanos(began + lasted),
        attributes: attributes.into_iter().map(|(name, value)| pb_attribute(name, value)).collect(),
        status: failed.then_some(pb::Status { code: STATUS_ERROR }),
        flags: context.flags.into(),
    }
}

const STATUS_ERROR: i32 = 2;

fn pb_attribute(name: &str, value: Value) -> KeyValue {
    KeyValue { key: name.to_owned(), value: Some(AnyValue { value: Some(value) }) }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use mandoline_core::model::spec::Ratio;
    use mandoline_proto::external::otlp_traces::ExportTraceServiceResponse;
    use mandoline_proto::external::otlp_traces::trace_service_server::{
        TraceService, TraceServiceServer,
    };
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;
    use tokio_util::sync::CancellationToken;
    use tonic::{Request, Response};

    use super::*;
    use crate::active_config::RunningServices;
    use crate::config::ProxyConfig;
    use crate::proxy::Proxy;
    use crate::trace::TraceConfig;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    /// A collector: tells of each export.
    struct Collector(mpsc::UnboundedSender<ExportTraceServiceRequest>);

    #[tonic::async_trait]
    impl TraceService for Collector {
        async fn export(
            &self,
            request: Request<ExportTraceServiceRequest>,
        ) -> Result<Response<ExportTraceServiceResponse>, Status> {
            self.0.send(request.into_inner()).unwrap();
            Ok(Response::new(ExportTraceServiceResponse {}))
        }
    }

    async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
        tokio::time::timeout(TEST_TIMEOUT, future)
            .await
            .unwrap_or_else(|_| panic!("waited for {what}"))
    }

    #[tokio::test]
    async fn spans_of_a_request_reach_a_collector() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (export_sender, mut exports) = mpsc::unbounded_channel();
        let server = tonic::transport::Server::builder()
            .add_service(TraceServiceServer::new(Collector(export_sender)));
        let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

        let sink = start(&format!("http://{address}").parse().unwrap(), "p1".to_owned());
        // Nobody serves any key, which is enough for a trace.
        let job: mandoline_core::model::name::JobName = "kv".parse().unwrap();
        let clerk = mandoline::Clerk::follow_hub(&mandoline::Hub::new(), job.clone()).unwrap();
        let listen = "127.0.0.1:0".parse().unwrap();
        let config = ProxyConfig::new(listen, "path:1".parse().unwrap(), job);
        let mut services = RunningServices::new([clerk]);
        services.traces = Some(TraceConfig { share: Ratio::percent(0), sink: sink.clone() });
        let proxy = Proxy::start(config, services, &CancellationToken::new()).unwrap();
        let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
        let parent = "00f067aa0ba902b7";
        let stream = tokio::net::TcpStream::connect(proxy.local_addr()).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream))
                .await
                .unwrap();
        let connection = tokio::spawn(connection);
        let request = http::Request::get("/kv/a")
            .header("host", "a")
            .header("traceparent", format!("00-{trace}-{parent}-01"))
            .body(http_body_util::Empty::<Bytes>::new())
            .unwrap();
        let response = within("an answer", sender.send_request(request)).await.unwrap();
        assert_eq!(response.status(), 503);
        drop(response.into_body().collect().await);

        let export = within("an export", exports.recv()).await.unwrap();
        let [group] = &export.resource_spans[..] else { panic!("{export:?}") };
        let named = |attributes: &[KeyValue], name: &str| {
            let value = attributes.iter().find(|known| known.key == name)?.value.clone()?.value?;
            Some(match value {
                Value::StringValue(text) => text,
                Value::IntValue(number) => number.to_string(),
            })
        };
        let resource = &group.resource.as_ref().unwrap().attributes;
        assert_eq!(named(resource, "service.instance.id").as_deref(), Some("p1"));
        let [span] = &group.scope_spans[0].spans[..] else { panic!("{export:?}") };
        assert_eq!([&span.trace_id, &span.parent_span_id].map(hex::encode), [trace, parent]);
        assert_eq!(
            (&*span.name, span.kind, span.status),
            ("GET kv", 2, Some(pb::Status { code: 2 }))
        );
        assert!(span.start_time_unix_nano <= span.end_time_unix_nano);
        let attribute = |name| named(&span.attributes, name);
        assert_eq!(attribute("http.response.status_code").as_deref(), Some("503"));
        assert_eq!(attribute("url.path").as_deref(), Some("/kv/a"));

        // A collector that has gone costs a counter, and no more.
        serving.abort();
        drop(serving.await);
        within("the proxy to stop", proxy.stop()).await;
        connection.abort();
        assert_eq!(sink.stats().written, 1);
    }

    #[tokio::test]
    async fn a_collector_that_is_not_there_costs_a_counter() {
        let endpoint = Endpoint::from_static("http://127.0.0.1:1");
        let mut collector = TraceServiceClient::new(endpoint.connect_lazy());
        let refused = within("an error", export(&mut collector, Vec::new(), "p1")).await;
        assert!(refused.is_err());
    }

    #[tokio::test]
    async fn what_is_no_collector_is_refused() {
        for bad in ["", "127.0.0.1:4317", "https://a:4317", "http://a b"] {
            let failure = bad.parse::<CollectorUrl>().unwrap_err().to_string();
            assert!(failure.contains("is no collector of traces"), "{failure}");
        }
    }
}
