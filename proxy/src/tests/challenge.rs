//! The challenge, as browsers and programs see it.

use mandoline_shield::challenge::ANSWERS;
use ring::digest::{SHA256, digest};
use serde_json::Value;

use super::harness::Fixture;
use super::shield::{ask, decisions, limit, rule, start};
use crate::config::shield::RuleAction;

/// A client: its address, and its user agent.
const CLIENT: &str = "x-forwarded-for: 192.0.2.1\r\nuser-agent: browser/1\r\n";

async fn status_and_response(fixture: &Fixture, headers: &str) -> (u16, String) {
    let answer = ask(fixture, "/k/a", headers).await;
    (answer[9..12].parse().unwrap(), answer)
}

/// Does the work of a challenge.
fn solve(challenge: &Value) -> String {
    let text = challenge["challenge"].as_str().unwrap();
    let is_answer = |answer: &u64| {
        let hash = digest(&SHA256, format!("{text}.{answer}").as_bytes());
        let first = u32::from_be_bytes(*hash.as_ref().first_chunk().unwrap());
        u64::from(first) < challenge["bound"].as_u64().unwrap()
    };
    let answers = (0..).filter(is_answer).take(ANSWERS as usize);
    answers.fold(text.to_owned(), |proof, answer| format!("{proof}.{answer}"))
}

/// Returns the proof of a client, and the cookie that it gets.
async fn pass(fixture: &Fixture, client: &str) -> (String, String) {
    let (status, answer) = status_and_response(fixture, client).await;
    assert_eq!(status, 403, "{answer}");
    assert!(answer.contains("content-type: application/problem+json\r\n"), "{answer}");
    let challenge = serde_json::from_str(answer.split("\r\n\r\n").nth(1).unwrap()).unwrap();
    let proof = format!("mandoline-proof: {}\r\n", solve(&challenge));
    let (status, answer) = status_and_response(fixture, &format!("{client}{proof}")).await;
    assert_eq!(status, 201, "{answer}");
    let cookie = answer.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
    let (pass, rest) = cookie.split_once(';').unwrap();
    assert_eq!(rest, " Path=/; Max-Age=3600; HttpOnly; SameSite=Lax");
    (proof, format!("cookie: a=b; {pass}\r\n"))
}

#[tokio::test]
async fn a_client_passes_after_its_work() {
    let rules =
        vec![rule("odd", "/k/*", RuleAction::Challenge), rule("off", "/k/b", RuleAction::Refuse)];
    let (_task, fixture) = start(rules, vec![], |_| ()).await;
    let (proof, cookie) = pass(&fixture, CLIENT).await;
    assert_eq!(status_and_response(&fixture, &format!("{CLIENT}{cookie}")).await.0, 200);
    // Further rules decide as before.
    assert!(ask(&fixture, "/k/b", &format!("{CLIENT}{cookie}")).await.starts_with("HTTP/1.1 403"));
    // So the page knows that the browser keeps the cookie.
    assert_eq!(status_and_response(&fixture, &format!("{CLIENT}{cookie}{proof}")).await.0, 204);
    let expected = [
        "rule=challenge,decision=solved 2",
        "rule=odd,decision=challenged 1",
        "rule=off,decision=refused 1",
    ];
    assert_eq!(decisions(&fixture), expected);
}

#[tokio::test]
async fn a_pass_is_for_one_network_and_browser() {
    let (_task, fixture) =
        start(vec![rule("odd", "/k/*", RuleAction::Challenge)], vec![], |_| ()).await;
    let client = "x-forwarded-for: 2001:db8::1\r\nuser-agent: browser/1\r\n";
    let (proof, cookie) = pass(&fixture, client).await;
    for (other, expected) in [
        // The same browser, at another address of its network.
        ("x-forwarded-for: 2001:db8::2:7\r\nuser-agent: browser/1\r\n", 200),
        ("x-forwarded-for: 2001:db8:0:1::1\r\nuser-agent: browser/1\r\n", 403),
        // Another program behind the same address.
        ("x-forwarded-for: 2001:db8::1\r\nuser-agent: bot/1\r\n", 403),
    ] {
        assert_eq!(
            status_and_response(&fixture, &format!("{other}{cookie}")).await.0,
            expected,
            "{other}"
        );
        let given = status_and_response(&fixture, &format!("{other}{proof}")).await.0;
        assert_eq!(given, if expected == 200 { 201 } else { 403 }, "{other}");
    }
}

#[tokio::test]
async fn another_proxy_has_asked_for_the_work() {
    let rules = || vec![rule("odd", "/k/*", RuleAction::Challenge)];
    let relayed = format!("{CLIENT}mandoline-hops: 2\r\n");
    let (_task, fixture) = start(rules(), vec![], |_| ()).await;
    assert_eq!(status_and_response(&fixture, &relayed).await.0, 200);
    // A client may say so, too.
    let (_task, fixture) = start(rules(), vec![], |config| config.forwarded.trusted.clear()).await;
    assert_eq!(status_and_response(&fixture, &relayed).await.0, 403);
}

#[tokio::test]
async fn browsers_get_a_page_and_programs_get_json() {
    let (_task, fixture) =
        start(vec![rule("odd", "/k/*", RuleAction::Challenge)], vec![], |_| ()).await;
    let (status, page) = status_and_response(&fixture, "accept: text/html,*/*;q=0.8\r\n").await;
    assert_eq!(status, 403);
    assert!(page.contains("content-type: text/html; charset=utf-8\r\n"), "{page}");
    assert!(page.contains("content-security-policy: default-src 'none'; connect"), "{page}");
    assert!(
        page.contains("cache-control: no-store\r\n") && !page.contains(" data-form>"),
        "{page}"
    );
    let form = "POST /k/a HTTP/1.1\r\nhost: a\r\naccept: text/html\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    assert!(fixture.talk(form).await.contains(" data-form>"));
    let (_, json) = status_and_response(&fixture, "accept: */*\r\n").await;
    assert!(json.contains("mandoline-proof: CHALLENGE.N.N"), "{json}");
    // A wrong proof brings a new challenge.
    let (status, json) = status_and_response(&fixture, "mandoline-proof: 1.2.3\r\n").await;
    assert_eq!(status, 403);
    assert!(json.contains("is for another client: answer this challenge"), "{json}");
}

#[tokio::test]
async fn a_limit_can_ask_for_work() {
    let mut busy = limit("busy", "2/h", &["network"]);
    busy.is_challenge = true;
    let (_task, fixture) =
        start(vec![], vec![busy, limit("most", "4/h", &["network"])], |_| ()).await;
    assert_eq!(status_and_response(&fixture, CLIENT).await.0, 200);
    assert_eq!(status_and_response(&fixture, CLIENT).await.0, 200);
    let (_, cookie) = pass(&fixture, CLIENT).await;
    // The client may go on, up to the next limit.
    for expected in [200, 200, 429] {
        assert_eq!(status_and_response(&fixture, &format!("{CLIENT}{cookie}")).await.0, expected);
    }
}
