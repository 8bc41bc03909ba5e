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

/// Says when nobody waits for an answer any longer: the client of gRPC, by its own word, or the
/// route's owner.
pub(crate) fn deadline(
    observed: &Exchange,
    options: &RouteOptions,
    grpc: Option<&HeaderMap>,
) -> Option<Instant> {
    // After a hold, the header has what is left of the client's time.
    let patience = grpc.and_then(client_timeout);
    let patience = patience.and_then(|left| observed.waits_since.checked_add(left));
    let total =
        options.total_timeout.and_then(|HumanDuration(most)| observed.began.checked_add(most));
    [patience, total].into_iter().flatten().min()
}

/// Waits for an answer as long as the body gets on at the route's rate at least, and for `limit`
/// after it last did; in no case longer than to the deadline.
pub(super) async fn within<T>(
    forwarded: &ForwardedRequest<'_>,
    mut answer: Pin<&mut impl Future<Output = T>>,
    limit: Duration,
    since: Instant,
) -> Result<T, ProxyError> {
    let ForwardedRequest { worker, setup, body, deadline, .. } = forwarded;
    // A stream of gRPC may say nothing for as long as both sides like.
    let rate = if forwarded.is_grpc { 0 } else { setup.config.limits.body_rate };
    let late =
        || if body.is_waiting() { ProxyError::SlowBody } else { ProxyError::ResponseTimeout };
    let mut until = since + limit;
    let mut timer = worker.deadlines.take(until);
    let mut before = body.pace();
    loop {
        let first = deadline.map_or(until, |deadline| deadline.min(until));
        timer.set(first);
        let answered = poll_fn(|context| match answer.as_mut().poll(context) {
            Poll::Ready(answer) => Poll::Ready(Some(answer)),
            Poll::Pending => timer.poll(context).map(|()| None),
        });
        if let Some(answer) = answered.await {
            worker.deadlines.give_back(timer);
            return Ok(answer);
        }
        if Some(first) == *deadline {
            return Err(late());
        }
        let moved = body.moved().map(|moved| moved + limit);
        until = moved.filter(|moved| *moved > until).ok_or_else(late)?;
        let pace = body.pace();
        if pace.is_below(rate, &before, limit / 2) {
            return Err(ProxyError::SlowBody);
        }
        before = pace;
    }
}
