//! Requests to model servers: their sessions, long bodies, queues, and servers that die.

use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_upstream::llm::server_load::MetricsPage;
use tokio::sync::mpsc;

use super::clock::{Clock, LIMIT};
use super::harness::{
    Backend, Fixture, Owners, RawConnection, Setup, debug, key_at, status, text, until, within,
};

const CHAT: &str = r#""messages": [{"role": "user", "content": "hi"}]"#;

fn fixture(owners: Owners, change: impl FnOnce(&mut Setup)) -> Fixture {
    Fixture::with(owners, |config| {
        key_at(config, "llm-session");
        change(config);
    })
}

fn head(path: &str, lines: &str, length: usize) -> String {
    format!(
        "POST {path} HTTP/1.1\r\nhost: h\r\nconnection: close\r\n{lines}content-length: {length}\r\n\r\n"
    )
}

fn post(lines: &str, body: &str) -> String {
    head("/v1/chat/completions", lines, body.len()) + body
}

/// A server that answers with its name and the length of the body. It has no metrics page.
async fn model(name: &'static str) -> Backend {
    Backend::serve(move |request: Request<Incoming>| async move {
        if request.uri().path() == "/metrics" {
            return status(404, &[]);
        }
        let length = request.into_body().collect().await.unwrap().to_bytes().len();
        text(format!("{name} got {length}"))
    })
    .await
}

/// A server that behaves like vLLM: it sends the head at once. Then the test gets the connection.
async fn queueing() -> (Backend, mpsc::UnboundedReceiver<RawConnection>) {
    let (sender, waiting) = mpsc::unbounded_channel();
    let server = Backend::raw(move |stream| {
        let sender = sender.clone();
        async move {
            let mut connection = RawConnection::new(stream);
            if connection.head().await.starts_with("POST") {
                connection.read_to("END").await;
                connection.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await;
                sender.send(connection).unwrap();
            }
        }
    });
    (server.await, waiting)
}

#[tokio::test]
async fn the_session_is_found_where_clients_put_it() {
    let server = model("a").await;
    let fixture =
        fixture(Owners::all(server.address).await, |config| config.debug = debug("127.0.0.0/8"));
    let name = debug("127.0.0.0/8").unwrap().header;
    let key = async |lines: &str, fields: &str| {
        let response = fixture
            .talk(&post(&format!("{name}: 1\r\n{lines}"), &format!("{{{CHAT}{fields}}}")))
            .await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{lines} {fields}: {response}");
        response.split_once("key=").unwrap().1[..16].to_owned()
    };
    let token = SliceKey::of(b"s1").to_string();
    let wanted = SliceKey::of(token.as_bytes()).to_string();
    for (lines, fields) in [
        ("x-session-id: s1\r\n", r#", "prompt_cache_key": "other""#),
        ("x-session-id: \r\nx-claude-code-session-id: s1\r\n", ""),
        ("session_id: s1\r\n", ""),
        ("x-session-id: child\r\nx-parent-session-id: s1\r\n", ""),
        ("session-id: child\r\nx-codex-turn-metadata: {\"session_id\": \"s1\"}\r\n", ""),
        (&format!("x-session-token: {token}\r\n"), ""),
        ("", r#", "user": "ann", "prompt_cache_key": "s1""#),
        ("", r#", "prompt_cache_key": "", "conversation": {"id": "s1"}"#),
        ("", r#", "prompt_cache_key": null, "conversation": "s1""#),
        ("", r#", "metadata": {"user_id": "s1"}"#),
        ("", r#", "metadata": {}, "session_id": "s1""#),
        ("", r#", "metadata": [], "session_id": "s1""#),
    ] {
        assert_eq!(key(lines, fields).await, wanted, "{lines} {fields}");
    }
    assert_eq!(key("", "").await, key("", r#", "stream": true"#).await);
    assert_ne!(key("", "").await, key("", r#", "system": "Be brief.""#).await);
}

#[tokio::test]
async fn a_body_without_a_session_reaches_a_server_which_judges_it() {
    let server = model("a").await;
    let fixture = fixture(Owners::all(server.address).await, |_| {});
    let no_chunks =
        post("", "").replace("content-length: 0", "transfer-encoding: chunked") + "0\r\n\r\n";
    for (request, status, message) in [
        (post("", r#"{"messages": [{"role": "#), 200, "a got 23"),
        (post("", r#"{"session_id": "a", "session_id": "b"}"#), 200, "a got"),
        (post("", r#"{"prompt_cache_key": ["a"], "top_p": NaN}"#), 200, "a got"),
        (post("content-type: audio/wav\r\n", "RIFF"), 200, "a got 4"),
        (post("content-encoding: gzip\r\n", "damaged"), 200, "a got 7"),
        (no_chunks, 200, "a got 0"),
        (post("x-session-id: a\r\nx-session-id: b\r\n", "{}"), 400, "more than one key"),
        (post("x-session-id: a\r\n", "no JSON"), 200, "a got 7"),
        (post("content-type: multipart/form-data; boundary=x\r\n", "--x--"), 200, "a got 5"),
        (post("", r#"{"model": "m"}"#), 200, "a got 14"),
        (
            "GET /v1/models HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n".to_owned(),
            200,
            "a got 0",
        ),
    ] {
        let response = fixture.talk(&request).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")) && response.contains(message),
            "{request}: {response}"
        );
    }
    until("the refusals are counted", || fixture.stats().refused == 1).await;
    until("the estimates are counted", || fixture.stats().llm_requests_without_usage == 10).await;
}

#[tokio::test]
async fn a_body_ends_at_its_declared_length() {
    let server = model("a").await;
    let fixture = fixture(Owners::all(server.address).await, |_| {});
    let request = post("", "{}").replace("connection: close\r\n", "") + "{\"more\": 1}\r\n\r\n";
    let responses = fixture.talk(&request).await;
    assert!(responses.contains("a got 2") && responses.contains("HTTP/1.1 400 "), "{responses}");
    until("the rest is counted", || fixture.stats().malformed == 1).await;
}

#[tokio::test]
async fn a_thousand_sessions_that_begin_alike_are_spread() {
    let one = model("one").await;
    let other = model("other").await;
    let owners = Owners::none();
    owners.assign_with_spill(1, &[(0, 1, one.address), (1 << 63, 2, other.address)]).await;
    let fixture = fixture(owners, |_| {});
    let same = "Be brief. ".repeat(500);
    let mut at_one = 0;
    for number in 0..1_000 {
        let body = format!(
            r#"{{"system": "{same}", "messages": [{{"role": "user", "content": "{same}{number}"}}]}}"#
        );
        at_one += u32::from(fixture.talk(&post("", &body)).await.contains("one got"));
    }
    assert!((400..600).contains(&at_one), "{at_one}");
}

#[tokio::test]
async fn a_body_is_held_only_without_a_header_and_only_up_to_the_limits() {
    let (server, mut waiting) = queueing().await;
    let fixture = fixture(Owners::all(server.address).await, |config| {
        config.limits.llm_body_bytes = 3 << 20;
        config.limits.key_bytes = 4 << 20;
        config.workers = std::num::NonZeroUsize::MIN;
    });
    let mut client = fixture.connect().await;
    client.send(head("/v1/messages", "x-session-id: a\r\n", 50 << 20) + "END").await;
    within("the first bytes pass before the rest has come", waiting.recv()).await;

    let response = fixture.talk(&head("/v1/messages", "", (3 << 20) + 1)).await;
    assert!(
        response.starts_with("HTTP/1.1 413 ") && response.contains("limits.llm_body_bytes"),
        "{response}"
    );

    // Two bodies are nearly complete, but only one fits in the budget.
    let image = format!(r#"{{"input": "{}"#, "A".repeat(5 << 19));
    let mut one = fixture.connect().await;
    let mut two = fixture.connect().await;
    for client in [&mut one, &mut two] {
        client.send(head("/v1/responses", "", image.len() + 5) + &image[..2 << 20]).await;
    }
    let (response, mut other) = tokio::select! {
        response = one.read_to("limits.key_bytes") => (response, two),
        response = two.read_to("limits.key_bytes") => (response, one),
    };
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    if fixture.stats().key_bodies_refused == 1 {
        other.send(format!(r#"{}END"}}"#, &image[2 << 20..])).await;
        within("the other one is sent", waiting.recv()).await;
    }
}

#[tokio::test]
async fn requests_that_wait_for_their_server_leave_room_for_new_ones() {
    let (server, mut waiting) = queueing().await;
    let fixture = fixture(Owners::all(server.address).await, |config| {
        config.limits.key_bytes = 256 << 10;
        config.limits.replay_bytes = 256 << 10;
        config.workers = std::num::NonZeroUsize::MIN;
    });
    let mut queue = Vec::new();
    for _ in 0..10 {
        let mut client = fixture.connect().await;
        client.send(post("", &format!(r#"{{"input": "{}END"}}"#, "x".repeat(100_000)))).await;
        queue.push((client, within("the request is queued", waiting.recv()).await));
    }
    assert_eq!(fixture.stats().key_bodies_refused, 0);
}

#[tokio::test]
async fn a_request_without_a_first_token_goes_to_the_next_owner_and_a_stream_stays() {
    let (dying, mut waiting) = queueing().await;
    let next = model("next").await;
    let owners = Owners::none();
    owners.assign(1, &[(0, 1, dying.address)]).await;
    let (fixture, clock) = Clock::fixture(owners, |config| {
        key_at(config, "llm-session");
        config.timeouts.response = LIMIT;
    })
    .await;
    let body = "x".repeat(400_000) + "END";
    let mut ask = async |path: &str| {
        let mut client = fixture.connect().await;
        client.send(head(path, "x-session-id: a\r\n", body.len()) + &body).await;
        (client, within("the request is queued", waiting.recv()).await.unwrap())
    };
    let (mut streaming, mut stream) = ask("/v1/chat/completions").await;
    let (queued, queue) = ask("/v1/chat/completions").await;
    let (created, mut preamble) = ask("/v1/responses").await;
    preamble.send("19\r\nevent: response.created\n\n\r\n").await;
    let (commented, mut comment) = ask("/v1/messages").await;
    comment.send("3\r\n:\n\n\r\n").await;
    let (upload, stored) = ask("/v1/files").await;
    clock.advance(2 * LIMIT).await;
    stream.send("5\r\nfirst\r\n").await;
    streaming.read_to("first").await;
    drop((queue, preamble, comment, stored));
    fixture.owners.assign(2, &[(0, 2, next.address)]).await;

    assert!(queued.rest().await.ends_with("next got 400003"));
    assert!(created.rest().await.ends_with("next got 400003"));
    assert!(commented.rest().await.ends_with("next got 400003"), "a comment is no token");
    assert!(!upload.rest().await.contains("next"), "only a question to a model is repeated");
    stream.send("4\r\nlast\r\n0\r\n\r\n").await;
    assert!(streaming.rest().await.ends_with("last\r\n0\r\n\r\n"));
}

#[tokio::test]
async fn a_long_queue_in_tokens_sends_a_session_to_another_server() {
    let (owner, mut waiting) = queueing().await;
    let other = model("other").await;
    let owners = Owners::none();
    owners.assign_with_spill(1, &[(0, 1, owner.address), (u64::MAX, 2, other.address)]).await;
    let fixture = fixture(owners, |_| {});
    let short = post("x-session-id: short\r\n", "END");
    let mut client = fixture.connect().await;
    client.send(post("x-session-id: long\r\n", &("x".repeat(400_000) + "END"))).await;
    let mut stream = within("the long prompt is queued", waiting.recv()).await.unwrap();
    assert!(fixture.talk(&short).await.ends_with("other got 3"));
    assert_eq!(fixture.stats().spilled, 1);

    let usage = r#"{"usage": {"prompt_tokens": 90000, "prompt_tokens_details": {"cached_tokens": 16}, "completion_tokens": 7}}"#;
    stream.send(format!("{:x}\r\n{usage}\r\n", usage.len())).await;
    client.read_to(usage).await;
    let mut second = fixture.connect().await;
    second.send(&short).await;
    let _queued = within("after the first token the owner has time again", waiting.recv()).await;
    stream.send("0\r\n\r\n").await;
    until("the tokens are counted", || fixture.stats().llm_prompt_tokens == 90_000).await;
    assert_eq!((fixture.stats().llm_cached_tokens, fixture.stats().llm_output_tokens), (16, 7));
}

#[tokio::test]
async fn a_server_whose_answers_fail_gets_no_sessions_of_others_and_no_requests_without_one() {
    for code in [500, 429, 404] {
        let (owner, mut waiting) = queueing().await;
        let failing = Backend::serve(move |_| async move { status(code, &[]) }).await;
        let owners = Owners::none();
        owners.assign_with_spill(1, &[(0, 1, owner.address), (u64::MAX, 2, failing.address)]).await;
        let fixture = fixture(owners, |_| {});
        let short = post("x-session-id: short\r\n", "END");
        let long = post("x-session-id: long\r\n", &("x".repeat(400_000) + "END"));
        let mut queue = Vec::new();
        for request in [&long, &short, &post("", "END")] {
            let mut client = fixture.connect().await;
            client.send(request).await;
            queue.push((client, within("the owner gets the request", waiting.recv()).await));
            if queue.len() == 1 {
                assert!(fixture.talk(&short).await.starts_with(&format!("HTTP/1.1 {code} ")));
            }
        }
        assert_eq!(fixture.stats().spilled, 1, "{code}");
    }
}

#[tokio::test]
async fn turns_of_the_responses_api_wait_for_their_owner_and_requests_without_a_session_do_not() {
    let (owner, mut waiting) = queueing().await;
    let other = model("other").await;
    let owners = Owners::none();
    owners.assign_with_spill(1, &[(0, 1, owner.address), (u64::MAX, 2, other.address)]).await;
    let fixture = fixture(owners, |_| {});
    let mut queue = Vec::new();
    for (path, bytes) in [
        ("/v1/chat/completions", 400_000),
        ("/v1/responses", 0),
        ("/v1/responses/resp_1/cancel", 0),
        ("/v1/conversations", 0),
    ] {
        let mut client = fixture.connect().await;
        client
            .send(head(path, "x-session-id: a\r\n", bytes + 3) + &"x".repeat(bytes) + "END")
            .await;
        queue.push((client, within("the owner gets the request", waiting.recv()).await));
    }
    assert!(fixture.talk(&post("", r#"{"text_1": "a"}"#)).await.contains("other got"));
}

#[tokio::test]
async fn the_json_page_of_tensorrt_llm_is_read_only_once() {
    let (sender, mut received) = mpsc::unbounded_channel();
    let server = Backend::serve(move |request: Request<Incoming>| {
        let path = request.uri().path().to_owned();
        sender.send(path.clone()).unwrap();
        async move { text(if path == "/metrics" { "[]" } else { "trtllm_num_requests_waiting 3" }) }
    });
    let server = server.await;
    let mut page = MetricsPage::default();
    for _ in 0..2 {
        let load = page.read(&server.address.to_string().parse().unwrap(), None).await;
        assert_eq!(load.unwrap().waiting, Some(3));
    }
    let received = Vec::from_iter(std::iter::from_fn(|| received.try_recv().ok()));
    assert_eq!(received, ["/metrics", "/prometheus/metrics", "/prometheus/metrics"]);
}

#[tokio::test]
async fn a_prompt_is_no_load_until_it_has_arrived() {
    let (owner, mut waiting) = queueing().await;
    let other = model("other").await;
    let owners = Owners::none();
    owners.assign_with_spill(1, &[(0, 1, owner.address), (u64::MAX, 2, other.address)]).await;
    let fixture = fixture(owners, |_| {});
    let mut stalled = fixture.connect().await;
    stalled.send(head("/v1/chat/completions", "x-session-id: long\r\n", 400_000) + "END").await;
    let _begun = within("the first bytes have passed", waiting.recv()).await;
    let mut client = fixture.connect().await;
    client.send(post("x-session-id: short\r\n", "END")).await;
    let _queued = within("the owner gets the next request", waiting.recv()).await;
    assert_eq!(fixture.stats().spilled, 0);
}

#[tokio::test]
async fn the_reports_of_a_server_count_unless_they_are_absurd() {
    for (page, header, is_avoided) in [
        ("vllm:num_requests_waiting 300\nvllm:num_requests_running 9", "", true),
        ("", "TEXT named_metrics.num_requests_waiting=90000", true),
        ("vllm:num_requests_waiting 1e300\nvllm:num_requests_running 9", "", false),
        ("vllm:num_requests_waiting 0", "TEXT named_metrics.num_requests_waiting=-1", false),
    ] {
        let owner = Backend::serve(move |request: Request<Incoming>| async move {
            match request.uri().path() {
                "/metrics" => text(page),
                _ if header.is_empty() => status(204, &[]),
                _ => status(204, &[("endpoint-load-metrics", header)]),
            }
        });
        let other = Backend::serve(|_| async { text("llamacpp:requests_deferred 0") });
        let owner = owner.await;
        let other = other.await;
        let owners = Owners::none();
        owners.assign_with_spill(1, &[(0, 1, owner.address), (u64::MAX, 2, other.address)]).await;
        let fixture = fixture(owners, |_| {});
        let ask = async || fixture.talk(&post("x-session-id: a\r\n", &"x".repeat(400))).await;
        within("the report is read", async {
            while fixture.stats().spilled == 0
                && (is_avoided || fixture.stats().llm_bad_load_reports == 0)
            {
                ask().await;
            }
        })
        .await;
        assert_eq!(ask().await.starts_with("HTTP/1.1 200 "), is_avoided, "{page} {header}");
    }
}
