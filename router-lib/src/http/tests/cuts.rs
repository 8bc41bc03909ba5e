//! Responses whose key leaves before they end.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use http::{Request, Response};
use http_body::{Body, Frame};
use http_body_util::{BodyExt as _, Full, StreamBody};
use mandoline_core::model::generation::Generation;
use tower::{Layer as _, Service as _, service_fn};

use crate::http::key::KeyFrom;
use crate::http::ownership::{OwnershipLayer, ResponseBody};
use crate::http::rejection::Rejection;
use crate::slicelet::Slicelet;
use crate::testing::TestService;
use crate::transfer::{HandOff, Pass, Sink, Source, State};

struct EmptyState;

impl State for EmptyState {
    fn export(&self, _: &HandOff, _: Pass, _: &mut Sink) -> io::Result<()> {
        Ok(())
    }

    fn import(&self, _: &HandOff, _: Pass, _: &mut Source) -> io::Result<()> {
        Ok(())
    }

    fn keep(&self, _: &HandOff) {}

    fn discard(&self, _: &HandOff) {}
}

/// Lets the layer accept a request at once. Its handler responds when the result is awaited.
fn begin<R: Send + 'static>(
    slicelet: &Arc<Slicelet>,
    response: Response<R>,
) -> impl Future<Output = Response<ResponseBody<R>>> {
    let mut request = Request::get("/ann").body(()).unwrap();
    *request.headers_mut() = response.headers().clone();
    let mut response = Some(response);
    let handler = service_fn(move |_| std::future::ready(response.take().ok_or(())));
    let layer = OwnershipLayer::new(Arc::clone(slicelet), KeyFrom::path(0));
    layer.layer(handler).call(request).map(Result::unwrap)
}

fn streamed(kind: &str) -> Response<impl Body<Data = Bytes, Error = Infallible> + Unpin + use<>> {
    let body = StreamBody::new(stream::iter([Ok(Frame::data(Bytes::from("ok")))]));
    Response::builder().header("content-type", kind).body(body).unwrap()
}

#[tokio::test]
async fn a_task_with_state_acknowledges_nothing_after_its_key_has_left() {
    let service = TestService::builder("kv").exclusive().start().await.unwrap();
    let task = service.add("a", |it| it.state(EmptyState)).await.unwrap();
    let whole = begin(&task, streamed("text/plain")).await;
    assert_eq!(whole.collect().await.unwrap().to_bytes(), "ok");

    let late = begin(&task, streamed("text/plain"));
    let late_call = begin(&task, streamed("application/grpc"));
    let refusal = begin(&task, Rejection::NoLease { generation: Generation::ZERO }.answer(false));
    let call = begin(&task, streamed("application/grpc")).await;
    let events = begin(&task, streamed("text/event-stream")).await;
    let of_axum = begin(&task, streamed("text/plain").map(axum::body::Body::new)).await;
    let sized = begin(&task, Response::new(Full::new(Bytes::from("ok")))).await;
    let infallible = begin(&task, streamed("text/plain")).await;
    service.kill("a").await.unwrap();

    assert_eq!(late.await.status(), 502);
    let late_call = late_call.await;
    assert_eq!(late_call.headers()["grpc-status"], "14");
    assert_eq!(Rejection::read(&late_call), None);
    assert!(Rejection::read(&refusal.await).is_some(), "the handler has done nothing");
    assert_eq!(call.collect().await.unwrap().trailers().unwrap()["grpc-status"], "14");
    assert_eq!(events.collect().await.unwrap().to_bytes(), "");
    assert!(of_axum.collect().await.is_err());
    assert_eq!(sized.size_hint().exact(), Some(2));
    assert_eq!(sized.collect().await.unwrap().to_bytes(), "");
    assert_eq!(infallible.collect().await.unwrap().to_bytes(), "ok", "it is only reported");
    assert_eq!(task.owned_for_tests().work_report().unwrap().losses.answers, 6);
}

#[tokio::test]
async fn without_state_or_in_an_affinity_job_a_late_response_passes() {
    for has_state in [false, true] {
        let builder = TestService::builder("kv");
        let service = if has_state { builder } else { builder.exclusive() }.start().await.unwrap();
        let task = service.add("a", |it| if has_state { it.state(EmptyState) } else { it });
        let task = task.await.unwrap();
        let late = begin(&task, streamed("text/plain"));
        service.kill("a").await.unwrap();
        assert_eq!(late.await.collect().await.unwrap().to_bytes(), "ok");
    }
}
