//! Calls an auth service by plain HTTP.
//!
//! The service gets a `GET` with the headers of the client's request. Status 2xx lets the request
//! pass. Any other response below 500 goes to the client.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::header::{self, HeaderName, HeaderValue};
use http::{Request, Response};
use http_body_util::{BodyExt, Empty, Limited};
use mandoline_core::model::user_error::chain;
use mandoline_plumbing::lock::lock;
use mandoline_upstream::http_client::{HttpConnection, ServiceUrl, connect};
use mandoline_upstream::tls::UpstreamTls;

use crate::config::trusted_proxies::{X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PROTO};
use crate::identity::auth_method::{AuthServiceError, AuthVerdict, RequestHead};
use crate::messages::verified_headers::dashed;
use crate::own_responses::refusals::ReadyResponse;
use crate::services::auth_client::{DENIAL_MAX_BYTES, accepted_head, strip_body_headers};

/// A client of one service.
pub(super) struct PlainClient {
    url: ServiceUrl,
    tls: Option<Arc<UpstreamTls>>,
    idle: Mutex<Vec<HttpConnection>>,
}

/// The most idle connections to keep.
const IDLE_MAX: usize = 64;

const X_FORWARDED_METHOD: HeaderName = HeaderName::from_static("x-forwarded-method");
const X_FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");
const X_ORIGINAL_METHOD: HeaderName = HeaderName::from_static("x-original-method");
const X_ORIGINAL_URL: HeaderName = HeaderName::from_static("x-original-url");

/// Returns true if a service may take the header for one that a proxy sets.
fn is_original(name: &str) -> bool {
    dashed(name).starts_with("x-original-")
}

impl PlainClient {
    pub(super) const fn new(url: ServiceUrl, tls: Option<Arc<UpstreamTls>>) -> Self {
        Self { url, tls, idle: Mutex::new(Vec::new()) }
    }

    pub(super) async fn decide(&self, head: RequestHead) -> Result<AuthVerdict, AuthServiceError> {
        let request = self.request(head);
        let idle_connection = lock(&self.idle).pop();
        if let Some(mut connection) = idle_connection
            && connection.ready().await.is_ok()
            && let Ok(response) = connection.send_request(request.clone()).await
        {
            return self.verdict(response, connection).await;
        }
        // An idle connection may have been closed, and a GET can be repeated.
        let connected = connect(&self.url.endpoint, self.tls.as_deref()).await;
        let mut connection = connected.map_err(|error| unavailable(&error))?;
        let response =
            connection.send_request(request).await.map_err(|error| unavailable(&error))?;
        self.verdict(response, connection).await
    }

    fn request(&self, head: RequestHead) -> Request<Empty<Bytes>> {
        let RequestHead { method, target, mut headers, host, is_https, client, .. } = head;
        strip_body_headers(&mut headers);
        let text =
            |text: &str| HeaderValue::from_str(text).expect("a part of a request is visible");
        // Some services prefer `x-original-*` headers, so the client must not set them.
        let original = headers.keys().filter(|name| is_original(name.as_str()));
        for name in original.cloned().collect::<Vec<HeaderName>>() {
            headers.remove(name);
        }
        let scheme = if is_https { "https" } else { "http" };
        let url = format!("{scheme}://{}{target}", host.to_str().unwrap_or_default());
        for (name, value) in [
            (X_FORWARDED_METHOD, method.as_str()),
            (X_FORWARDED_URI, &target.to_string()),
            (X_ORIGINAL_METHOD, method.as_str()),
            (X_ORIGINAL_URL, &url),
        ] {
            headers.insert(name, text(value));
        }
        headers.insert(X_FORWARDED_HOST, host);
        headers.insert(X_FORWARDED_PROTO, HeaderValue::from_static(scheme));
        headers.insert(X_FORWARDED_FOR, text(&client.to_canonical().to_string()));
        headers.insert(header::HOST, self.url.host.clone());
        let mut request =
            Request::get(self.url.target.clone()).body(Empty::new()).expect("the URL was checked");
        *request.headers_mut() = headers;
        request
    }

    async fn verdict(
        &self,
        response: Response<hyper::body::Incoming>,
        connection: HttpConnection,
    ) -> Result<AuthVerdict, AuthServiceError> {
        let (mut head, body) = response.into_parts();
        let body = Limited::new(body, DENIAL_MAX_BYTES).collect().await;
        if body.is_ok() && !connection.is_closed() && lock(&self.idle).len() < IDLE_MAX {
            lock(&self.idle).push(connection);
        }
        strip_body_headers(&mut head.headers);
        match (head.status, body) {
            (status, _) if status.is_success() => {
                Ok(AuthVerdict::Allowed(accepted_head(head.headers.clone(), &head.headers)))
            }
            (status, _) if status.is_server_error() || status.is_informational() => {
                Err(AuthServiceError::Unavailable(format!("it answers {status}")))
            }
            (_, Err(error)) => {
                Err(AuthServiceError::Unavailable(format!("its answer cannot be read: {error}")))
            }
            (status, Ok(body)) => {
                let headers = head.headers;
                let body = body.to_bytes();
                Ok(AuthVerdict::Denied(Box::new(ReadyResponse { status, headers, body })))
            }
        }
    }
}

fn unavailable(error: &dyn std::error::Error) -> AuthServiceError {
    AuthServiceError::Unavailable(chain(error))
}
