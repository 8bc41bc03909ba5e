//! Fetches a process's HTTP pages, such as `/readyz` and `/metrics`.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Returns true if `/readyz` answers 200.
pub async fn is_ready(admin: SocketAddr) -> bool {
    page(admin, "/readyz").await.is_some_and(|page| page.starts_with("HTTP/1.1 200"))
}

/// Fetches a page, and returns the response with its head.
pub async fn page(address: SocketAddr, path: &str) -> Option<String> {
    let fetch = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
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
pub(super) const CALL_WITHIN: Duration = Duration::from_secs(10);
