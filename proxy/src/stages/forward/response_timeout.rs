//! How long the proxy waits for the head of a response.
//!
//! The *timeout* starts again whenever the request's body makes progress. The *deadline* is fixed,
//! and covers all attempts.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use http::header::HeaderMap;
use mandoline_config_values::units::HumanDuration;
use tokio::time::Instant;

use crate::config::route::RouteOptions;
use crate::hold::grpc_timeout::client_timeout;
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::forward::message::ForwardedRequest;
use crate::stages::observe::Exchange;

/// Returns the earlier of two deadlines: the client's `grpc-timeout`, and the route's
/// `total_timeout`.
pub(crate) fn deadline(
    exchange: &Exchange,
    options: &RouteOptions,
    grpc: Option<&HeaderMap>,
) -> Option<Instant> {
    // After a hold, the header has what is left of the client's time.
    let client_deadline = grpc.and_then(client_timeout);
    let client_deadline = client_deadline.and_then(|left| exchange.waits_since.checked_add(left));
    let total = options
        .total_timeout
        .and_then(|HumanDuration(timeout)| exchange.began.checked_add(timeout));
    [client_deadline, total].into_iter().flatten().min()
}

/// Waits for a response until `limit` after the last progress of the request's body, but not past
/// the deadline. Fails earlier if the body is slower than `limits.body_rate`.
pub(super) async fn wait_for_response<T>(
    forwarded: &ForwardedRequest<'_>,
    mut response: Pin<&mut impl Future<Output = T>>,
    limit: Duration,
    since: Instant,
) -> Result<T, ProxyError> {
    let ForwardedRequest { worker, setup, body, deadline, .. } = forwarded;
    // A gRPC stream may be idle for any length of time.
    let rate = if forwarded.is_grpc { 0 } else { setup.config.limits.body_rate };
    let timeout_error =
        || if body.waits_for_client() { ProxyError::SlowBody } else { ProxyError::ResponseTimeout };
    let mut until = since + limit;
    let mut timer = worker.deadlines.take(until);
    let mut before = body.pace();
    loop {
        let first = deadline.map_or(until, |deadline| deadline.min(until));
        timer.set(first);
        let response_or_timeout = poll_fn(|context| match response.as_mut().poll(context) {
            Poll::Ready(response) => Poll::Ready(Some(response)),
            Poll::Pending => timer.poll(context).map(|()| None),
        });
        if let Some(response) = response_or_timeout.await {
            worker.deadlines.give_back(timer);
            return Ok(response);
        }
        if Some(first) == *deadline {
            return Err(timeout_error());
        }
        let last_progress = body.last_progress().map(|last_progress| last_progress + limit);
        until = last_progress
            .filter(|last_progress| *last_progress > until)
            .ok_or_else(timeout_error)?;
        let pace = body.pace();
        if pace.is_below(rate, &before, limit / 2) {
            return Err(ProxyError::SlowBody);
        }
        before = pace;
    }
}
