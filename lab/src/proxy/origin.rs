//! The four tasks behind the compared proxies: one process with one thread, so that a request costs
//! as little as possible outside the proxy.
//!
//! They answer a request with 512 bytes, one for `.../bytes/N` with N bytes, `.../cached/..` with a
//! lifetime, and gRPC with one message of 64 bytes and trailers. They read the request's body
//! first, since nginx takes a task that does not read it for broken.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::LazyLock;

use bytes::Bytes;
use clap::Args;
use futures_util::stream;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::{Request, Response};
use http_body::{Body, Frame};
use http_body_util::{BodyExt, Either, Full, StreamBody};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use mandoline::Slicelet;
use mandoline_cli_support::shutdown_signal;
use mandoline_core::model::user_error::UserError;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// Runs the tasks for `mandoline-lab proxy`
#[derive(Debug, Args)]
pub(crate) struct OriginArgs {
    /// Addresses of the tasks, one for each
    #[arg(long, value_delimiter = ',')]
    listen: Vec<SocketAddr>,
    /// Address of an assigner
    #[arg(long)]
    assigner: SocketAddr,
}

/// Returns a task's name.
pub(crate) fn name(nth: usize) -> String {
    format!("kv-{nth}")
}

/// Serves until a signal.
pub(crate) async fn run(args: OriginArgs) -> Result<ExitCode, UserError> {
    let stop = shutdown_signal::on_signal()?;
    let failed =
        |error: &dyn std::error::Error| UserError::new("the tasks did not start").because(error);
    let server_stop = stop.clone();
    let listen = args.listen.clone();
    let serving = tokio::task::spawn_blocking(move || serve(&listen, &server_stop));
    let mut slicelets = Vec::new();
    for (nth, address) in args.listen.iter().enumerate() {
        let builder = Slicelet::builder("kv", &name(nth), &address.to_string());
        let started = builder.assigners([args.assigner.to_string()]).start();
        slicelets.push(started.map_err(|error| failed(&error))?);
    }
    let result = serving.await.map_err(|error| failed(&error))?;
    drop(slicelets);
    result.map(|()| ExitCode::SUCCESS).map_err(|error| failed(&error))
}

/// Serves all tasks from this thread.
fn serve(listen: &[SocketAddr], stop: &CancellationToken) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        for address in listen {
            let listener = TcpListener::bind(address).await?;
            drop(tokio::spawn(accept(listener)));
        }
        stop.cancelled().await;
        Ok(())
    })
}

async fn accept(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        drop(stream.set_nodelay(true));
        drop(tokio::spawn(async move {
            let server = auto::Builder::new(TokioExecutor::new());
            // Clients disconnect at the end of a round.
            drop(server.serve_connection(TokioIo::new(stream), service_fn(respond)).await);
        }));
    }
}

type OriginBody =
    Either<Full<Bytes>, StreamBody<stream::Iter<std::array::IntoIter<OriginFrame, 2>>>>;
type OriginFrame = Result<Frame<Bytes>, Infallible>;

async fn respond(request: Request<Incoming>) -> Result<Response<OriginBody>, hyper::Error> {
    let is_grpc = request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == GRPC);
    let requested_bytes =
        request.uri().path().rsplit_once("/bytes/").and_then(|(_, bytes)| bytes.parse().ok());
    let is_for_cache = request.uri().path().contains("/cached/");
    let is_for_text = request.uri().path().ends_with("/text");
    if !request.body().is_end_stream() {
        request.into_body().collect().await?;
    }
    if is_for_text {
        let mut response = Response::new(Either::Left(Full::new(Bytes::from_static(PAGE))));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html"));
        return Ok(response);
    }
    if !is_grpc {
        let bytes: usize = requested_bytes.unwrap_or(512);
        let mut response =
            Response::new(Either::Left(Full::new(BODY.slice(..bytes.min(BODY.len())))));
        if is_for_cache {
            response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("max-age=3600"));
        }
        return Ok(response);
    }
    Ok(grpc_response())
}

fn grpc_response() -> Response<OriginBody> {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let message = Frame::data(Bytes::from_static(MESSAGE));
    let pieces = [Ok(message), Ok(Frame::trailers(trailers))];
    let mut response = Response::new(Either::Right(StreamBody::new(stream::iter(pieces))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
    response
}

/// The longest response.
static BODY: LazyLock<Bytes> = LazyLock::new(|| vec![b'x'; 10 << 20].into());

/// A page of text that never changes, so that runs of different versions compare.
const PAGE: &[u8] = include_bytes!("../../../LICENSE");

/// A gRPC message: not compressed, 64 bytes.
pub(crate) const MESSAGE: &[u8; 69] = &{
    let mut message = [b'x'; 69];
    let prefix = [0, 0, 0, 0, 64];
    let mut at = 0;
    while at < prefix.len() {
        message[at] = prefix[at];
        at += 1;
    }
    message
};
/// Content type of gRPC.
pub(crate) const GRPC: &str = "application/grpc";
