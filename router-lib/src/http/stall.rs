//! Fails a response's body that stalls after its task has left the job.
//!
//! A frozen process closes no connection, and its kernel still answers keep-alive probes. So the
//! reader of a body would wait for ever, although the key has a new owner. The loss alone is no
//! reason to cut a body: a task that is only cut off from the assigners goes on sending.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use tokio::time::sleep;
use tower::{Layer, Service};

use crate::clerk::Clerk;
use crate::http::replay::BoxError;
use crate::http::route::{ToTask, wait_until_gone};

/// How long a read may wait for a task that has left the job. One that has left in order has 10 s
/// by default to finish its work.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The error of a stalled body.
#[derive(Debug, thiserror::Error)]
#[error("the task left the job in the middle of its response")]
#[non_exhaustive]
pub struct Stalled;

/// A layer between a [`RouteLayer`] and its HTTP client. It gives each response a [`WatchedBody`].
/// A `RouteLayer` cannot do that itself, because it returns the client's own type of body.
///
/// [`RouteLayer`]: crate::http::route::RouteLayer
#[derive(Clone, Debug)]
pub struct StallLayer(Clerk);

impl StallLayer {
    /// Watches the tasks of `clerk`.
    pub const fn new(clerk: Clerk) -> Self {
        Self(clerk)
    }
}

impl<S> Layer<S> for StallLayer {
    type Service = WatchStalls<S>;

    fn layer(&self, client: S) -> WatchStalls<S> {
        WatchStalls { clerk: self.0.clone(), client }
    }
}

/// An HTTP client whose responses have a [`WatchedBody`].
#[derive(Clone, Debug)]
pub struct WatchStalls<S> {
    clerk: Clerk,
    client: S,
}

impl<S, B, R> Service<Request<B>> for WatchStalls<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
{
    type Response = Response<WatchedBody<R>>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.client.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let clerk = self.clerk.clone();
        let task = request.extensions().get::<ToTask>().cloned();
        let watch = |body| WatchedBody::new(body, clerk, task);
        self.client.call(request).map_ok(|response| response.map(watch)).boxed()
    }
}

/// A body that fails with [`Stalled`] once a read has waited for [`STALL_TIMEOUT`], and its task
/// has left the job.
pub struct WatchedBody<R> {
    body: R,
    clerk: Clerk,
    /// `None` for a response from a gateway, which has no session.
    task: Option<ToTask>,
    /// Exists only while a read waits, so a caller that reads slowly is no stall.
    stall: Option<BoxFuture<'static, ()>>,
}

impl<R> WatchedBody<R> {
    pub(super) const fn new(body: R, clerk: Clerk, task: Option<ToTask>) -> Self {
        Self { body, clerk, task, stall: None }
    }
}

impl<R: Body<Error: Into<BoxError>> + Unpin> Body for WatchedBody<R> {
    type Data = R::Data;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<R::Data>, BoxError>>> {
        let Self { body, clerk, task, stall } = &mut *self;
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) {
            *stall = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let Some(task) = task else { return Poll::Pending };
        let waiting =
            stall.get_or_insert_with(|| until_stalled(clerk.clone(), task.clone()).boxed());
        ready!(waiting.poll_unpin(cx));
        *stall = None;
        Poll::Ready(Some(Err(Stalled.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<R> std::fmt::Debug for WatchedBody<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchedBody").field("task", &self.task).finish_non_exhaustive()
    }
}

async fn until_stalled(clerk: Clerk, task: ToTask) {
    sleep(STALL_TIMEOUT).await;
    wait_until_gone(&clerk, &task).await;
}
