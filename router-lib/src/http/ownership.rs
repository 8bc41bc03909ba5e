//! Accepts requests for this task's keys and refuses others: 421 in HTTP, `FAILED_PRECONDITION` in
//! gRPC. The refusal names the owner.
//!
//! The request's guard is held until the last byte of the response is read, so a hand-off waits for
//! the request. The handler finds the guard in the request's extensions as a [`KeyGuard`]. It can
//! check there if the key is still owned, and pass the fencing token to storage.
//!
//! A handler may find that its key is gone before it has done anything. It can then reject the
//! request as the layer does: with `Rejection::answer`, or in tonic with
//! `Err(Status::from(&rejection))`.
//!
//! If a task of an exclusive job transfers state (`slicelet::Builder::state`), the layer also
//! checks the guard before the response's head and each frame of its body. If the key has left,
//! the next owner may lack the handler's writes. So the caller gets a 502, `UNAVAILABLE` or an
//! aborted body, and the alarm `work_lost` counts the response.
//!
//! A stream without a length ends with an error if it is a body of tonic, of axum (with the feature
//! `axum`), or a boxed body with a boxed error. For any other type the layer cannot make an error,
//! so the stream goes on, and only the alarm tells. Let such a handler check its guard itself.
//!
//! In axum, put the layer around the outermost router. Within `nest` a path lacks its beginning, so
//! the key would be another segment.
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use mandoline::Slicelet;
//! use mandoline::http::key::KeyFrom;
//! use mandoline::http::ownership::{KeyGuard, OwnershipLayer};
//! use tower::{Layer, service_fn};
//!
//! # fn f(slicelet: Arc<Slicelet>) {
//! let handler = service_fn(|request: http::Request<String>| async move {
//!     let KeyGuard(guard) = request.extensions().get().expect("the layer adds it");
//!     Ok::<_, std::convert::Infallible>(http::Response::new(guard.fencing_token().to_string()))
//! });
//! let service = OwnershipLayer::new(slicelet, KeyFrom::path(1)).layer(handler);
//! # }
//! ```

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use tower::{Layer, Service};

use crate::guard::Guard;
use crate::http::cut::{CheckedBody, OwnershipCheck};
use crate::http::grpc_end::GrpcBody;
use crate::http::headers::SPILL;
use crate::http::key::KeyFrom;
use crate::http::load::{RequestCost, find_key};
use crate::http::rejection::{Rejection, is_grpc, is_local_rejection, strip_rejection_headers};
use crate::slicelet::Slicelet;

/// The guard of a request's key, in the extensions of each accepted request. A spilled request has
/// none.
#[derive(Clone, Debug)]
pub struct KeyGuard(pub Arc<Guard>);

/// A layer that accepts only requests for this task's keys.
#[derive(Clone)]
pub struct OwnershipLayer {
    slicelet: Arc<Slicelet>,
    key: KeyFrom,
}

impl OwnershipLayer {
    /// Makes a layer for the keys of `slicelet`, and counts accepted requests as load. `key` says
    /// where a request has its key.
    pub const fn new(slicelet: Arc<Slicelet>, key: KeyFrom) -> Self {
        Self { slicelet, key }
    }
}

impl<S> Layer<S> for OwnershipLayer {
    type Service = OwnershipService<S>;

    fn layer(&self, inner: S) -> OwnershipService<S> {
        OwnershipService { layer: self.clone(), inner }
    }
}

/// A service that sees only requests for its task's keys.
#[derive(Clone)]
pub struct OwnershipService<S> {
    layer: OwnershipLayer,
    inner: S,
}

/// The guard and the cost of a request in progress.
pub(crate) struct AcceptedRequest {
    guard: Option<KeyGuard>,
    count: Option<RequestCost>,
    check: Option<OwnershipCheck>,
}

/// Accepts a request if this task owns its key, and puts the guard into its extensions.
pub(crate) fn accept(
    slicelet: &Arc<Slicelet>,
    key: &KeyFrom,
    head: &mut Parts,
) -> Result<AcceptedRequest, Rejection> {
    let key = find_key(slicelet, key, head).map_err(Rejection::NoKey)?;
    // The cost is counted at the end of the request.
    let is_spilled = head.headers.contains_key(SPILL) && slicelet.takes_spilled();
    let guard =
        if is_spilled { None } else { Some(KeyGuard(Arc::new(slicelet.acquire_at(key, 0.0)?))) };
    if let Some(guard) = &guard {
        head.extensions.insert(guard.clone());
    }
    let count = RequestCost::begin(slicelet, key, head);
    let is_checked = slicelet.transfers_state() && slicelet.assignment().is_exclusive();
    let check = guard.as_ref().filter(|_| is_checked).map(|KeyGuard(guard)| OwnershipCheck {
        slicelet: Arc::clone(slicelet),
        guard: Arc::clone(guard),
        key,
        method: head.method.clone(),
        is_grpc: is_grpc(&head.headers),
    });
    Ok(AcceptedRequest { guard, count, check })
}

impl AcceptedRequest {
    /// Makes the final response. It carries the task's load, and holds the guard until its last
    /// byte.
    pub(crate) fn into_response<R: 'static>(
        self,
        mut response: Response<R>,
    ) -> Response<ResponseBody<R>> {
        if let Some(count) = self.count {
            count.finish(&mut response);
        }
        strip_rejection_headers(&mut response);

        // By a refusal of its own, the handler guarantees that it has done nothing.
        let Some(check) = self.check.filter(|_| !is_local_rejection(&response)) else {
            return response
                .map(|body| ResponseBody(BodyKind::Served { body, _guard: self.guard }));
        };
        match check.cut_response() {
            Some(error) => error.map(ResponseBody::from_text),
            None => check.wrap(response).map(|body| ResponseBody(BodyKind::Checked(body))),
        }
    }
}

/// The body of a response: from the handler, of a forwarded gRPC call, or the text of a refusal.
pub struct ResponseBody<R>(BodyKind<R>);

enum BodyKind<R> {
    Served { body: R, _guard: Option<KeyGuard> },
    Checked(CheckedBody<R>),
    Forwarded(GrpcBody),
    Refused(Bytes),
}

impl<R> ResponseBody<R> {
    /// Makes the response to a refused request.
    pub(crate) fn refused(why: &Rejection, is_grpc: bool) -> Response<Self> {
        why.answer(is_grpc).map(Self::from_text)
    }

    /// Makes the body of a gRPC call that another task answers.
    pub(crate) const fn forwarded(body: GrpcBody) -> Self {
        Self(BodyKind::Forwarded(body))
    }

    /// Makes a body without a handler.
    pub(crate) const fn from_text(text: Bytes) -> Self {
        Self(BodyKind::Refused(text))
    }
}

impl<R: Body<Data = Bytes> + Unpin> Body for ResponseBody<R> {
    type Data = Bytes;
    type Error = R::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, R::Error>>> {
        match &mut self.0 {
            BodyKind::Served { body, .. } => Pin::new(body).poll_frame(cx),
            BodyKind::Checked(body) => Pin::new(body).poll_frame(cx),
            BodyKind::Forwarded(body) => body.poll_frame(cx).map(|frame| frame.map(Ok)),
            BodyKind::Refused(text) if text.is_empty() => Poll::Ready(None),
            BodyKind::Refused(text) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(text))))),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            BodyKind::Served { body, .. } => body.is_end_stream(),
            BodyKind::Checked(body) => body.is_end_stream(),
            BodyKind::Forwarded(body) => body.is_end_stream(),
            BodyKind::Refused(text) => text.is_empty(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            BodyKind::Served { body, .. } => body.size_hint(),
            BodyKind::Checked(body) => body.size_hint(),
            BodyKind::Forwarded(_) => SizeHint::default(),
            BodyKind::Refused(text) => SizeHint::with_exact(text.len() as u64),
        }
    }
}

impl<S, B, R> Service<Request<B>> for OwnershipService<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    R: Send + 'static,
{
    type Response = Response<ResponseBody<R>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let OwnershipLayer { slicelet, key } = &self.layer;
        let (mut head, body) = request.into_parts();
        let is_grpc = is_grpc(&head.headers);
        let accepted = match accept(slicelet, key, &mut head) {
            Ok(accepted) => accepted,
            Err(why) => {
                return Box::pin(std::future::ready(Ok(ResponseBody::refused(&why, is_grpc))));
            }
        };
        let response = self.inner.call(Request::from_parts(head, body));
        Box::pin(async move { Ok(accepted.into_response(response.await?)) })
    }
}
