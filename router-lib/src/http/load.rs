//! Counts the cost of requests by their keys' slices, so that the assigner can balance them. For
//! servers that accept every request. [`crate::http::ownership::OwnershipLayer`] refuses requests
//! for other tasks' keys, and counts as well.
//!
//! Both layers also time the handler, so a task that is slow or fails gets fewer keys.
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use mandoline::Slicelet;
//! use mandoline::http::key::KeyFrom;
//! use mandoline::http::load::LoadLayer;
//! use tower::{Layer, service_fn};
//!
//! # fn f(slicelet: Arc<Slicelet>) {
//! # let handler = service_fn(|_: http::Request<String>| async { Ok::<_, std::convert::Infallible>(http::Response::new(String::new())) });
//! let service = LoadLayer::new(slicelet, KeyFrom::path(1)).layer(handler);
//! # }
//! ```

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::header::{CONTENT_LENGTH, HeaderValue};
use http::{Request, Response, request};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_source::KeyError;
use tokio::time::Instant;
use tower::{Layer, Service};

use crate::http::headers::LOAD;
use crate::http::key::KeyFrom;
use crate::http::rejection::is_grpc;
use crate::http::verdict::answer_kind;
use crate::slicelet::Slicelet;

/// The cost of a request, in units of load. A handler puts it into its response's extensions; the
/// default is 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cost(pub f64);

/// A layer that counts requests by the slices of their keys.
#[derive(Clone)]
pub struct LoadLayer {
    slicelet: Arc<Slicelet>,
    key: KeyFrom,
}

impl LoadLayer {
    /// Makes a layer for this task. `key` says where a request has its key; requests without a
    /// usable key are not counted.
    pub const fn new(slicelet: Arc<Slicelet>, key: KeyFrom) -> Self {
        Self { slicelet, key }
    }
}

impl<S> Layer<S> for LoadLayer {
    type Service = CountLoad<S>;

    fn layer(&self, inner: S) -> CountLoad<S> {
        CountLoad { layer: self.clone(), inner }
    }
}

/// A service with counted requests.
#[derive(Clone)]
pub struct CountLoad<S> {
    layer: LoadLayer,
    inner: S,
}

impl<S, B, R> Service<Request<B>> for CountLoad<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
    R: 'static,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<R>, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let LoadLayer { slicelet, key } = &self.layer;
        let (mut head, body) = request.into_parts();
        let key = find_key(slicelet, key, &head).ok();
        let count = key.and_then(|key| RequestCost::begin(slicelet, key, &mut head));
        let response = self.inner.call(Request::from_parts(head, body));
        Box::pin(async move {
            let mut response = response.await?;
            if let Some(count) = count {
                count.finish(&mut response);
            }
            Ok(response)
        })
    }
}

/// Finds a request's key, and sometimes records its text.
pub(crate) fn find_key(
    slicelet: &Slicelet,
    from: &KeyFrom,
    head: &request::Parts,
) -> Result<SliceKey, KeyError> {
    let key = from.find(head)?;
    slicelet.name_by(key, || from.bytes(head).ok());
    Ok(key)
}

/// The mark of a request already counted by another layer.
#[derive(Clone, Copy, Debug)]
struct AlreadyCounted;

/// The cost of a request, counted when this is dropped, even if the client left early.
pub(crate) struct RequestCost {
    slicelet: Arc<Slicelet>,
    key: SliceKey,
    cost: f64,
    began: Instant,
    is_upload: bool,
}

impl RequestCost {
    /// Starts to count a request, unless another layer does.
    pub(crate) fn begin(
        slicelet: &Arc<Slicelet>,
        key: SliceKey,
        head: &mut request::Parts,
    ) -> Option<Self> {
        let is_first_layer = head.extensions.insert(AlreadyCounted).is_none();
        is_first_layer.then(|| Self {
            slicelet: Arc::clone(slicelet),
            key,
            cost: 1.0,
            began: Instant::now(),
            is_upload: is_upload(head),
        })
    }

    /// Takes the cost from the handler's response. Then adds the task's total load to the response,
    /// so that callers of a job with spill know it.
    pub(crate) fn finish<R>(mut self, response: &mut Response<R>) {
        let handler_cost = response.extensions().get().map(|Cost(cost)| *cost);
        self.cost = handler_cost.unwrap_or(self.cost);
        if let Some(kind) = answer_kind(response, handler_cost.is_none() && !self.is_upload) {
            self.slicelet.note_answer(self.key, self.began.elapsed(), kind);
        }
        let slicelet = Arc::clone(&self.slicelet);
        drop(self); // the total includes this request
        if let Some(load) = slicelet.reported_load() {
            let load = HeaderValue::try_from(load.to_string()).expect("numbers fit a header");
            response.headers_mut().insert(LOAD, load);
        }
    }
}

impl Drop for RequestCost {
    fn drop(&mut self) {
        // An invalid cost counts as 1, so that a handler's mistake hides no request from the
        // balancer.
        if self.slicelet.count_at(self.key, self.cost).is_err() {
            let _counted = self.slicelet.count_at(self.key, 1.0);
        }
    }
}

/// Returns true if the handler may have to wait for the client. A layer takes any type of body, so
/// it cannot see when a body ends.
fn is_upload(head: &request::Parts) -> bool {
    let length = head.headers.get(CONTENT_LENGTH);
    match length.and_then(|length| length.to_str().ok()?.parse::<u64>().ok()) {
        Some(length) => length > UPLOAD_ABOVE_BYTES,
        // Calls of gRPC have no length, and most have a single message.
        None => !head.method.is_safe() && !is_grpc(&head.headers),
    }
}

/// A smaller body fits TCP's first window, so it arrives with its head.
const UPLOAD_ABOVE_BYTES: u64 = 14_000;
