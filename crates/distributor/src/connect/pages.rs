//! Plain HTTP requests for a server's pages, over a gRPC connection.

use http_body_util::{BodyExt as _, Limited};
use tonic::body::Body;
use tonic::transport::{Channel, Error};
use tower::ServiceExt as _;

/// Checks whether a server responds at all; any answer will do. The kernel accepts connections even
/// for a process that hangs. After a change was sent to such a process, its result would be
/// unknown.
pub async fn check_responds(channel: &Channel) -> Result<(), Error> {
    let request = http::Request::get("/livez").body(Body::empty());
    let request = request.expect("the request is valid");
    channel.clone().oneshot(request).await.map(drop)
}

/// Returns a page of a server, such as `/metrics`. `max` limits its size in bytes.
pub async fn read_page(channel: &Channel, path: &str, max: usize) -> Result<String, BoxedError> {
    let request = http::Request::get(path).body(Body::empty())?;
    let body = channel.clone().oneshot(request).await?.into_body();
    let bytes = Limited::new(body, max).collect().await?.to_bytes();
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Any error on the way to a page.
pub type BoxedError = Box<dyn std::error::Error + Send + Sync>;
