//! The service's own routes in a test service, which has a store and a clock, and needs no port.

mod model;
mod service;

use std::time::{Duration, UNIX_EPOCH};

use axum::Router;
use axum::body::{Body, to_bytes};
use http::{Request, StatusCode};
use mandoline::testing::TestService;
use serde_json::{Value, json};
use tower::ServiceExt as _;

async fn add_task(service: &TestService, name: &str) -> anyhow::Result<Router> {
    Ok(service::router(&service.add_keyed_with(name, service::configure).await?)?)
}

/// Returns the response's JSON, or its status after an error.
async fn send(app: &Router, line: &str, id: &str, body: Value) -> anyhow::Result<Value> {
    let (method, path) = line.split_once(' ').expect("a method and a path");
    let request = Request::builder().method(method).uri(path).header("idempotency-key", id);
    let request = request.header("content-type", "application/json");
    let response = app.clone().oneshot(request.body(Body::from(body.to_string()))?).await?;
    Ok(match response.status() {
        StatusCode::OK => serde_json::from_slice(&to_bytes(response.into_body(), 4096).await?)?,
        status => status.as_u16().into(),
    })
}

async fn get(app: &Router, path: &str) -> anyhow::Result<Value> {
    send(app, &format!("GET {path}"), "-", Value::Null).await
}

#[tokio::test]
async fn an_auction_closes_on_time_and_is_paid_once_after_a_crash() -> anyhow::Result<()> {
    let service = TestService::builder("auction").store().start().await?;
    let app = add_task(&service, "first").await?;
    let ends = (service.now() + Duration::from_secs(30)).duration_since(UNIX_EPOCH)?.as_millis();
    send(&app, "PUT /auctions/lamp", "-", json!({"ends": ends})).await?;
    for name in ["ann", "ann", "bob"] {
        send(&app, &format!("POST /wallets/{name}/deposits"), "1", json!({"amount": 100})).await?;
    }
    let bid = async |app, id, bidder, amount| {
        send(app, "POST /auctions/lamp/bids", id, json!({"bidder": bidder, "amount": amount})).await
    };
    assert_eq!(bid(&app, "1", "ann", 30).await?, "Accepted");
    assert_eq!(bid(&app, "2", "bob", 40).await?, "Accepted");

    service.kill("first").await?;
    let app = add_task(&service, "second").await?;
    assert_eq!(bid(&app, "1", "ann", 30).await?, "Accepted");
    assert_eq!(bid(&app, "1", "ann", 50).await?, 422);
    assert_eq!(bid(&app, "3", "ann", 35).await?, "TooLow");
    assert_eq!(bid(&app, "4", "ann", 101).await?, "NoFunds");
    assert_eq!(get(&app, "/lists/open").await?, json!(["lamp"]));

    service.advance(Duration::from_secs(30)).await;
    assert_eq!(get(&app, "/wallets/ann").await?, json!({"balance": 100, "holds": {}}));
    assert_eq!(get(&app, "/wallets/bob").await?, json!({"balance": 60, "holds": {}}));
    let high = json!({"bidder": "bob", "amount": 40});
    let view = json!({"ends": ends, "high": high, "closed_at": ends, "bids": 2});
    assert_eq!(get(&app, "/auctions/lamp").await?, view);
    assert_eq!(get(&app, "/lists/open").await?, json!([]));
    assert_eq!(get(&app, "/auctions/sofa").await?, 404);
    Ok(())
}
