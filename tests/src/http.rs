//! A blocking HTTP/1.1 client without TLS.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use crate::command::text;
use crate::wait::{TEST_TIMEOUT, until};

/// An HTTP answer.
#[derive(Debug)]
pub struct Answer {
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

/// Sends one HTTP/1.1 request on a new connection. Returns `None` without an answer.
pub fn ask(address: SocketAddr, method: &str, target: &str, body: &str) -> Option<Answer> {
    try_ask(address, method, target, body).ok()
}

/// Does the same, and returns the error.
pub fn try_ask(
    address: SocketAddr,
    method: &str,
    target: &str,
    body: &str,
) -> Result<Answer, String> {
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
    let mut answer = vec![];
    let mut piece = [0; 16384];
    let mut read = Ok(());
    // Some servers keep the connection open, whatever the request says.
    while !is_whole(&answer) {
        match stream.read(&mut piece) {
            Ok(0) => break,
            Ok(length) => answer.extend_from_slice(&piece[..length]),
            Err(error) => {
                read = Err(error);
                break;
            }
        }
    }
    let answer = text(&answer);
    read.map_err(|error| format!("after {answer:?}: {error}"))?;
    let parts = answer.split_once("\r\n\r\n").and_then(|(head, body)| {
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(Answer { status, head: head.to_owned(), body: body.to_owned() })
    });
    parts.ok_or_else(|| format!("no answer: {answer:?}"))
}

/// Returns true if an answer has as many bytes as its head says.
fn is_whole(answer: &[u8]) -> bool {
    let Some(end) = answer.windows(4).position(|end| end == b"\r\n\r\n") else { return false };
    let head = text(&answer[..end]).to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
    let length = length.and_then(|length| length.trim().parse::<usize>().ok());
    length.is_some_and(|length| answer.len() >= end + 4 + length)
}
