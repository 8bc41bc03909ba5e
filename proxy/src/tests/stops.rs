//! A client or a task that stops at any byte gets the documented timeout.

use std::time::Duration;

use http::StatusCode;
use tokio::task::JoinSet;

use super::harness::{Backend, DEADLINE, Fixture, Owners, RawConnection};

const HEAD_TIMEOUT: Duration = Duration::from_millis(300);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

async fn fixture(backend: &Backend, head_timeout: Duration) -> Fixture {
    Fixture::with(Owners::all(backend.address).await, |config| {
        config.timeouts.header = head_timeout;
        config.timeouts.response = ANSWER_TIMEOUT;
        config.timeouts.stall = ANSWER_TIMEOUT;
    })
}

/// Returns the length of the head with its empty line.
fn head_length(message: &str) -> usize {
    message.find("\r\n\r\n").expect("it has a head") + 4
}

#[tokio::test]
async fn a_client_that_stops_at_any_byte_gets_its_timeout() {
    let backend = Backend::echo("task").await;
    let for_cut_heads = fixture(&backend, HEAD_TIMEOUT).await;
    let for_whole_heads = fixture(&backend, DEADLINE).await;
    for message in [
        "PUT /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 5\r\n\r\nhello",
        "PUT /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
    ] {
        let mut clients = JoinSet::new();
        for sent in 0..=message.len() {
            let fixture =
                if sent < head_length(message) { &for_cut_heads } else { &for_whole_heads };
            let mut connection = fixture.connect().await;
            connection.send(&message[..sent]).await;
            clients.spawn(async move { (sent, connection.rest().await) });
        }
        while let Some(ended) = clients.join_next().await {
            let (sent, response) = ended.unwrap();
            let wanted = match sent {
                sent if sent < head_length(message) => "",
                sent if sent < message.len() => "HTTP/1.1 408 ",
                _ => "HTTP/1.1 200 ",
            };
            let is_right =
                if wanted.is_empty() { response.is_empty() } else { response.starts_with(wanted) };
            assert!(is_right, "after {sent} bytes of {message:?}: {response:?}");
        }
    }
}

#[tokio::test]
async fn a_task_that_stops_at_any_byte_gets_its_timeout() {
    const MESSAGES: [&str; 2] = [
        "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello",
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
    ];
    // The path says which message to send, and how much of it.
    let backend = Backend::raw(|stream| async {
        let mut connection = RawConnection::new(stream);
        let head = connection.head().await;
        let mut path = head.split(' ').nth(1).unwrap().split('/').skip(2);
        let mut number = || path.next().unwrap().parse::<usize>().unwrap();
        let message = MESSAGES[number()];
        connection.send(&message[..number()]).await;
        connection.rest().await;
    })
    .await;
    let fixture = fixture(&backend, DEADLINE).await;
    for (which, message) in MESSAGES.into_iter().enumerate() {
        let mut clients = JoinSet::new();
        for sent in 0..=message.len() {
            let mut connection = fixture.connect().await;
            clients.spawn(async move {
                let request = format!(
                    "GET /kv/{which}/{sent} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n"
                );
                connection.send(request).await;
                (sent, connection.rest().await)
            });
        }
        while let Some(ended) = clients.join_next().await {
            let (sent, response) = ended.unwrap();
            let status = if sent < head_length(message) {
                StatusCode::GATEWAY_TIMEOUT
            } else {
                StatusCode::OK
            };
            let end = &message[head_length(message)..];
            let is_whole = response.ends_with(end);
            assert!(
                response.starts_with(&format!("HTTP/1.1 {} ", status.as_u16())),
                "after {sent} bytes of {message:?}: {response:?}"
            );
            assert_eq!(
                is_whole,
                sent == message.len(),
                "after {sent} bytes of {message:?}: {response:?}"
            );
        }
    }
}
