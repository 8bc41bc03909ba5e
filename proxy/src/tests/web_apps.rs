//! What web apps expect of a proxy: CORS, path rewrites and custom error pages.

use super::auth::{by_api_key, require};
use super::harness::{Backend, Fixture, Owners, Setup, text};

/// Sets the options of the only route, as a file has them.
fn options(config: &mut Setup, yaml: &str) {
    config.routes[0].options = mandoline_config_values::yaml_file::parse(yaml, "test").unwrap();
}

/// A task that says which request it got.
async fn task() -> Backend {
    Backend::serve(|request| async move {
        let mut response = text(format!("{} {}", request.method(), request.uri()));
        let all = "*".parse().unwrap();
        response.headers_mut().insert("access-control-allow-origin", all);
        response
    })
    .await
}

fn from_page(method: &str, origin: &str, lines: &str) -> String {
    format!(
        "{method} /k/a HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\norigin: {origin}\r\n{lines}\r\n"
    )
}

const ASKS: &str =
    "access-control-request-method: PUT\r\naccess-control-request-headers: x-api-key\r\n";

#[tokio::test]
async fn pages_of_named_origins_read_responses_and_errors() {
    let task = task().await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        options(
            config,
            "cors: {origins: https://app.example, credentials: true, expose: x-id, max_age: 10m}",
        );
        config.routes[0].matches.methods = vec!["PUT".parse().unwrap()];
        require(config, [by_api_key()]);
    });
    let app = "https://app.example";
    let leave = fixture.talk(&from_page("OPTIONS", app, ASKS)).await;
    assert!(leave.starts_with("HTTP/1.1 204"), "{leave}");
    for line in [
        "access-control-allow-methods: PUT",
        "access-control-allow-headers: x-api-key",
        "access-control-max-age: 600",
    ] {
        assert!(leave.contains(&format!("\r\n{line}\r\n")), "{line} in {leave}");
    }
    let stranger = fixture.talk(&from_page("OPTIONS", "https://evil.example", ASKS)).await;
    assert!(!stranger.contains("allow-origin") && stranger.contains("vary: origin"), "{stranger}");
    // No request reaches a task without credentials, and the page sees why.
    let refused = fixture.talk(&from_page("PUT", app, "")).await;
    let answered = fixture.talk(&from_page("PUT", app, "x-api-key: secret\r\n")).await;
    assert!(refused.starts_with("HTTP/1.1 401") && answered.ends_with("PUT /k/a"), "{refused}");
    for response in [leave, refused, answered] {
        for line in ["origin: https://app.example", "credentials: true"] {
            assert!(response.contains(&format!("access-control-allow-{line}\r\n")), "{response}");
        }
        assert!(response.contains("access-control-expose-headers: x-id\r\n"), "{response}");
    }
}

#[tokio::test]
async fn a_route_without_rules_for_origins_leaves_them_to_its_task() {
    let task = task().await;
    let fixture = Fixture::new(Owners::all(task.address).await);
    let response = fixture.talk(&from_page("OPTIONS", "https://app.example", ASKS)).await;
    assert!(response.ends_with("OPTIONS /k/a"), "{response}");
    assert!(response.contains("access-control-allow-origin: *\r\n"), "{response}");
}

#[tokio::test]
async fn answers_of_the_proxy_have_the_headers_of_the_route() {
    let fixture = Fixture::with(Owners::none(), |config| {
        options(
            config,
            "cors: {origins: '*'}\n\
             response:\n  remove: [www-authenticate]\n  set: {x-id: '{request_id} at {host}', \
             cache-control: max-age=3600, content-type: image/png, proxy-status: none}",
        );
        require(config, [by_api_key()]);
    });
    for (method, lines, status) in
        [("OPTIONS", ASKS, 204), ("GET", "", 401), ("GET", "x-api-key: secret\r\n", 503)]
    {
        let lines = format!("x-request-id: r7\r\n{lines}");
        let response = fixture.talk(&from_page(method, "https://app.example", &lines)).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        assert!(response.contains("\r\nx-id: r7 at a.org\r\n"), "{response}");
        assert!(!response.contains("3600") && !response.contains("image/png"), "{response}");
        if status == 401 {
            assert!(response.contains("www-authenticate: "), "{response}");
            assert!(!response.contains("proxy-status: none"), "{response}");
        }
    }
}

#[tokio::test]
async fn a_task_gets_another_path_than_the_proxy() {
    let task = task().await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        options(config, "rewrite: {strip: /k, add: /v1}");
    });
    let response = fixture.talk("GET /k/a?b=/k HTTP/1.0\r\nhost: a\r\n\r\n").await;
    assert!(response.ends_with("GET /v1/a?b=/k"), "{response}");
}

#[tokio::test]
async fn a_second_slash_does_not_lead_to_the_path_of_another_route() {
    let task = task().await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        options(config, "rewrite: {strip: /k/a}");
    });
    let response = fixture.talk("GET /k/a//admin HTTP/1.0\r\nhost: a\r\n\r\n").await;
    assert!(response.contains(" 400 ") && response.contains("two slashes in a row"), "{response}");
}

#[tokio::test]
async fn errors_have_the_texts_of_the_route_in_the_form_that_clients_accept() {
    let fixture = Fixture::with(Owners::none(), |config| {
        options(config, "errors: {503: <h1>Back soon</h1>, 4xx: No}");
    });
    let ask = async |line: &str| {
        fixture.talk(&format!("GET /k/a HTTP/1.0\r\nhost: a\r\n{line}\r\n")).await
    };
    let page = ask("").await;
    assert!(page.contains(" 503 ") && page.ends_with("<h1>Back soon</h1>"), "{page}");
    assert!(page.contains("content-type: text/html; charset=utf-8\r\n"), "{page}");
    let object = ask("accept: application/json\r\n").await;
    assert!(object.contains("content-type: application/problem+json\r\n"), "{object}");
    let text = object.split("\r\n\r\n").nth(1).unwrap();
    let problem: serde_json::Value = serde_json::from_str(text).unwrap();
    assert_eq!(problem["status"], 503);
    assert!(!problem["detail"].as_str().unwrap().contains("<h1>"), "{problem}");
    let no_json = ask("accept: text/html, application/json;q=0\r\n").await;
    assert!(no_json.ends_with("<h1>Back soon</h1>"), "{no_json}");
    let no_key =
        fixture.talk("GET / HTTP/1.0\r\nhost: a\r\naccept: Application/JSON\r\n\r\n").await;
    assert!(no_key.contains(r#""detail":"No""#), "{no_key}");
}
