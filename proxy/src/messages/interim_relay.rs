//! Forwards a task's interim responses to the client while the proxy waits for the final one.
//!
//! The proxy asks the client for the body only after the task has sent `100 Continue`. If a task
//! rejects the request by its head, nobody has to send the body (RFC 9110, 10.1.1). Other interim
//! responses, such as `103 Early Hints`, are forwarded unchanged (RFC 9110, 15.2).
//!
//! A gate may let a request wait, and refuse it when its key has moved. So a body that is too long
//! to be sent twice goes to a gate only after `100 Continue`, whether or not its client asks.
//!
//! Connections of HTTP/2 to a task show no interim responses.

use std::borrow::Cow;
use std::pin::Pin;
use std::time::Duration;

use http::StatusCode;
use http::header::{self, HeaderMap, HeaderValue};
use mandoline::http::forwarding::CONTINUE_TIMEOUT;
use mandoline::http::headers::{OWN_EXPECT, has_rare, strip_hop_by_hop};
use mandoline_http1::head::ResponseHead;
use tokio::time::timeout;

use crate::messages::client_body::ClientBody;
use crate::messages::interim_responses::InterimSender;

/// The other end of a connection, as far as interim responses go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InterimPeer {
    Http1,
    /// It always sends `100 Continue` or a final response, so the proxy waits without a timeout.
    Gate,
    Http2,
}

/// Forwards a task's interim responses.
pub(crate) struct InterimRelay<'a> {
    body: &'a ClientBody,
    /// Set if the client can receive interim responses.
    client: Option<&'a InterimSender>,
    /// Set if the proxy waits for `100 Continue`.
    continue_timeout: Option<Duration>,
}

impl<'a> InterimRelay<'a> {
    /// Prepares the headers of a request for sending. `limit` is the timeout of the response.
    pub(crate) fn new(
        headers: &mut Cow<'_, HeaderMap>,
        body: &'a ClientBody,
        peer: InterimPeer,
        limit: Duration,
    ) -> Self {
        let client = body.interims().filter(|_| peer != InterimPeer::Http2);
        let expects = has_rare(headers, &header::EXPECT);
        if peer == InterimPeer::Gate && body.hold_back_if_long() {
            if !expects {
                headers.to_mut().insert(header::EXPECT, HeaderValue::from_static("100-continue"));
                headers.to_mut().insert(OWN_EXPECT, HeaderValue::from_static("1"));
            }
            return Self { body, client, continue_timeout: None };
        }
        let awaits_continue = expects && client.is_some() && body.hold_back();
        if expects && !awaits_continue {
            headers.to_mut().remove(header::EXPECT);
        }
        Self {
            body,
            client,
            continue_timeout: awaits_continue.then(|| CONTINUE_TIMEOUT.min(limit / 2)),
        }
    }

    /// Forwards an interim response. `via` names this proxy, as in the final response.
    pub(crate) fn forward(&self, interim: ResponseHead, via: HeaderValue) {
        if interim.status == StatusCode::CONTINUE {
            return self.body.release();
        }
        let Some(client) = self.client else { return };
        let mut headers = interim.headers;
        strip_hop_by_hop(&mut headers);
        headers.append(header::VIA, via);
        client.send(interim.status, &headers);
    }

    /// Waits for the final response. If the task does not ask for the body in time, it gets the
    /// body all the same.
    pub(crate) async fn wait_for<T>(&self, mut response: Pin<&mut impl Future<Output = T>>) -> T {
        if let Some(wait) = self.continue_timeout {
            if let Ok(response) = Box::pin(timeout(wait, &mut response)).await {
                return response;
            }
            self.body.release();
        }
        response.await
    }
}
