//! The boundaries between requests, in cases that the corpus cannot express: sequences of several
//! exchanges, and clients with other HTTP versions.

use std::sync::Arc;

use tokio::sync::Notify;

use super::harness::{Backend, Fixture, Owners, RawConnection, show, status, text};

#[tokio::test]
async fn a_head_with_two_readings_is_refused_later_on_a_connection_too() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    for body in ["", "a\n\nb", "content-length: 1\r\n\r\n"] {
        let length = body.len();
        connection
            .send(format!(
                "PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}"
            ))
            .await;
        connection.read_to(&format!("[{body}]")).await;
        connection.send("GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
        connection.read_to("[]").await;
    }
    connection.send("POST /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n").await;
    let response = connection.rest().await;
    assert!(
        response.starts_with("HTTP/1.1 400")
            && response.contains("both Content-Length and Transfer-Encoding"),
        "{response}"
    );
}

#[tokio::test]
async fn a_connection_goes_on_after_a_wish_for_http_2() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    for _ in 0..3 {
        connection
            .send("GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: h2c\r\n\r\n")
            .await;
        connection.read_to("[]").await;
    }
}

#[tokio::test]
async fn trailers_go_through_both_ways() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let request = "POST /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ntrailer: x-sum\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\nx-sum: 7\r\n\r\n";
    let response = fixture.talk(request).await;
    assert!(response.contains("\ntrailer x-sum: 7\n"), "{response}");

    let sums = "HTTP/1.1 200 OK\r\ntrailer: x-sum\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\nx-sum: 7\r\n\r\n";
    let backend = Backend::script(sums).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let response = fixture
        .talk("GET /kv/a HTTP/1.1\r\nhost: a\r\nte: trailers\r\nconnection: te, close\r\n\r\n")
        .await;
    assert!(response.ends_with("2\r\nhi\r\n0\r\nx-sum: 7\r\n\r\n"), "{response}");
}

#[tokio::test]
async fn a_client_of_http_1_0_gets_what_it_understands() {
    let chunked = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n";
    let backend = Backend::script(chunked).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let response = fixture.talk("GET /kv/a HTTP/1.0\r\n\r\n").await;
    assert!(
        response.starts_with("HTTP/1.0 200 OK\r\n") && response.ends_with("\r\n\r\nhi"),
        "{response}"
    );

    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let response = fixture.talk("GET /kv/a HTTP/1.0\r\nhost: old\r\n\r\n").await;
    assert!(
        response.contains("GET /kv/a HTTP/1.1\n") && response.contains("\nvia: 1.0 mandoline-p1\n"),
        "{response}"
    );
}

#[tokio::test]
async fn a_client_of_http_1_0_may_keep_its_connection() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    for _ in 0..2 {
        connection.send("GET /kv/a HTTP/1.0\r\nconnection: keep-alive\r\n\r\n").await;
        let head = connection.head().await;
        assert!(head.contains("\r\nconnection: keep-alive\r\n"), "{head}");
        connection.read_to("[]").await;
    }
}

#[tokio::test]
async fn answers_without_a_body_end_where_they_should() {
    let cases = [
        ("HEAD", "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\n", "HTTP/1.1 200", true),
        ("GET", "HTTP/1.1 204 No Content\r\n\r\n", "HTTP/1.1 204", false),
        (
            "GET",
            "HTTP/1.1 304 Not Modified\r\ncontent-length: 5\r\netag: x\r\n\r\n",
            "HTTP/1.1 304",
            false,
        ),
        (
            "GET",
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n",
            "HTTP/1.1 204",
            false,
        ),
    ];
    for (method, script, wanted, length) in cases {
        let backend = Backend::script(script).await;
        let fixture = Fixture::new(Owners::all(backend.address).await);
        let response = fixture
            .talk(&format!("{method} /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n"))
            .await;
        assert!(
            response.starts_with(wanted) && response.ends_with("\r\n\r\n"),
            "{script}: {response}"
        );
        assert_eq!(response.contains("content-length: 5\r\n"), length, "{script}: {response}");
        assert_eq!(fixture.stats().answered, 1, "{script}");
    }
}

#[tokio::test]
async fn lengths_and_codings_that_older_programs_write_are_understood() {
    let script = "HTTP/1.1 200 OK\r\ntransfer-encoding: identity\r\ncontent-length: 2\r\n\r\nhi";
    let backend = Backend::script(script).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let response = fixture.talk("GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    assert!(
        response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("\r\n\r\nhi"),
        "{response}"
    );

    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let padded =
        "PUT /kv/a HTTP/1.1\r\nhost: a\r\ncontent-length: 003\r\nconnection: close\r\n\r\nabc";
    let response = fixture.talk(padded).await;
    assert!(
        response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("[abc]"),
        "{response}"
    );
}

#[tokio::test]
async fn the_proxy_asks_for_a_body_that_waits_for_leave() {
    let backend = Backend::serve(|request| async { text(show(request).await) }).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection: RawConnection = fixture.connect().await;
    connection
        .send("PUT /kv/a HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n")
        .await;
    assert_eq!(connection.head().await, "HTTP/1.1 100 Continue\r\n\r\n");
    connection.send("hi").await;
    let head = connection.head().await;
    assert!(head.starts_with("HTTP/1.1 200 OK"), "{head}");
    let seen = connection.read_to("[hi]").await;
    assert!(seen.contains("expect: 100-continue"), "{seen}");
}

#[tokio::test]
async fn a_body_that_nobody_will_take_is_not_asked_for() {
    let backend = Backend::serve(|_| async { status(200, &[]) }).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    connection
        .send("PUT /kv HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n")
        .await;
    assert!(connection.head().await.starts_with("HTTP/1.1 400"));
}

#[tokio::test]
async fn heads_that_cannot_be_read_are_refused_with_a_reason() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let folded = "GET /kv/a HTTP/1.1\r\nhost: a\r\nx: 1\r\n 2\r\n\r\n".to_owned();
    let many = format!("GET /kv/a HTTP/1.1\r\nhost: a\r\n{}\r\n", "x: y\r\n".repeat(200));
    for (request, status, why) in [
        (folded, "400 Bad Request", "malformed"),
        (many, "431 Request Header Fields Too Large", "headers"),
    ] {
        // On a new connection, and after a response.
        for before in ["", "GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n"] {
            let received = fixture.talk(&format!("{before}{request}")).await;
            let refusal = received.split_at(received.rfind("HTTP/1.1 4").unwrap()).1;
            let (head, text) = refusal.split_once("\r\n\r\n").unwrap();
            assert!(head.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{received}");
            assert!(head.contains("\r\ndate: "), "{received}");
            assert!(head.contains("\r\nproxy-status: mandoline; error="), "{received}");
            assert!(head.contains(&format!("\r\ncontent-length: {}", text.len())), "{received}");
            assert!(text.starts_with("mandoline: ") && text.contains(why), "{received}");
        }
    }
}

#[tokio::test]
async fn a_body_that_reads_like_a_refusal_stays_as_it_is() {
    let refusal = "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\ndate: Thu, 01 Jan 1970 00:00:00 GMT\r\n\r\n";
    let backend = Backend::serve(move |_| async move { text(refusal) }).await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut connection = fixture.connect().await;
    for _ in 0..3 {
        connection.send("GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
        connection.head().await;
        assert_eq!(connection.head().await, refusal);
    }
}

#[tokio::test]
async fn a_request_for_options_goes_as_far_as_it_says() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    for (method, left, wanted) in [
        ("OPTIONS", "2", "max-forwards: 1\n"),
        ("OPTIONS", "0", "mandoline: "),
        ("OPTIONS", "x", "max-forwards: x\n"),
        ("GET", "0", "max-forwards: 0\n"),
    ] {
        let request = format!(
            "{method} /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\nmax-forwards: {left}\r\n\r\n"
        );
        let received = fixture.talk(&request).await;
        assert!(received.starts_with("HTTP/1.1 200 ") && received.contains(wanted), "{received}");
    }
}

#[tokio::test]
async fn half_a_head_survives_the_responses_of_other_connections() {
    let go_on = Arc::new(Notify::new());
    let waits = Arc::clone(&go_on);
    let backend = Backend::raw(move |stream| {
        let go_on = Arc::clone(&waits);
        async move {
            let mut connection = RawConnection::new(stream);
            while !connection.head().await.contains("/slow") {
                connection.send("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nquick").await;
            }
            connection
                .send("HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 201 Created\r\nx-half: on")
                .await;
            go_on.notified().await;
            connection.send("ly\r\ncontent-length: 4\r\n\r\nslow").await;
        }
    })
    .await;
    let fixture = Fixture::new(Owners::all(backend.address).await);
    let mut slow = fixture.connect().await;
    let mut quick = fixture.connect().await;
    slow.send("GET /kv/slow HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(slow.head().await.starts_with("HTTP/1.1 103"));
    for _ in 0..3 {
        quick.send("GET /kv/a HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert!(quick.read_to("quick").await.starts_with("HTTP/1.1 200"));
    }
    go_on.notify_one();
    let response = slow.read_to("slow").await;
    assert!(response.starts_with("HTTP/1.1 201 Created\r\nx-half: only\r\n"), "{response}");
}
