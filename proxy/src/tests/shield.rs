//! The shield: rules and limits, as clients and operators see them.

use std::sync::Arc;
use std::time::Duration;

use http::header::HeaderName;
use mandoline_identity::api_keys::ApiKeys;
use mandoline_shield::challenge::{Challenge, PassKeys};
use mandoline_shield::networks::NetworkSet;
use mandoline_shield::patterns::{LetterCase, TextPatterns};
use tokio::sync::Semaphore;

use super::harness::{Backend, Fixture, Owners, Setup, SetupChange, text, until};
use crate::config::auth::CredentialSource;
use crate::config::conditions::{HeaderCondition, RequestConditions};
use crate::config::shield::{LimitAmount, RuleAction, ShieldConfig, ShieldLimit, ShieldRule};
use crate::config::trusted_proxies::TrustedProxies;
use crate::explain::explain_request::ExplainRequest;
use crate::identity::auth_method::{AuthMethod, Proof};

pub(super) fn rule(name: &str, path: &str, action: RuleAction) -> ShieldRule {
    let paths = Some(TextPatterns::of_paths([path], LetterCase::Ignored));
    let conditions = RequestConditions { paths, ..RequestConditions::default() };
    ShieldRule { name: name.into(), conditions, action, is_dry_run: false }
}

pub(super) fn limit(name: &str, amount: &str, by: &[&str]) -> ShieldLimit {
    let amount = match amount.parse() {
        Ok(max) => LimitAmount::Concurrent(max),
        Err(_) => LimitAmount::rate(name, amount.parse().unwrap(), None),
    };
    let by = by.iter().map(|by| by.parse().unwrap()).collect();
    ShieldLimit::new(name.into(), RequestConditions::default(), by, amount)
}

/// The work takes no time, and passes last an hour.
pub(super) fn challenge() -> Challenge {
    Challenge::new(PassKeys::random(), Duration::from_secs(3_600), 64)
}

/// Starts a proxy with a shield. Clients may name any address as theirs.
pub(super) async fn start(
    rules: Vec<ShieldRule>,
    limits: Vec<ShieldLimit>,
    change: impl FnOnce(&mut Setup),
) -> (Backend, Fixture) {
    start_boxed(rules, limits, Box::new(change)).await
}

async fn start_boxed(
    rules: Vec<ShieldRule>,
    limits: Vec<ShieldLimit>,
    change: SetupChange<'_>,
) -> (Backend, Fixture) {
    let task = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        config.shield = Some(Arc::new(ShieldConfig::new(rules, limits, challenge())));
        config.forwarded = TrustedProxies {
            trusted: vec!["127.0.0.0/8".parse().unwrap()],
            ..TrustedProxies::default()
        };
        change(config);
    });
    (task, fixture)
}

pub(super) async fn ask(fixture: &Fixture, path: &str, headers: &str) -> String {
    let head = format!("GET {path} HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n{headers}\r\n");
    fixture.talk(&head).await
}

/// Returns the status of a request from a client.
async fn status(fixture: &Fixture, client: &str, headers: &str) -> u16 {
    let response = ask(fixture, "/k/a", &format!("x-forwarded-for: {client}\r\n{headers}")).await;
    response[9..12].parse().unwrap()
}

pub(super) fn decisions(fixture: &Fixture) -> Vec<String> {
    let page = fixture.proxy.totals().page();
    let lines = page.lines().filter_map(|line| line.strip_prefix("mandoline_proxy_shield_total{"));
    lines.map(|line| line.replace(['"', '}'], "")).collect()
}

#[tokio::test]
async fn the_first_rule_that_matches_decides() {
    let dry = ShieldRule { is_dry_run: true, ..rule("tried", "/k/*", RuleAction::Refuse) };
    let rules = vec![
        dry,
        rule("health", "/admin/health", RuleAction::Allow),
        rule("admin", "/admin/*", RuleAction::Refuse),
    ];
    let (_task, fixture) = start(rules, vec![limit("all", "1/h", &[])], |_| ()).await;
    let refused = ask(&fixture, "/admin/users", "").await;
    assert!(refused.starts_with("HTTP/1.1 403 Forbidden\r\n"), "{refused}");
    assert!(refused.contains("proxy-status: mandoline; error=http_request_denied"), "{refused}");
    assert!(refused.contains("tell its operators") && !refused.contains("admin"), "{refused}");
    for _ in 0..3 {
        assert!(ask(&fixture, "/admin/health", "").await.starts_with("HTTP/1.1 200"));
    }
    assert!(ask(&fixture, "/k/a", "").await.starts_with("HTTP/1.1 200"));
    let expected = [
        "rule=admin,decision=refused 1",
        "rule=health,decision=allowed 3",
        "rule=tried,decision=would-refuse 1",
    ];
    assert_eq!(decisions(&fixture), expected);
}

#[tokio::test]
async fn a_client_learns_how_much_it_may_ask() {
    let (_task, fixture) = start(vec![], vec![limit("logins", "2/h", &["network"])], |_| ()).await;
    for left in ["r=1;t=1800", "r=0;t=3600"] {
        let response = ask(&fixture, "/k/a", "").await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.contains("ratelimit-policy: \"logins\";q=2;w=3600\r\n"), "{response}");
        assert!(response.contains(&format!("ratelimit: \"logins\";{left}\r\n")), "{response}");
    }
    let refused = ask(&fixture, "/k/a", "").await;
    assert!(refused.starts_with("HTTP/1.1 429 Too Many Requests\r\n"), "{refused}");
    assert!(refused.contains("ratelimit: \"logins\";r=0;t=1800\r\n"), "{refused}");
    assert!(refused.contains("retry-after: 1800\r\n"), "{refused}");
    assert!(refused.ends_with("too many requests: retry in 1800 s\n"), "{refused}");
    assert_eq!(decisions(&fixture), ["rule=logins,decision=limited 1"]);
}

#[tokio::test]
async fn a_client_is_its_network_whatever_it_says() {
    let (_task, fixture) = start(vec![], vec![limit("a", "1/h", &["network"])], |_| ()).await;
    for (client, expected) in [
        ("192.0.2.1", 200),
        ("192.0.2.1", 429),
        ("::ffff:192.0.2.1", 429),
        ("192.0.2.2", 200),
        // A client may take any address of its network.
        ("2001:db8::1", 200),
        ("2001:db8::2:3", 429),
        ("2001:db8:0:1::1", 200),
    ] {
        assert_eq!(status(&fixture, client, "").await, expected, "{client}");
    }
    // Without a trusted proxy in front, the header is from the client.
    let (_task, fixture) = start(vec![], vec![limit("a", "1/h", &["network"])], |config| {
        config.forwarded.trusted.clear();
    })
    .await;
    assert_eq!(status(&fixture, "192.0.2.1", "").await, 200);
    assert_eq!(status(&fixture, "192.0.2.2", "").await, 429);
}

#[tokio::test]
async fn another_proxy_has_counted_what_it_passes_on() {
    let limits = || vec![limit("a", "1/h", &["network"])];
    let relayed = "mandoline-hops: 2\r\n";
    let (_task, fixture) = start(vec![], limits(), |_| ()).await;
    assert_eq!(status(&fixture, "192.0.2.1", "").await, 200);
    assert_eq!(status(&fixture, "192.0.2.1", relayed).await, 200);
    assert_eq!(status(&fixture, "192.0.2.1", "").await, 429);
    // A client may say so, too.
    let (_task, fixture) = start(vec![], limits(), |config| config.forwarded.trusted.clear()).await;
    assert_eq!(status(&fixture, "192.0.2.1", relayed).await, 200);
    assert_eq!(status(&fixture, "192.0.2.1", relayed).await, 429);
}

#[tokio::test]
async fn people_behind_one_address_can_count_apart() {
    let by_session = limit("a", "1/h", &["network", "cookie:session"]);
    let (_task, fixture) = start(vec![], vec![by_session], |_| ()).await;
    for (headers, expected) in [
        ("cookie: session=ann\r\n", 200),
        ("cookie: session=bob\r\n", 200),
        ("cookie: session=ann\r\n", 429),
        ("", 200),
        ("", 429),
    ] {
        assert_eq!(status(&fixture, "192.0.2.1", headers).await, expected, "{headers}");
    }
}

#[tokio::test]
async fn a_limit_counts_by_identity_and_by_key() {
    let limits = vec![limit("callers", "2/h", &["identity"]), limit("keys", "3/h", &["key"])];
    let (_task, fixture) = start(vec![], limits, |config| {
        let digest = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
        let keys = ApiKeys::parse(&format!("acme {digest}")).unwrap();
        let method = AuthMethod {
            name: "partners".into(),
            from: CredentialSource::Part("header:x-api-key".parse().unwrap()),
            proof: Proof::ApiKey(Arc::new(keys)),
        };
        config.accept([method], true);
    })
    .await;
    let key = "x-api-key: secret\r\n";
    let mut statuses = Vec::new();
    for (client, headers) in [
        ("192.0.2.1", key),
        ("192.0.2.2", key),
        // The third request of this caller, wherever it comes from.
        ("192.0.2.3", key),
        ("192.0.2.3", ""),
        // The fourth request for this key that was not refused before.
        ("192.0.2.4", ""),
    ] {
        statuses.push(status(&fixture, client, headers).await);
    }
    assert_eq!(statuses, [200, 200, 429, 200, 429]);
    assert_eq!(
        decisions(&fixture),
        ["rule=callers,decision=limited 1", "rule=keys,decision=limited 1"]
    );
}

#[tokio::test]
async fn refused_requests_take_nothing_from_others() {
    let limits = vec![limit("everyone", "3/h", &[]), limit("client", "1/h", &["network"])];
    let (_task, fixture) = start(vec![], limits, |_| ()).await;
    assert_eq!(status(&fixture, "192.0.2.1", "").await, 200);
    for _ in 0..5 {
        assert_eq!(status(&fixture, "192.0.2.1", "").await, 429);
    }
    assert_eq!(status(&fixture, "192.0.2.2", "").await, 200);
    assert_eq!(status(&fixture, "192.0.2.3", "").await, 200);
    assert_eq!(status(&fixture, "192.0.2.4", "").await, 429);
}

#[tokio::test]
async fn requests_in_flight_have_a_limit() {
    let permits = Arc::new(Semaphore::new(0));
    let opened = Arc::clone(&permits);
    let task = Backend::serve(move |_| {
        let permits = Arc::clone(&opened);
        async move {
            permits.acquire().await.unwrap().forget();
            text("done")
        }
    })
    .await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        let limits = vec![limit("slow", "1", &["network"])];
        config.shield = Some(Arc::new(ShieldConfig::new(vec![], limits, challenge())));
    });
    let head = "GET /k/a HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n\r\n";
    let mut first = fixture.connect().await;
    first.send(head).await;
    until("the first is in flight", || fixture.stats().tasks.values().any(|task| task.tried == 1))
        .await;
    let refused = fixture.talk(head).await;
    assert!(refused.starts_with("HTTP/1.1 429"), "{refused}");
    permits.add_permits(2);
    assert!(first.rest().await.ends_with("done"));
    until("the first has ended", || fixture.stats().in_flight == 0).await;
    assert!(fixture.talk(head).await.ends_with("done"));
}

#[tokio::test]
async fn an_explanation_names_rules_and_what_is_left() {
    let mut blocked = rule("blocked", "/*", RuleAction::Refuse);
    blocked.conditions.networks = [Arc::new(NetworkSet::parse("192.0.2.0/24").unwrap())].into();
    let agent = HeaderCondition::Named(HeaderName::from_static("user-agent"));
    let mut curl = rule("curl", "/*", RuleAction::Refuse);
    curl.conditions.headers = [(agent, TextPatterns::new(["curl*"], LetterCase::Ignored))].into();
    curl.is_dry_run = true;
    let limits = vec![limit("a", "2/h", &["network"]), limit("b", "9", &["identity"])];
    let (_task, fixture) = start(vec![blocked, curl], limits, |_| ()).await;
    let explain = async |client: &str| {
        let parts =
            [("url", "http://a.org/k/a"), ("client", client), ("header", "user-agent: curl/8")];
        let request = ExplainRequest::of(&ExplainRequest::query(parts)).unwrap();
        let explained =
            fixture.proxy.reloader().explain(request.head, request.client).await.unwrap().0;
        let stages = explained["stages"].as_array().unwrap();
        let step = stages.iter().find(|step| step["stage"] == "shield").unwrap().clone();
        (
            step["says"]
                .as_array()
                .unwrap()
                .iter()
                .map(|line| line.as_str().unwrap().to_owned())
                .collect::<Vec<_>>(),
            explained["end"].clone(),
        )
    };
    let (lines, end) = explain("192.0.2.9").await;
    assert_eq!(lines, ["answers 403: the rule blocked refuses this request"]);
    assert_eq!(end["answers"]["status"], 403);
    ask(&fixture, "/k/a", "").await;
    let (lines, _) = explain("127.0.0.1").await;
    let expected = [
        "the rule curl would refuse it",
        "it counts against the limit a (2/h for each network), which has 1 left",
        "it counts against the limit b (9 at a time for each identity)",
    ];
    assert_eq!(lines, expected);
}

#[tokio::test]
async fn an_explanation_passes_the_shield_as_the_request_does() {
    let rules = vec![rule("prove", "/prove/*", RuleAction::Challenge)];
    let limits = vec![limit("each-key", "1/h", &["key"])];
    let (_task, fixture) = start(rules, limits, |_| ()).await;
    for (path, header, wanted) in [
        ("/k/a", "x-a: b", 200),
        ("/k/a", "x-a: b", 429),
        ("/k/b", "x-a: b", 200),
        ("/prove/a", "x-a: b", 403),
        ("/k/c", "mandoline-proof: wrong", 403),
    ] {
        let url = format!("http://a.org{path}");
        let request = ExplainRequest::query([("url", &*url), ("header", header)]);
        let request = ExplainRequest::of(&request).unwrap();
        let explained =
            fixture.proxy.reloader().explain(request.head, request.client).await.unwrap().0;
        let status = explained["end"]["answers"]["status"].as_u64().unwrap_or(200);
        assert_eq!(status, wanted, "{path} {header}: {explained}");
        let response = ask(&fixture, path, &format!("{header}\r\n")).await;
        assert_eq!(response[9..12], wanted.to_string(), "{path} {header}: {response}");
    }
    // An explanation counts as no request, and takes nothing from limits.
    assert_eq!(fixture.stats().requests, 5);
}
