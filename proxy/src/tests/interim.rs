//! Interim responses, and the end of streams. For HTTP/2 the tests check each frame, because
//! libraries hide both.

use std::fmt::Write as _;

use mandoline_http2::hpack::Decoder;
use tokio::io::AsyncReadExt;

use super::harness::{Backend, Fixture, Owners, RawConnection, show, text, within};

/// An HTTP/2 client that sees each frame.
struct Client(RawConnection);

#[derive(Debug, PartialEq, Eq)]
struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes headers without changing the shared header table.
fn fields(method: &str, more: &[(&str, &str)]) -> Vec<u8> {
    let usual = [(":method", method), (":scheme", "http"), (":authority", "a"), (":path", "/kv/a")];
    let short = |text: &str| u8::try_from(text.len()).unwrap();
    let field = |(name, value): &(&str, &str)| {
        [&[0, short(name)], name.as_bytes(), &[short(value)], value.as_bytes()].concat()
    };
    usual.iter().chain(more).flat_map(field).collect()
}

impl Client {
    async fn connect(fixture: &Fixture) -> Self {
        let mut connection = fixture.connect().await;
        connection
            .send([b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), &frame(4, 0, 0, &[])].concat())
            .await;
        Self(connection)
    }

    async fn sends(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.0.send(frame(kind, flags, stream, payload)).await;
    }

    /// Reads the next frame of a request.
    async fn next(&mut self) -> Frame {
        loop {
            let mut head = [0; 9];
            let stream = &mut self.0.stream;
            within("a frame", stream.read_exact(&mut head)).await.unwrap();
            let [high, middle, low, kind, flags, number @ ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            within("its payload", stream.read_exact(&mut payload)).await.unwrap();
            let stream = u32::from_be_bytes(number);
            if matches!(kind, DATA | HEADERS | RST_STREAM) {
                return Frame { kind, flags, stream, payload };
            }
        }
    }

    /// Reads frames until a stream ends, and returns its head.
    async fn response(&mut self) -> Frame {
        let head = self.next().await;
        assert_eq!(head.kind, HEADERS, "{head:?}");
        let mut flags = head.flags;
        while flags & END_STREAM == 0 {
            flags = self.next().await.flags;
        }
        head
    }
}

/// Returns a head as text: its stream, the values of its fields, and whether it ends the stream.
fn shown(frame: &Frame) -> String {
    assert_eq!((frame.kind, frame.flags & END_HEADERS), (HEADERS, END_HEADERS));
    let mut text = format!("stream {}:", frame.stream);
    // The proxy refers to the static table alone, so each head can be decoded by itself.
    Decoder::default()
        .decode(&frame.payload.clone().into(), |field| {
            let value = field.value.as_ref().unwrap().to_str().unwrap();
            write!(text, " {value}").unwrap();
        })
        .unwrap();
    text + if frame.flags & END_STREAM == 0 { "" } else { " end" }
}

#[tokio::test]
async fn a_call_of_grpc_that_the_proxy_refuses_gets_one_frame_that_ends_its_stream() {
    let fixture = Fixture::new(Owners::none());
    let mut client = Client::connect(&fixture).await;
    let call = fields("POST", &[("content-type", "application/grpc"), ("te", "trailers")]);
    client.sends(HEADERS, END_HEADERS, 1, &call).await;
    client.sends(DATA, END_STREAM, 1, &[0; 5]).await;
    let refusal = client.next().await;
    assert_eq!((refusal.kind, refusal.flags), (HEADERS, END_HEADERS | END_STREAM));
}

#[tokio::test]
async fn a_client_of_http_2_is_asked_for_the_body_that_it_holds_back() {
    let backend = Backend::serve(|request| async { text(show(request).await) }).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(&fixture).await;
    let put = fields("PUT", &[("expect", "100-continue")]);
    // Other requests run in parallel, and one is rejected before it becomes a request.
    client.sends(HEADERS, END_HEADERS | END_STREAM, 1, &fields("GET", &[])).await;
    client.response().await;
    let malformed = fields("GET", &[("connection", "close")]);
    let both = [
        frame(HEADERS, END_HEADERS | END_STREAM, 3, &malformed),
        frame(HEADERS, END_HEADERS, 5, &put),
    ];
    client.0.send(both.concat()).await;
    let reset = client.next().await;
    assert_eq!((reset.kind, reset.stream), (RST_STREAM, 3));
    assert_eq!(shown(&client.next().await), "stream 5: 100");
    client.sends(DATA, END_STREAM, 5, b"hi").await;
    assert_eq!(client.response().await.stream, 5);
}

#[tokio::test]
async fn a_task_that_refuses_a_head_is_sent_no_body_and_its_client_asked_for_none() {
    let response = "HTTP/1.1 413 Payload Too Large\r\ncontent-length: 2\r\n\r\nno";
    let backend = Backend::raw(move |stream| async move {
        let mut connection = RawConnection::new(stream);
        let head = connection.head().await;
        assert!(head.contains("\r\nexpect: 100-continue\r\n"), "{head}");
        connection.send(response).await;
        assert_eq!(connection.rest().await, "", "nobody has asked for the body");
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let put = "PUT /kv/a HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 9\r\n\r\n";
    let received = fixture.talk(put).await;
    assert!(
        received.starts_with("HTTP/1.1 413 ") && received.ends_with("\r\n\r\nno"),
        "{received}"
    );

    let mut client = Client::connect(&fixture).await;
    let put = fields("PUT", &[("expect", "100-continue")]);
    client.sends(HEADERS, END_HEADERS, 1, &put).await;
    let head = client.response().await;
    assert!(shown(&head).starts_with("stream 1: 413 "), "{head:?}");
    let reset = client.next().await;
    assert_eq!((reset.kind, reset.payload), (RST_STREAM, vec![0; 4]));
}

#[tokio::test]
async fn a_task_that_never_asks_for_the_body_gets_it_all_the_same() {
    let backend = Backend::raw(|stream| async move {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.read_to("hi").await;
        connection.send("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    connection
        .send("PUT /kv/a HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n")
        .await;
    assert_eq!(connection.head().await, "HTTP/1.1 100 Continue\r\n\r\n");
    connection.send("hi").await;
    assert!(connection.head().await.starts_with("HTTP/1.1 200 "));
}

#[tokio::test]
async fn early_hints_come_before_the_answer() {
    let script = "HTTP/1.1 103 Early Hints\r\nlink: x\r\nconnection: x-hop\r\nx-hop: 1\r\n\r\n\
                HTTP/1.1 103 Early Hints\r\nlink: y\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi";
    let backend = Backend::script(script).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let received = fixture.talk("GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    let hint =
        |link| format!("HTTP/1.1 103 Early Hints\r\nlink: {link}\r\nvia: 1.1 mandoline-p1\r\n\r\n");
    let rest = received.strip_prefix(&*(hint("x") + &hint("y")));
    assert!(rest.is_some_and(|rest| rest.starts_with("HTTP/1.1 200 ")), "{received}");
    // HTTP/1.0 clients do not know interim responses.
    let received = fixture.talk("GET /kv/a HTTP/1.0\r\nhost: a\r\n\r\n").await;
    assert!(received.starts_with("HTTP/1.0 200 "), "{received}");

    let mut client = Client::connect(&fixture).await;
    client.sends(HEADERS, END_HEADERS | END_STREAM, 1, &fields("GET", &[])).await;
    for link in ["x", "y"] {
        let hint = format!("stream 1: 103 {link} 1.1 mandoline-p1");
        assert_eq!(shown(&client.next().await), hint);
    }
    assert_eq!(client.response().await.stream, 1);
}

#[tokio::test]
async fn an_upload_that_nobody_reads_is_ended_once_its_answer_is_whole() {
    let backend = Backend::raw(|stream| async move {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.send("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi").await;
        std::future::pending::<()>().await;
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut client = Client::connect(&fixture).await;
    client.sends(HEADERS, END_HEADERS, 1, &fields("PUT", &[])).await;
    client.response().await;
    // Fill the flow-control windows, which exceed the buffer of the task's socket.
    for _ in 0..3 {
        client.sends(DATA, 0, 1, &[b'x'; 16_000]).await;
    }
    let reset = client.next().await;
    assert_eq!((reset.kind, reset.payload), (RST_STREAM, vec![0; 4]));
}
