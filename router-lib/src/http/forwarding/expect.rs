//! `Expect: 100-continue` across hyper, so that a server can refuse an upload before it is sent
//! (RFC 9110, 10.1.1).
//!
//! hyper's server asks its caller for the body when the body is first read. So the forwarder does
//! not read it before the next server has asked.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{Request, StatusCode, header};
use http_body::{Body, Frame, SizeHint};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::http::headers::has_rare;

/// The wait for `100 Continue`. Many servers never send it, and wait for the body. Clients use the
/// same timeout.
pub const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// A body that may have to wait for `100 Continue`.
pub struct HeldBody<B> {
    body: B,
    wait: Option<BoxFuture<'static, ()>>,
}

/// Holds the body of an HTTP/1.1 request with `Expect` until the server asks for it.
pub fn hold_body<B>(mut request: Request<B>) -> Request<HeldBody<B>> {
    if !has_rare(request.headers(), &header::EXPECT) {
        return request.map(|body| HeldBody { body, wait: None });
    }
    let got_continue = CancellationToken::new();
    let wait = got_continue.clone().cancelled_owned();
    hyper::ext::on_informational(&mut request, move |interim| {
        if interim.status() == StatusCode::CONTINUE {
            got_continue.cancel();
        }
    });
    // The timeout begins with the first poll, after the head has been written.
    let wait = async { timeout(CONTINUE_TIMEOUT, wait).await.unwrap_or_default() };
    request.map(|body| HeldBody { body, wait: Some(Box::pin(wait)) })
}

impl<B: Body + Unpin> Body for HeldBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        if let Some(wait) = &mut self.wait {
            ready!(wait.as_mut().poll(context));
            self.wait = None;
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
