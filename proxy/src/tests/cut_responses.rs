//! Responses without a length that break off, for each pair of HTTP versions.

use std::sync::Arc;

use bytes::Bytes;
use h2::Reason;
use http::{Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use mandoline_upstream::transport::{UpstreamProtocol, UpstreamTransport};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::harness::{Backend, Fixture, Owners, RawConnection, until, within};
use crate::response_cache::{CacheLimits, ResponseCache};

/// How a task breaks off.
#[derive(Clone, Copy, Debug)]
enum Cut {
    CloseHttp1,
    CloseHttp2,
    Reset(Reason),
}

const CUTS: [Cut; 4] = [
    Cut::CloseHttp1,
    Cut::CloseHttp2,
    Cut::Reset(Reason::INTERNAL_ERROR),
    Cut::Reset(Reason::NO_ERROR),
];

/// A proxy that caches and compresses, and a task that sends half of each response.
struct Scene {
    fixture: Fixture,
    cut_now: Arc<Notify>,
    _task: Backend,
}

impl Scene {
    async fn start(cut: Cut, kind: &'static str) -> Self {
        let cut_now = Arc::new(Notify::new());
        let signal = Arc::clone(&cut_now);
        let task =
            Backend::raw(move |stream| send_half(stream, cut, kind, Arc::clone(&signal))).await;
        let fixture = Fixture::with(Owners::all(task.address).await, |config| {
            let protocol = match cut {
                Cut::CloseHttp1 => UpstreamProtocol::Http1,
                Cut::CloseHttp2 | Cut::Reset(_) => UpstreamProtocol::Http2,
            };
            config.jobs.insert(
                "kv".parse().unwrap(),
                UpstreamTransport { protocol, ..UpstreamTransport::default() },
            );
            let limits = CacheLimits { bytes: 1 << 20, response_bytes: 1 << 10 };
            config.services.cache = Some(ResponseCache::new(limits));
            config.routes[0].options.cache = true;
            config.routes[0].options.compress = ["gzip".parse().unwrap()].into();
        });
        Self { fixture, cut_now, _task: task }
    }

    /// Sends a request, and returns the rest of the body after the cut.
    async fn ask_http1(&self, request: Request<()>) -> Incoming {
        let io = TokioIo::new(self.fixture.connect().await.stream);
        let (mut client, connection) = http1::handshake(io).await.unwrap();
        drop(tokio::spawn(connection));
        let response = client.send_request(request.map(|()| Empty::<Bytes>::new()));
        let mut body = within("the head", response).await.unwrap().into_body();
        within("the first half", body.frame()).await.unwrap().unwrap();
        self.cut_now.notify_one();
        body
    }

    /// Does the same in HTTP/2, and returns the trailers or the error.
    async fn ask_http2(&self, request: Request<()>) -> Result<Option<http::HeaderMap>, h2::Error> {
        let io = self.fixture.connect().await.stream;
        let (mut client, connection) = h2::client::handshake(io).await.unwrap();
        drop(tokio::spawn(connection));
        let (response, _) = client.send_request(request, true).unwrap();
        let mut body = within("the head", response).await.unwrap().into_body();
        within("the first half", body.data()).await.unwrap().unwrap();
        self.cut_now.notify_one();
        while within("the end", body.data()).await.transpose()?.is_some() {}
        body.trailers().await
    }
}

async fn send_half(stream: TcpStream, cut: Cut, kind: &'static str, cut_now: Arc<Notify>) {
    if let Cut::CloseHttp1 = cut {
        let mut upstream = RawConnection::new(stream);
        upstream.head().await;
        upstream.send(format!("HTTP/1.1 200 OK\r\ncontent-type: {kind}\r\n")).await;
        upstream.send("cache-control: max-age=600\r\ntransfer-encoding: chunked\r\n\r\n").await;
        upstream.send("4\r\nhalf\r\n").await;
        return cut_now.notified().await;
    }
    let mut connection = h2::server::handshake(stream).await.unwrap();
    while let Some(Ok((_, mut respond))) = connection.accept().await {
        let head = Response::builder().header("content-type", kind);
        let head = head.header("cache-control", "max-age=600").body(()).unwrap();
        let mut body = respond.send_response(head, false).unwrap();
        body.send_data(Bytes::from("half"), false).unwrap();
        tokio::select! {
            () = cut_now.notified() => {}
            _ = connection.accept() => return,
        }
        let Cut::Reset(reason) = cut else { return };
        body.send_reset(reason);
    }
}

#[tokio::test]
async fn half_a_response_fails_at_the_client_and_is_not_cached() {
    for cut in CUTS {
        let scene = Scene::start(cut, "text/plain").await;
        for coding in ["identity", "gzip"] {
            let get = |target| Request::get(target).header("accept-encoding", coding);
            let end = scene.ask_http2(get("http://a/kv/a").body(()).unwrap()).await;
            let end = end.map_err(|error| error.reason());
            assert_eq!(end, Err(Some(Reason::INTERNAL_ERROR)), "{cut:?}, {coding}");
            let rest = scene.ask_http1(get("/kv/a").header("host", "a").body(()).unwrap()).await;
            assert!(within("the end", rest.collect()).await.is_err(), "{cut:?}, {coding}");
        }
        until("all requests to fail at the task", || scene.fixture.stats().failed == 4).await;
    }
}

#[tokio::test]
async fn half_a_grpc_call_ends_as_unavailable() {
    for cut in CUTS {
        let scene = Scene::start(cut, "application/grpc").await;
        let call = Request::post("http://a/kv/a").header("content-type", "application/grpc");
        let trailers = scene.ask_http2(call.body(()).unwrap()).await.unwrap().unwrap();
        assert_eq!(trailers["grpc-status"], "14", "{cut:?}");
        until("the call to count", || scene.fixture.stats().failed == 1).await;
    }
}
