//! Reads the requests of a caller that may only call the job, and refuses those that name a user.
//!
//! A program believes the headers in which a proxy names a user, and cannot tell its callers apart,
//! because they all come from loopback. All other requests go on unchanged, by the same version of
//! HTTP and over one connection.

use std::future::pending;
use std::io::Cursor;
use std::pin::pin;

use bytes::Bytes;
use http::header::UPGRADE;
use http::{Request, Response, StatusCode};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::upgrade::{self, OnUpgrade};
use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, copy_bidirectional, join, split};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::http::forwarding::UpstreamSocket;
use crate::http::headers::identity_header;
use crate::http::rejection::is_grpc;
use crate::terminator::refusal::forbidden;
use crate::terminator::relay::Downloads;

type ScreenError = Box<dyn std::error::Error + Send + Sync>;
type ScreenedResponse = Response<Either<Incoming, Full<Bytes>>>;

/// Returns once either side has closed the connection.
pub(super) async fn screen(
    mut caller: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    program: TcpStream,
    downloads: &Downloads,
) -> Result<(), ScreenError> {
    let (mut start, mut greeting) = ([0; HTTP2_START.len()], [0]);
    let program_closes = async {
        // A server of HTTP/2 may speak first.
        if program.peek(&mut greeting).await.is_ok_and(|length| length > 0) {
            pending::<()>().await;
        }
    };
    tokio::select! {
        read = caller.read_exact(&mut start) => read?,
        () = program_closes => return Ok(()),
    };

    let (rest, to_caller) = split(caller);
    let caller = TokioIo::new(join(Cursor::new(start).chain(rest), to_caller));
    // A program may refuse an upload and close. This socket then still reads the response.
    let program = TokioIo::new(UpstreamSocket::from(program));
    if start == HTTP2_START {
        screen_http2(caller, program, downloads).await
    } else {
        screen_http1(caller, program, downloads).await
    }
}

/// An HTTP/1 connection to the program.
struct Http1Link {
    sender: client::conn::http1::SendRequest<Incoming>,
    /// Both sides of a WebSocket, once the program has accepted it.
    socket: Option<(OnUpgrade, OnUpgrade)>,
}

async fn screen_http1(
    caller: impl hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    program: TokioIo<UpstreamSocket<TcpStream>>,
    downloads: &Downloads,
) -> Result<(), ScreenError> {
    let (sender, connection) = client::conn::http1::handshake(program).await?;
    let mut connection = AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades()));
    let link = &Mutex::new(Http1Link { sender, socket: None });
    let service = service_fn(move |request| async move { link.lock().await.send(request).await });
    let mut server = server::conn::http1::Builder::new();
    server.header_read_timeout(None).auto_date_header(false);
    let mut serving = pin!(server.serve_connection(caller, service).with_upgrades());

    let program_closes = async {
        drop((&mut connection).await);
        if link.lock().await.socket.is_some() {
            pending::<()>().await;
        }
    };
    tokio::select! {
        served = serving.as_mut() => served?,
        () = program_closes => {
            let _in_flight = downloads.begin();
            serving.as_mut().graceful_shutdown();
            serving.await?;
        }
    }

    let Some((caller, program)) = link.lock().await.socket.take() else { return Ok(()) };
    let (mut caller, mut program) = (TokioIo::new(caller.await?), TokioIo::new(program.await?));
    copy_bidirectional(&mut caller, &mut program).await?;
    Ok(())
}

impl Http1Link {
    async fn send(&mut self, mut request: Request<Incoming>) -> hyper::Result<ScreenedResponse> {
        if let Some(refusal) = refusal_of(&request) {
            return Ok(refusal);
        }
        // Another protocol, such as h2c, could have further requests, which nobody would read here.
        let mut protocols = request.headers().get_all(UPGRADE).iter();
        if !protocols.all(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket")) {
            request.headers_mut().remove(UPGRADE);
        }

        let caller = upgrade::on(&mut request);
        self.sender.ready().await?;
        let mut response = self.sender.send_request(request).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.socket = Some((caller, upgrade::on(&mut response)));
        }
        Ok(response.map(Either::Left))
    }
}

async fn screen_http2(
    caller: impl hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    program: TokioIo<UpstreamSocket<TcpStream>>,
    downloads: &Downloads,
) -> Result<(), ScreenError> {
    let mut client = client::conn::http2::Builder::new(TokioExecutor::new());
    client.initial_stream_window_size(STREAM_WINDOW_BYTES);
    client.initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let (sender, connection) = client.handshake::<_, Incoming>(program).await?;
    let service = service_fn(move |request: Request<Incoming>| {
        let mut sender = sender.clone();
        async move {
            match refusal_of(&request) {
                Some(refusal) => Ok(refusal),
                None => sender.send_request(request).await.map(|it| it.map(Either::Left)),
            }
        }
    });
    let mut server = server::conn::http2::Builder::new(TokioExecutor::new());
    server.initial_stream_window_size(STREAM_WINDOW_BYTES);
    server.initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    server.max_concurrent_streams(STREAMS_MAX).auto_date_header(false);
    let mut serving = pin!(server.serve_connection(caller, service));

    tokio::select! {
        served = serving.as_mut() => served?,
        _ = connection => {
            // The last responses may wait here for the caller's window, where no relay sees them.
            let _in_flight = downloads.begin();
            serving.as_mut().graceful_shutdown();
            serving.await?;
        }
    }
    Ok(())
}

fn refusal_of(request: &Request<Incoming>) -> Option<ScreenedResponse> {
    let name = identity_header(request.headers())?;
    let why = format!(
        "only a caller with the permission `proxy` may send the header {name}: leave it out, or give the caller that permission"
    );
    Some(forbidden(&why, is_grpc(request.headers())).map(|body| Either::Right(Full::new(body))))
}

/// The first bytes of HTTP/2. Each request of HTTP/1 is longer, and begins differently.
const HTTP2_START: [u8; 4] = *b"PRI ";
/// Both hops are short, so a small window costs no speed.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// It takes 256 stalled streams to block the others.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// As many as a gate takes. The program's own limit holds too.
const STREAMS_MAX: u32 = 10_000;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::HeaderMap;
    use http_body_util::BodyExt as _;
    use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a screen. Returns the caller's end and the program's.
    async fn start() -> (DuplexStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (caller, screened) = duplex(1_000);
        let downloads = Arc::<Downloads>::default();
        tokio::spawn(async move { screen(screened, near, &downloads).await });
        (caller, listener.accept().await.unwrap().0)
    }

    async fn send(to: &mut (impl AsyncWrite + Unpin), text: &str) {
        to.write_all(text.as_bytes()).await.unwrap();
    }

    async fn read_head(from: &mut (impl AsyncRead + Unpin)) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(from.read_u8().await.unwrap().into());
        }
        head
    }

    async fn read_rest(from: &mut (impl AsyncRead + Unpin)) -> String {
        let mut rest = String::new();
        from.read_to_string(&mut rest).await.unwrap();
        rest
    }

    #[tokio::test]
    async fn each_request_of_a_connection_is_checked() {
        const PLAIN: &str = "GET /ann HTTP/1.1\r\nhost: a\r\n\r\n";
        const DONE: &str = "HTTP/1.1 204 No Content\r\n\r\n";
        for name in ["mandoline-subject", "Mandoline_Auth", "mandoline.assertion"] {
            let (mut caller, mut program) = start().await;
            send(&mut caller, PLAIN).await;
            assert_eq!(read_head(&mut program).await, PLAIN);
            send(&mut program, DONE).await;
            assert_eq!(read_head(&mut caller).await, DONE);

            let forged = format!("GET / HTTP/1.1\r\n{name}: bob\r\nconnection: close\r\n\r\n");
            send(&mut caller, &forged).await;
            let response = read_rest(&mut caller).await;
            assert!(response.starts_with("HTTP/1.1 403") && response.contains("`proxy`"), "{name}");
            assert_eq!(read_rest(&mut program).await, "");
        }
    }

    #[tokio::test]
    async fn only_a_websocket_may_leave_http() {
        let upgrade = |protocol| format!("connection: upgrade\r\nupgrade: {protocol}\r\n\r\n");
        let (mut caller, mut program) = start().await;
        send(&mut caller, &format!("GET / HTTP/1.1\r\n{}", upgrade("h2c"))).await;
        assert!(!read_head(&mut program).await.contains("h2c"));

        let (mut caller, mut program) = start().await;
        let request = format!("GET / HTTP/1.1\r\n{}", upgrade("websocket"));
        send(&mut caller, &request).await;
        assert_eq!(read_head(&mut program).await, request);
        let response = format!("HTTP/1.1 101 Switching Protocols\r\n{}", upgrade("websocket"));
        send(&mut program, &format!("{response}hello")).await;
        assert_eq!(read_head(&mut caller).await, response);
        send(&mut caller, "bye").await;
        caller.shutdown().await.unwrap();
        assert_eq!(read_rest(&mut program).await, "bye");
        drop(program);
        assert_eq!(read_rest(&mut caller).await, "hello");
    }

    #[tokio::test]
    async fn the_caller_sees_the_program_close_after_its_whole_response() {
        let (mut caller, program) = start().await;
        drop(program);
        assert_eq!(read_rest(&mut caller).await, "");

        let (mut caller, mut program) = start().await;
        send(&mut caller, "GET / HTTP/1.1\r\n\r\n").await;
        read_head(&mut program).await;
        let body = "x".repeat(5_000);
        send(&mut program, &format!("HTTP/1.1 200 OK\r\ncontent-length: 5000\r\n\r\n{body}")).await;
        drop(program);
        read_head(&mut caller).await;
        assert_eq!(read_rest(&mut caller).await, body);
    }

    #[tokio::test]
    async fn http2_keeps_its_bodies_and_trailers_and_names_no_user() {
        let (caller, program) = start().await;
        let trailers = || HeaderMap::from_iter([(http::header::ETAG, 7.into())]);
        let echo = service_fn(move |request: Request<Incoming>| async move {
            let body = request.into_body().with_trailers(async move { Some(Ok(trailers())) });
            hyper::Result::Ok(Response::new(body))
        });
        let server = server::conn::http2::Builder::new(TokioExecutor::new());
        let program = tokio::spawn(server.serve_connection(TokioIo::new(program), echo));
        let handshake = client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(caller));
        let (mut sender, connection) = handshake.await.unwrap();
        let connection = tokio::spawn(connection);

        let body = Bytes::from(vec![7; 3 * STREAM_WINDOW_BYTES as usize]);
        let mut ask = |name, value| {
            let request = Request::post("http://a/ann").header(name, value);
            sender.send_request(request.body(Full::new(body.clone())).unwrap())
        };
        assert_eq!(ask("mandoline-subject", "bob").await.unwrap().status(), 403);
        let response = ask("x-user", "bob").await.unwrap().collect().await.unwrap();
        assert_eq!(response.trailers(), Some(&trailers()));
        assert!(response.to_bytes() == body);

        program.abort();
        drop(connection.await.unwrap());
        assert!(sender.is_closed());
    }
}
