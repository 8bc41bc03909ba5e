//! Tells a caller why its connection does not reach the program.

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use mandoline_core::model::generation::Generation;
use mandoline_distributor::connections::ClientConnection;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::http::rejection::{Rejection, is_grpc};

/// Why a connection does not reach the program.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error(
        "this task needs TLS and a client certificate: send requests through a proxy of its cluster"
    )]
    NoTls,
    #[error("this task needs a client certificate: send requests through a proxy of its cluster")]
    NoCertificate,
    #[error("{0}")]
    Forbidden(String),
    #[error("no leader has named the job's callers yet")]
    CallersUnknown,
    #[error(
        "the program takes no connection at {0} ({1}): unless it is starting or stopping, let it listen there"
    )]
    ProgramClosed(SocketAddr, io::Error),
}

impl Refusal {
    fn response(&self, is_grpc: bool, generation: Generation) -> Response<Bytes> {
        match self {
            // This tells the caller that nothing has happened, so it may repeat even a write.
            Self::CallersUnknown | Self::ProgramClosed(..) => {
                Rejection::NoLease { generation }.answer(is_grpc)
            }
            _ => forbidden(&self.to_string(), is_grpc),
        }
    }
}

/// Returns a 403, or its counterpart in gRPC.
pub(super) fn forbidden(why: &str, is_grpc: bool) -> Response<Bytes> {
    if is_grpc {
        return Status::permission_denied(why).into_http();
    }
    let mut response = Response::new(Bytes::from(format!("mandoline: {why}\n")));
    *response.status_mut() = StatusCode::FORBIDDEN;
    response
}

/// Responds to the first request and closes the connection, so that a retry is judged anew.
pub(super) async fn refuse(connection: ClientConnection, why: &Refusal, generation: Generation) {
    let has_asked = CancellationToken::new();
    let service = service_fn(|request: Request<Incoming>| {
        has_asked.cancel();
        let response = why.response(is_grpc(request.headers()), generation);
        ready(Ok::<_, Infallible>(response.map(Full::new)))
    });
    let server = auto::Builder::new(TokioExecutor::new());
    let mut serving = pin!(server.serve_connection(TokioIo::new(connection), service));
    if has_asked.run_until_cancelled(timeout(TIMEOUT, serving.as_mut())).await.is_none() {
        serving.as_mut().graceful_shutdown();
        drop(timeout(TIMEOUT, serving).await);
    }
}

/// The time for a caller's first request, and again for reading the response.
const TIMEOUT: Duration = Duration::from_secs(10);
