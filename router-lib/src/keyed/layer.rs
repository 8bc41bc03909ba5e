//! The layer that gives each HTTP or gRPC request the entry of its key.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{Request, Response};
use http_body::Body;
use http_body_util::Empty;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tower::{Layer, Service};

use crate::http::backhaul::Backhaul;
use crate::http::cut::StreamKind;
use crate::http::headers::ROUTED;
use crate::http::key::KeyFrom;
use crate::http::load::RequestCost;
use crate::http::rejection::{Rejection, is_grpc, is_local_rejection, strip_rejection_headers};
use crate::http::replay::BoxError;
use crate::http::route::Routing;
use crate::keyed::body::{BodyPermit, BoxedBody, FramePoll, KeyedBody, boxed};
use crate::keyed::entry::Entry;
use crate::keyed::error::Error;
use crate::keyed::map::{Keyed, REQUEST_ENTRY};
use crate::keyed::request_id::{Purpose, RequestId};
use crate::keyed::saved_output::when_saved;
use crate::keyed::task::MapTask;
use crate::keyed::values::Value;
use crate::startup_warning::warn_or_print;

/// A layer that puts an [`Entry`] into each request for a key of this task, and counts its load.
///
/// The key stays until the response's last byte. If it cannot, the layer drops the handler, and the
/// caller gets [`Error::KeyLeft`] or an aborted body. Server-sent events for a GET end as soon as
/// their key is about to move, because their client reconnects.
///
/// With a store, a response and each frame of its body wait until the key's earlier changes are
/// saved. If that fails, the caller gets [`Error::NotSaved`] or an aborted body.
///
/// A request without a key gets a 400, so add routes such as a health check after the layer. In
/// axum, put it around the outermost router, because `nest` cuts off the beginning of the path.
pub struct KeyedLayer<T> {
    map: Keyed<T>,
    /// `None` for a kind of key that a map cannot use.
    key: Option<Arc<KeyFrom>>,
    backhaul: Option<Arc<Backhaul>>,
}

/// A service behind a [`KeyedLayer`].
pub struct KeyedService<T, S> {
    layer: KeyedLayer<T>,
    inner: S,
}

impl<T: Value> Keyed<T> {
    /// Makes a layer that refuses requests for other tasks' keys, as [`crate::http::ownership`]
    /// does. Use it if callers route by key, such as through the proxy.
    pub fn ownership(&self, key: KeyFrom) -> KeyedLayer<T> {
        let is_usable = key.is_whole() && !key.reads_body();
        if !is_usable {
            warn_or_print(&format!("key {key}: {}", Error::UnsupportedKey));
        }
        KeyedLayer { map: self.clone(), key: is_usable.then(|| Arc::new(key)), backhaul: None }
    }

    /// Makes a layer that forwards requests for other tasks' keys, as [`crate::http::backhaul`]
    /// does. So any task takes any request.
    pub fn backhaul(&self, key: KeyFrom) -> KeyedLayer<T> {
        self.backhaul_routed(Routing::new(self.clerk().clone(), key))
    }

    /// Does the same with your own [`Routing`], such as one with another timeout or with gateways.
    pub fn backhaul_routed(&self, routing: Routing) -> KeyedLayer<T> {
        let layer = self.ownership(routing.key().clone());
        let backhaul = Backhaul::new(&self.shared.task.name, self.slicelet(), routing);
        KeyedLayer { backhaul: Some(backhaul), ..layer }
    }
}

impl<T, S> Layer<S> for KeyedLayer<T> {
    type Service = KeyedService<T, S>;

    fn layer(&self, inner: S) -> KeyedService<T, S> {
        KeyedService { layer: self.clone(), inner }
    }
}

impl<T, S, B, R> Service<Request<B>> for KeyedService<T, S>
where
    T: Value,
    S: Service<Request<B>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
    R: Body<Data = Bytes> + Send + 'static,
    R::Error: Into<BoxError>,
{
    type Response = Response<KeyedBody>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // The request may have to wait for its key, so it takes along the service that is ready.
        let clone = self.clone();
        let Self { layer, inner } = std::mem::replace(self, clone);
        Box::pin(async move {
            let (head, body) = request.into_parts();
            match (layer.admit(&head).await, &layer.backhaul) {
                (Ok(entry), _) => layer.serve(inner, head, body, Arc::new(entry)).await,
                (Err(Error::Rejected(refused)), Some(backhaul)) if layer.may_forward(&head) => {
                    // A ready service may hold capacity, such as a place in a concurrency limit.
                    drop(inner);
                    let request = Request::from_parts(head, body);
                    Ok(forward(&layer.map.shared.task, backhaul, request, &refused).await)
                }
                (Err(error), _) => Ok(error_response(&error, is_grpc(&head.headers))),
            }
        })
    }
}

impl<T: Value> KeyedLayer<T> {
    async fn admit(&self, head: &Parts) -> Result<Entry<T>, Error> {
        let key = self.key.as_ref().ok_or(Error::UnsupportedKey)?;
        let bytes = key.bytes(head).map_err(Rejection::NoKey)?;
        let text = str::from_utf8(&bytes).map_err(|_| Error::KeyEncoding)?;
        let request = self.map.values.remember_for().map(|_| RequestId::of_request(head));
        self.map
            .admit(text, key.is_public(), Purpose::Request(request.transpose()?.flatten()))
            .await
    }

    /// Returns false if the request is safer with the proxy that has sent it.
    ///
    /// A task without a lease gets requests that are meant for a session that is about to end: its
    /// own, or that of the process before it at this address. The proxy then aborts the requests in
    /// flight, and cannot know whether they had an effect. A refusal lets it wait and retry.
    fn may_forward(&self, head: &Parts) -> bool {
        !head.headers.contains_key(ROUTED) || self.map.slicelet().lease().is_some()
    }

    async fn serve<S, B, R>(
        &self,
        mut inner: S,
        mut head: Parts,
        body: B,
        entry: Arc<Entry<T>>,
    ) -> Result<Response<KeyedBody>, S::Error>
    where
        S: Service<Request<B>, Response = Response<R>>,
        R: Body<Data = Bytes> + Send + 'static,
        R::Error: Into<BoxError>,
    {
        let is_grpc = is_grpc(&head.headers);
        let method = head.method.clone();
        let cost = RequestCost::begin(self.map.slicelet(), entry.hold().key.hash, &mut head);
        head.extensions.insert(Entry::clone(&entry));

        let handler = async move { inner.call(Request::from_parts(head, body)).await };
        let mut response = tokio::select! {
            biased;
            response = REQUEST_ENTRY.scope(Arc::clone(&entry) as _, handler) => response?,
            () = entry.hold().ended() => return Ok(error_response(&Error::KeyLeft, is_grpc)),
        };

        // The handler may have written, so from here on the caller must get no refusal.
        if let Err(error) = entry.hold().check() {
            return Ok(error_response(&error, is_grpc));
        }
        if is_local_rejection(&response) && Rejection::read(&response).is_some() {
            return Ok(error_response(&Error::OtherKey, is_grpc));
        }
        strip_rejection_headers(&mut response);
        if let Some(cost) = cost {
            cost.finish(&mut response);
        }
        let kind = StreamKind::of(&method, response.headers());
        let mut response = response.map(boxed);
        if self.map.shared.task.engine.has_store() {
            let saved = Box::pin(when_saved(response, Arc::clone(entry.hold()), kind));
            response = match REQUEST_ENTRY.scope(Arc::clone(&entry) as _, saved).await {
                Ok(response) => response,
                Err(error) => return Ok(error_response(&error, is_grpc)),
            };
        }
        Ok(response.map(|body| KeyedBody::watched(body, kind, entry)))
    }
}

impl<T: Value> BodyPermit for Arc<Entry<T>> {
    fn until_cut(&self, kind: StreamKind) -> BoxFuture<'static, ()> {
        let entry = Self::clone(self);
        Box::pin(async move {
            match kind {
                StreamKind::Subscription => entry.leaving().await,
                StreamKind::Grpc | StreamKind::Plain => entry.hold().ended().await,
            }
        })
    }

    fn poll(&self, body: &mut BoxedBody, cx: &mut Context<'_>) -> Result<FramePoll, Error> {
        // The poll may run the handler's code, so the check comes after it.
        let poll = || Pin::new(body).poll_frame(cx);
        let frame = REQUEST_ENTRY.sync_scope(Self::clone(self) as _, poll);
        self.hold().check().map(|()| frame)
    }
}

/// A forwarded request, for which a drain waits.
struct ForwardPermit {
    task: Arc<MapTask>,
    _in_flight: TaskTrackerToken,
}

impl BodyPermit for ForwardPermit {
    fn until_cut(&self, kind: StreamKind) -> BoxFuture<'static, ()> {
        let steps = &self.task.steps;
        match kind {
            // It would never end, and so keep the server from stopping.
            StreamKind::Subscription => steps.left.clone().cancelled_owned().boxed(),
            StreamKind::Grpc | StreamKind::Plain => steps.cut.clone().cancelled_owned().boxed(),
        }
    }

    fn poll(&self, body: &mut BoxedBody, cx: &mut Context<'_>) -> Result<FramePoll, Error> {
        Ok(Pin::new(body).poll_frame(cx))
    }
}

async fn forward<B>(
    task: &Arc<MapTask>,
    backhaul: &Arc<Backhaul>,
    request: Request<B>,
    refused: &Rejection,
) -> Response<KeyedBody>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let is_grpc = is_grpc(request.headers());
    let method = request.method().clone();
    let permit = ForwardPermit { task: Arc::clone(task), _in_flight: task.forwarded.token() };
    let forwarded = backhaul.pass_on::<B, Empty<Bytes>>(request, refused);
    let Some(response) = task.steps.cut.run_until_cancelled(forwarded).await else {
        return error_response(&Error::KeyLeft, is_grpc);
    };
    let kind = StreamKind::of(&method, response.headers());
    response.map(|body| KeyedBody::watched(boxed(body), kind, permit))
}

fn error_response(error: &Error, is_grpc: bool) -> Response<KeyedBody> {
    error.response(is_grpc).map(KeyedBody::text)
}

impl<T> Clone for KeyedLayer<T> {
    fn clone(&self) -> Self {
        Self { map: self.map.clone(), key: self.key.clone(), backhaul: self.backhaul.clone() }
    }
}

impl<T, S: Clone> Clone for KeyedService<T, S> {
    fn clone(&self) -> Self {
        self.layer.layer(self.inner.clone())
    }
}
