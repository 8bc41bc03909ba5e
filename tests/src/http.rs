//! Minimal HTTP/1.1 clients without TLS: a blocking one, and an async one for pages such as
//! `/readyz` and `/metrics`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::command::text;
use crate::wait::{TEST_TIMEOUT, until};

/// An HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub head: String,
    pub body: String,
}

/// Waits until `/readyz` responds with 200.
pub fn until_ready(address: SocketAddr) {
    until(&format!("{address} to be ready"), || {
        ask(address, "GET", "/readyz", "").filter(|response| response.status == 200)
    });
}

/// Returns the body of `/metrics`.
pub fn metrics_page(address: SocketAddr) -> String {
    try_ask(address, "GET", "/metrics", "").unwrap().body
}

/// Sends one HTTP/1.1 request on a new connection. Returns `None` without a response.
pub fn ask(address: SocketAddr, method: &str, target: &str, body: &str) -> Option<HttpResponse> {
    try_ask(address, method, target, body).ok()
}

/// Does the same, and returns the error.
pub fn try_ask(
    address: SocketAddr,
    method: &str,
    target: &str,
    body: &str,
) -> Result<HttpResponse, String> {
    let failed = |what| move |error: std::io::Error| format!("{what}: {error}");
    let mut stream =
        TcpStream::connect_timeout(&address, TEST_TIMEOUT).map_err(failed("connecting"))?;
    stream.set_read_timeout(Some(TEST_TIMEOUT)).map_err(failed("a time-out"))?;
    let length = body.len();
    let head = format!(
        "{method} {target} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).map_err(failed("sending the head"))?;
    stream.write_all(body.as_bytes()).map_err(failed("sending the body"))?;
    let mut response = vec![];
    let mut piece = [0; 16384];
    let mut read = Ok(());
    // Some servers keep the connection open, whatever the request says.
    while !is_whole(&response) {
        match stream.read(&mut piece) {
            Ok(0) => break,
            Ok(length) => response.extend_from_slice(&piece[..length]),
            Err(error) => {
                read = Err(error);
                break;
            }
        }
    }
    let response = text(&response);
    read.map_err(|error| format!("after {response:?}: {error}"))?;
    let parts = response.split_once("\r\n\r\n").and_then(|(head, body)| {
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(HttpResponse { status, head: head.to_owned(), body: body.to_owned() })
    });
    parts.ok_or_else(|| format!("no response: {response:?}"))
}

/// Returns true if a response has as many bytes as its head says.
fn is_whole(response: &[u8]) -> bool {
    let Some(end) = response.windows(4).position(|end| end == b"\r\n\r\n") else { return false };
    let head = text(&response[..end]).to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
    let length = length.and_then(|length| length.trim().parse::<usize>().ok());
    length.is_some_and(|length| response.len() >= end + 4 + length)
}

/// Returns true if `/readyz` answers 200.
pub async fn is_ready(admin: SocketAddr) -> bool {
    page(admin, "/readyz").await.is_some_and(|page| page.starts_with("HTTP/1.1 200"))
}

/// Fetches a page, and returns the response with its head.
pub async fn page(address: SocketAddr, path: &str) -> Option<String> {
    let fetch = async {
        let mut stream = tokio::net::TcpStream::connect(address).await.ok()?;
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut response = vec![];
        stream.read_to_end(&mut response).await.ok()?;
        String::from_utf8(response).ok()
    };
    timeout(CALL_WITHIN, fetch).await.ok().flatten()
}

/// Timeout of a page or a status call. A busy machine may stall for some seconds.
pub(crate) const CALL_WITHIN: Duration = Duration::from_secs(10);
