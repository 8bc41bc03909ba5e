//! The PROXY header on real connections, from trusted and untrusted senders, valid and invalid.

use std::time::Duration;

use super::harness::{Backend, DEADLINE, Fixture, Owners, until};

const GET: &str = "GET /k/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

async fn behind(networks: &[&str], header_timeout: Duration) -> (Backend, Fixture) {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        config.listeners[0].proxy_protocol =
            networks.iter().map(|network| network.parse().unwrap()).collect();
        config.timeouts.header = header_timeout;
    });
    (backend, fixture)
}

async fn exchange(fixture: &Fixture, bytes: &[u8]) -> String {
    let mut connection = fixture.connect().await;
    connection.send(bytes).await;
    connection.rest().await
}

#[tokio::test]
async fn trusted_senders_say_whom_they_speak_for() {
    let (_backend, fixture) = behind(&["10.0.0.0/8", "127.0.0.0/8"], DEADLINE).await;
    let v2 = |command: u8, family: u8, body: &[u8]| {
        let length = [0, u8::try_from(body.len()).unwrap()];
        [SIGNATURE, &[command, family], &length, body, GET.as_bytes()].concat()
    };
    let four = [192, 0, 2, 7, 198, 51, 100, 1, 0, 80, 1, 187];
    for (bytes, client) in [
        (format!("PROXY TCP4 192.0.2.7 198.51.100.1 5000 80\r\n{GET}").into_bytes(), "192.0.2.7"),
        (format!("PROXY TCP6 2001:db8::7 ::1 5000 80\r\n{GET}").into_bytes(), "\"[2001:db8::7]\""),
        (format!("PROXY UNKNOWN\r\n{GET}").into_bytes(), "127.0.0.1"),
        (v2(0x21, 0x11, &four), "192.0.2.7"),
        (v2(0x20, 0x11, &four), "127.0.0.1"),
        (v2(0x21, 0x00, &[]), "127.0.0.1"),
    ] {
        let response = exchange(&fixture, &bytes).await;
        assert!(response.contains(&format!("forwarded: for={client};proto=http")), "{response}");
    }
    assert_eq!(fixture.stats().proxy_headers_refused, 0);
}

#[tokio::test]
async fn what_comes_with_the_header_is_read_whole_however_much_it_is() {
    let (_backend, fixture) = behind(&["127.0.0.1"], DEADLINE).await;
    for length in [100, 2_000, 2_048, 3_500, 10_000] {
        let body: String = (0..length).map(|n| char::from(b'a' + (n % 23) as u8)).collect();
        let head = "POST /k/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n";
        let request = format!("{head}content-length: {length}\r\n\r\n{body}");
        let line = "PROXY TCP4 192.0.2.7 198.51.100.1 5000 80\r\n";
        let response = exchange(&fixture, format!("{line}{request}").as_bytes()).await;
        assert!(
            response.starts_with("HTTP/1.1 200 ") && response.contains(&body),
            "{length}: {response}"
        );
    }
}

#[tokio::test]
async fn trusted_senders_that_say_nothing_or_nonsense_are_let_go() {
    let (_backend, fixture) = behind(&["127.0.0.1"], Duration::from_millis(200)).await;
    let bad: [&[u8]; 6] = [
        GET.as_bytes(),
        b"PROXY TCP4 nobody 198.51.100.1 5000 80\r\n",
        b"PROXY TCP4 192.0.2.7",
        &[SIGNATURE, &[0x21, 0x11, 0, 4], &[0; 4]].concat(),
        &[SIGNATURE, &[0x21, 0x11, 0xff, 0xff]].concat(),
        &[SIGNATURE, &[0x21]].concat(),
    ];
    for (n, bytes) in bad.into_iter().enumerate() {
        assert_eq!(exchange(&fixture, bytes).await, "", "{n}");
        until("it to count", || fixture.stats().proxy_headers_refused == n as u64 + 1).await;
    }
    assert_eq!(fixture.stats().requests, 0);
}

#[tokio::test]
async fn from_others_it_is_a_bad_request() {
    let (_backend, fixture) = behind(&["10.0.0.0/8"], DEADLINE).await;
    let line = format!("PROXY TCP4 192.0.2.7 198.51.100.1 5000 80\r\n{GET}");
    let bytes = [SIGNATURE, &[0x20, 0, 0, 0], GET.as_bytes()].concat();
    for bad in [line.as_bytes(), &bytes] {
        let response = exchange(&fixture, bad).await;
        assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
    }
    let response = exchange(&fixture, GET.as_bytes()).await;
    assert!(response.contains("forwarded: for=127.0.0.1;proto=http"), "{response}");
    assert_eq!(fixture.stats().malformed, 2);
}
