//! Connections on which a test sends and reads raw bytes.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::tests::harness::waits::within;

pub(crate) async fn talk(address: SocketAddr, request: &[u8]) -> String {
    let mut connection = RawConnection::connect(address).await;
    connection.send(request).await;
    connection.rest().await
}

/// A client that sends and reads raw bytes.
pub(crate) struct RawConnection {
    pub(crate) stream: TcpStream,
    read: Vec<u8>,
}

impl RawConnection {
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        let stream = within("a connection", TcpStream::connect(address)).await.unwrap();
        Self { stream, read: Vec::new() }
    }

    pub(crate) fn new(stream: TcpStream) -> Self {
        Self { stream, read: Vec::new() }
    }

    pub(crate) async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        within("the other side to read", self.stream.write_all(bytes.as_ref())).await.unwrap();
    }

    /// Reads up to and including `end`.
    pub(crate) async fn read_to(&mut self, end: &str) -> String {
        let mut searched = 0;
        loop {
            let mut windows = self.read[searched..].windows(end.len());
            if let Some(at) = windows.position(|window| window == end.as_bytes()) {
                let rest = self.read.split_off(searched + at + end.len());
                return String::from_utf8(std::mem::replace(&mut self.read, rest)).unwrap();
            }
            searched = self.read.len().saturating_sub(end.len());
            let mut buffer = [0; 4096];
            let got = within(&format!("{end:?}"), self.stream.read(&mut buffer)).await.unwrap();
            assert!(got > 0, "closed before {end:?}: {}", String::from_utf8_lossy(&self.read));
            self.read.extend_from_slice(&buffer[..got]);
        }
    }

    /// Returns the received but unused bytes.
    pub(crate) fn unread(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.read)
    }

    /// Reads the head of a message.
    pub(crate) async fn head(&mut self) -> String {
        self.read_to("\r\n\r\n").await
    }

    /// Reads until the other side closes or resets the connection.
    pub(crate) async fn rest(mut self) -> String {
        let mut read = std::mem::take(&mut self.read);
        // The bytes before a reset count as well.
        drop(within("the end", self.stream.read_to_end(&mut read)).await);
        String::from_utf8_lossy(&read).into_owned()
    }
}
