//! A minimal client for one task. Its own work counts as latency in the benches, so it does little.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, bail};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

/// A client that connects when needed.
#[derive(Debug)]
pub(crate) struct RawClient {
    address: SocketAddr,
    /// The client's own address, if it needs a certain one.
    from: Option<Ipv4Addr>,
    stream: Option<TcpStream>,
    buffer: Vec<u8>,
}

/// The relevant parts of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RawResponse {
    pub(crate) status: u16,
}

impl RawResponse {
    /// Returns true if the task served the key, with or without a value.
    pub(crate) const fn is_served(self) -> bool {
        matches!(self.status, 200 | 204 | 404)
    }
}

impl RawClient {
    pub(crate) const fn new(address: SocketAddr) -> Self {
        Self { address, from: None, stream: None, buffer: Vec::new() }
    }

    /// Creates a client with its own address, such as one of loopback.
    pub(crate) const fn from(from: Ipv4Addr, address: SocketAddr) -> Self {
        Self { address, from: Some(from), stream: None, buffer: Vec::new() }
    }

    /// Sends a request and reads the whole response. Reconnects if the connection has been closed.
    pub(crate) async fn send(
        &mut self,
        method: &str,
        key: &str,
        body: &[u8],
    ) -> anyhow::Result<RawResponse> {
        let was_open = self.stream.is_some();
        match self.send_once(method, key, body).await {
            Err(_) if was_open => self.send_once(method, key, body).await,
            response => response,
        }
    }

    /// Returns true if the task serves the key, and false if it cannot be reached.
    pub(crate) async fn is_served(&mut self, key: &str) -> bool {
        self.send("GET", key, &[]).await.is_ok_and(RawResponse::is_served)
    }

    /// Sends a request once, and drops the connection after an error.
    async fn send_once(
        &mut self,
        method: &str,
        key: &str,
        body: &[u8],
    ) -> anyhow::Result<RawResponse> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.connect().await?,
        };

        let length = body.len();
        let head = format!(
            "{method} /kv/{key} HTTP/1.1\r\nhost: task\r\ncontent-length: {length}\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await?;
        if !body.is_empty() {
            stream.write_all(body).await?;
        }

        self.buffer.clear();
        let (response, total_bytes) = loop {
            if stream.read_buf(&mut self.buffer).await? == 0 {
                bail!("the task closed the connection");
            }
            if let Some(found) = parse_head(&self.buffer)? {
                break found;
            }
        };
        while self.buffer.len() < total_bytes {
            if stream.read_buf(&mut self.buffer).await? == 0 {
                bail!("the task closed the connection in the middle of an answer");
            }
        }
        self.stream = Some(stream);
        Ok(response)
    }

    async fn connect(&self) -> std::io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        if let Some(from) = self.from {
            socket.bind((from, 0).into())?;
        }
        let stream = socket.connect(self.address).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

/// Parses the head of a response, once it is complete. Also returns the length of the response with
/// its body. Expects header names in lower case, as our tasks send them.
fn parse_head(bytes: &[u8]) -> anyhow::Result<Option<(RawResponse, usize)>> {
    let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") else {
        return Ok(None);
    };
    let mut lines = std::str::from_utf8(&bytes[..end])?.split("\r\n");
    let first = lines.next().unwrap_or_default();
    let status = first.split(' ').nth(1).context("an answer has a status")?.parse()?;
    let length = lines.find_map(|line| line.strip_prefix("content-length: "));
    let length: usize = length.map_or(Ok(0), str::parse)?;
    Ok(Some((RawResponse { status }, end + 4 + length)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(head: &str) -> (RawResponse, usize) {
        parse_head(head.as_bytes()).unwrap().unwrap()
    }

    #[test]
    fn an_answer_is_read_once_its_head_is_there() {
        assert_eq!(parse_head(b"HTTP/1.1 200 OK\r\n").unwrap(), None);
        let (response, total_bytes) = read("HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\n");
        assert_eq!((response.is_served(), total_bytes), (true, 45));
        assert!(parse_head(b"HTTP/1.1\r\n\r\n").is_err());
        assert!(parse_head(b"HTTP/1.1 200 OK\r\ncontent-length: x\r\n\r\n").is_err());
    }
}
